"""Keeps the encoded aggregates of the latest rounds, so that a worker that missed them needs no snapshot.

An encoded aggregate has one to eight bits per coordinate, where a snapshot has 32. The payloads are copied into a ring
buffer of fixed size, which for a large model is a memory-mapped file if the disk has space.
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
from loscar_core.protocol.transfer_sizes import MemoryLimits


class _LoggedChunk(NamedTuple):
    header: AggregateChunk  # Without `values`, which are in the ring buffer.
    values_span: range


@dataclass(frozen=True, slots=True)
class _LoggedRound:
    """The aggregate of one round. `start` counts the bytes that were written to the ring buffer before it."""

    number: int
    start: int
    num_bytes: int
    chunks: list[_LoggedChunk]


class AggregateLog:
    """The encoded aggregates of the latest consecutive rounds, within a fixed number of bytes.

    Args:
        num_parameters: Size of the model. The log is half as large, but for a large model it grows only with
            `limits.aggregate_log_fraction`.
        file_allocator: Returns a file-backed float32 array with the given number of values, or None to use memory.
    """

    def __init__(
        self, num_parameters: int, limits: MemoryLimits, file_allocator: Callable[[int], Floats | None]
    ) -> None:
        size = min(num_parameters // 2, limits.large_model_size)
        size = max(size, int(limits.aggregate_log_fraction * num_parameters))
        in_file = file_allocator(size) if num_parameters > limits.large_model_size else None
        self._ring = as_bytes(np.empty(size, np.float32) if in_file is None else in_file)
        self._num_written = 0
        self._rounds: deque[_LoggedRound] = deque(maxlen=HISTORY_ROUNDS)

    def append(self, round_: int, chunks: Sequence[AggregateChunk]) -> None:
        """Store the aggregate of the round that was just committed, and drop the oldest rounds to make room."""
        capacity = len(self._ring)
        num_bytes = sum(len(chunk.values) for chunk in chunks)
        if not capacity or num_bytes > capacity:
            self._rounds.clear()  # Earlier rounds cannot be replayed without this one.
            return
        while self._rounds and self._num_written + num_bytes - self._rounds[0].start > capacity:
            self._rounds.popleft()
        logged = _LoggedRound(round_, self._num_written, num_bytes, [])
        for chunk in chunks:
            header = replace(chunk, values=b"")
            logged.chunks.append(_LoggedChunk(header, self._write(chunk.values)))
        self._rounds.append(logged)

    def num_bytes(self, after: int, until: int) -> int | None:
        """Return the payload bytes of the rounds `after + 1` to `until`, or None if the log lacks any of them."""
        sizes = [logged.num_bytes for logged in self._rounds if after < logged.number <= until]
        return sum(sizes) if len(sizes) == until - after else None

    def chunks(self, after: int, until: int) -> Iterator[AggregateChunk]:
        """Yield the messages of the rounds `after + 1` to `until`. They do not share memory with the log."""
        for logged in self._rounds:
            if after < logged.number <= until:
                for header, values_span in logged.chunks:
                    yield replace(header, values=self._read(values_span))

    def _write(self, data: bytes | memoryview) -> range:
        """Append `data` to the ring buffer, and return its positions among all bytes written."""
        span = range(self._num_written, self._num_written + len(data))
        head, tail = self._views(span)
        head[:] = memoryview(data)[: len(head)]
        tail[:] = memoryview(data)[len(head) :]
        self._num_written = span.stop
        return span

    def _read(self, span: range) -> bytes:
        return b"".join(self._views(span))

    def _views(self, span: range) -> tuple[memoryview, memoryview]:
        """Return the memory of the bytes at the positions `span`: before the ring wraps around, and after."""
        offset = span.start % len(self._ring)
        head = self._ring[offset : offset + len(span)]
        return head, self._ring[: len(span) - len(head)]
