"""Tunnels between machines behind NAT, which iroh carries directly or through a relay. It needs the extra `nat`.

A tunnel is one QUIC connection with the bytes of one TCP connection, so TLS and the token apply from end to end. The
server runs a `TunnelListener` on its event loop. A client runs this file as a program, which calls `forward`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes  # noqa: TID251 - Only `memmove` is used, which every system has.
import logging
import os
import signal
import sys
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any

import iroh

from loscar_core.system.sockets import PeerAddress, normalize_peer

log = logging.getLogger("loscar.server")

ALPN = b"loscar/1"
CHUNK_BYTES = 256 << 10
MAX_TUNNELS = 1024  # Anyone can create new keys, so a limit per peer would not suffice.
TIMEOUT_S = 8.0
"""Longest wait for a relay, a tunnel, a direct route, or the buffered data of a tunnel whose other direction ended."""
CLOSE_TIMEOUT_S = 2.0
"""Longest wait for the peers to learn of a close. Unlike with TCP, the kernel does not tell them after the exit."""


def _append_bytes(builder: Any, data: bytes) -> None:
    with builder._reserve(len(data)):
        ctypes.memmove(ctypes.addressof(builder.rbuf.data.contents) + builder.rbuf.len, bytes(data), len(data))


# The bindings copy each argument byte by byte in Python (findings/iroh-copies-bytes-in-a-python-loop.sh).
iroh.iroh_ffi._UniffiRustBufferBuilder.write = _append_bytes


async def bind_endpoint(relay: str | None, secret_key: bytes | None = None) -> iroh.Endpoint:
    """Create an endpoint without waiting for a relay. Only an endpoint with a 32-byte `secret_key` accepts tunnels.

    Without a `relay` URL, it uses the nearest public relay, and publishes that choice under its key in iroh's DNS.
    """
    options = iroh.EndpointOptions(
        preset=iroh.preset_n0() if relay is None else iroh.preset_minimal(),
        relay_mode=None if relay is None else iroh.RelayMode.custom_from_urls([relay]),
        secret_key=secret_key,
        alpns=None if secret_key is None else [ALPN],
    )
    return await iroh.Endpoint.bind(options)


def _current_route(connection: iroh.Connection) -> str:
    return "direct" if any(path.is_selected and path.is_ip for path in connection.paths()) else "relayed"


async def _copy_both_ways(stream: iroh.BiStream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy between a QUIC stream and a TCP connection until both directions have ended or failed."""

    async def send(outgoing: iroh.SendStream) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                await outgoing.write_all(data)
        await outgoing.finish()
        await outgoing.stopped()  # Closing the connection would discard the data that is not acknowledged yet.

    async def receive(incoming: iroh.RecvStream) -> None:
        with contextlib.closing(writer):  # gRPC does not use half-closed connections.
            while data := await incoming.read(CHUNK_BYTES):
                writer.write(data)
                await writer.drain()

    tasks = [asyncio.create_task(send(stream.send())), asyncio.create_task(receive(stream.recv()))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(tasks, timeout=TIMEOUT_S)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)  # gRPC reports a broken connection at both ends.


class TunnelListener:
    """Accepts the tunnels of an endpoint, and connects each of them to `target`. A peer cannot choose another target.

    Attributes:
        address: The iroh address to put in join URLs.
        warnings: Why machines in other networks cannot connect at present, if that is so.
        names: A name for the remote machine of each tunnel, by the source of the tunnel's connection to `target`.
    """

    def __init__(self, endpoint: iroh.Endpoint, relay: str | None, target: PeerAddress) -> None:
        self.address = f"iroh:{urlsafe_b64encode(endpoint.id().to_bytes()).decode().rstrip('=')}"
        if relay is not None:
            self.address += f"@{relay.removeprefix('https://').replace('//', '')}"
        self.warnings: tuple[str, ...] = ()
        self.names: dict[PeerAddress, str] = {}
        self._endpoint = endpoint
        self._connections: dict[PeerAddress, iroh.Connection] = {}
        self._tunnels: set[asyncio.Task[None]] = set()
        self._tasks = [asyncio.create_task(self._accept(target)), asyncio.create_task(self._watch_relay(relay))]

    def current_routes(self) -> dict[str, str]:
        """Return "direct" or "relayed" for the name of each connected machine."""
        return {name: _current_route(self._connections[source]) for source, name in self.names.items()}

    async def close(self) -> None:
        """Let the tunnels deliver the server's last messages, and close them."""
        if self._tunnels:
            await asyncio.wait(self._tunnels, timeout=CLOSE_TIMEOUT_S)
        for task in (*self._tasks, *self._tunnels):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._tunnels, return_exceptions=True)
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._endpoint.close(), CLOSE_TIMEOUT_S)

    async def _accept(self, target: PeerAddress) -> None:
        while (incoming := await self._endpoint.accept_next()) is not None:
            if len(self._tunnels) >= MAX_TUNNELS:
                await incoming.refuse()
                continue
            task = asyncio.create_task(self._serve(incoming, target))
            self._tunnels.add(task)
            task.add_done_callback(self._tunnels.discard)

    async def _serve(self, incoming: iroh.Incoming, target: PeerAddress) -> None:
        with contextlib.suppress(iroh.IrohError, OSError, asyncio.TimeoutError):
            connection = await (await incoming.accept()).connect()  # It closes with its last reference.
            stream = await asyncio.wait_for(connection.accept_bi(), TIMEOUT_S)
            reader, writer = await asyncio.open_connection(*target, limit=CHUNK_BYTES)
            source = normalize_peer(*writer.get_extra_info("sockname")[:2])
            self.names[source] = f"iroh:{connection.remote_id().fmt_short()}"
            self._connections[source] = connection
            try:
                await _copy_both_ways(stream, reader, writer)
            finally:
                connection.close(0, b"")
                del self.names[source], self._connections[source]

    async def _watch_relay(self, relay: str | None) -> None:
        warning = (
            f"the server cannot reach {relay or 'the public relays of iroh'}, so machines in other networks cannot "
            "join yet: check its internet connection, or set LOSCAR_RELAY to another relay"
        )
        while True:
            try:
                await asyncio.wait_for(self._endpoint.online(), TIMEOUT_S)
                self.warnings = ()
            except asyncio.TimeoutError:
                if not self.warnings:
                    log.warning("%s", warning, extra={"is_in_status": True})
                self.warnings = (warning,)
            await asyncio.sleep(TIMEOUT_S)


async def forward(address: str) -> None:
    """Print a loopback port, and tunnel each of its connections to an iroh address until standard input ends.

    A line of input also ends the process, after it has printed the route of its last tunnel.
    """
    key, _, host = address.removeprefix("iroh:").partition("@")
    scheme = "http" if host.startswith("http:") else "https"
    relay = f"{scheme}://{host.removeprefix('http:')}" if host else None
    server = iroh.EndpointAddr(iroh.EndpointId.from_bytes(urlsafe_b64decode(f"{key}=")), relay, [])
    endpoint = await bind_endpoint(relay)
    last_connection: iroh.Connection | None = None

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal endpoint, last_connection
        own_endpoint = endpoint  # An endpoint ends with its last reference.
        try:
            last_connection = connection = await asyncio.wait_for(own_endpoint.connect(server, ALPN), TIMEOUT_S)
            await _copy_both_ways(await connection.open_bi(), reader, writer)
            connection.close(0, b"")
        except (iroh.IrohError, asyncio.TimeoutError):
            writer.close()
            endpoint = await bind_endpoint(relay)  # The old one keeps trying the relay that the server had before.

    listener = await asyncio.start_server(on_connection, "127.0.0.1", 0, limit=CHUNK_BYTES)
    with contextlib.suppress(OSError, asyncio.TimeoutError):  # The client may exit at any time.
        print(listener.sockets[0].getsockname()[1], flush=True)
        if await asyncio.to_thread(sys.stdin.readline) and last_connection is not None:
            deadline_s = time.monotonic() + TIMEOUT_S
            while _current_route(last_connection) != "direct" and time.monotonic() < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            print(_current_route(last_connection), flush=True)
        await asyncio.wait_for(endpoint.close(), CLOSE_TIMEOUT_S)
    os._exit(0)  # iroh's threads call into Python, so they must not see the interpreter shut down.


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # A worker that is asked to stop needs its tunnel to leave the run.
        signal.signal(number, signal.SIG_IGN)
    asyncio.run(forward(sys.argv[1]))
