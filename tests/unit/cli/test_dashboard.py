"""Tests of `--dashboard` over HTTP: the state of a real run, access control, bad requests and slow clients."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import re
import signal
import socket
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest

from loscar_cli.monitor.dashboard import app
from loscar_cli.monitor.dashboard import http as pages
from loscar_cli.monitor.dashboard.app import Dashboard, open_dashboard
from loscar_cli.monitor.dashboard.assets import CONTENT_TYPES
from loscar_cli.monitor.dashboard.history import StatusHistory
from loscar_cli.monitor.dashboard.http import MAX_CONNECTIONS
from loscar_cli.tls.certificates import create_self_signed_certificate
from loscar_core.errors import ConfigError, PortInUseError
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.auth import ServerSecurity
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer
from loscar_server.process import ServerOptions, ServerProcess
from tests.harness.networks.certificates import make_certificates
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import DEADLINE_S, Processes, wait_until

WORKER = ["join", "--task", "tiny_task:Tiny", "--step-time", "2ms"]
LINKED_FILES = sorted(CONTENT_TYPES.keys() - {"page.html"})
FILES = ["/", *(f"/{name}" for name in LINKED_FILES)]


@dataclass(frozen=True)
class Response:
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes


def get(url: str, path: str, method: str = "GET", tls: ssl.SSLContext | None = None, **headers: str) -> Response:
    address = urlsplit(url).netloc
    connection_class = http.client.HTTPConnection if tls is None else http.client.HTTPSConnection
    connection = connection_class(address, timeout=DEADLINE_S, **({} if tls is None else {"context": tls}))
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return Response(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())
    finally:
        connection.close()


def get_state(url: str, since: int = 0) -> dict[str, Any]:
    response = get(url, f"/state.json?since={since}", Authorization=f"Bearer {url.partition('#token=')[2]}")
    assert response.status == 200, response
    state: dict[str, Any] = json.loads(response.body)
    return state


def send_raw(url: str, request: bytes) -> bytes:
    """Send `request` and return everything that the server sends until it closes the connection."""
    with socket.create_connection(parse_address(urlsplit(url).netloc, "test"), timeout=DEADLINE_S) as client:
        client.sendall(request)
        reply = b""
        with contextlib.suppress(ConnectionResetError):
            while chunk := client.recv(1 << 16):
                reply += chunk
        return reply


@contextlib.contextmanager
def serve_dashboard(security: ServerSecurity | None = None) -> Iterator[tuple[str, asyncio.AbstractEventLoop]]:
    """Serve the dashboard of a server that does not listen, in a thread. Yield its URL and their shared event loop."""
    security = security or ServerSecurity()
    loop = asyncio.new_event_loop()
    with open_dashboard("127.0.0.1:0", security) as dashboard:
        assert dashboard is not None

        async def live() -> None:
            dashboard.watch(
                ServerProcess(ServerOptions(run_name="shown-run", security=security)).service, StatusHistory()
            )
            await asyncio.Event().wait()

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner, contextlib.suppress(asyncio.CancelledError):
                runner.run(live())

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield dashboard.url, loop
        finally:
            loop.call_soon_threadsafe(lambda: [task.cancel() for task in asyncio.all_tasks(loop)])
            thread.join(DEADLINE_S)


@pytest.fixture(scope="module")
def idle_url() -> Iterator[str]:
    """URL of the dashboard of an idle server."""
    with serve_dashboard() as (url, _):
        yield url


# --- a real run ---------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_dashboard_reports_worker_crash_and_closes_connections_on_shutdown(processes: Processes) -> None:
    flags = ["--min-workers", "2", "--local-steps", "3", "--density", "0.5", "--linger", "5m"]
    server = processes.server(*flags, "--dashboard", "127.0.0.1:0")
    url = Path(json.loads(server.out)["dashboard_file"]).read_text(encoding="utf-8").strip()
    assert get_state(url)["summary"]["workers"] == "none; training starts with 2"
    workers = [processes.loscar(*WORKER, server.address, "--name", f"w{i}", cwd=SCRIPTS) for i in (0, 1)]

    def reported() -> dict[str, Any] | None:
        state = get_state(url)
        return state if sum(len(points) > 1 for points in state["losses"].values()) == 2 else None

    state = wait_until(reported, "both workers have reported losses")
    assert state["summary"]["workers"] == "2 active"
    assert all(m["cells"][state["columns"].index("device")] == "cpu" for m in state["members"])
    assert {m["name"] for m in state["members"]} == {"w0", "w1"}
    later = wait_until(
        lambda: s if (s := get_state(url, state["sample"]))["sample"] > state["sample"] else None,
        "the dashboard has taken another sample",
    )
    assert all(point[0] > state["sample"] for points in later["losses"].values() for point in points)
    workers[1].signal_group(signal.SIGKILL)
    state_after_crash = wait_until(
        lambda: s if len((s := get_state(url, later["sample"]))["events"]) > 1 else None,
        "the dashboard reports the departure and its warning",
    )
    [(_, _, text), (_, _, warning)] = state_after_crash["events"]
    assert warning.startswith("warning: worker w1 stopped training")
    assert text.startswith("w1 left: the connection broke")
    address = parse_address(urlsplit(url).netloc, "test")
    with socket.create_connection(address, timeout=DEADLINE_S) as unfinished_request:
        unfinished_request.sendall(b"GET / HTTP/1.1\r\nHost:")
        server.signal(signal.SIGTERM)
        assert server.wait() == 143
        with contextlib.suppress(ConnectionResetError):
            assert unfinished_request.recv(1) == b""
    assert "Traceback" not in server.err
    with socket.create_server(address):
        pass


# --- URLs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_dashboard_url_does_not_use_wildcard_address(host: str) -> None:
    with open_dashboard(f"{host}:0", ServerSecurity(insecure=True)) as dashboard:
        assert dashboard is not None
        assert urlsplit(dashboard.url).hostname not in ("0.0.0.0", "::")


# --- access control -----------------------------------------------------------------------------------------


def test_state_requires_run_token() -> None:
    with serve_dashboard(ServerSecurity(token="s3cret")) as (url, _):
        for path in FILES:  # Static files contain no information about the run.
            response = get(url, path)
            assert response.status == 200
            assert b"shown-run" not in response.body
        for wrong in ("", "Bearer ", "Bearer s3cre", "Bearer s3cret2", "s3cret", "Basic s3cret", "Bearer \xff"):
            response = get(url, "/state.json", **({"Authorization": wrong} if wrong else {}))
            assert response.status == 401, wrong
            assert response.headers["www-authenticate"] == "Bearer"
            assert b"s3cret" not in response.body
        assert get(url, "/state.json?token=s3cret").status == 401, "a token in the URL would end up in logs"
        assert json.loads(get(url, "/state.json", Authorization="Bearer s3cret").body)["run"]["name"] == "shown-run"


def test_loopback_dashboard_needs_its_token_but_no_certificate(tmp_path: Path) -> None:
    create_self_signed_certificate(tmp_path / JoinUrlIssuer.IDENTITY_FILE)
    issuer = JoinUrlIssuer(tmp_path)
    with serve_dashboard(ServerSecurity(issuer, issuer.identity_path, issuer.identity_path)) as (url, _):
        assert url.startswith("http://127.0.0.1:")
        assert get_state(f"{url}#token={issuer.dashboard_token}")["run"]["name"] == "shown-run"
        assert get(url, "/state.json").status == 401


def test_join_url_grants_access_until_revoked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("loscar_cli.monitor.dashboard.app.is_loopback", lambda _: False)
    create_self_signed_certificate(tmp_path / JoinUrlIssuer.IDENTITY_FILE)
    issuer = JoinUrlIssuer(tmp_path)
    issuer.set_addresses("a:1", "a:1")
    context = ssl.create_default_context(cafile=str(issuer.identity_path))
    context.check_hostname = False
    auth_header = {"Authorization": f"Bearer {JoinUrl.parse(issuer.issue('anna')).token}"}
    with serve_dashboard(ServerSecurity(issuer, issuer.identity_path, issuer.identity_path)) as (url, _):
        assert get(url, "/state.json", tls=context).status == 401
        assert get(url, "/state.json", tls=context, **auth_header).status == 200
        issuer.revoke("anna")
        assert get(url, "/state.json", tls=context, **auth_header).status == 401


def test_dashboard_uses_certificate_of_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "HANDSHAKE_TIMEOUT_S", 10 * DEADLINE_S)
    make_certificates(tmp_path, ["127.0.0.1"])
    with serve_dashboard(ServerSecurity(None, tmp_path / "server.pem", tmp_path / "server-key.pem")) as (url, _):
        assert url.startswith("https://")
        context = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
        assert get(url, "/", tls=context).status == 200
        assert send_raw(url, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n") == b"", "plain HTTP must not be served"
        with contextlib.ExitStack() as stack:
            for _ in range(MAX_CONNECTIONS):  # None of these connections starts a handshake.
                stack.enter_context(socket.create_connection(parse_address(urlsplit(url).netloc, "test")))
            assert send_raw(url, b"") == b"", "a connection above the limit must be closed"


def test_invalid_dashboard_configuration_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match="can be reached from outside: give --tls-cert and --tls-key and --token-file"
    ):
        Dashboard("0.0.0.0:0", ServerSecurity())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(PortInUseError, match=f"--dashboard: cannot listen on {address}: Address already in use"):
            Dashboard(address, ServerSecurity())
    for wrong in ("8080", ":8080", "127.0.0.1:99999"):
        with pytest.raises(ConfigError, match="--dashboard '"):
            Dashboard(wrong, ServerSecurity())
    for name in ("cert", "key"):
        (tmp_path / name).write_text("no PEM")
    with pytest.raises(ConfigError, match="--dashboard: the TLS files cannot be used"):
        Dashboard("127.0.0.1:0", ServerSecurity(certificate=tmp_path / "cert", key=tmp_path / "key"))


def test_machine_with_several_addresses_prints_a_url_with_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "advertised_addresses", lambda *_: "10.8.0.2:8080,192.168.1.4:8080")
    with open_dashboard("127.0.0.1:0", ServerSecurity()) as dashboard:
        assert dashboard is not None
        assert dashboard.url == "http://10.8.0.2:8080/"


def test_foreign_host_header_is_rejected_without_token(idle_url: str) -> None:
    for host in ("evil.example", "evil.example:80", "127.0.0.1.evil.example", "10.0.0.1", "[2001:db8::1]:80"):
        assert get(idle_url, "/state.json", Host=host).status == 421, host
    for host in ("localhost", "LOCALHOST:80", "127.0.0.1", "[::1]:80", "[::1]"):
        assert get(idle_url, "/state.json", Host=host).status == 200, host


# --- requests -----------------------------------------------------------------------------------------------


def test_every_response_has_security_headers(idle_url: str) -> None:
    for path in (*FILES, "/state.json", "/nothing", "/state.json?since=x"):
        headers = get(idle_url, path).headers
        policy = dict(rule.split(" ", 1) for rule in headers["content-security-policy"].split("; "))
        assert policy.pop("img-src") == "data:"
        assert {k: v for k, v in policy.items() if v != "'none'"} == dict.fromkeys(
            ("script-src", "style-src", "connect-src"), "'self'"
        )
        assert {"default-src", "base-uri", "form-action", "frame-ancestors"} <= policy.keys()
        assert headers["x-content-type-options"] == "nosniff"
        assert headers["cache-control"] == "no-store"
        assert "access-control-allow-origin" not in headers


def test_page_is_self_contained(idle_url: str) -> None:
    page, *linked = (get(idle_url, path).body.decode() for path in FILES)
    code = "\n".join(linked)
    assert set(re.findall(r'\b(?:src|href)="([^"]*)"', page)) == {*LINKED_FILES, "data:,"}
    assert not re.search(r"<script(?![^>]*\bsrc=)|<style|\bstyle=|\bon\w+=", page), "the CSP would block inline code"
    assert "url(" not in code
    assert "@import" not in code
    assert set(re.findall(r"https?://[^\"'` ]+", page + code)) == {"https://github.com/leeoniya/uPlot"}
    assert not re.search(r"innerHTML|insertAdjacentHTML|document\.write|\beval\(", code), "names are untrusted"


def test_unknown_paths_and_malformed_requests_are_rejected(idle_url: str) -> None:
    for path in ("/page.py", "/app.py", "/../app.py", "/%2e%2e/app.py", "//etc/passwd", "/page.js/../app.py", "*"):
        response = send_raw(idle_url, f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
        assert re.match(rb"HTTP/1\.[01] 40[04] ", response), (path, response)
    for query in ("since=", "since=-1", "since=1e3", "since=1&since=2", "since=" + "9" * 40, "x"):
        assert get(idle_url, f"/state.json?{query}").status == 400, query
    assert get(idle_url, "/", "POST").status == 405
    assert get(idle_url, "/page.js", "HEAD").body == b""
    assert send_raw(idle_url, b"GET / HTTP/1.1\r\nX: " + b"x" * 20_000 + b"\r\n\r\n").startswith(b"HTTP/1.0 400 ")


def test_handler_error_returns_503(
    idle_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(StatusHistory, "since", lambda *_: 1 / 0)
        assert get(idle_url, "/state.json").status == 503
    assert [r.getMessage() for r in caplog.records] == [
        "the dashboard request failed: ZeroDivisionError('division by zero')"
    ]
    assert get(idle_url, "/state.json").status == 200


def test_silent_clients_are_limited_in_number_and_lifetime(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "CONNECTION_LIFETIME_S", 0.5)
    with serve_dashboard() as (url, _), contextlib.ExitStack() as stack:
        address = parse_address(urlsplit(url).netloc, "test")
        wait_until(lambda: send_raw(url, b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n"), "the dashboard responds")
        silent = [
            stack.enter_context(socket.create_connection(address, timeout=DEADLINE_S)) for _ in range(MAX_CONNECTIONS)
        ]
        silent[0].sendall(b"GET / HTTP/1.1\r\nHost:")
        assert send_raw(url, b"") == b"", "a connection above the limit must be closed"
        for client in silent:
            with contextlib.suppress(ConnectionResetError):
                assert client.recv(1) == b"", "the connection must be closed after its lifetime"


def test_only_a_page_with_the_token_gets_the_last_state() -> None:
    async def listen(token: str) -> aiohttp.WSMessage:
        with open_dashboard("127.0.0.1:0", ServerSecurity("s3cret")) as dashboard:
            assert dashboard is not None
            dashboard.watch(ServerProcess(ServerOptions(run_name="shown-run")).service, StatusHistory())
            async with aiohttp.ClientSession() as session, session.ws_connect(f"{dashboard.url}last-state") as page:
                await page.send_str(f"Bearer {token}")
                await session.get(dashboard.url)  # Meanwhile, the dashboard has read the token.
                await dashboard.finish()
                return await page.receive()

    assert asyncio.run(listen("s3cret")).json()["run"]["name"] == "shown-run"
    assert asyncio.run(listen("guess")).type is not aiohttp.WSMsgType.TEXT
