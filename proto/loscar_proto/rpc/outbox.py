"""The send queue of one end of a gRPC stream.

A dedicated task writes while another reads, because gRPC's asyncio API allows only one write at a time, and two peers
that both write without reading would deadlock. Heartbeats and their replies skip ahead of queued data, so that a long
transfer is not mistaken for a dead connection.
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
"""Target upper bound on the time to send one message, and thus on how long a heartbeat waits behind it."""

MAX_URGENT_MESSAGES = 64
"""Maximum number of queued heartbeats or heartbeat replies. The oldest is dropped first."""

MAX_BATCHED_MESSAGE_BYTES = 4 << 10
MAX_BATCH_BYTES = 128 << 10
"""The server appends messages of up to `MAX_BATCHED_MESSAGE_BYTES` to the preceding one, up to this total size. Copying
them is cheaper than sending them separately.
"""

COMPRESS_BELOW_BYTES_PER_S = 60e6
"""Snapshots are compressed on connections slower than this. At this rate, compression uses a third of a CPU core."""

_RATE_WINDOW_S = 0.05
_RATE_WEIGHT = 0.3


class RateMeter:
    """Estimates the throughput of a stream from the time that its writes take.

    A short burst only fills socket buffers, so the moving average is updated only after writes have blocked for a
    minimum total time.
    """

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self._bytes = 0
        self._seconds = 0.0

    def record(self, size: int, seconds: float) -> None:
        """Record that writing `size` bytes took `seconds`."""
        self._bytes += size
        self._seconds += seconds
        if self._seconds >= _RATE_WINDOW_S:
            rate = self._bytes / self._seconds
            previous = self.bytes_per_s
            self.bytes_per_s = rate if previous is None else previous + _RATE_WEIGHT * (rate - previous)
            self._bytes = 0
            self._seconds = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the connection is slow enough that compressing model transfers is worth the CPU time."""
        return self.bytes_per_s is not None and self.bytes_per_s < COMPRESS_BELOW_BYTES_PER_S

    def max_message_bytes(self, default: int) -> int:
        """Return the message size that suits the measured throughput, or `default` if there is no measurement yet."""
        if self.bytes_per_s is None:
            return default
        return max(MIN_MESSAGE_BYTES, min(MAX_MESSAGE_BYTES, int(self.bytes_per_s * MAX_MESSAGE_DURATION_S)))


class LazyMessage:
    """A queued message that is encoded only when it is sent, to save memory.

    Args:
        size: Approximate encoded size in bytes.
        encode: Returns the encoded message.
    """

    __slots__ = ("_size", "encode")

    def __init__(self, size: int, encode: Callable[[], bytes]) -> None:
        self._size = size
        self.encode = encode

    def __len__(self) -> int:
        return self._size


class Outbox:
    """Queue of the encoded messages that one stream has yet to send.

    The queue is bounded by its users: the server stops sending aggregates to a worker whose outbox has not drained for
    several rounds, and a worker has at most one contribution in flight.

    Args:
        clock: Returns a monotonic time in seconds.

    Attributes:
        batch_messages: Combines a message and its small successors into one. None, as on a worker, disables batching.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._urgent: deque[bytes] = deque()
        self._data: deque[tuple[int | None, bytes | LazyMessage]] = deque()
        self._wake = asyncio.Event()
        self.queued_bytes = 0
        self._writing_bytes = 0  # Portion of `queued_bytes` that the write in progress covers.
        self.write_started_s: float | None = None
        """Start time of the write in progress, or None."""
        self.rate_meter = RateMeter()
        self.closing = False
        self.error: LoscarError | None = None
        self.batch_messages: Callable[[bytes, tuple[bytes, ...]], bytes] | None = None

    def put(self, payload: bytes | LazyMessage, *, urgent: bool = False, round_: int | None = None) -> None:
        """Queue a message. Does nothing if the outbox is closing.

        Args:
            payload: Message to send.
            urgent: Whether to send it ahead of all messages that are not urgent.
            round_: Round that the message belongs to, so that `discard_through_round` can drop it.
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
        """Drop the queued messages of all rounds up to `round_`, so that they do not delay the next round."""
        kept = deque(item for item in self._data if item[0] is None or item[0] > round_)
        if len(kept) < len(self._data):
            self.queued_bytes -= sum(len(payload) for tag, payload in self._data if tag is not None and tag <= round_)
            self._data = kept

    def close(self, error: LoscarError | None) -> None:
        """Stop accepting messages. Queued messages are dropped if `error` is given, and still sent otherwise."""
        if self.closing:
            return
        self.closing = True
        self.error = error
        if error is not None:
            self._urgent.clear()
            self._data.clear()
            self.queued_bytes = 0
        self._wake.set()

    def _next_payload(self) -> bytes:
        queued = self._pop()
        self._writing_bytes = len(queued)
        payload = queued if isinstance(queued, bytes) else queued.encode()
        if self.batch_messages is None:
            return payload
        batch = []
        while self._data and isinstance(small := self._data[0][1], bytes) and len(small) <= MAX_BATCHED_MESSAGE_BYTES:
            if self._writing_bytes + len(small) > MAX_BATCH_BYTES:
                break
            batch.append(small)
            self._data.popleft()
            self._writing_bytes += len(small)
        return self.batch_messages(payload, tuple(batch)) if batch else payload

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
        """Send queued messages until the outbox is closed and empty.

        Args:
            write: Passes one message to gRPC, and blocks under back-pressure.
            on_written: Called with the size in bytes of each written message.
            on_drained: Called whenever the queue becomes empty, unless the outbox is closing.
        """
        while True:
            if self._urgent or self._data:
                payload = self._next_payload()
                started = self.write_started_s = self._clock()
                await write(payload)
                self.write_started_s = None
                self.rate_meter.record(len(payload), self._clock() - started)
                self.queued_bytes -= self._writing_bytes
                on_written(len(payload))
                del payload  # Otherwise it would stay in memory until the next message.
                if not self._urgent and not self._data and not self.closing:
                    on_drained()
            elif self.closing:
                return
            else:
                self._wake.clear()
                await self._wake.wait()
