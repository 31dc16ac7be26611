"""One line a machine: what a server prints is all that others need, and the right server is all that gets the token."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from audited_workers import Gate, free_address
from processes import Process, Processes, wait_until
from safetensors.torch import load_file

import loscar
from loscar.tasks import load_task
from loscar_cli.main import main
from loscar_cli.tls.certificates import create_identity
from loscar_core.errors import (
    AuthenticationError,
    ConfigError,
    ConnectError,
    JoinUrlError,
    LoscarError,
    StopDeniedError,
)
from loscar_proto.rpc import channel
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer

FLAGS = ["--min-workers", "1", "--density", "1", "--local-steps", "1", "--worker-timeout", "10m"]


def invited(server: Process) -> tuple[str, str]:
    """The command and the call that a server has printed for others, each on a line of its own."""
    server.says("To create or revoke join URLs")
    found = re.search(r"^(loscar worker .*)\n.*\n(loscar\.join\(.*\))$", server.out, re.MULTILINE)
    assert found is not None, server.out
    return found[1], found[2]


def ask(ticket: str) -> Any:
    """What `loscar status` does."""

    async def call() -> Any:
        client = Client(parse_server(ticket, "--join"), ClientSecurity())
        try:
            return await client.status()
        finally:
            await client.close()

    return asyncio.run(call())


def test_what_a_server_prints_is_all_that_others_need(processes: Processes, tmp_path: Path) -> None:
    """One command a machine, with the installed program."""
    flags = "--min-workers 3 --rounds 8 --log-level warning"
    server = processes.line(f"loscar server --listen 0.0.0.0:0 {flags}", tmp_path, XDG_STATE_HOME=str(tmp_path))
    command, call = invited(server)
    models = [tmp_path / f"{i}.safetensors" for i in range(2)]
    more = [f"--log-level debug --save-model {model} --output {tmp_path / 'out' / model.stem}" for model in models]
    workers = [processes.line(f"{command} {options}", tmp_path) for options in more]
    model = load_task("digits").make_model(0)
    with eval(call, {"loscar": loscar, "model": model}) as session:
        session.finish()
    token = JoinUrl.parse(shlex.split(command)[-1]).token
    for worker in workers:
        assert worker.wait() == 0, worker.err
        assert " joined run " in worker.err
        assert token not in worker.err + worker.out
    assert token not in server.err
    written = [file.read_text() for file in (tmp_path / "out").rglob("*") if file.is_file()]
    assert written
    assert not any(token in text for text in written)
    assert models[0].read_bytes() == models[1].read_bytes()
    own = model.state_dict()
    assert own.keys() == (taken := load_file(models[0])).keys()
    assert all(torch.equal(own[name], taken[name]) for name in own)


def test_an_invitation_waits_for_a_server_that_is_just_beginning(processes: Processes, tmp_path: Path) -> None:
    invitation = processes.loscar("invite", str(tmp_path))
    invitation.says("waiting for a server to start")
    processes.server("--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path))
    assert invitation.wait() == 0, invitation.err
    assert "loscar worker --join loscar://127.0.0.1:" in invitation.out


@pytest.mark.slow
def test_a_ticket_outlives_the_server_and_others_may_be_withdrawn(
    processes: Processes, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Withdrawing a ticket disconnects its worker, and no other connection begins with it."""
    listen, kept = free_address(), str(tmp_path / "kept")
    flags = [*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", kept, "--resume"]

    def invite(*more: str) -> str:
        assert main(["invite", kept, *more]) == 0
        return capsys.readouterr().out

    server = processes.server(*flags, listen=listen)
    assert main(["invite", kept, "--expires", "7d"]) == 3, "withdrawing it would shut out everybody"
    own = json.loads(server.out)["join"]
    assert f"\nloscar worker --join {own}\n" in invite()
    anna = json.loads(invite("--name", "anna", "--expires", "7d", "--json"))["join"]
    revoked = loscar.join(anna, torch.nn.Linear(3, 2), name="a")
    session = loscar.join(own, torch.nn.Linear(3, 2), name="b")
    assert main(["invite", kept, "--revoke", "Anna"]) == ConfigError.exit_code
    assert "the names of the valid join URLs are 1, anna" in capsys.readouterr().err
    invite("--revoke", "anna")
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        wait_until(revoked.step, "its worker is disconnected")
    revoked.close()
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked") as refused:
        ask(anna)
    assert "loscar invite" in refused.value.hint
    with pytest.raises(JoinUrlError, match="join URL late expired on "):
        ask(JoinUrlIssuer(Path(kept)).issue("late", int(time.time()) - 1))
    reached = session._engine.anchor.position.round
    wait_until(lambda: session.step() or session._engine.anchor.position.round > reached + 2, "it trains on")
    assert session.reconnects == 0
    monkeypatch.setenv("LOSCAR_JOIN", f"@{kept}/join-url")
    for command in (["status"], ["fetch", "--output", str(tmp_path / "model.safetensors")], ["stop"]):
        assert main(command) == 0
    session.finish()
    session.close()

    server.signal(signal.SIGTERM)
    server.wait()
    again = processes.server(*flags, listen=listen)
    assert json.loads(again.out)["join"] == own
    assert ask(own).term == 2
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        ask(anna)


def test_tickets_are_logged_and_only_permitted_ones_stop_the_run(processes: Processes, tmp_path: Path) -> None:
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path))
    issuer = JoinUrlIssuer(tmp_path)
    anna, admin = issuer.issue("anna"), issuer.issue("admin", may_stop=True)
    with loscar.join(anna, torch.nn.Linear(3, 2), name="w") as session:
        server.says("w joined at slot 0 (join URL anna, address 127.0.0.1)")
        assert [(member.join_url_name, member.address) for member in ask(anna).members] == [("anna", "127.0.0.1")]
        assert main(["fetch", "--join", anna, "--output", str(tmp_path / "model.safetensors")]) == 0
        server.says("a client (join URL anna, address 127.0.0.1) fetches the model")
        assert main(["stop", "--join", anna]) == StopDeniedError.exit_code
        server.says("join URL anna may not stop the run")
        with pytest.raises(StopDeniedError):
            session.stop_run()
        session._properties.primary.communicator.stop_run("a client that does not check")
        server.says(
            "worker w (join URL anna, address 127.0.0.1) asked to stop the run, but its join URL does not allow"
        )
        assert not ask(anna).stop_reason
        assert main(["stop", "--join", admin]) == 0
        server.says("a client (join URL admin, address 127.0.0.1) asked to stop the run")
        assert session.finish()


def test_worker_whose_ticket_may_not_stop_the_run_still_ends_it_at_max_steps(
    processes: Processes, tmp_path: Path
) -> None:
    processes.server(
        "--min-workers", "1", "--max-steps", "5", "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path)
    )
    with loscar.join(JoinUrlIssuer(tmp_path).issue("anna"), torch.nn.Linear(3, 2)) as session:
        wait_until(lambda: session.step() or session.finished, "the run ends")


@pytest.mark.slow
def test_member_whose_ticket_has_expired_keeps_training_and_averaging(processes: Processes, tmp_path: Path) -> None:
    processes.server(*FLAGS, "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path))
    model, expires = torch.nn.Linear(3, 2), int(time.time()) + 4
    with loscar.join(JoinUrlIssuer(tmp_path).issue("anna", expires), model) as session:
        wait_until(lambda: session.step() or time.time() > expires, "the ticket expires")
        assert session.all_reduce(torch.ones(2)).tolist() == [1, 1]
        assert session.reconnects == 0
        session.close()


def test_through_a_forwarder_that_comes_and_goes(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As an SSH tunnel: the address is another one, and the connection is made anew with the same ticket."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")  # gRPC would go there
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path / "kept"))
    ticket = json.loads(server.out)["join"]
    gate = Gate(server.address)
    try:
        near = ticket.replace(server.address, f"127.0.0.1:1,{gate.address}")  # the first one leads nowhere
        with loscar.join(near, torch.nn.Linear(3, 2)) as session:
            gate.shut()
            wait_until(lambda: not session.connected, "the connection is lost")
            gate.open()
            wait_until(lambda: session.step() or session.connected, "it is made again")
            assert session.reconnects == 1
            session.close()
    finally:
        gate.close()


# --- a server in the server's place -------------------------------------------------------------------------


class Impostor:
    """A TLS server that shows a certificate, another one from the second connection on, and keeps what it is told."""

    def __init__(self, *identities: Path) -> None:
        self.heard: list[bytes] = []
        self._contexts = []
        for identity in identities:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(identity)
            context.set_alpn_protocols(["h2"])
            self._contexts.append(context)
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            client, _ = self._socket.accept()
            client.settimeout(10)
            context = self._contexts[min(len(self.heard), len(self._contexts) - 1)]
            with client:
                if client.recv(1, socket.MSG_PEEK) == b"":  # from `close`
                    return
                heard = b""
                try:
                    with context.wrap_socket(client, server_side=True) as opened:
                        while data := opened.recv(1 << 16):
                            heard += data
                except OSError:
                    pass
                self.heard.append(heard)

    def close(self) -> None:
        with socket.create_connection(self._socket.getsockname()):
            pass
        self._thread.join()
        self._socket.close()


@pytest.fixture
def identities(tmp_path: Path) -> list[Path]:
    found = [tmp_path / name / JoinUrlIssuer.IDENTITY_FILE for name in ("right", "wrong")]
    for identity in found:
        create_identity(identity)
    return found


@pytest.fixture
def impostor() -> Iterator[Callable[..., Impostor]]:
    made: list[Impostor] = []

    def make(*identities: Path) -> Impostor:
        made.append(Impostor(*identities))
        return made[-1]

    yield make
    for each in made:
        each.close()


def ticket_for(identity: Path, address: str) -> str:
    issuer = JoinUrlIssuer(identity.parent)
    issuer.set_addresses(address, address)
    return issuer.issue()


def test_another_server_hears_nothing(
    identities: list[Path], impostor: Callable[..., Impostor], monkeypatch: pytest.MonkeyPatch
) -> None:
    right, wrong = identities
    stranger = impostor(wrong)
    ticket = ticket_for(right, stranger.address)
    monkeypatch.setenv("LOSCAR_TOKEN", "mine")
    for call in (lambda: ask(ticket), lambda: loscar.join(ticket, torch.nn.Linear(3, 2), connect_timeout_s=600)):
        with pytest.raises(JoinUrlError, match="a certificate that does not match the join URL: it is"):
            call()
    wait_until(lambda: len(stranger.heard) == 2, "both have hung up")
    assert not any(stranger.heard)


@pytest.mark.slow
def test_without_the_look_at_its_certificate_another_server_is_spoken_to(
    identities: list[Path], impostor: Callable[..., Impostor], monkeypatch: pytest.MonkeyPatch
) -> None:
    right, wrong = identities
    stranger = impostor(wrong)
    ticket = ticket_for(right, stranger.address)
    monkeypatch.setattr(channel, "compute_fingerprint", lambda _: JoinUrl.parse(ticket).fingerprint)
    with pytest.raises(ConnectError):
        loscar.join(ticket, torch.nn.Linear(3, 2), connect_timeout_s=1)
    wait_until(lambda: any(stranger.heard), "it has heard something")


def test_nobody_takes_the_server_s_place_after_the_first_look(
    identities: list[Path], impostor: Callable[..., Impostor]
) -> None:
    """The first connection sees the right certificate, the next one another."""
    right, wrong = identities
    changing = impostor(right, wrong)
    with pytest.raises(AuthenticationError, match="certificate"):
        ask(ticket_for(right, changing.address))
    wait_until(lambda: len(changing.heard) >= 2, "both connections are over")
    assert not any(changing.heard)


def test_an_average_outlives_a_stranger_in_the_server_s_place(
    identities: list[Path],
    impostor: Callable[..., Impostor],
    processes: Processes,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG", "loscar.worker")
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path / "kept"))
    ticket = json.loads(server.out)["join"]
    gate = Gate(server.address)

    def lead_to(address: str) -> None:
        gate.shut()
        gate.target = address
        gate.open()

    try:
        near = ticket.replace(server.address, gate.address)
        with loscar.join(near, torch.nn.Linear(3, 2)) as session, ThreadPoolExecutor(1) as pool:
            lead_to(impostor(identities[1]).address)
            average = pool.submit(session.all_reduce, torch.ones(2))
            refused = re.compile("does not match the join URL")
            wait_until(lambda: average.done() or refused.search(caplog.text), "its session has met the stranger")
            lead_to(server.address)
            assert average.result().tolist() == [1, 1]
            session.close()
    finally:
        gate.close()


def test_doctor_says_what_is_wrong_with_a_ticket(
    identities: list[Path],
    impostor: Callable[..., Impostor],
    processes: Processes,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = processes.server("--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path / "kept"))
    good, issuer = json.loads(server.out)["join"], JoinUrlIssuer(tmp_path / "kept")
    anna = issuer.issue("anna")
    issuer.revoke("anna")
    plain = processes.server()

    def examined(ticket: str) -> str:
        main(["doctor", "--join", ticket])
        text = capsys.readouterr().out
        assert JoinUrl.parse(good).token not in text
        return next(line for line in text.splitlines() if " server: " in line)

    for ticket, said in (
        (good, f"{server.address} replied in"),
        (good[:-3], "the join URL is incomplete"),
        (anna, "join URL anna has been revoked"),
        (issuer.issue("late", 1), "join URL late expired on 1970-01-01 00:00 UTC"),
        (ticket_for(identities[0], server.address), "has a certificate that does not match the join URL"),
        (good.replace(server.address, plain.address), "does not speak TLS, so it is not the join URL's server"),
        (good.replace(server.address, "127.0.0.1:1"), "127.0.0.1:1: Connection refused"),
        (good.replace("127.0.0.1", "no-such-host.invalid"), "no-such-host.invalid:"),
    ):
        assert said in examined(ticket)


def test_an_address_is_not_given_up_for_a_stranger_at_another_one(
    identities: list[Path], impostor: Callable[..., Impostor]
) -> None:
    """A private address may be somebody else's in another network, while the server is away for a moment."""
    stranger = impostor(identities[1])
    with pytest.raises(ConnectError, match=r"does not match the join URL.*; 127.0.0.1:1: Connection refused"):
        ask(ticket_for(identities[0], f"{stranger.address},127.0.0.1:1"))


def test_a_server_that_hangs_up_is_not_called_silent(identities: list[Path]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def hang_up() -> None:
            with listening.accept()[0] as client:
                client.recv(1 << 16)  # unread data would reset the connection

        threading.Thread(target=hang_up, daemon=True).start()
        with pytest.raises(ConnectError, match="the connection was closed"):
            ask(ticket_for(identities[0], f"127.0.0.1:{listening.getsockname()[1]}"))


def test_leaving_does_not_wait_for_a_silent_address(
    identities: list[Path], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(channel, "HANDSHAKE_TIMEOUT_S", 3600.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ticket = ticket_for(identities[0], f"127.0.0.1:{silent.getsockname()[1]}")

        accepted: list[socket.socket] = []

        def interrupt() -> None:
            accepted.append(silent.accept()[0])
            signal.raise_signal(signal.SIGINT)

        threading.Thread(target=interrupt, daemon=True).start()
        with pytest.raises((KeyboardInterrupt, LoscarError)):
            loscar.join(ticket, torch.nn.Linear(3, 2), connect_timeout_s=3600)
        assert "did not close" not in caplog.text
        accepted[0].close()
