"""A minimal average over gRPC: 1 MiB chunks are summed and sent back while they are still in the CPU cache.

With checks, it also does the arithmetic of a round. Clients send x − a, both sides reject non-finite values, the
server computes a checksum of each contribution, and both sides add the mean to their global model and update its
digest. There is no protocol, so there are no commits and no retransmissions.

`goodput.py` runs the clients and starts this server, which prints its port and exits when its standard input closes.
"""

from __future__ import annotations

import asyncio
import sys
from itertools import count
from typing import Any

import grpc
import numpy as np
import uvloop

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import require_finite
from loscar_core.protocol.global_model_replica import Floats, as_bytes
from loscar_lab.loadtest.echo_baseline import serve_streams
from loscar_proto.system.memory import tune_malloc_for_training

CLIENTS = 4
CHUNK_SIZE = 1 << 18


class Peer:
    """State that the server and the clients share: a copy of the global model, in chunks."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        tune_malloc_for_training()
        self._checks, self._digest = checks, 0
        self._global_model = np.split(np.ones(coordinates, np.float32), range(CHUNK_SIZE, coordinates, CHUNK_SIZE))

    def _checked(self, values: Floats) -> Floats:
        if self._checks:
            require_finite(values, "a chunk")
        return values

    def _commit(self, chunk: Floats, mean: Floats) -> None:
        self._digest = crc32(as_bytes(np.add(chunk, mean, out=chunk)), self._digest)


class Server(Peer):
    """Replies to the n-th messages of all clients with their mean."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        super().__init__(coordinates, checks)
        self._sums: dict[int, tuple[Floats, int]] = {}  # Partial sum and its number of terms, by message index.
        self._outboxes: list[asyncio.Queue[bytes]] = []

    async def serve(self, _: Any, context: Any) -> None:
        outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._outboxes.append(outbox)

        async def send_replies() -> None:
            while True:
                await context.write(await outbox.get())

        sender = asyncio.create_task(send_replies())
        try:
            for number in count():
                if (data := await context.read()) is grpc.aio.EOF:
                    return
                if self._checks:
                    crc32(data)
                self._add(number, self._checked(np.frombuffer(data, np.float32)))
        finally:
            sender.cancel()

    def _add(self, number: int, values: Floats) -> None:
        total, terms = self._sums.pop(number, (None, 0))
        total = values.copy() if total is None else np.add(total, values, out=total)
        if terms + 1 < CLIENTS:
            self._sums[number] = total, terms + 1
            return
        reply = np.divide(total, CLIENTS, out=total).tobytes()
        if self._checks:
            self._commit(self._global_model[number % len(self._global_model)], total)
        for outbox in self._outboxes:
            outbox.put_nowait(reply)


class Client(Peer):
    """A client, which sends its model and receives the mean."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        super().__init__(coordinates, checks)
        self._model = [chunk.copy() for chunk in self._global_model]

    async def one_round(self, call: Any) -> None:
        async def send() -> None:
            for local, chunk in zip(self._model, self._global_model, strict=True):
                await call.write(self._checked(local - chunk if self._checks else local).tobytes())

        sending = asyncio.create_task(send())
        for chunk in self._global_model:
            mean = self._checked(np.frombuffer(await call.read(), np.float32))
            (self._commit if self._checks else np.copyto)(chunk, mean)
        await sending


if __name__ == "__main__":
    uvloop.run(serve_streams(Server(int(sys.argv[1]), sys.argv[2] == "checked").serve))
