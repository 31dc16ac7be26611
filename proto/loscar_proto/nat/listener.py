"""The server's end of the tunnels, which runs on the server's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging

import iroh

from loscar_proto.nat import tunnel
from loscar_proto.nat.address import IrohAddress
from loscar_proto.system.sockets import PeerAddress, normalize_peer

log = logging.getLogger("loscar.server")

MAX_TUNNELS = 1024
"""Limit on open tunnels. Anyone can create new keys, so a limit per peer would not bound their number."""

OPEN_TIMEOUT_S = 10.0
"""Time within which a peer must open its stream."""

RELAY_TIMEOUT_S = 10.0
"""Time without a relay after which the server warns, and the interval between two checks."""


class TunnelListener:
    """Accepts tunnels, and connects each of them to the server's own port. A peer cannot choose another target.

    Attributes:
        address: The address to put in join URLs.
        warning: Why machines in other networks cannot connect at present, or an empty string.
    """

    def __init__(self, endpoint: iroh.Endpoint, relay: str | None, target: PeerAddress) -> None:
        self.address = IrohAddress(endpoint.id().to_bytes(), relay)
        self.warning = ""
        self._endpoint = endpoint
        self._target = target
        self._connections: dict[PeerAddress, iroh.Connection] = {}  # By the address that gRPC sees.
        self._tunnels: set[asyncio.Task[None]] = set()
        self._tasks = [asyncio.create_task(self._accept()), asyncio.create_task(self._watch_relay())]

    @classmethod
    async def start(cls, secret_key: bytes, relay: str | None, target: PeerAddress) -> TunnelListener:
        """Start accepting tunnels to `target`, whether or not a relay can be reached."""
        return cls(await tunnel.bind_endpoint(relay, secret_key), relay, target)

    def find_peer_name(self, source: PeerAddress) -> str | None:
        """Return a name for the remote end of the TCP connection from `source`, or None if it is not a tunnel."""
        connection = self._connections.get(source)
        return None if connection is None else _name_peer(connection)

    def current_routes(self) -> dict[str, str]:
        """Return `DIRECT` or `RELAYED` for the name of each connected peer."""
        return {_name_peer(connection): tunnel.current_route(connection) for connection in self._connections.values()}

    async def close(self) -> None:
        """Let the tunnels deliver the server's last messages, and close them."""
        for task in self._tasks:
            task.cancel()
        if self._tunnels:
            await asyncio.wait(self._tunnels, timeout=tunnel.CLOSE_TIMEOUT_S)
        for task in self._tunnels:
            task.cancel()
        await asyncio.gather(*self._tasks, *self._tunnels, return_exceptions=True)
        await tunnel.close_endpoint(self._endpoint)

    async def _accept(self) -> None:
        while (incoming := await self._endpoint.accept_next()) is not None:
            if len(self._tunnels) >= MAX_TUNNELS:
                await incoming.refuse()
                continue
            task = asyncio.create_task(self._serve(incoming))
            self._tunnels.add(task)
            task.add_done_callback(self._tunnels.discard)

    async def _serve(self, incoming: iroh.Incoming) -> None:
        with contextlib.suppress(*tunnel.TUNNEL_ERRORS), contextlib.ExitStack() as cleanup:
            connection = await (await incoming.accept()).connect()
            cleanup.callback(connection.close, 0, b"")
            stream = await asyncio.wait_for(connection.accept_bi(), OPEN_TIMEOUT_S)
            reader, writer = await asyncio.open_connection(*self._target, limit=tunnel.CHUNK_BYTES)
            cleanup.callback(writer.close)
            source = normalize_peer(*writer.get_extra_info("sockname")[:2])
            self._connections[source] = connection
            cleanup.callback(self._connections.pop, source, None)
            await tunnel.copy_both_ways(stream, reader, writer)

    async def _watch_relay(self) -> None:
        relay = "iroh's public relays" if self.address.relay is None else f"the relay {self.address.relay}"
        while True:
            try:
                await asyncio.wait_for(self._endpoint.online(), RELAY_TIMEOUT_S)
            except asyncio.TimeoutError:
                if not self.warning:
                    self.warning = (
                        f"the server cannot reach {relay}, so machines in other networks cannot join yet: "
                        "check its internet connection, or set LOSCAR_RELAY to another relay"
                    )
                    log.warning("%s", self.warning)
            else:
                self.warning = ""
                await asyncio.sleep(RELAY_TIMEOUT_S)


def _name_peer(connection: iroh.Connection) -> str:
    return f"iroh:{connection.remote_id().fmt_short()}"
