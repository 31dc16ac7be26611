"""The page over HTTP, on the event loop that serves the run.

So what browsers can take of that loop is bounded: connections in number and in time, and answers in their share of the
loop's time. Imported when there is a page only: aiohttp takes a while.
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
from importlib import resources

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from loscar_cli.monitor.dashboard.history import History
from loscar_core.errors import AuthenticationError
from loscar_proto.rpc.address import is_loopback
from loscar_proto.rpc.auth import check_token
from loscar_proto.rpc.join_url import JoinUrlIssuer

log = logging.getLogger("loscar")

MAX_CONNECTIONS = 32
CONNECTION_LIFETIME_S = 30.0
"""Every connection ends after this time, or up to twice as long."""
HANDSHAKE_TIMEOUT_S = 5.0
ACCEPT_INTERVAL_S = 0.005
"""Between two connections: a handshake takes up to a millisecond of the loop's time."""

PAUSE_FACTOR = 9.0
"""The pause after an answer, in units of the time that the answer took."""
MIN_PAUSE_S = 0.001

FILES = {"page.html": "text/html", "page.js": "text/javascript", "page.css": "text/css"}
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
"""Headers of every answer: the page loads nothing from elsewhere, sends nothing elsewhere, and cannot be framed."""


class RequestHandlers:
    """Answers requests, one at a time.

    Args:
        history: what is shown.
        token: that it takes to see it, or the issuer of the tickets, or None.
        local_only: answer only when called by this machine's own names: a web site could have its name lead here, and
            read what has no token.
    """

    def __init__(self, history: History, token: str | JoinUrlIssuer | None, local_only: bool) -> None:
        self._history = history
        self._token = token
        self._local_only = local_only
        self._turn = asyncio.Lock()

    def app(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        app.router.add_get("/state.json", self._state)
        for name, kind in FILES.items():
            answer = _file(resources.files(__package__).joinpath(name).read_bytes(), kind)
            app.router.add_get("/" if name == "page.html" else f"/{name}", answer)
        app.on_response_prepare.append(_add_headers)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._local_only and not _names_this_machine(request.host):
            text = "this page is for this machine only: open it as http://localhost or http://127.0.0.1\n"
            return web.Response(text=text, status=421)
        async with self._turn:
            began = time.monotonic()
            try:
                return await handler(request)
            except web.HTTPException:
                raise
            except Exception as error:
                log.warning("the dashboard could not answer: %r", error)
                return web.Response(text="the dashboard could not answer\n", status=503)
            finally:  # gives the loop to the run in between
                await asyncio.sleep(max(MIN_PAUSE_S, PAUSE_FACTOR * (time.monotonic() - began)))

    async def _state(self, request: web.Request) -> web.Response:
        given = request.headers.get("Authorization")
        try:
            said = () if given is None else (("authorization", given.encode("ascii", "replace").decode()),)
            await check_token(said, self._token)
        except AuthenticationError as error:
            return web.Response(text=f"{error}\n", status=401, headers={"WWW-Authenticate": "Bearer"})
        asked = re.fullmatch(r"(?:since=(\d{1,15}))?", request.query_string, re.ASCII)
        if asked is None:
            return web.Response(text="the query is since=NUMBER or nothing\n", status=400)
        found = self._history.since(int(asked[1] or 0))
        return web.Response(body=msgspec.json.encode(found), content_type="application/json")


@contextlib.asynccontextmanager
async def serve_app(app: web.Application, listening: socket.socket, tls: ssl.SSLContext | None) -> AsyncIterator[None]:
    """Serve an app on a socket within the block; at its end all connections are closed."""
    silent = logging.Logger("", logging.CRITICAL)  # no tracebacks for bad requests
    runner = web.AppRunner(app, access_log=None, logger=silent, lingering_time=0, shutdown_timeout=0)
    await runner.setup()
    connections = runner.server
    assert connections is not None

    tasks = [
        asyncio.create_task(_accept(listening, connections, tls)),
        asyncio.create_task(_cut_long_ones(connections)),
    ]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        _end(connections.connections)
        await runner.cleanup()


async def _accept(listening: socket.socket, connections: web.Server, tls: ssl.SSLContext | None) -> None:
    """Accept connections one after another; asyncio's servers do not limit unfinished handshakes."""
    loop = asyncio.get_running_loop()
    timeout = None if tls is None else HANDSHAKE_TIMEOUT_S
    opening: set[asyncio.Task[None]] = set()

    async def open_(client: socket.socket) -> None:
        with contextlib.suppress(OSError):  # also failed handshakes
            await loop.connect_accepted_socket(connections, client, ssl=tls, ssl_handshake_timeout=timeout)

    listening.setblocking(False)
    while True:
        await asyncio.sleep(ACCEPT_INTERVAL_S)
        with contextlib.suppress(OSError):  # the peer is gone, or there are too many open files
            client, _ = await loop.sock_accept(listening)
            if max(len(opening), len(connections.connections)) >= MAX_CONNECTIONS:
                client.close()
            else:
                opening.add(task := asyncio.create_task(open_(client)))
                task.add_done_callback(opening.discard)


async def _cut_long_ones(connections: web.Server) -> None:
    before: set[web.RequestHandler] = set()
    while True:
        await asyncio.sleep(CONNECTION_LIFETIME_S)
        _end(before.intersection(connections.connections))
        before = set(connections.connections)


def _end(connections: Iterable[web.RequestHandler]) -> None:
    for connection in connections:
        if connection.transport is not None:
            connection.transport.abort()


def _file(body: bytes, kind: str) -> Handler:
    async def answer(request: web.Request) -> web.Response:
        return web.Response(body=body, content_type=kind, charset="utf-8")

    return answer


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)


def _names_this_machine(host: str) -> bool:
    """A Host header with a loopback address or localhost."""
    name = re.sub(r":\d*$", "", host.strip().lower())
    return is_loopback(name.removeprefix("[").removesuffix("]"))
