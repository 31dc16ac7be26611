"""A plain gRPC echo server in a separate process, as a baseline for the cost of moving the bytes of a round."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from itertools import starmap
from typing import Any

import grpc
import psutil

from loscar_core.system import event_loops
from loscar_proto.rpc.channel import CLIENT_OPTIONS, SERVER_OPTIONS

METHOD = "/loscar.v1.Echo/Echo"
EXIT_TIMEOUT_S = 10.0


async def _echo(_: Any, context: Any) -> None:
    while (data := await context.read()) is not grpc.aio.EOF:
        await context.write(data)


async def _serve() -> None:
    """Print the port, and serve `METHOD` until standard input closes."""
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(_echo)}
    server = grpc.aio.server(options=SERVER_OPTIONS)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("loscar.v1.Echo", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(grace=None)


async def round_trip(call: Any, payloads: Sequence[bytes]) -> None:
    """Write the payloads to an echo stream, and wait until all of them have come back."""

    async def send() -> None:
        for payload in payloads:
            await call.write(payload)

    sending = asyncio.create_task(send())
    for _ in payloads:
        await call.read()
    await sending


async def measure_echo(streams: int, message_sizes: list[int], rounds: int, round_s: float) -> float:
    """Start an echo server, and measure it with the traffic of a load test.

    Args:
        streams: Number of streams, each on its own connection.
        message_sizes: Sizes in bytes of the messages that each stream sends per round.
        rounds: Number of rounds to measure.
        round_s: Duration of a round. The streams are staggered over it, as contributions are, because a message that
            wakes the process costs more than a message in a burst.

    Returns:
        The echo server's CPU seconds per stream and round.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        __file__,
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
        payloads = [bytes(size) for size in message_sizes]

        async def staggered_round_trip(index: int, call: Any) -> None:
            await asyncio.sleep(round_s * index / streams)
            await round_trip(call, payloads)

        await asyncio.gather(*starmap(staggered_round_trip, enumerate(calls)))  # Warm up connections and buffers.
        echo_process = psutil.Process(process.pid)
        before = echo_process.cpu_times()
        for _ in range(rounds):
            await asyncio.gather(*starmap(staggered_round_trip, enumerate(calls)))
        after = echo_process.cpu_times()
        cpu_s = after.user + after.system - before.user - before.system
        for call in calls:
            call.cancel()
        return cpu_s / (rounds * streams)
    finally:
        for channel in channels:
            await channel.close()
        assert process.stdin is not None
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)
        except asyncio.TimeoutError:
            process.kill()
            await process.wait()


if __name__ == "__main__":
    event_loops.run(_serve())
