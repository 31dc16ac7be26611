"""Tests of what clients do when a proxy is in the way: foreign answers, CONNECT tunnels and the system's CAs."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import socketserver
import ssl
import threading
import time
import weakref
from base64 import b64encode
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from torch import nn

import loscar
from loscar.client import connection
from loscar.client.retry_policy import RetryPolicy
from loscar.client.train_call import TrainCall
from loscar_cli.tls.join_urls import load_join_url_issuer
from loscar_core.errors import AuthenticationError, ConfigError, ConnectError, JoinUrlError, ProxyError
from loscar_core.server.status import RunStatus
from loscar_core.system import ca_store
from loscar_proto.rpc.address import parse_address, parse_server
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import SYSTEM_CA, ClientSecurity, ServerSecurity, check_server_security
from loscar_proto.rpc.channel import TERMINATING_PROXY_HINT
from loscar_proto.rpc.errors import UNTRUSTED_HINT, from_status
from loscar_proto.rpc.http_proxy import HttpProxy, find_proxy
from loscar_proto.rpc.join_url import JoinUrl
from tests.harness.networks.certificates import make_certificates
from tests.harness.processes.commands import DEADLINE_S, Processes, token_flags, wait_until

FOREIGN = "something other than the server answered"


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("grpc_proxy", "no_grpc_proxy", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)


@contextlib.contextmanager
def serving(handle: Callable[[socket.socket], object]) -> Iterator[str]:
    """Call `handle` in a new thread for each connection to the address that is yielded."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                handle(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def get_status(target: str, ca: Path | None = None) -> RunStatus:
    async def call() -> RunStatus:
        client = AdminClient(target if isinstance(target, JoinUrl) else parse_server(target), ClientSecurity(ca=ca))
        try:
            return await client.status()
        finally:
            await client.close()

    return asyncio.run(call())


# --- Answers that are not the server's ---


def answer_with(status: int, headers: dict[str, str] | None = None) -> Callable[[socket.socket], None]:
    """Return a handler that answers like a web server. It resets streams, as if their status had been lost."""

    def handle(client: socket.socket) -> None:
        def send(kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
            client.sendall(len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload)

        with client.makefile("rb") as reader:
            reader.read(24)  # The connection preface.
            send(4, 0, 0)  # SETTINGS
            while head := reader.read(9):
                payload = reader.read(int.from_bytes(head[:3], "big"))
                stream = int.from_bytes(head[5:], "big")
                if head[3] == 1 and b"/Train" in payload:
                    send(3, 0, stream, bytes(4))  # RST_STREAM
                elif head[3] == 1 and headers is not None:
                    fields = [f"\0{len(key):c}{key}{len(value):c}{value}".encode() for key, value in headers.items()]
                    send(1, 5, stream, b"\x08\x03%d" % status + b"".join(fields))  # HEADERS that end the stream.
                elif head[3] == 1:
                    send(1, 4, stream, b"\x08\x03%d" % status)  # HEADERS with only `:status`.
                    send(0, 1, stream, b"<html></html>")  # The last DATA frame.

    return handle


@pytest.mark.parametrize("status", [200, 302, 400, 401, 403, 404, 413, 429, 502])
def test_http_answer_is_explained_and_retriable(status: int) -> None:
    with serving(answer_with(status)) as address, pytest.raises(ProxyError, match=FOREIGN) as raised:
        get_status(address)
    assert ("web page" if status == 200 else f"(HTTP {status})") in str(raised.value)
    assert connection.may_retry(raised.value)


def test_grpc_status_of_a_proxy_is_recognized_by_its_server_header() -> None:
    headers = {"server": "nginx", "content-type": "application/grpc", "grpc-status": "14", "grpc-message": "later"}
    with serving(answer_with(200, headers)) as address, pytest.raises(ProxyError, match=r"\(nginx: later\)"):
        get_status(address)


@pytest.mark.parametrize("code", grpc.StatusCode)
def test_every_status_without_an_error_name_is_retriable(code: grpc.StatusCode) -> None:
    assert from_status(code, "denied: by policy").retriable
    assert FOREIGN in str(from_status(code, "no healthy upstream"))


@pytest.mark.slow
def test_new_worker_retries_404_until_its_timeout_and_names_the_status() -> None:
    """The proxy is so far away that the attempt at the deadline gets no answer."""

    def answer_slowly(client: socket.socket) -> None:
        time.sleep(0.2)
        answer_with(404)(client)

    with serving(answer_slowly) as address, pytest.raises(ConnectError, match=r"within 2 s: .*HTTP 404") as raised:
        loscar.join(address, nn.Linear(2, 2), network=loscar.NetworkOptions(connect_timeout_s=2))
    assert "route the path" in raised.value.hint


def test_member_that_gives_up_gets_the_hint_for_the_proxy() -> None:
    policy = RetryPolicy(connect_timeout_s=0, server_timeout_s=0)
    policy.on_connected()
    cause = from_status(grpc.StatusCode.UNIMPLEMENTED, "Received http2 header with status: 404")
    with pytest.raises(loscar.ServerLostError, match=FOREIGN) as raised:
        policy.on_failure(cause, "proxy:443")
    assert raised.value.hint == cause.hint


# --- CONNECT ---


@pytest.mark.parametrize(
    ("no_proxy", "address", "is_direct"),
    [
        ("", "example.org:1", False),
        ("", "localhost:1", True),
        ("*", "example.org:1", True),
        ("other, Example.org", "a.example.org:1", True),
        (".example.org", "example.org:1", True),
        ("ample.org", "example.org:1", False),
        ("example.org:2", "example.org:1", False),
        ("example.org:1", "example.org:1", True),
        ("10.0.0.0/8", "10.1.2.3:1", True),
        ("10.0.0.0/8", "11.1.2.3:1", False),
        ("fd00::/8", "[fd00::1]:1", True),
    ],
)
def test_no_proxy_selects_direct_connections(
    no_proxy: str, address: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("grpc_proxy", "proxy:3128")
    monkeypatch.setenv("no_proxy", no_proxy)
    assert find_proxy(address) == (None if is_direct else HttpProxy("proxy", 3128))


@pytest.mark.parametrize(
    "url", ["socks5://a:secret@p:1", "http://a:secret@p:x", "http://a:1/secret@p:1", "http://", "a b:1"]
)
def test_malformed_proxy_url_is_rejected_without_its_password(url: str) -> None:
    with pytest.raises(ConfigError, match="grpc_proxy must have the form") as raised:
        HttpProxy.parse(url)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("target", ["server.invalid:1", JoinUrl("server.invalid:1")], ids=["address", "join URL"])
@pytest.mark.parametrize(
    ("status", "reason"), [(403, "does not allow"), (407, "user name and password"), (503, "cannot reach the server")]
)
def test_refused_tunnel_is_explained(target: str, status: int, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(client: socket.socket) -> None:
        read_request(client)
        client.sendall(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status)

    with serving(refuse) as proxy:
        monkeypatch.setenv("grpc_proxy", f"http://anna:secret@{proxy}")
        with pytest.raises(ProxyError, match=rf"HTTP proxy {proxy} refused .*{reason}.*\(HTTP {status}\)") as raised:
            get_status(target)
    assert "secret" not in str(raised.value)
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:1")
    with pytest.raises(ProxyError, match=r"through the HTTP proxy 127.0.0.1:1: Connection refused"):
        get_status(target)


def read_request(client: socket.socket) -> str:
    request = b""
    while not request.endswith(b"\r\n\r\n") and (byte := client.recv(1)):
        request += byte
    return request.decode()


@pytest.mark.slow
@pytest.mark.parametrize("host", ["server.invalid", "[2001:db8::1]"])
def test_join_url_connects_through_proxy_with_credentials(
    host: str, processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = processes.server("--advertise", f"{host}:1", "--credentials-dir", str(tmp_path))
    requests = []

    def copy(source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                destination.sendall(data)

    def tunnel(client: socket.socket) -> None:
        requests.append(read_request(client))
        with socket.create_connection(("127.0.0.1", int(server.address.rpartition(":")[2]))) as upstream:
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            threading.Thread(target=copy, args=(upstream, client), daemon=True).start()
            copy(client, upstream)

    with serving(tunnel) as proxy:
        monkeypatch.setenv("grpc_proxy", f"http://a%40b:c%2F%3Ad@{proxy}")
        assert get_status(load_join_url_issuer(tmp_path).issue()).phase == "waiting"
    assert len(requests) == 2
    for request in requests:
        assert request.startswith(f"CONNECT {host}:1 ")
        assert f"Proxy-Authorization: Basic {b64encode(b'a@b:c/:d').decode()}\r\n" in request


# --- TLS that ends at a proxy ---


def test_join_url_at_tls_proxy_suggests_passthrough(tmp_path: Path) -> None:
    make_certificates(tmp_path, ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    names = []
    context.sni_callback = lambda _, name, __: names.append(name)
    with (
        serving(lambda client: context.wrap_socket(client, server_side=True).close()) as address,
        pytest.raises(JoinUrlError, match=f"it is for 'CN=server', so {FOREIGN}") as raised,
    ):
        get_status(JoinUrl(address))
    assert raised.value.hint == TERMINATING_PROXY_HINT
    assert names == ["loscar"]


@pytest.mark.slow
def test_system_cas_are_trusted(processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("good", "other"):
        make_certificates(tmp_path / name, ["127.0.0.1"])
    good = tmp_path / "good"
    server = processes.server("--tls-cert", str(good / "server.pem"), "--tls-key", str(good / "server-key.pem"))
    monkeypatch.setattr(ca_store, "SYSTEM_BUNDLES", (str(good / "ca.pem"),))
    assert get_status(server.address, SYSTEM_CA).phase == "waiting"
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other" / "ca.pem"))
    with pytest.raises(AuthenticationError) as raised:
        get_status(server.address, SYSTEM_CA)
    assert raised.value.hint == UNTRUSTED_HINT
    (good / "ca.pem").rename(good / "0123abcd.0")
    monkeypatch.setenv("SSL_CERT_DIR", str(good))
    assert get_status(server.address, SYSTEM_CA).phase == "waiting"


def test_missing_ssl_cert_file_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    with pytest.raises(ConfigError, match="found no certificate in SSL_CERT_FILE"):
        ca_store.read_system_cas()


# --- The server's log ---


def test_warning_about_missing_tls_or_token_says_who_has_access() -> None:
    pem = Path("some.pem")
    for security, expected in (
        (ServerSecurity("t", insecure=True), "without TLS: clients need the token"),
        (ServerSecurity(None, pem, pem, insecure=True), "anyone who can connect"),
    ):
        assert expected in str(check_server_security("0.0.0.0", security))


@pytest.mark.slow
def test_idle_connection_is_closed_without_a_rejection(processes: Processes) -> None:
    server = processes.server(*token_flags("t"), "--log-level", "debug")
    with grpc.insecure_channel(server.address) as channel:
        grpc.channel_ready_future(channel).result(DEADLINE_S)
        server.wait_for_output("made no authenticated call")
    assert "rejected" not in server.err


@pytest.mark.slow
def test_http_health_check_at_tls_port_is_not_logged(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    program = ("-u", "-m", "loscar_cli")  # A forked command would have gRPC's log turned off already.
    server = processes.server("--advertise", "localhost", "--credentials-dir", str(tmp_path), program=program)
    with socket.create_connection(parse_address(server.address, "")) as client, contextlib.suppress(ConnectionError):
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        client.recv(100)
    assert "Handshake" not in server.err


@pytest.mark.slow
@pytest.mark.parametrize("token", ["secret", None], ids=["stream", "health check"])
def test_failed_attempts_leave_no_call_that_would_keep_reconnecting(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, token: str | None
) -> None:
    """A closed channel reconnects while its call is alive, and the restarted server would see a silent connection."""
    calls: list[weakref.ref[Any]] = []
    read = TrainCall._read

    def record_call(self: TrainCall, call: Any, *arguments: Any) -> Any:
        calls.append(weakref.ref(call))
        return read(self, call, *arguments)

    make_unary_call = grpc.aio._channel.UnaryUnaryMultiCallable.__call__

    def record_health_check(*arguments: Any, **options: Any) -> Any:
        call = make_unary_call(*arguments, **options)
        calls.append(weakref.ref(call))
        return call

    monkeypatch.setattr(TrainCall, "_read", record_call)
    monkeypatch.setattr(grpc.aio._channel.UnaryUnaryMultiCallable, "__call__", record_health_check)
    flags = ["--run-name", "r", "--min-workers", "1", *(token_flags(token) if token else ())]
    first = processes.server(*flags)
    network = loscar.NetworkOptions(token=token)
    with loscar.join(first.address, nn.Linear(2, 2), network=network) as session, contextlib.ExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        first.popen.kill()
        wait_until(lambda: len(calls) > 4, "some attempts have failed")
        processes.server(*flags, listen=first.address)
        wait_until(lambda: session.status.reconnects == 1, "the worker has reconnected")
        assert [call() for call in calls[:-1]] == [None] * (len(calls) - 1)
