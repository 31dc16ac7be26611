"""The client's end of the tunnels: a program that forwards a loopback port to the iroh address in its argument.

It prints the port. It then answers each line of input with the route of its last tunnel, or the reason why that tunnel
did not open, and exits at the end of its input.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys

import iroh

from loscar_proto.nat import tunnel
from loscar_proto.nat.address import IrohAddress

CONNECT_TIMEOUT_S = 9.0
"""This is shorter than the client's timeout for the TLS handshake, so that the client can report the reason."""


async def forward(address: IrohAddress) -> None:
    """Open a tunnel to `address` for each connection to a new loopback port, until standard input ends."""
    endpoint = await tunnel.bind_endpoint(address.relay)
    connection: iroh.Connection | None = None
    failure = ""

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connection, failure
        with contextlib.closing(writer):
            try:
                server = iroh.EndpointAddr(iroh.EndpointId.from_bytes(address.key), address.relay, [])
                connection = opened = await asyncio.wait_for(endpoint.connect(server, tunnel.ALPN), CONNECT_TIMEOUT_S)
                stream = await opened.open_bi()
            except tunnel.TUNNEL_ERRORS as error:
                connection = None
                failure = error.message().splitlines()[0] if isinstance(error, iroh.IrohError) else "no reply in time"
                return
            await tunnel.copy_both_ways(stream, reader, writer)
            opened.close(0, b"")

    listener = await asyncio.start_server(on_connection, "127.0.0.1", 0, limit=tunnel.CHUNK_BYTES)
    with contextlib.suppress(OSError):  # The client may exit at any time.
        print(listener.sockets[0].getsockname()[1], flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(failure if connection is None else tunnel.current_route(connection), flush=True)
    await tunnel.close_endpoint(endpoint)
    os._exit(0)  # iroh's threads call into Python, so they must not see the interpreter shut down.


if __name__ == "__main__":
    # A worker that is asked to stop still needs its tunnel to leave the run.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    asyncio.run(forward(IrohAddress.parse(sys.argv[1])))
