"""The send queue of one end of a stream (stream.py).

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
from dataclasses import dataclass
from typing import Any, NamedTuple

from loscar_core.errors import LoscarError
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.flow_control import (
    MIN_RECEIPT_BYTES,
    TARGET_QUEUE_DELAY_S,
    BandwidthLimit,
    Receipt,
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

MAX_REMOTE_MESSAGE_DURATION_S = 0.008
"""That bound for a remote worker, whose upload must visibly advance even if it becomes a thousand times slower."""

MAX_URGENT_MESSAGES = 64
"""Maximum number of queued heartbeats or heartbeat replies. The oldest is dropped first."""

MAX_BATCH_BYTES = 256 << 10
"""The server combines queued messages up to this total size. Copying them is cheaper than sending them separately."""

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
        is_remote: Whether this is the upload of a worker that is not on the server's machine or its local network.
    """

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self.window: SendWindow | None = None
        self.is_remote = False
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
            rate = self.window.size / TARGET_QUEUE_DELAY_S
            size = min(size, rate * MAX_REMOTE_MESSAGE_DURATION_S if self.is_remote else _message_bytes_at(rate))
        return max(min(default, MIN_MESSAGE_BYTES), min(MAX_MESSAGE_BYTES, int(size)))


def _message_bytes_at(bytes_per_s: float) -> float:
    """Return the largest message size that keeps to the bounds on a message's duration."""
    large_bytes = max(LARGE_MESSAGE_BYTES, bytes_per_s * MAX_LARGE_MESSAGE_DURATION_S)
    return min(large_bytes, bytes_per_s * MAX_MESSAGE_DURATION_S)


@dataclass(frozen=True, slots=True)
class LazyMessage:
    """A queued message that is encoded only when it is sent, to save memory.

    Attributes:
        size: Approximate encoded size in bytes.
        encode: Returns the encoded message.
    """

    size: int
    encode: Callable[[], bytes]

    def __len__(self) -> int:
        return self.size


class _QueuedMessage(NamedTuple):
    round: int | None
    payload: bytes | LazyMessage


class _Piece(NamedTuple):
    """An encoded message or a part of it. Urgent messages are never split, since they pass other fragments."""

    data: bytes | memoryview
    round: int | None = None
    is_urgent: bool = False
    is_first: bool = True
    is_last: bool = True

    def encode(self) -> bytes:
        if self.is_first and self.is_last:
            return bytes(self.data)
        fragment = pb.Fragment(data=bytes(self.data), is_first=self.is_first, is_last=self.is_last)
        return encode_frame(pb.Frame(fragment=fragment))


def encode_frame(frame: pb.Frame) -> bytes:
    """Serialize a message of the transport. `WorkerMessage` and `ServerMessage` have the same field for it."""
    return pb.ServerMessage(frame=frame).SerializeToString()


class Outbox:
    """Queue of the encoded messages that one stream has yet to send.

    The queue is bounded by its users: the server stops sending aggregates to a worker whose outbox has not drained for
    several rounds, and a worker has at most one contribution in flight. The window bounds the unconfirmed messages.

    Args:
        clock: Returns a monotonic time in seconds, for the rate and `stalled_since_s`.
        limit: The bandwidth limit that this stream shares with the other streams of its worker or server.
        uses_receipts: Whether both sides confirm what they receive. Otherwise there is no window.

    Attributes:
        window: The bytes that were sent and confirmed.
        receipts: The bytes that have arrived, and when to confirm them.
        batch_messages: Combines a message and its small successors into one. None, as on a worker, disables batching.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        limit: BandwidthLimit | None = None,
        *,
        uses_receipts: bool = False,
    ) -> None:
        self._clock = clock
        self._limit = limit or BandwidthLimit()
        self._uses_receipts = uses_receipts
        self._paced_until_s = -math.inf
        self._urgent: deque[bytes] = deque()
        self._started: deque[_Piece] = deque()  # The rest of the messages that have begun. It precedes `_data`.
        self._data: deque[_QueuedMessage] = deque()
        self._wake = asyncio.Event()
        self._has_reported_drain = True
        self.queued_bytes = 0
        self.rate_meter = RateMeter()
        self.closing = False
        self.error: LoscarError | None = None
        self.batch_messages: Callable[[bytes, tuple[bytes, ...]], bytes] | None = None
        self.window = SendWindow()
        self.receipts = ReceiptSchedule(self._limit.incoming)
        self.rate_meter.window = self.window if uses_receipts else None
        self._data_end = 0  # Number of bytes on the stream up to the last piece that was not urgent.
        self._window_blocked_s: float | None = None
        self._write_started_s: float | None = None

    @property
    def stalled_since_s(self) -> float | None:
        """Time since which the peer has accepted none of the waiting data, or None if no data waits for the peer."""
        return self._write_started_s if self._window_blocked_s is None else self._window_blocked_s

    def on_received(self, size: int) -> None:
        """Record that a message or a fragment of `size` bytes has arrived, so that a receipt confirms it."""
        due_s = self.receipts.due_s
        if self._uses_receipts:
            self.receipts.on_received(size, time.monotonic())
        if self.receipts.due_s < due_s:  # The writer may be sleeping until the previous due time.
            self._wake.set()

    def on_receipt(self, receipt: Receipt) -> bool:
        """Record what the peer has confirmed, and let more data pass.

        Returns:
            Whether a transfer has advanced. Receipts for heartbeat replies, or for a few bytes each, are no advance.

        Raises:
            MalformedMessageError: If the receipt does not match what was sent.
        """
        earlier_bytes = self.window.acked_bytes
        self.window.on_receipt(receipt, time.monotonic())
        self._window_blocked_s = None
        self.flush()
        return min(receipt.received_bytes, self._data_end) // MIN_RECEIPT_BYTES > earlier_bytes // MIN_RECEIPT_BYTES

    def put(
        self, payload: bytes | LazyMessage, *, urgent: bool = False, round_: int | None = None, flush: bool = True
    ) -> None:
        """Queue a message. Does nothing if the outbox is closing.

        Args:
            urgent: Whether to send it ahead of all messages that are not urgent.
            round_: Round that the message belongs to, so that `discard_through_round` can drop it.
            flush: Whether to send it at once. Otherwise it may wait for the next message or for `flush`.
        """
        if self.closing:
            return
        if urgent and isinstance(payload, bytes):
            if len(self._urgent) >= MAX_URGENT_MESSAGES:
                self.queued_bytes -= len(self._urgent.popleft())
            self._urgent.append(payload)
        else:
            self._data.append(_QueuedMessage(round_, payload))
        self.queued_bytes += len(payload)
        if flush:
            self.flush()

    def flush(self) -> None:
        """Wake the writer if a message is queued."""
        if self._urgent or self._has_data:
            self._wake.set()

    def discard_through_round(self, round_: float) -> None:
        """Drop the queued messages of all rounds up to `round_`, so that they do not delay the next round.

        A message that has begun is completed. Otherwise the server might never learn that a slow worker contributes.
        """
        kept: deque[_QueuedMessage] = deque()
        for message in self._data:
            if message.round is None or message.round > round_:
                kept.append(message)
            else:
                self.queued_bytes -= len(message.payload)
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
            self.queued_bytes -= sum(len(piece.data) for piece in self._started if piece.round is not None)
            self._started = deque(piece for piece in self._started if piece.round is None)
        self.closing = True
        self.error = error
        if error is not None:
            self._urgent.clear()
            self._started.clear()
            self._data.clear()
            self.queued_bytes = 0
        self._wake.set()

    def _next_piece(self) -> _Piece:
        """Remove and return what is sent next: an urgent message, or as much of the first message as suits the link."""
        if self._urgent:
            return _Piece(self._urgent.popleft(), is_urgent=True)
        piece = self._started.popleft() if self._started else self._start_message()
        size = self.rate_meter.max_message_bytes(MAX_MESSAGE_BYTES) if self._uses_receipts else MAX_MESSAGE_BYTES
        if len(piece.data) <= size + size // 4:  # A header must not make a message need another fragment.
            return piece
        data = memoryview(piece.data)
        self._started.appendleft(piece._replace(data=data[size:], is_first=False))
        return piece._replace(data=data[:size], is_last=False)

    def _start_message(self) -> _Piece:
        """Remove and encode the first queued message, together with its small successors."""
        round_, queued = self._data.popleft()
        payload = queued if isinstance(queued, bytes) else queued.encode()
        size = len(queued)
        if self.batch_messages is not None:
            batch = []
            while self._data and isinstance(following := self._data[0].payload, bytes):
                if size + len(following) > MAX_BATCH_BYTES:
                    break
                batch.append(following)
                self._data.popleft()
                size += len(following)
            payload = self.batch_messages(payload, tuple(batch)) if batch else payload
        self.queued_bytes += len(payload) - size
        return _Piece(payload, round_)

    @property
    def _has_data(self) -> bool:
        return bool(self._started or self._data)

    @property
    def _is_blocked_by_window(self) -> bool:
        """Whether the next message has to wait for a receipt."""
        return self._uses_receipts and (self.window.is_exhausted or (self.window.is_full and not self._urgent))

    def _may_send_data(self) -> bool:
        return not (self._uses_receipts and self.window.is_full) and time.monotonic() >= self._paced_until_s

    def _may_send(self) -> bool:
        """Return whether a message is queued and need not wait. A closing stream gets no more receipts."""
        if not (self._urgent or self._has_data):
            return False
        return self.closing or (not self._is_blocked_by_window and (bool(self._urgent) or self._may_send_data()))

    async def write_all(
        self,
        write: Callable[[bytes], Awaitable[Any]],
        on_written: Callable[[int], None],
        on_drained: Callable[[], None],
    ) -> None:
        """Send queued messages on one call, until the outbox is closed and empty.

        Args:
            write: Passes one message to gRPC, and blocks under back-pressure.
            on_written: Called with the size in bytes of each written message.
            on_drained: Called whenever the queue becomes empty, unless the outbox is closing.
        """
        held_back_s = 0.0  # How long the window or the limit has delayed the next data.
        while True:
            if self._may_send():
                started_s = self._clock()
                piece = self._next_piece()
                self._record_sent(piece)
                size = await self._write(write, piece.encode())
                self.rate_meter.record(size, self._clock() - started_s + (0.0 if piece.is_urgent else held_back_s))
                if not piece.is_urgent:
                    held_back_s = 0.0
                self.queued_bytes -= len(piece.data)
                on_written(size)
                del piece  # It may be large, and the next one may be far away.
            elif time.monotonic() >= self.receipts.due_s:
                on_written(await self._write(write, b""))
            elif self.closing:
                return
            elif not (self._has_reported_drain or self._urgent or self._has_data):
                self._has_reported_drain = True
                on_drained()
            else:
                held_back_s += await self._wait()

    def _record_sent(self, piece: _Piece) -> None:
        """Count a piece before it is written, because its receipt may arrive before the write returns."""
        now = time.monotonic()
        self._has_reported_drain = False
        self.window.on_sent(len(piece.data), now)
        paid_s = self._limit.outgoing.charge(len(piece.data), now)
        # A heartbeat must not put this stream behind the others that share the limit.
        if not piece.is_urgent:
            self._paced_until_s = paid_s
            self._data_end = self.window.sent_bytes

    async def _write(self, write: Callable[[bytes], Awaitable[Any]], payload: bytes) -> int:
        """Write one gRPC message with the pending receipt, if there is one, and `payload`. Return its size."""
        if (receipt := self.receipts.pop(time.monotonic())) is not None:
            payload = encode_frame(pb.Frame(receipt=pb.Receipt(**receipt._asdict()))) + payload
        self._write_started_s = self._clock()
        await write(payload)
        self._write_started_s = None
        return len(payload)

    async def _wait(self) -> float:
        """Wait until there may be something to send, and return the seconds for which queued data was held back."""
        started_s = self._clock()
        has_data = self._has_data
        wakeup_s = self.receipts.due_s
        if (has_data or self._urgent) and self._is_blocked_by_window:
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
