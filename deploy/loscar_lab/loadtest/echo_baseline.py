"""A bare gRPC echo in a separate process: measures the cost of the same bytes without the protocol."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import starmap
from typing import Any

import grpc
import uvloop

from loscar_proto.rpc.channel import CLIENT_OPTIONS, SERVER_OPTIONS

METHOD = "/loscar.v1.Echo/Echo"
ENDS_S = 10.0


async def _echo(_: Any, context: Any) -> None:
    while (data := await context.read()) is not grpc.aio.EOF:
        await context.write(data)


async def serve_streams(handler: Callable[[Any, Any], Awaitable[None]]) -> None:
    """Print a port, and serve `METHOD` there with a handler of gRPC until standard input is closed."""
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(handler)}
    server = grpc.aio.server(options=SERVER_OPTIONS)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("loscar.v1.Echo", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(grace=None)


async def there_and_back(call: Any, payloads: Sequence[bytes]) -> None:
    """Send messages to the echo, and read until all have come back."""

    async def send() -> None:
        for payload in payloads:
            await call.write(payload)

    sending = asyncio.create_task(send())
    for _ in payloads:
        await call.read()
    await sending


async def echo_cost(streams: int, messages: list[int], rounds: int, round_s: float) -> tuple[float, list[float]]:
    """Measure the echo with the same messages as in a round, on all streams, round after round.

    Args:
        streams: their number; each has its own connection.
        messages: sizes in bytes of a stream's messages in a round.
        rounds: their number.
        round_s: how long a round takes. The streams begin one after another within it, as contributions come in: a
            message that finds the process asleep costs more than one in a burst.

    Returns:
        Processor seconds of the echo per stream and round, and the duration of each round trip in seconds.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "loscar_lab.loadtest.echo_baseline",
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    channels: list[Any] = []
    try:
        assert process.stdout is not None
        port = int(await process.stdout.readline())
        calls = []
        for _ in range(streams):
            channels.append(grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CLIENT_OPTIONS))
            calls.append(channels[-1].stream_stream(METHOD)())
        payloads = [bytes(size) for size in messages]

        async def one(number: int, call: Any) -> float:
            await asyncio.sleep(round_s * number / streams)
            started = time.perf_counter()
            await there_and_back(call, payloads)
            return time.perf_counter() - started

        await asyncio.gather(*starmap(one, enumerate(calls)))  # warms up connections and buffers
        import psutil

        measured = psutil.Process(process.pid)
        before = measured.cpu_times()
        seconds: list[float] = []
        for _ in range(rounds):
            seconds += await asyncio.gather(*starmap(one, enumerate(calls)))
        after = measured.cpu_times()
        spent = after.user + after.system - before.user - before.system
        for call in calls:
            call.cancel()
        return spent / (rounds * streams), seconds
    finally:
        for channel in channels:
            await channel.close()
        assert process.stdin is not None
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), ENDS_S)
        except TimeoutError:
            process.kill()
            await process.wait()


if __name__ == "__main__":
    uvloop.run(serve_streams(_echo))
