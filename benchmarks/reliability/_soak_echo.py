"""Clients of a plain gRPC echo server, which measure the current message latency of this machine."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from typing import Any

import grpc

from benchmarks import _echo
from loscar_proto.rpc.channel import CLIENT_OPTIONS

MESSAGE = bytes(850)
"""A message of about the size of a contribution in the soak test."""


class Echo:
    """An echo server process and streams to it.

    Args:
        streams: Number of streams, each with its own connection.
    """

    def __init__(self, streams: int) -> None:
        self._streams = streams
        self._process = subprocess.Popen(
            [sys.executable, _echo.__file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._channels: list[Any] = []
        self._calls: list[Any] = []

    async def open(self) -> None:
        assert self._process.stdout is not None
        port = int(self._process.stdout.readline())
        for _ in range(self._streams):
            channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CLIENT_OPTIONS)
            self._channels.append(channel)
            self._calls.append(channel.stream_stream(_echo.METHOD)())
        await self.round_trips()

    async def round_trips(self) -> list[float]:
        """Send one message on all streams concurrently, and return the round-trip times in seconds."""

        async def round_trip(call: Any) -> float:
            started = time.perf_counter()
            await call.write(MESSAGE)
            await call.read()
            return time.perf_counter() - started

        return list(await asyncio.gather(*map(round_trip, self._calls)))

    async def close(self) -> None:
        for call in self._calls:
            call.cancel()
        for channel in self._channels:
            await channel.close()
        self._process.kill()
        self._process.communicate()
