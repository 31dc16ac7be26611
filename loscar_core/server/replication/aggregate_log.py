"""Keeps the encoded aggregates of the latest rounds, so that a worker that missed them needs no snapshot.

An encoded aggregate has one to eight bits per coordinate, where a snapshot has 32. The payloads are copied into a ring
buffer of fixed size, which is a memory-mapped file if the disk has space.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from loscar_core.protocol.global_model_replica import Floats, as_bytes
from loscar_core.protocol.messages import AggregateChunk
from loscar_core.protocol.round_plan import HISTORY_ROUNDS
from loscar_core.units import ceil_div


class _LoggedChunk(NamedTuple):
    header: AggregateChunk  # Without `values` and `indices`, which are in the ring buffer.
    values_bytes: int
    indices_bytes: int


@dataclass(frozen=True, slots=True)
class _LoggedRound:
    """The aggregate of one round. `start` counts the bytes that were written to the ring buffer before it."""

    number: int
    start: int
    chunks: list[_LoggedChunk]


class AggregateLog:
    """The encoded aggregates of the latest consecutive rounds, within a fixed number of bytes.

    Args:
        capacity_bytes: Size of the ring buffer. With 0, no round is kept.
        file_allocator: Returns a file-backed float32 array with the given number of values, or None to use memory.
    """

    def __init__(self, capacity_bytes: int, file_allocator: Callable[[int], Floats | None]) -> None:
        size = ceil_div(capacity_bytes, 4)
        in_file = file_allocator(size) if size else None
        self._ring = as_bytes(np.empty(size, np.float32) if in_file is None else in_file)
        self._num_written = 0
        self._rounds: deque[_LoggedRound] = deque(maxlen=HISTORY_ROUNDS)

    @property
    def first_round(self) -> int | None:
        """Number of the oldest round in the log, or None if the log is empty."""
        return self._rounds[0].number if self._rounds else None

    def append(self, round_: int, chunks: Sequence[AggregateChunk]) -> None:
        """Store the aggregate of the round that was just committed, and drop the oldest rounds to make room."""
        capacity = len(self._ring)
        num_bytes = sum(len(chunk.values) + len(chunk.indices) for chunk in chunks)
        if not capacity or num_bytes > capacity:
            self._rounds.clear()  # Earlier rounds cannot be replayed without this one.
            return
        while self._rounds and self._num_written + num_bytes - self._rounds[0].start > capacity:
            self._rounds.popleft()
        headers = [
            _LoggedChunk(replace(chunk, values=b"", indices=b""), len(chunk.values), len(chunk.indices))
            for chunk in chunks
        ]
        self._rounds.append(_LoggedRound(round_, self._num_written, headers))
        for chunk in chunks:
            self._write(memoryview(chunk.values))
            self._write(memoryview(chunk.indices))

    def chunks_after(self, round_: int) -> Iterator[AggregateChunk]:
        """Yield the messages of all logged rounds after `round_`. They do not share memory with the log."""
        for logged in self._rounds:
            if logged.number <= round_:
                continue
            start = logged.start
            for header, values_bytes, indices_bytes in logged.chunks:
                values = self._read(start, values_bytes)
                indices = self._read(start + values_bytes, indices_bytes)
                start += values_bytes + indices_bytes
                yield replace(header, values=values, indices=indices)

    def _write(self, data: memoryview) -> None:
        head, tail = self._views(self._num_written, len(data))
        head[:] = data[: len(head)]
        tail[:] = data[len(head) :]
        self._num_written += len(data)

    def _read(self, start: int, size: int) -> bytes:
        return b"".join(self._views(start, size))

    def _views(self, start: int, size: int) -> tuple[memoryview, memoryview]:
        """Return the memory of `size` bytes from position `start`: before the ring wraps around, and after."""
        offset = start % len(self._ring)
        head = self._ring[offset : offset + size]
        return head, self._ring[: size - len(head)]
