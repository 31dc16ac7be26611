"""The messages that one side of a stream still has to send: a queue with a writer.

One task writes and another one reads: gRPC's asyncio allows only one write at a time, and two sides that only write
would block each other. Heartbeats and their replies overtake data, so that a long message does not look like a dead
link.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from loscar_core.errors import LoscarError

MIN_MESSAGE_BYTES = 16 << 10
MAX_MESSAGE_BYTES = 1 << 20
MAX_MESSAGE_DURATION_S = 0.25
"""Longest time of a message at the measured rate, so that a heartbeat does not wait longer."""

MAX_URGENT_MESSAGES = 64
"""Most heartbeats, or replies to them, in the queue; older ones are dropped."""

MAX_BATCHED_MESSAGE_BYTES = 4 << 10
MAX_BATCH_BYTES = 128 << 10
"""The server joins messages up to SMALL_BYTES to the one before, up to JOINED_BYTES in all: the copy costs less than
another message."""

COMPRESS_BELOW_BYTES_PER_S = 60e6
"""Bytes per second: packing takes a third of a core then."""

_RATE_WINDOW_S = 0.05
_RATE_WEIGHT = 0.3


class RateMeter:
    """Measures the rate at which the network takes messages.

    A short burst only fills buffers. So only the time that writes had to wait counts.
    """

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self._bytes = 0
        self._seconds = 0.0

    def record(self, size: int, seconds: float) -> None:
        """Note how long a message of `size` bytes took."""
        self._bytes += size
        self._seconds += seconds
        if self._seconds >= _RATE_WINDOW_S:
            rate = self._bytes / self._seconds
            old = self.bytes_per_s
            self.bytes_per_s = rate if old is None else old + _RATE_WEIGHT * (rate - old)
            self._bytes, self._seconds = 0, 0.0

    @property
    def is_slow(self) -> bool:
        """Whether a message of a model is worth packing, which takes a processor's time."""
        return self.bytes_per_s is not None and self.bytes_per_s < COMPRESS_BELOW_BYTES_PER_S

    def max_message_bytes(self, default: int) -> int:
        """Largest useful message; `default` as long as no rate is known."""
        if self.bytes_per_s is None:
            return default
        return max(MIN_MESSAGE_BYTES, min(MAX_MESSAGE_BYTES, int(self.bytes_per_s * MAX_MESSAGE_DURATION_S)))


class LazyMessage:
    """A message that is encoded when it is sent, to save memory until then.

    Args:
        size: approximate number of bytes.
        encode: returns the bytes.
    """

    __slots__ = ("_size", "encode")

    def __init__(self, size: int, encode: Callable[[], bytes]) -> None:
        self._size = size
        self.encode = encode

    def __len__(self) -> int:
        return self._size


class Outbox:
    """The queue of one stream.

    Its users bound it: the server stops answering a member whose outbox has not been empty for some rounds, and a
    worker has at most one contribution under way.

    Args:
        clock: returns seconds.

    Attributes:
        batch_messages: joins several messages into one; None on a worker, which sends each message separately.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._urgent: deque[bytes] = deque()
        self._data: deque[tuple[int | None, bytes | LazyMessage]] = deque()
        self._wake = asyncio.Event()
        self.queued_bytes = 0
        self._writing = 0  # of them, in the message that is being written
        self.write_started_s: float | None = None
        """When the write that is under way began."""
        self.rate_meter = RateMeter()
        self.closing = False
        self.error: LoscarError | None = None
        self.batch_messages: Callable[[bytes, tuple[bytes, ...]], bytes] | None = None

    def put(self, payload: bytes | LazyMessage, *, urgent: bool = False, round_: int | None = None) -> None:
        """Queue a message.

        Args:
            urgent: send it before all messages that are not urgent.
            round_: its round, see `discard`.
        """
        if self.closing:
            return
        if urgent and isinstance(payload, bytes):
            if len(self._urgent) == MAX_URGENT_MESSAGES:
                self.queued_bytes -= len(self._urgent.popleft())
            self._urgent.append(payload)
        else:
            self._data.append((round_, payload))
        self.queued_bytes += len(payload)
        self._wake.set()

    def discard_through_round(self, round_: int) -> None:
        """Drop queued messages up to this round, which is over: on a slow link they would delay the next one."""
        kept = deque(item for item in self._data if item[0] is None or item[0] > round_)
        dropped = len(self._data) - len(kept)
        if dropped:
            self.queued_bytes -= sum(len(p) for r, p in self._data if r is not None and r <= round_)
            self._data = kept

    def close(self, error: LoscarError | None) -> None:
        """Accept no more messages. Without an error the queued ones are still sent."""
        if self.closing:
            return
        self.closing = True
        self.error = error
        if error is not None:
            self._urgent.clear()
            self._data.clear()
            self.queued_bytes = 0
        self._wake.set()

    def _next(self) -> bytes:
        queued = self._pop()
        self._writing = len(queued)
        payload = queued if isinstance(queued, bytes) else queued.encode()
        if self.batch_messages is None:
            return payload
        others = []
        while self._data and isinstance(small := self._data[0][1], bytes) and len(small) <= MAX_BATCHED_MESSAGE_BYTES:
            if self._writing + len(small) > MAX_BATCH_BYTES:
                break
            others.append(small)
            self._data.popleft()
            self._writing += len(small)
        return self.batch_messages(payload, tuple(others)) if others else payload

    def _pop(self) -> bytes | LazyMessage:
        if self._urgent:
            return self._urgent.popleft()
        return self._data.popleft()[1]

    async def write_all(
        self,
        write: Callable[[bytes], Awaitable[Any]],
        on_written: Callable[[int], None],
        on_drained: Callable[[], None],
    ) -> None:
        """Write until the outbox is closed and empty.

        Args:
            write: hands one message to gRPC; awaiting it is the back-pressure.
            on_written: called with the size of each message after it was written.
            on_drained: called whenever the outbox becomes empty.
        """
        while True:
            if self._urgent or self._data:
                payload = self._next()
                started = self.write_started_s = self._clock()
                await write(payload)
                self.write_started_s = None
                self.rate_meter.record(len(payload), self._clock() - started)
                self.queued_bytes -= self._writing
                on_written(len(payload))
                del payload  # else it stays in memory until the next message
                if not self._urgent and not self._data and not self.closing:
                    on_drained()
            elif self.closing:
                return
            else:
                self._wake.clear()
                await self._wake.wait()
