"""Tests that a join URL is all that a worker needs, and that its token is sent only to the right server."""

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
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import loscar
from loscar_cli.main import main
from loscar_cli.tls.certificates import create_self_signed_certificate
from loscar_core.errors import (
    AuthenticationError,
    ConfigError,
    ConnectError,
    JoinUrlError,
    LoscarError,
    StopDeniedError,
)
from loscar_lab.tasks import load_task
from loscar_proto.rpc import channel
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer
from tests.harness.processes.audited_workers import SwitchableProxy
from tests.harness.processes.commands import Process, Processes, free_address, wait_until
from tests.harness.protocol.session_engine import engine_of, leader_of

FLAGS = ["--min-workers", "1", "--density", "1", "--local-steps", "1", "--worker-timeout", "10m"]


def join_commands(processes: Processes, server: Process) -> tuple[str, str]:
    """Run the command that a redirected server names, and return the shell command and the Python call for joining."""
    server.wait_for_output("To get the join URL")
    invitation = processes.shell(re.findall(r"loscar invite .*", server.out)[0])
    assert invitation.wait() == 0, invitation.err
    match = re.search(r"^(LOSCAR_JOIN=.*)\n.*\n(loscar\.join\(.*\))$", invitation.out, re.MULTILINE)
    assert match is not None, invitation.out
    return match[1], match[2]


def get_status(join_url: str) -> Any:
    """Return the server's status, as `loscar status` does."""

    async def call() -> Any:
        client = AdminClient(parse_server(join_url), ClientSecurity())
        try:
            return await client.status()
        finally:
            await client.close()

    return asyncio.run(call())


@pytest.mark.slow
def test_printed_join_commands_are_enough_to_train(processes: Processes, tmp_path: Path) -> None:
    """The commands use the installed program, and the token appears in no log or output file."""
    flags = "--min-workers 3 --rounds 8 --log-level warning"
    server = processes.shell(f"loscar server --listen 0.0.0.0:0 {flags}", tmp_path, XDG_STATE_HOME=str(tmp_path))
    script_command, call = join_commands(processes, server)
    assert script_command.endswith(" -- python train.py")
    command = script_command.removesuffix(" -- python train.py")
    models = [tmp_path / f"{i}.safetensors" for i in range(2)]
    more = [f"--log-level debug --save-model {model} --output {tmp_path / 'out' / model.stem}" for model in models]
    workers = [processes.shell(f"{command} --task digits {options}", tmp_path) for options in more]
    model = load_task("digits").make_model(0)
    with eval(call, {"loscar": loscar, "model": model}) as session:
        session.finish()
    token = JoinUrl.parse(shlex.split(command)[0].removeprefix("LOSCAR_JOIN=")).token
    for worker in workers:
        assert worker.wait() == 0, worker.err
        assert " joined run " in worker.err
        assert token not in worker.err + worker.out
    assert token not in server.out + server.err
    written = [file.read_text() for file in (tmp_path / "out").rglob("*") if file.is_file()]
    assert written
    assert not any(token in text for text in written)
    assert models[0].read_bytes() == models[1].read_bytes()
    state = model.state_dict()
    assert state.keys() == (saved := load_file(models[0])).keys()
    assert all(torch.equal(state[name], saved[name]) for name in state)


def test_invite_waits_for_the_server_to_start(processes: Processes, tmp_path: Path) -> None:
    invitation = processes.loscar("invite", str(tmp_path))
    invitation.wait_for_output("waiting for a server to start")
    processes.server("--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path))
    assert invitation.wait() == 0, invitation.err
    assert "LOSCAR_JOIN=loscar://127.0.0.1:" in invitation.out


@pytest.mark.slow
def test_join_urls_and_revocations_survive_a_server_restart(
    processes: Processes, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Revoking a join URL disconnects its worker and rejects new connections, without affecting other workers."""
    listen, checkpoint_dir = free_address(), str(tmp_path / "kept")
    flags = [*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", checkpoint_dir, "--resume"]

    def invite(*more: str) -> str:
        assert main(["invite", checkpoint_dir, *more]) == 0
        return capsys.readouterr().out

    server = processes.server(*flags, listen=listen)
    assert main(["invite", checkpoint_dir, "--expires", "7d"]) == 3, "an expiring URL needs its own name"
    owner_url = json.loads(server.out)["join"]
    assert f"\nLOSCAR_JOIN={owner_url} loscar join -- python train.py\n" in invite()
    anna = json.loads(invite("--name", "anna", "--expires", "7d", "--json"))["join"]
    revoked = loscar.join(anna, torch.nn.Linear(3, 2), name="a")
    session = loscar.join(owner_url, torch.nn.Linear(3, 2), name="b")
    assert main(["invite", checkpoint_dir, "--revoke", "Anna"]) == ConfigError.exit_code
    assert "the names of the valid join URLs are 1, anna" in capsys.readouterr().err
    invite("--revoke", "anna")
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        wait_until(revoked.step, "the revoked worker is disconnected")
    revoked.close()
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked") as rejection:
        get_status(anna)
    assert "loscar invite" in rejection.value.hint
    with pytest.raises(JoinUrlError, match="join URL late expired on "):
        get_status(JoinUrlIssuer(Path(checkpoint_dir)).issue("late", int(time.time()) - 1))
    reached = engine_of(session).replica.position.round
    wait_until(
        lambda: session.step() or engine_of(session).replica.position.round > reached + 2,
        "the other worker keeps training",
    )
    assert session.status.reconnects == 0
    monkeypatch.setenv("LOSCAR_JOIN", f"@{checkpoint_dir}/local-url")
    for command in (["status"], ["fetch", "--output", str(tmp_path / "model.safetensors")], ["stop"]):
        assert main(command) == 0
    session.finish()
    session.close()

    server.signal(signal.SIGTERM)
    server.wait()
    restarted = processes.server(*flags, listen=listen)
    assert json.loads(restarted.out)["join"] == owner_url
    assert get_status(owner_url).term == 2
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        get_status(anna)


def test_join_urls_are_logged_and_only_permitted_ones_stop_the_run(processes: Processes, tmp_path: Path) -> None:
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path))
    issuer = JoinUrlIssuer(tmp_path)
    anna, admin = issuer.issue("anna"), issuer.issue("admin", may_stop=True)
    with loscar.join(anna, torch.nn.Linear(3, 2), name="w") as session:
        server.wait_for_output("w joined (join URL anna, address 127.0.0.1)")
        assert [(member.join_url_name, member.address) for member in get_status(anna).members] == [
            ("anna", "127.0.0.1")
        ]
        assert main(["fetch", anna, "--output", str(tmp_path / "model.safetensors")]) == 0
        server.wait_for_output("a client (join URL anna, address 127.0.0.1) fetches the model")
        assert main(["stop", anna]) == StopDeniedError.exit_code
        server.wait_for_output("join URL anna may not stop the run")
        with pytest.raises(StopDeniedError):
            session.stop_run()
        leader_of(session).servers.primary.communicator.stop_run("a client that does not check")
        server.wait_for_output(
            "worker w (join URL anna, address 127.0.0.1) asked to stop the run, but its join URL does not allow"
        )
        assert not get_status(anna).stop_reason
        assert main(["stop", admin]) == 0
        server.wait_for_output("a client (join URL admin, address 127.0.0.1) asked to stop the run")
        assert session.finish()


def test_worker_without_stop_permission_still_ends_the_run_at_max_steps(processes: Processes, tmp_path: Path) -> None:
    processes.server(
        "--min-workers", "1", "--max-steps", "5", "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path)
    )
    with loscar.join(JoinUrlIssuer(tmp_path).issue("anna"), torch.nn.Linear(3, 2)) as session:
        wait_until(lambda: session.step() or session.finished, "the run ends")


@pytest.mark.slow
def test_member_with_an_expired_join_url_keeps_training(processes: Processes, tmp_path: Path) -> None:
    processes.server(*FLAGS, "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path))
    model, expires = torch.nn.Linear(3, 2), int(time.time()) + 4
    with loscar.join(JoinUrlIssuer(tmp_path).issue("anna", expires), model) as session:
        wait_until(lambda: session.step() or time.time() > expires, "the join URL expires")
        last_round = session.round + 2
        wait_until(lambda: session.step() or session.round >= last_round, "rounds go on")
        assert session.status.reconnects == 0
        session.close()


def test_worker_reconnects_through_a_forwarder(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with an SSH tunnel, the worker connects to another address than the one that the server advertises."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")  # gRPC must ignore this proxy.
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path / "kept"))
    join_url = json.loads(server.out)["join"]
    with closing(SwitchableProxy(server.address)) as gate:
        forwarded_url = join_url.replace(
            server.address, f"127.0.0.1:1,{gate.address}"
        )  # The first address is unreachable.
        with loscar.join(forwarded_url, torch.nn.Linear(3, 2)) as session:
            gate.disable()
            wait_until(lambda: not session.status.connected, "the connection is lost")
            gate.enable()
            wait_until(lambda: session.step() or session.status.connected, "the worker reconnects")
            assert session.status.reconnects == 1
            session.close()


# --- Impostors ---


class Impostor:
    """A TLS server that records the data it receives.

    Each connection gets the next of the given certificates, and the last one is repeated.
    """

    def __init__(self, *identities: Path) -> None:
        self.received: list[bytes] = []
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
            context = self._contexts[min(len(self.received), len(self._contexts) - 1)]
            with client:
                if client.recv(1, socket.MSG_PEEK) == b"":  # `close` connects without sending anything.
                    return
                received = b""
                try:
                    with context.wrap_socket(client, server_side=True) as opened:
                        while data := opened.recv(1 << 16):
                            received += data
                except OSError:
                    pass
                self.received.append(received)

    def close(self) -> None:
        with socket.create_connection(self._socket.getsockname()):
            pass
        self._thread.join()
        self._socket.close()


@pytest.fixture
def identities(tmp_path: Path) -> list[Path]:
    paths = [tmp_path / name / JoinUrlIssuer.IDENTITY_FILE for name in ("right", "wrong")]
    for identity in paths:
        create_self_signed_certificate(identity)
    return paths


@pytest.fixture
def impostor() -> Iterator[Callable[..., Impostor]]:
    impostors: list[Impostor] = []

    def make(*identities: Path) -> Impostor:
        impostors.append(Impostor(*identities))
        return impostors[-1]

    yield make
    for server in impostors:
        server.close()


def join_url_for(identity: Path, address: str) -> str:
    issuer = JoinUrlIssuer(identity.parent)
    issuer.set_addresses(address, address)
    return issuer.issue()


def test_impostor_receives_no_data(
    identities: list[Path], impostor: Callable[..., Impostor], monkeypatch: pytest.MonkeyPatch
) -> None:
    right, wrong = identities
    fake_server = impostor(wrong)
    join_url = join_url_for(right, fake_server.address)
    monkeypatch.setenv("LOSCAR_TOKEN", "mine")
    for call in (
        lambda: get_status(join_url),
        lambda: loscar.join(join_url, torch.nn.Linear(3, 2), network=loscar.NetworkOptions(connect_timeout_s=600)),
    ):
        with pytest.raises(JoinUrlError, match="a certificate that does not match the join URL: it is"):
            call()
    wait_until(lambda: len(fake_server.received) == 2, "both clients disconnect")
    assert not any(fake_server.received)


@pytest.mark.slow
def test_impostor_receives_data_without_the_fingerprint_check(
    identities: list[Path], impostor: Callable[..., Impostor], monkeypatch: pytest.MonkeyPatch
) -> None:
    right, wrong = identities
    fake_server = impostor(wrong)
    join_url = join_url_for(right, fake_server.address)
    monkeypatch.setattr(channel, "compute_fingerprint", lambda _: JoinUrl.parse(join_url).fingerprint)
    with pytest.raises(ConnectError):
        loscar.join(join_url, torch.nn.Linear(3, 2), network=loscar.NetworkOptions(connect_timeout_s=1))
    wait_until(lambda: any(fake_server.received), "the impostor receives data")


def test_certificate_swap_after_the_fingerprint_check_is_rejected(
    identities: list[Path], impostor: Callable[..., Impostor]
) -> None:
    """The first connection sees the right certificate, and the second sees another one."""
    right, wrong = identities
    changing = impostor(right, wrong)
    with pytest.raises(AuthenticationError, match="certificate"):
        get_status(join_url_for(right, changing.address))
    wait_until(lambda: len(changing.received) >= 2, "both connections are closed")
    assert not any(changing.received)


def test_session_survives_a_temporary_impostor(
    identities: list[Path],
    impostor: Callable[..., Impostor],
    processes: Processes,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG", "loscar.worker")
    server = processes.server(*FLAGS, "--advertise", "127.0.0.1", "--checkpoint-dir", str(tmp_path / "kept"))
    join_url = json.loads(server.out)["join"]
    gate = SwitchableProxy(server.address)

    def redirect(address: str) -> None:
        gate.disable()
        gate.target = address
        gate.enable()

    try:
        forwarded_url = join_url.replace(server.address, gate.address)
        with loscar.join(forwarded_url, torch.nn.Linear(3, 2)) as session:
            redirect(impostor(identities[1]).address)
            rejection = re.compile("does not match the join URL")
            wait_until(lambda: session.step() or rejection.search(caplog.text), "the session rejects the impostor")
            redirect(server.address)
            last_round = session.status.position.round + 2
            wait_until(lambda: session.step() or session.round >= last_round, "rounds go on")
            session.close()
    finally:
        gate.close()


def test_doctor_diagnoses_invalid_join_urls(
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

    def diagnose(join_url: str) -> str:
        main(["doctor", join_url])
        text = capsys.readouterr().out
        assert JoinUrl.parse(good).token not in text
        return next(line for line in text.splitlines() if " server: " in line)

    for join_url, message in (
        (good, f"{server.address} replied in"),
        (good[:-3], "the join URL is incomplete"),
        (anna, "join URL anna has been revoked"),
        (issuer.issue("late", 1), "join URL late expired on 1970-01-01 00:00 UTC"),
        (join_url_for(identities[0], server.address), "has a certificate that does not match the join URL"),
        (good.replace(server.address, plain.address), "does not speak TLS, so it is not the join URL's server"),
        (good.replace(server.address, "127.0.0.1:1"), "127.0.0.1:1: Connection refused"),
        (good.replace("127.0.0.1", "no-such-host.invalid"), "no-such-host.invalid:"),
    ):
        assert message in diagnose(join_url)


def test_impostor_at_one_address_is_not_fatal_if_another_is_unreachable(
    identities: list[Path], impostor: Callable[..., Impostor]
) -> None:
    """While the server is briefly down, its private address may belong to another host in the worker's network."""
    fake_server = impostor(identities[1])
    with pytest.raises(ConnectError, match=r"does not match the join URL.*; 127.0.0.1:1: Connection refused"):
        get_status(join_url_for(identities[0], f"{fake_server.address},127.0.0.1:1"))


def test_closed_connection_is_not_reported_as_a_timeout(identities: list[Path]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def hang_up() -> None:
            with listening.accept()[0] as client:
                client.recv(1 << 16)  # Unread data would reset the connection.

        threading.Thread(target=hang_up, daemon=True).start()
        with pytest.raises(ConnectError, match="the connection was closed"):
            get_status(join_url_for(identities[0], f"127.0.0.1:{listening.getsockname()[1]}"))


def test_interrupt_does_not_wait_for_an_unresponsive_address(
    identities: list[Path], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(channel, "HANDSHAKE_TIMEOUT_S", 3600.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        join_url = join_url_for(identities[0], f"127.0.0.1:{silent.getsockname()[1]}")

        accepted: list[socket.socket] = []

        def interrupt() -> None:
            accepted.append(silent.accept()[0])
            signal.raise_signal(signal.SIGINT)

        threading.Thread(target=interrupt, daemon=True).start()
        with pytest.raises((KeyboardInterrupt, LoscarError)):
            loscar.join(join_url, torch.nn.Linear(3, 2), network=loscar.NetworkOptions(connect_timeout_s=3600))
        assert "did not close" not in caplog.text
        accepted[0].close()


def test_cancelled_connection_attempt_logs_no_error(processes: Processes, caplog: pytest.LogCaptureFixture) -> None:
    """uvloop 0.23 logs a traceback if `open_connection(ssl=...)` is cancelled just as its handshake completes."""
    url = parse_server(json.loads(processes.server("--advertise", "127.0.0.1").out)["join"])

    def keep_loop_busy() -> None:
        asyncio.get_running_loop().call_soon(time.sleep, 0.02)
        asyncio.get_running_loop().call_later(0.001, keep_loop_busy)

    async def cancel_at_each_iteration() -> None:
        keep_loop_busy()
        for num_iterations in range(10):
            attempt = asyncio.create_task(channel.connect(url, ClientSecurity()))
            for _ in range(num_iterations):
                await asyncio.sleep(0)
            attempt.cancel()
            await asyncio.wait([attempt])

    pytest.importorskip("uvloop").run(cancel_at_each_iteration())
    assert not caplog.text
