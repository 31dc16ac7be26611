"""The send queue of one end of a gRPC stream.

A dedicated task writes while another reads, because gRPC's asyncio API allows only one write at a time, and two peers
that both write without reading would deadlock. Heartbeats and their replies skip ahead of queued data, so that a long
transfer is not mistaken for a dead connection. They also bypass the send window and the bandwidth limit.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from loscar_core.errors import LoscarError
from loscar_core.protocol.messages import Receipt
from loscar_proto.rpc.flow_control import (
    MIN_RECEIPT_BYTES,
    TARGET_QUEUE_DELAY_S,
    BandwidthLimit,
    ReceiptSchedule,
    SendWindow,
)

MIN_MESSAGE_BYTES = 16 << 10
MAX_MESSAGE_BYTES = 1 << 20
MAX_MESSAGE_DURATION_S = 0.25
"""Target upper bound on the time to send one message, and thus on how long a heartbeat waits behind it."""

LARGE_MESSAGE_BYTES = 256 << 10
MAX_LARGE_MESSAGE_DURATION_S = 0.1
"""That bound for large messages, which must arrive within a lease even if the link becomes a hundred times slower."""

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

    Attributes:
        window: The stream's send window, which bounds the estimate from the start; None without flow control.
    """

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self.window: SendWindow | None = None
        self._bytes = 0
        self._seconds = 0.0

    def record(self, size: int, seconds: float) -> None:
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
        size = default if self.bytes_per_s is None else _message_bytes_at(self.bytes_per_s)
        if self.window is not None:
            size = min(size, _message_bytes_at(self.window.size / TARGET_QUEUE_DELAY_S))
        return max(min(default, MIN_MESSAGE_BYTES), min(MAX_MESSAGE_BYTES, int(size)))


def _message_bytes_at(bytes_per_s: float) -> float:
    """Return the largest message size that keeps to the bounds on a message's duration."""
    large_bytes = max(LARGE_MESSAGE_BYTES, bytes_per_s * MAX_LARGE_MESSAGE_DURATION_S)
    return min(large_bytes, bytes_per_s * MAX_MESSAGE_DURATION_S)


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


class _QueuedMessage(NamedTuple):
    round: int | None
    payload: bytes | LazyMessage


class Outbox:
    """Queue of the encoded messages that one stream has yet to send.

    The queue is bounded by its users: the server stops sending aggregates to a worker whose outbox has not drained for
    several rounds, and a worker has at most one contribution in flight.

    Args:
        clock: Returns a monotonic time in seconds, for the rate and `stalled_since_s`.
        limit: The bandwidth limit that this stream shares with the other streams of its worker or server.

    Attributes:
        window: The bytes that were sent and confirmed. It limits them only after `use_receipts`.
        receipts: The bytes that have arrived, and when to confirm them.
        batch_messages: Combines a message and its small successors into one. None, as on a worker, disables batching.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, limit: BandwidthLimit | None = None) -> None:
        self._clock = clock
        self._limit = limit or BandwidthLimit()
        self.window = SendWindow()
        self.receipts = ReceiptSchedule(self._limit.incoming)
        self._encode_receipt: Callable[[Receipt], bytes] | None = None
        self._paced_until_s = -math.inf
        self._data_end = 0  # Number of bytes on the stream up to the end of the last message that was not urgent.
        self._window_blocked_s: float | None = None
        self._write_started_s: float | None = None
        self._urgent: deque[bytes] = deque()
        self._data: deque[_QueuedMessage] = deque()
        self._wake = asyncio.Event()
        self.queued_bytes = 0
        self._writing_bytes = 0  # Portion of `queued_bytes` that the write in progress covers.
        self.rate_meter = RateMeter()
        self.closing = False
        self.error: LoscarError | None = None
        self.batch_messages: Callable[[bytes, tuple[bytes, ...]], bytes] | None = None

    @property
    def stalled_since_s(self) -> float | None:
        """Time since which the peer has accepted none of the waiting data, or None if no data waits for the peer."""
        return self._write_started_s if self._window_blocked_s is None else self._window_blocked_s

    def use_receipts(self, encode: Callable[[Receipt], bytes]) -> None:
        """Turn on flow control: send receipts, serialized by `encode`, and wait for those of the peer."""
        self._encode_receipt = encode
        self.rate_meter.window = self.window

    def on_received(self, size: int) -> None:
        """Record that a message of `size` bytes has arrived on the stream, so that a receipt confirms it."""
        due_s = self.receipts.due_s
        if self._encode_receipt is not None:
            self.receipts.on_received(size, time.monotonic())
        if self.receipts.due_s < due_s:  # The writer may be sleeping until the previous due time.
            self._wake.set()

    def on_receipt(self, receipt: Receipt) -> bool:
        """Let more data pass.

        Returns:
            Whether a transfer has advanced. Receipts for heartbeat replies, or for a few bytes each, are no advance.

        Raises:
            MalformedMessageError: If the receipt does not match what was sent.
        """
        earlier_bytes = self.window.acked_bytes
        self.window.on_receipt(receipt, time.monotonic())
        self._window_blocked_s = None
        self._wake.set()
        return min(receipt.received_bytes, self._data_end) // MIN_RECEIPT_BYTES > earlier_bytes // MIN_RECEIPT_BYTES

    def put(self, payload: bytes | LazyMessage, *, urgent: bool = False, round_: int | None = None) -> None:
        """Queue a message. Does nothing if the outbox is closing.

        Args:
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
            self._data.append(_QueuedMessage(round_, payload))
        self.queued_bytes += len(payload)
        self._wake.set()

    def discard_through_round(self, round_: float) -> None:
        """Drop the queued messages of all rounds up to `round_`, so that they do not delay the next round."""
        kept = deque(item for item in self._data if item.round is None or item.round > round_)
        if len(kept) < len(self._data):
            self.queued_bytes -= sum(len(payload) for tag, payload in self._data if tag is not None and tag <= round_)
            self._data = kept

    def close(self, error: LoscarError | None) -> None:
        """Stop accepting messages. Queued messages are dropped if `error` is given, and still sent otherwise.

        The messages of rounds are also dropped if the window or the limit is holding them back. They would exceed the
        limit, or delay the last message until the stream is canceled.
        """
        if self.closing:
            return
        if not self._may_send_data():
            self.discard_through_round(math.inf)
        self.closing = True
        self.error = error
        if error is not None:
            self._urgent.clear()
            self._data.clear()
            self.queued_bytes = 0
        self._wake.set()

    def _next_payload(self) -> bytes:
        queued = self._urgent.popleft() if self._urgent else self._data.popleft().payload
        self._writing_bytes = len(queued)
        payload = queued if isinstance(queued, bytes) else queued.encode()
        if self.batch_messages is None or not self._may_send_data():
            return payload
        batch = []
        while self._data and isinstance(small := self._data[0].payload, bytes):
            if len(small) > MAX_BATCHED_MESSAGE_BYTES or self._writing_bytes + len(small) > MAX_BATCH_BYTES:
                break
            batch.append(small)
            self._data.popleft()
            self._writing_bytes += len(small)
        return self.batch_messages(payload, tuple(batch)) if batch else payload

    @property
    def _is_window_full(self) -> bool:
        return self._encode_receipt is not None and self.window.is_full

    def _may_send_data(self) -> bool:
        """Return whether the window and the bandwidth limit admit data. A closing stream gets no more receipts."""
        return self.closing or (not self._is_window_full and time.monotonic() >= self._paced_until_s)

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
        held_back_s = 0.0  # How long the window or the limit has delayed the next data.
        while True:
            if (receipt := self.receipts.pop_due(time.monotonic())) is not None:
                assert self._encode_receipt is not None
                on_written(await self._write(write, self._encode_receipt(receipt), is_data=False))
            elif self._urgent or (self._data and self._may_send_data()):
                is_data = not self._urgent
                started_s = self._clock()
                size = await self._write(write, self._next_payload(), is_data=is_data)
                self.rate_meter.record(size, self._clock() - started_s + (held_back_s if is_data else 0.0))
                if is_data:
                    held_back_s = 0.0
                self.queued_bytes -= self._writing_bytes
                on_written(size)
                if not self._urgent and not self._data and not self.closing:
                    on_drained()
            elif self.closing:
                return
            else:
                held_back_s += await self._wait()

    async def _write(self, write: Callable[[bytes], Awaitable[Any]], payload: bytes, *, is_data: bool) -> int:
        """Write one message, and return its size."""
        now = time.monotonic()
        self.window.on_sent(len(payload), now)
        paid_s = self._limit.outgoing.charge(len(payload), now)
        if is_data:  # Otherwise each heartbeat would put this stream behind all others that share the limit.
            self._paced_until_s = paid_s
            self._data_end = self.window.sent_bytes
        self._write_started_s = self._clock()
        await write(payload)
        self._write_started_s = None
        return len(payload)

    async def _wait(self) -> float:
        """Wait until there may be something to send, and return the seconds for which queued data was held back."""
        started_s = self._clock()
        has_data = bool(self._data)
        wakeup_s = self.receipts.due_s
        if has_data and self._is_window_full:
            self._window_blocked_s = started_s if self._window_blocked_s is None else self._window_blocked_s
        elif has_data:
            wakeup_s = min(wakeup_s, self._paced_until_s)
        self._wake.clear()
        timer = None
        if wakeup_s < math.inf:  # uvloop rounds delays to milliseconds, and a shorter one would spin.
            timer = asyncio.get_running_loop().call_later(max(1e-3, wakeup_s - time.monotonic()), self._wake.set)
        try:
            await self._wake.wait()
        finally:
            if timer is not None:
                timer.cancel()
        return self._clock() - started_s if has_data else 0.0
