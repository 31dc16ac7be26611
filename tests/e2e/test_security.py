"""Tests of tokens and TLS between real processes: admission, error messages and reconnection."""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
import torch

import loscar
from loscar_cli.main import main
from loscar_core.errors import AuthenticationError, ConfigError, ConnectError, LoscarError
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc import auth
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity, ServerSecurity
from loscar_proto.rpc.channel import SERVICE_NAME
from loscar_server.config import ServerOptions
from loscar_server.process import ServerProcess
from tests.harness.doc_pages import ROOT, shown_commands
from tests.harness.networks.certificates import make_certificates
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, free_address, token_flags
from tests.harness.processes.stepped_worker import SteppedWorker

HOST = "localhost,127.0.0.1"
FLAGS = ["--min-workers", "1", "--density", "1", "--local-steps", "1", "--worker-timeout", "10m"]


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create valid, expired and wrong-host certificates from one CA, and valid certificates from another CA."""
    directory = tmp_path_factory.mktemp("pki")
    make_certificates(directory / "good", HOST.split(","))
    make_certificates(directory / "stranger", HOST.split(","))
    for name in ("expired", "elsewhere"):
        (directory / name).mkdir()
        for file in ("ca.pem", "ca-key.pem"):
            shutil.copy(directory / "good" / file, directory / name / file)
    make_certificates(directory / "elsewhere", ["example.org", "10.1.2.3"])
    make_certificates(directory / "expired", HOST.split(","), days=-1, starts_in_days=-9)
    return directory


def as_server(directory: Path) -> list[str]:
    return ["--tls-cert", str(directory / "server.pem"), "--tls-key", str(directory / "server-key.pem")]


def get_status(address: str, security: ClientSecurity) -> Any:
    """Return the server's status, as `loscar status` and `loscar doctor` do."""

    async def call() -> Any:
        client = AdminClient(address, security)
        try:
            return await client.status()
        finally:
            await client.close()

    return asyncio.run(call())


# --- Tokens ---


METHODS = sorted(m.name for m in pb.DESCRIPTOR.services_by_name["ParameterServer"].methods)


def status_code(channel: grpc.Channel, method: str, metadata: list[tuple[str, str]]) -> grpc.StatusCode:
    """Return the status code of a call with an empty request. Train rejects such a request, but Stop ends the run."""
    try:
        if method == "Train":
            list(channel.stream_stream(f"/{SERVICE_NAME}/Train")(iter([b""]), timeout=DEADLINE_S, metadata=metadata))
        elif method == "FetchModel":
            list(channel.unary_stream(f"/{SERVICE_NAME}/FetchModel")(b"", timeout=DEADLINE_S, metadata=metadata))
        else:
            channel.unary_unary(f"/{SERVICE_NAME}/{method}")(b"", timeout=DEADLINE_S, metadata=metadata)
    except grpc.RpcError as error:
        code: grpc.StatusCode = error.code()
        return code
    return grpc.StatusCode.OK


def test_every_rpc_requires_the_token(processes: Processes) -> None:
    server = processes.server(*FLAGS, *token_flags("the right one"))
    wrong = [
        [],
        [("authorization", "Bearer the wrong one")],
        [("authorization", "the right one")],
        [("authorization", "Bearer the right one ")],
        [("authorization", "Bearer the right on")],
        [("authorization", "Bearer ")],
        [("x-authorization", "Bearer the right one")],
    ]
    right = [("authorization", "Bearer the right one")]
    with grpc.insecure_channel(server.address) as channel:
        for method in METHODS:
            for metadata in wrong:
                assert status_code(channel, method, metadata) is grpc.StatusCode.UNAUTHENTICATED, (method, metadata)
        assert server.popen.poll() is None, "an unauthenticated Stop ended the server"
        for method in METHODS:
            assert status_code(channel, method, right) is not grpc.StatusCode.UNAUTHENTICATED, method
    assert "Stop" in METHODS
    server.wait_for_output("ending the run")
    assert get_status(server.address, ClientSecurity("the right one")).rejection_counts[
        "AuthenticationError"
    ] == 7 * len(METHODS)


def test_tokens_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    compared = []

    def compare(a: bytes, b: bytes) -> bool:
        compared.append((a, b))
        return a == b

    monkeypatch.setattr(auth.hmac, "compare_digest", compare)
    asyncio.run(auth.check_token([("authorization", "Bearer x")], "x"))
    with pytest.raises(AuthenticationError):
        asyncio.run(auth.check_token([("authorization", "Bearer y")], "x"))
    assert compared == [(b"Bearer x", b"Bearer x"), (b"Bearer y", b"Bearer x")]


def test_token_stays_out_of_command_lines_and_logs(
    processes: Processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The token is passed through the environment or a file."""
    secret = "0123456789-very-secret"
    file = tmp_path / "token"
    file.write_text(secret + "\n")
    server = processes.server(*FLAGS, "--token-file", str(file), "--log-level", "debug")
    status = processes.loscar("status", server.address, "--json", LOSCAR_TOKEN=secret)
    assert secret not in " ".join(psutil.Process(server.pid).cmdline())
    stranger = processes.loscar("status", server.address, *token_flags("wrong"))
    member = SteppedWorker(server.address, network=loscar.NetworkOptions(token=secret))
    member.train_until(lambda: member.round > 2, "the worker trains")
    member.session.close()
    assert status.wait() == 0, status.err
    assert stranger.wait() == 11
    for process in (server, status, stranger):
        assert secret not in process.out + process.err
    assert "loscar: wrong token" in stranger.err

    def error_output(*flags: str) -> str:
        assert main(["status", server.address, *flags]) == 3
        return capsys.readouterr().err

    assert "--token-file nowhere: No such file" in error_output("--token-file", "nowhere")
    file.write_text("\n")
    assert f"--token-file {file} is empty" in error_output("--token-file", str(file))
    file.write_bytes(b"\xff\xff")
    assert "not text" in error_output("--token-file", str(file))


# --- TLS ----------------------------------------------------------------------------------------------------


def test_tls_mismatches_are_explained_in_one_line(processes: Processes, pki: Path) -> None:
    """The cases are expired certificates, a wrong host, a wrong CA, and TLS on one side only."""
    kinds = ("good", "expired", "elsewhere")
    servers = {kind: processes.server(*FLAGS, *as_server(pki / kind), wait=False) for kind in kinds}
    servers["plain"] = processes.server(*FLAGS, wait=False)
    for server in servers.values():
        server.wait_listening()
    ca, other = pki / "good" / "ca.pem", pki / "stranger" / "ca.pem"

    for kind, security in (
        ("good", ClientSecurity(ca=ca)),
        ("plain", ClientSecurity()),
    ):
        assert get_status(servers[kind].address, security).phase == "waiting"
    hung_up = "it may require TLS"
    cases: list[tuple[str, ClientSecurity, type[LoscarError], str]] = [
        ("good", ClientSecurity(ca=other), AuthenticationError, "is not trusted by --tls-ca or the join URL"),
        ("expired", ClientSecurity(ca=ca), AuthenticationError, "or that of its CA, has expired"),
        ("elsewhere", ClientSecurity(ca=ca), AuthenticationError, "is for another name or address"),
        ("plain", ClientSecurity(ca=ca), AuthenticationError, "the server does not speak TLS"),
        ("good", ClientSecurity(), ConnectError, hung_up),
    ]
    for kind, security, error, message in cases:
        with pytest.raises(error, match=re.escape(message)) as raised:
            get_status(servers[kind].address, security)
        assert "\n" not in str(raised.value)
        assert len(str(raised.value)) < 300
        assert ("add --tls-ca" in raised.value.hint) == (message == hung_up)
    for server in servers.values():
        assert server.popen.poll() is None
        assert "Traceback" not in server.err


def test_worker_fails_immediately_on_an_invalid_server_certificate(processes: Processes, pki: Path) -> None:
    """If the server merely closes the connection, the worker retries until its timeout."""
    server = processes.server(*FLAGS, *as_server(pki / "expired"))
    with pytest.raises(AuthenticationError, match="expired"):
        loscar.join(
            server.address,
            torch.nn.Linear(3, 2),
            network=loscar.NetworkOptions(tls_ca=pki / "good" / "ca.pem", connect_timeout_s=600),
        )
    with pytest.raises(ConnectError, match=r"no server at .* within 1 s: .* it may require TLS") as forgotten:
        loscar.join(server.address, torch.nn.Linear(3, 2), network=loscar.NetworkOptions(connect_timeout_s=1))
    assert "add --tls-ca" in forgotten.value.hint


def test_worker_reconnects_under_tls(processes: Processes, pki: Path) -> None:
    """The server is killed twice. While it has a different token, the worker is rejected but keeps retrying."""
    listen = free_address()
    tls = [*as_server(pki / "good"), "--run-name", "mine"]

    def start(token: str) -> Server:
        return processes.server(*FLAGS, *tls, *token_flags(token), listen=listen)

    server = start("secret")
    ca = pki / "good" / "ca.pem"
    member = SteppedWorker(listen, network=loscar.NetworkOptions(token="secret", tls_ca=ca))
    member.train_until(lambda: member.round >= 3, "rounds")
    server.signal(signal.SIGKILL)
    server.wait()
    last_round = member.round

    impostor = start("another")
    member.train_until(lambda: "wrong token" in impostor.err, "the worker is rejected")
    member.train_until(lambda: True, "the worker keeps training")
    assert member.round == last_round
    impostor.signal(signal.SIGKILL)
    impostor.wait()

    restarted = start("secret")
    member.train_until(lambda: member.round >= last_round + 3, "rounds advance")
    assert member.session.status.reconnects == 1
    assert f"recovering round {last_round}" in restarted.err
    assert get_status(listen, ClientSecurity("secret", ca)).term == 2
    assert member.session.status.contributions["deferred"] == 0
    member.session.close()


@pytest.mark.slow
def test_worker_survives_a_server_restarted_with_another_run_name(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    """The operator forgot `--run-name`. The workers hold the run's state, so they must not exit."""
    listen = free_address()
    server = processes.server(*FLAGS, "--run-name", "mine", listen=listen)
    caplog.set_level("INFO", "loscar.worker")
    member = SteppedWorker(listen)
    member.train_until(lambda: member.round >= 2, "rounds")
    server.signal(signal.SIGKILL)
    server.wait()
    last_round = member.round
    mistake = processes.server(*FLAGS, listen=listen)
    member.train_until(lambda: "this server holds run" in caplog.text, "the worker logs the mismatch")
    mistake.signal(signal.SIGKILL)
    mistake.wait()
    processes.server(*FLAGS, "--run-name", "mine", listen=listen)
    member.train_until(lambda: member.round >= last_round + 2, "rounds advance")
    member.session.close()


# --- Network exposure ---


def test_public_address_requires_tls_and_a_token(
    pki: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Without both, the server fails, or only warns if `--insecure` is given."""
    monkeypatch.setattr(auth, "is_loopback", lambda _: False)  # Tests must not listen on a public address.

    def start(**security: Any) -> None:
        async def briefly() -> None:
            process = ServerProcess(ServerOptions(listen="127.0.0.1:0", security=ServerSecurity(**security)))
            try:
                await process.start()
            finally:
                await process.close()

        asyncio.run(briefly())

    pair = {"certificate": pki / "good" / "server.pem", "key": pki / "good" / "server-key.pem"}
    for security, missing in (
        ({}, "--tls-cert and --tls-key and --token-file"),
        ({"token": "t"}, "--tls-cert and --tls-key"),
        (pair, "--token-file"),
    ):
        with pytest.raises(ConfigError, match=f"can be reached from outside: give {missing}, or --insecure to"):
            start(**security)
        assert not caplog.records
        start(**security, insecure=True)
        warning = "TLS: clients need the token" if "token" in security else f"{missing}: anyone who can connect has"
        assert f"127.0.0.1 is served without {warning}" in caplog.text
        caplog.clear()
    start(token="t", **pair)
    assert not caplog.records


def test_a_worker_sends_no_token_in_plain_text_to_another_machine(
    pki: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(auth, "is_loopback", lambda host: host == "localhost")
    servers = f"localhost:1;{free_address()}"  # The second address counts as remote.

    def join(**security: Any) -> None:
        loscar.join(servers, torch.nn.Linear(3, 2), network=loscar.NetworkOptions(connect_timeout_s=0, **security))

    with pytest.raises(ConfigError, match=r"sent to 127.0.0.1 in plain text: give --tls-ca, or --insecure to allow"):
        join(token="t")
    for security in ({}, {"token": "t", "insecure": True}, {"token": "t", "tls_ca": pki / "good" / "ca.pem"}):
        with pytest.raises(ConnectError):
            join(**security)
    assert main(["status", free_address(), *token_flags("t")]) == ConfigError.exit_code
    assert "or --insecure to allow this" in capsys.readouterr().err
    assert main(["status", free_address(), *token_flags("t"), "--insecure"]) == ConnectError.exit_code


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_documented_openssl_recipe_gives_working_certificates(processes: Processes, tmp_path: Path) -> None:
    commands = shown_commands(ROOT / "docs" / "networking.md")
    recipe = [line for line in commands if line.startswith("openssl req")]
    assert len(recipe) == 2
    for line in recipe:
        command = processes.shell(line.replace("HOST", "localhost"), tmp_path)
        assert command.wait() == 0, command.err
    ca = tmp_path / "ca.pem"
    server = processes.server(*FLAGS, *as_server(tmp_path))
    address = server.address.replace("127.0.0.1", "localhost")
    assert get_status(address, ClientSecurity(None, ca)).round == 0
