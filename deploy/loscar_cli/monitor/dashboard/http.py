"""Serves the dashboard over HTTP on the parameter server's event loop.

To keep browsers from slowing down the run, this module limits the number and lifetime of connections, and the fraction
of the loop's time spent on replies. It is imported only with `--dashboard`, because importing aiohttp is slow.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterable
from functools import partial

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from loscar_cli.monitor.dashboard.assets import CONTENT_TYPES, read_asset
from loscar_cli.monitor.dashboard.history import StatusHistory
from loscar_core.errors import AuthenticationError
from loscar_proto.rpc.address import is_loopback
from loscar_proto.rpc.auth import check_token
from loscar_proto.rpc.join_url import JoinUrlIssuer

log = logging.getLogger("loscar")

MAX_CONNECTIONS = 32
CONNECTION_LIFETIME_S = 30.0
"""A connection is closed after between one and two times this duration."""
HANDSHAKE_TIMEOUT_S = 5.0
ACCEPT_INTERVAL_S = 0.005
"""Delay between accepting connections. A TLS handshake blocks the event loop for up to a millisecond."""

REPLY_THROTTLE_FACTOR = 9.0
"""Pause after each reply, as a multiple of the time that the reply took. Replies use at most 10 % of the loop."""
MIN_REPLY_INTERVAL_S = 0.001

LAST_STATE_PATH = "/last-state"
LAST_STATE_TIMEOUT_S = 1.0
"""Time for which open pages may delay the server's exit."""
MAX_TOKEN_BYTES = 4096

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Server": "loscar",
}
"""Headers of every reply. They forbid loading external resources, sending data elsewhere, and framing the page."""


class RequestHandlers:
    """The dashboard's HTTP handlers, which process one request at a time.

    Args:
        token: Token required to read the history, the issuer of valid join URLs, or None for no authentication.
        local_only: If true, reject requests whose Host header is not a loopback name. This prevents DNS rebinding
            attacks on a dashboard without a token.
    """

    def __init__(self, history: StatusHistory, token: str | JoinUrlIssuer | None, local_only: bool) -> None:
        self._history = history
        self._token = token
        self._local_only = local_only
        self._request_lock = asyncio.Lock()
        self._listeners: set[web.WebSocketResponse] = set()

    def app(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        app.router.add_get("/state.json", self._state)
        app.router.add_get(LAST_STATE_PATH, self._await_last_state)
        for name, content_type in CONTENT_TYPES.items():
            handler = partial(_serve_file, read_asset(name).encode(), content_type)
            app.router.add_get("/" if name == "page.html" else f"/{name}", handler)
        app.on_response_prepare.append(_add_headers)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._local_only and not _is_loopback_host(request.host):
            text = "this page is for this machine only: open it as http://localhost or http://127.0.0.1\n"
            return web.Response(text=text, status=421)
        if request.path == LAST_STATE_PATH:  # This request lasts, and must not hold up the others.
            return await handler(request)
        async with self._request_lock:
            start_s = time.monotonic()
            try:
                return await handler(request)
            except web.HTTPException:
                raise
            except Exception as error:
                log.warning("the dashboard request failed: %r", error)
                return web.Response(text="the dashboard request failed\n", status=503)
            finally:  # Leave the event loop to the run before handling the next request.
                await asyncio.sleep(max(MIN_REPLY_INTERVAL_S, REPLY_THROTTLE_FACTOR * (time.monotonic() - start_s)))

    async def _authenticate(self, authorization: str | None) -> None:
        """Raise AuthenticationError unless the value of an Authorization header opens the dashboard."""
        metadata = []
        if authorization is not None:
            metadata.append(("authorization", authorization.encode("ascii", "replace").decode()))
        # The token of a join URL contains dots, and the dashboard's own token does not.
        expected = self._token
        if isinstance(expected, JoinUrlIssuer) and "." not in (authorization or ""):
            expected = expected.dashboard_token
        await check_token(metadata, expected)

    async def _await_last_state(self, request: web.Request) -> web.StreamResponse:
        """Hold a WebSocket for `send_last_state`. A hidden page does not poll, and any page may poll too late.

        A WebSocket cannot have an Authorization header, so its first message is that header's value.
        """
        # Unlike a request for the state, a WebSocket may come from another site's page.
        if self._token is None and request.headers.get("Origin") != f"{request.scheme}://{request.host}":
            raise web.HTTPForbidden
        listener = web.WebSocketResponse(max_msg_size=MAX_TOKEN_BYTES, compress=False)
        await listener.prepare(request)
        with contextlib.suppress(AuthenticationError, TypeError, asyncio.TimeoutError):
            await self._authenticate(await listener.receive_str(timeout=HANDSHAKE_TIMEOUT_S))
            self._listeners.add(listener)
            try:
                await listener.receive()  # A page sends nothing more, so this waits until the socket closes.
            finally:
                self._listeners.remove(listener)
        return listener

    async def send_last_state(self) -> None:
        """Send the whole history to the pages that wait for it."""
        if not self._listeners:
            return
        text = msgspec.json.encode(self._history.since(0)).decode()
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._deliver(text), LAST_STATE_TIMEOUT_S)

    async def _deliver(self, text: str) -> None:
        await asyncio.gather(*(listener.send_str(text) for listener in self._listeners), return_exceptions=True)
        # A page closes its socket once it has the message. Closing it here could discard data that is in transit.
        while self._listeners:  # noqa: ASYNC110
            await asyncio.sleep(ACCEPT_INTERVAL_S)

    async def _state(self, request: web.Request) -> web.Response:
        try:
            await self._authenticate(request.headers.get("Authorization"))
        except AuthenticationError as error:
            return web.Response(text=f"{error}\n", status=401, headers={"WWW-Authenticate": "Bearer"})
        query = re.fullmatch(r"(?:since=(\d{1,15}))?", request.query_string, re.ASCII)
        if query is None:
            return web.Response(text="the query must be empty or since=NUMBER\n", status=400)
        state = self._history.since(int(query[1] or 0))
        return web.Response(body=msgspec.json.encode(state), content_type="application/json")


@contextlib.asynccontextmanager
async def serve_app(app: web.Application, listening: socket.socket, tls: ssl.SSLContext | None) -> AsyncIterator[None]:
    """Serve `app` on the `listening` socket during the block, and close all connections on exit."""
    silent = logging.Logger("", logging.CRITICAL)  # Do not log tracebacks for malformed requests.
    runner = web.AppRunner(app, access_log=None, logger=silent, lingering_time=0, shutdown_timeout=0)
    await runner.setup()
    connections = runner.server
    assert connections is not None

    tasks = [
        asyncio.create_task(_accept(listening, connections, tls)),
        asyncio.create_task(_close_old_connections(connections)),
    ]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        _abort_connections(connections.connections)
        await runner.cleanup()


async def _accept(listening: socket.socket, connections: web.Server, tls: ssl.SSLContext | None) -> None:
    """Accept up to `MAX_CONNECTIONS` connections. asyncio's own server would not limit unfinished TLS handshakes."""
    loop = asyncio.get_running_loop()
    timeout = None if tls is None else HANDSHAKE_TIMEOUT_S
    opening: set[asyncio.Task[None]] = set()

    async def open_connection(client: socket.socket) -> None:
        with contextlib.suppress(OSError):  # Includes failed handshakes.
            await loop.connect_accepted_socket(connections, client, ssl=tls, ssl_handshake_timeout=timeout)

    listening.setblocking(False)
    while True:
        await asyncio.sleep(ACCEPT_INTERVAL_S)
        with contextlib.suppress(OSError):  # The peer disconnected, or there are too many open files.
            client, _ = await loop.sock_accept(listening)
            if max(len(opening), len(connections.connections)) >= MAX_CONNECTIONS:
                client.close()
            else:
                opening.add(task := asyncio.create_task(open_connection(client)))
                task.add_done_callback(opening.discard)


async def _close_old_connections(connections: web.Server) -> None:
    previous: set[web.RequestHandler] = set()
    while True:
        await asyncio.sleep(CONNECTION_LIFETIME_S)
        _abort_connections(previous.intersection(connections.connections))
        previous = set(connections.connections)


def _abort_connections(connections: Iterable[web.RequestHandler]) -> None:
    for connection in connections:
        if connection.transport is not None:
            connection.transport.abort()


async def _serve_file(body: bytes, content_type: str, request: web.Request) -> web.Response:
    return web.Response(body=body, content_type=content_type, charset="utf-8")


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)


def _is_loopback_host(host: str) -> bool:
    """Return whether the value of a Host header is localhost or a loopback address."""
    name = re.sub(r":\d*$", "", host.strip().lower())
    return is_loopback(name.removeprefix("[").removesuffix("]"))
