"""The least that an average over gRPC needs: parts of 1 MiB are added up and sent back, each while it is in the cache.

With checks it also does the arithmetic of a round: workers send x − a, all sides refuse what is not finite, the server
notes a checksum of each contribution, and all add the mean to their copy of the consensus and continue its digest. It
has no protocol: nothing waits for a commit, and nothing can be sent again.

`goodput.py` starts this server, which says its port and ends with its standard input, and is its clients.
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
from loscar_core.protocol.replica import Floats, as_bytes
from loscar_lab.loadtest.echo_baseline import serve_streams
from loscar_proto.system.memory import tune_malloc_for_training

CLIENTS = 4
PART = 1 << 18


class Side:
    """What the server and a client have in common: the consensus, in parts."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        tune_malloc_for_training()
        self._checks, self._digest = checks, 0
        self._consensus = np.split(np.ones(coordinates, np.float32), range(PART, coordinates, PART))

    def _checked(self, values: Floats) -> Floats:
        if self._checks:
            require_finite(values, "a part")
        return values

    def _commit(self, part: Floats, mean: Floats) -> None:
        self._digest = crc32(as_bytes(np.add(part, mean, out=part)), self._digest)


class Server(Side):
    """Answers the n-th messages of all clients with their mean."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        super().__init__(coordinates, checks)
        self._sums: dict[int, tuple[Floats, int]] = {}  # with the number of their terms
        self._outboxes: list[asyncio.Queue[bytes]] = []

    async def serve(self, _: Any, context: Any) -> None:
        outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._outboxes.append(outbox)

        async def format_capacity() -> None:
            while True:
                await context.write(await outbox.get())

        answering = asyncio.create_task(format_capacity())
        try:
            for number in count():
                if (data := await context.read()) is grpc.aio.EOF:
                    return
                if self._checks:
                    crc32(data)
                self._add(number, self._checked(np.frombuffer(data, np.float32)))
        finally:
            answering.cancel()

    def _add(self, number: int, values: Floats) -> None:
        total, terms = self._sums.pop(number, (None, 0))
        total = values.copy() if total is None else np.add(total, values, out=total)
        if terms + 1 < CLIENTS:
            self._sums[number] = total, terms + 1
            return
        answer = np.divide(total, CLIENTS, out=total).tobytes()
        if self._checks:
            self._commit(self._consensus[number % len(self._consensus)], total)
        for outbox in self._outboxes:
            outbox.put_nowait(answer)


class Client(Side):
    """One of the four."""

    def __init__(self, coordinates: int, checks: bool) -> None:
        super().__init__(coordinates, checks)
        self._model = [part.copy() for part in self._consensus]

    async def one_round(self, call: Any) -> None:
        async def send() -> None:
            for own, part in zip(self._model, self._consensus, strict=True):
                await call.write(self._checked(own - part if self._checks else own).tobytes())

        sending = asyncio.create_task(send())
        for part in self._consensus:
            mean = self._checked(np.frombuffer(await call.read(), np.float32))
            (self._commit if self._checks else np.copyto)(part, mean)
        await sending


if __name__ == "__main__":
    uvloop.run(serve_streams(Server(int(sys.argv[1]), sys.argv[2] == "checked").serve))
