"""What both ends of a tunnel share: the iroh endpoint, and copying between a TCP connection and a QUIC stream."""

from __future__ import annotations

import asyncio
import ctypes  # noqa: TID251 - Only `memmove` is used, which every system has.
from typing import Any

import iroh

from loscar_proto.nat.address import DIRECT, RELAYED

ALPN = b"loscar/1"
CHUNK_BYTES = 256 << 10
TUNNEL_ERRORS = (iroh.IrohError, OSError, asyncio.TimeoutError)

CLOSE_TIMEOUT_S = 2.0
"""Longest wait for the peer to learn of a close. Unlike with TCP, the kernel does not tell it after the exit."""

HALF_CLOSED_TIMEOUT_S = 10.0
"""Time for which a tunnel still delivers buffered data after one of its directions has ended."""


def _append_bytes(builder: Any, data: bytes) -> None:
    with builder._reserve(len(data)):
        ctypes.memmove(ctypes.addressof(builder.rbuf.data.contents) + builder.rbuf.len, bytes(data), len(data))


# The bindings copy each argument byte by byte in Python (findings/iroh-copies-bytes-in-a-python-loop.sh).
iroh.iroh_ffi._UniffiRustBufferBuilder.write = _append_bytes


async def bind_endpoint(relay: str | None, secret_key: bytes | None = None) -> iroh.Endpoint:
    """Create an endpoint without waiting for its relay.

    Args:
        relay: URL of the only relay to contact, or None for iroh's public relays and its address lookup service.
        secret_key: The 32-byte key of an endpoint that accepts tunnels, or None for a client with a random key.
    """
    options = iroh.EndpointOptions(
        preset=iroh.preset_n0() if relay is None else iroh.preset_minimal(),
        relay_mode=None if relay is None else iroh.RelayMode.custom_from_urls([relay]),
        secret_key=secret_key,
        alpns=None if secret_key is None else [ALPN],
    )
    return await iroh.Endpoint.bind(options)


async def close_endpoint(endpoint: iroh.Endpoint) -> None:
    """Close an endpoint and its connections, and wait at most `CLOSE_TIMEOUT_S` for the peers to confirm."""
    closing = asyncio.create_task(endpoint.close())
    await asyncio.wait({closing}, timeout=CLOSE_TIMEOUT_S)
    closing.cancel()


def current_route(connection: iroh.Connection) -> str:
    """Return `DIRECT` or `RELAYED`. A connection begins on the relay, and can change its route at any time."""
    return DIRECT if any(path.is_selected and path.is_ip for path in connection.paths()) else RELAYED


async def copy_both_ways(stream: iroh.BiStream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy between a QUIC stream and a TCP connection until both have ended or failed. The caller closes both."""

    async def send() -> None:
        outgoing = stream.send()
        try:
            while data := await reader.read(CHUNK_BYTES):
                await outgoing.write_all(data)
        finally:
            await outgoing.finish()
        await outgoing.stopped()  # Closing the connection would discard the data that is not acknowledged yet.

    async def receive() -> None:
        incoming = stream.recv()
        try:
            while data := await incoming.read(CHUNK_BYTES):
                writer.write(data)
                await writer.drain()
        finally:
            writer.close()  # gRPC does not use half-closed connections.

    tasks = [asyncio.create_task(send()), asyncio.create_task(receive())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(tasks, timeout=HALF_CLOSED_TIMEOUT_S)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)  # gRPC reports a broken connection at both ends.
