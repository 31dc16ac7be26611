"""A TCP relay that limits each connection like a proxy, or drops large writes like a path with a small MTU."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator


@contextlib.asynccontextmanager
async def cutting_relay(
    port: int,
    *,
    up: float = math.inf,
    down: float = math.inf,
    stalls: bool = False,
    max_cuts: float = math.inf,
    max_age_s: float | None = None,
) -> AsyncIterator[str]:
    """Forward connections to a local port, and yield the relay's address.

    Args:
        port: Port of the server.
        up: Number of bytes to the server after which a connection is cut.
        down: Number of bytes to the client after which a connection is cut.
        stalls: Whether the connection stays open at the limit and discards all further bytes of that direction.
        max_cuts: Number of connections after which the limits no longer apply.
        max_age_s: Seconds after which every connection is cut.
    """
    handlers: set[asyncio.Task[object] | None] = set()
    writers: list[asyncio.StreamWriter] = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, remaining: float) -> None:
        with contextlib.suppress(ConnectionError):
            while (remaining or stalls) and (data := await reader.read(1 << 16)):
                data = data[: int(min(remaining, len(data)))]
                remaining -= len(data)
                writer.write(data)
                await writer.drain()

    async def serve(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        handlers.add(asyncio.current_task())
        is_limited = len(handlers) <= max_cuts
        with contextlib.closing(client_writer), contextlib.suppress(ConnectionError, asyncio.CancelledError):
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
            writers.extend((client_writer, server_writer))
            tasks = [
                asyncio.create_task(forward(client_reader, server_writer, up if is_limited else math.inf)),
                asyncio.create_task(forward(server_reader, client_writer, down if is_limited else math.inf)),
            ]
            try:
                await asyncio.wait(tasks, timeout=max_age_s, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                server_writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    finally:
        listener.close()
        running = [task for task in handlers if task is not None]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        for writer in writers:
            if writer.transport.get_write_buffer_size():  # `close` keeps the socket open until the peer reads this.
                writer.transport.abort()
        await asyncio.gather(*(writer.wait_closed() for writer in writers), return_exceptions=True)
