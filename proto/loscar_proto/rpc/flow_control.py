"""End-to-end flow control and bandwidth limits for one `Train` stream.

TCP's back-pressure ends at the next relay. An SSH tunnel accepts megabytes at once, and on a slow line heartbeats and
commits then wait behind them for a minute. Each side therefore confirms in a `Receipt` how many bytes it has received,
and the sender keeps the unconfirmed bytes within a window.

The window follows the one-way queueing delay, as in LEDBAT (RFC 6817). The round-trip time would not do, because a busy
direction would then starve the other one. No class here reads a clock; all times are arguments, in seconds.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from loscar_core.errors import MalformedMessageError

TARGET_QUEUE_DELAY_S = 1.0
"""Time in the buffers between sender and receiver up to which the window grows."""

MAX_QUEUE_DELAY_S = 3.0
"""Time in those buffers above which the window shrinks.

A new stream mistakes an existing queue for the path's delay, and adds its own. Without this margin, it would displace
the streams that share its tunnel.
"""

MIN_WINDOW_BYTES = 64 << 10
"""The initial and the smallest window."""

MAX_WINDOW_BYTES = 32 << 20
"""The largest window. It bounds the memory of a sender, which keeps its unconfirmed messages."""

WINDOW_GROWTH_FACTOR = 4
"""A receipt raises the window to at most this multiple of the bytes in flight, since a burst can exceed the rate."""

WINDOW_INCREMENT_BYTES = 32 << 10
"""Added to each estimate of the window, so that a stream gains a share of a queue that others have filled."""

MAX_CLOCK_DRIFT = 2e-4
"""Largest relative difference that is expected between the speeds of two machines' clocks."""

MAX_TRACKED_MESSAGES = 4096
"""Number of unconfirmed messages at which a sender stops, however small they are."""

MIN_RECEIPT_BYTES = 16 << 10
"""Number of received bytes below which no receipt is sent. It must be less than `MIN_WINDOW_BYTES`."""

RECEIPT_DELAY_S = 0.25
"""Time for which a receipt waits for a message to travel with. A message of its own costs a busy server CPU time."""

SMALL_RECEIPT_DELAY_S = 1.0
"""That time while less than `MIN_WINDOW_BYTES` are unconfirmed, so that the sender cannot be waiting."""

PROMPT_RECEIPT_BYTES = 2 << 20
"""Number of unconfirmed bytes from which a receipt does not wait, so that the sender frees them."""

MAX_BURST_S = 0.25
"""Length of unused time that a bandwidth limit lets a stream make up for."""


class Receipt(NamedTuple):
    """Confirms a stream's first `received_bytes`, the last of which the receiver accepted at `timestamp_ns`."""

    received_bytes: int
    timestamp_ns: int


class TokenBucket:
    """Limits the average rate of the streams that share it. It serves them in the order of their charges.

    A rate of None means no limit.
    """

    def __init__(self, bytes_per_s: float | None = None) -> None:
        self._bytes_per_s = bytes_per_s
        self._paid_s = -math.inf

    def charge(self, size: int, now: float) -> float:
        """Count `size` bytes, and return the time from which the caller may transfer more, at least `now`."""
        if self._bytes_per_s is None:
            return now
        self._paid_s = max(self._paid_s, now - MAX_BURST_S) + size / self._bytes_per_s
        return max(now, self._paid_s)


class BandwidthLimit:
    """The limit on all streams of a worker or a server, which applies to each direction separately.

    A rate of None means no limit.
    """

    def __init__(self, bytes_per_s: float | None = None) -> None:
        self.bytes_per_s = bytes_per_s
        self.outgoing = TokenBucket(bytes_per_s)
        self.incoming = TokenBucket(bytes_per_s)


class _SentMessage(NamedTuple):
    end: int  # Number of bytes on the stream up to the end of the message.
    sent_s: float
    bytes_in_flight: int  # Including the message.


class SendWindow:
    """Limits a stream's unconfirmed bytes to what its path delivers in a round trip and `TARGET_QUEUE_DELAY_S`.

    Attributes:
        size: The limit in bytes. The last message may exceed it.
        sent_bytes: Total size of the messages that were sent.
        acked_bytes: Total size of the messages that the peer has confirmed.
    """

    def __init__(self) -> None:
        self.size = MIN_WINDOW_BYTES
        self.sent_bytes = self.acked_bytes = 0
        self._messages: deque[_SentMessage] = deque(maxlen=MAX_TRACKED_MESSAGES)
        self._min_rtt_s = math.inf
        self._base_delay_s = math.inf  # The shortest one-way delay, plus the unknown offset between the two clocks.
        self._base_measured_s = 0.0

    @property
    def is_full(self) -> bool:
        return self.sent_bytes - self.acked_bytes >= self.size

    @property
    def is_exhausted(self) -> bool:
        """Whether so much is unconfirmed that even heartbeats must wait, although they may exceed the window."""
        return len(self._messages) == MAX_TRACKED_MESSAGES or self.sent_bytes - self.acked_bytes >= 2 * MAX_WINDOW_BYTES

    def on_sent(self, size: int, now: float) -> None:
        self.sent_bytes += size
        self._messages.append(_SentMessage(self.sent_bytes, now, self.sent_bytes - self.acked_bytes))

    def on_receipt(self, receipt: Receipt, now: float) -> None:
        """Release the confirmed bytes and adapt the window.

        Raises:
            MalformedMessageError: If the receipt confirms nothing new, or more than was sent.
        """
        if not self.acked_bytes < receipt.received_bytes <= self.sent_bytes:
            raise MalformedMessageError(
                f"a receipt must confirm more than {self.acked_bytes} and at most {self.sent_bytes} bytes, "
                f"got {receipt.received_bytes}"
            )
        self.acked_bytes = receipt.received_bytes
        while self._messages and self._messages[0].end <= self.acked_bytes:
            message = self._messages.popleft()
            if message.end == self.acked_bytes:
                self._adapt(message, receipt.timestamp_ns / 1e9, now)

    def _adapt(self, message: _SentMessage, received_s: float, now: float) -> None:
        """Choose the window with which `message`, which arrived at `received_s`, would have had the target delay."""
        rtt_s = max(1e-6, now - message.sent_s)
        delay_s = received_s - message.sent_s
        self._min_rtt_s = min(self._min_rtt_s, rtt_s)
        self._base_delay_s = min(self._base_delay_s + MAX_CLOCK_DRIFT * (now - self._base_measured_s), delay_s)
        self._base_measured_s = now
        queued_s = min(delay_s - self._base_delay_s, rtt_s - self._min_rtt_s)
        bytes_per_s = message.bytes_in_flight / rtt_s
        estimate = int(bytes_per_s * (rtt_s - queued_s + TARGET_QUEUE_DELAY_S)) + WINDOW_INCREMENT_BYTES
        estimate = min(estimate, MAX_WINDOW_BYTES)
        if queued_s > MAX_QUEUE_DELAY_S:
            self.size = max(MIN_WINDOW_BYTES, estimate)
        else:  # The sender may have had little to send, so a low estimate says nothing about the link.
            self.size = max(self.size, min(estimate, WINDOW_GROWTH_FACTOR * message.bytes_in_flight))


class _PendingReceipt(NamedTuple):
    accepted_s: float  # The time from which the bandwidth limit lets the bytes be confirmed.
    received_bytes: int


class ReceiptSchedule:
    """Decides when a receiver confirms its messages. Delaying the receipts makes the sender keep to a bandwidth limit.

    Args:
        bucket: The limit on incoming bytes.

    Attributes:
        received_bytes: Total size of the messages that have arrived.
    """

    def __init__(self, bucket: TokenBucket) -> None:
        self.received_bytes = self._scheduled_bytes = self._confirmed_bytes = 0
        self._bucket = bucket
        self._pending: deque[_PendingReceipt] = deque()
        self._last_increase = 0

    def on_received(self, size: int, now: float) -> None:
        self.received_bytes += size
        accepted_s = self._bucket.charge(size, now)
        if self.received_bytes >= self._scheduled_bytes + MIN_RECEIPT_BYTES:
            self._scheduled_bytes = self.received_bytes
            self._pending.append(_PendingReceipt(accepted_s, self.received_bytes))

    @property
    def due_s(self) -> float:
        """Time at which the next receipt needs a message of its own, or infinity."""
        if not self._pending:
            return math.inf
        accepted_s = self._pending[0].accepted_s
        if self._scheduled_bytes - self._confirmed_bytes >= min(2 * self._last_increase, PROMPT_RECEIPT_BYTES):
            return accepted_s  # The sender's window is still growing.
        is_small = self.received_bytes - self._confirmed_bytes < MIN_WINDOW_BYTES
        return accepted_s + (SMALL_RECEIPT_DELAY_S if is_small else RECEIPT_DELAY_S)

    def pop(self, now: float) -> Receipt | None:
        """Return the receipt for the bytes that the bandwidth limit has accepted by now, if there are enough."""
        latest = None
        while self._pending and self._pending[0].accepted_s <= now:
            latest = self._pending.popleft()
        if latest is None:
            return None
        accepted_s, count = latest
        self._last_increase = count - self._confirmed_bytes
        self._confirmed_bytes = count
        return Receipt(count, int(accepted_s * 1e9))
