"""Tests of the send window, the receipts and the bandwidth limits, mostly on a simulated path in virtual time."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from dataclasses import dataclass, field

import pytest

from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.units import parse_bandwidth_limit
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.flow_control import (
    MIN_RECEIPT_BYTES,
    MIN_WINDOW_BYTES,
    PROMPT_RECEIPT_BYTES,
    Receipt,
    ReceiptSchedule,
    SendWindow,
    TokenBucket,
)
from loscar_proto.rpc.outbox import MIN_MESSAGE_BYTES, Outbox

MBIT = 125_000
TICK_S = 0.01


@dataclass
class Stream:
    """One direction of a stream whose sender has data from `start_s` on. The receiver's clock is an hour ahead."""

    bucket: TokenBucket = field(default_factory=TokenBucket)
    start_s: float = 0.0
    receipt_delay_s: float = 0.0
    window: SendWindow = field(default_factory=SendWindow)
    arriving: deque[tuple[float, int]] = field(default_factory=deque)
    returning: deque[tuple[float, Receipt]] = field(default_factory=deque)
    num_receipts: int = 0

    def __post_init__(self) -> None:
        self.receiver = ReceiptSchedule(self.bucket)


class BufferedPath:
    """A path that buffers without limit and delivers `bytes_per_s`, as a tunnel over a slow line does."""

    def __init__(self, bytes_per_s: float, *streams: Stream, rtt_s: float = 0.05) -> None:
        self.bytes_per_s = bytes_per_s
        self.streams = streams
        self.now = 0.0
        self.max_queue_s = 0.0
        self._one_way_s = rtt_s / 2
        self._free_s = 0.0

    def run(self, seconds: float) -> list[float]:
        """Advance the time, and return the rate that each stream had in bytes per second."""
        before = [stream.receiver.received_bytes for stream in self.streams]
        self.max_queue_s = 0.0
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for stream in self.streams:
                self._advance(stream)
        return [(s.receiver.received_bytes - count) / seconds for s, count in zip(self.streams, before, strict=True)]

    def _advance(self, stream: Stream) -> None:
        now = self.now
        while stream.arriving and stream.arriving[0][0] <= now:
            stream.receiver.on_received(stream.arriving.popleft()[1], now + 3600)
        if now + 3600 >= stream.receiver.due_s and (receipt := stream.receiver.pop(now + 3600)) is not None:
            stream.num_receipts += 1
            stream.returning.append((now + self._one_way_s + stream.receipt_delay_s, receipt))
        while stream.returning and stream.returning[0][0] <= now:
            stream.window.on_receipt(stream.returning.popleft()[1], now)
        while now >= stream.start_s and not stream.window.is_full:
            size = min(1 << 20, max(MIN_MESSAGE_BYTES, stream.window.size // 4))
            stream.window.on_sent(size, now)
            self._free_s = max(self._free_s, now) + size / self.bytes_per_s
            stream.arriving.append((self._free_s + self._one_way_s, size))
        self.max_queue_s = max(self.max_queue_s, self._free_s - now)


@pytest.mark.parametrize(("mbit", "rtt_s"), [(0.5, 0.05), (2, 0.05), (20, 0.6), (1000, 0.2)])
def test_window_fills_the_path_and_keeps_its_queue_short(mbit: float, rtt_s: float) -> None:
    path = BufferedPath(mbit * MBIT, Stream(), rtt_s=rtt_s)
    path.run(6)
    assert path.max_queue_s < 4
    assert path.run(20)[0] == pytest.approx(mbit * MBIT, rel=0.02)
    assert path.max_queue_s < 3.5
    assert path.streams[0].num_receipts < (5 + mbit * MBIT / PROMPT_RECEIPT_BYTES) * 26


def test_window_shrinks_when_the_path_becomes_slower() -> None:
    path = BufferedPath(20 * MBIT, Stream())
    path.run(10)
    path.bytes_per_s = MBIT
    path.run(60)
    assert path.run(20)[0] == pytest.approx(MBIT, rel=0.05)
    assert path.max_queue_s < 3.5


def test_queue_in_the_other_direction_does_not_lower_the_rate() -> None:
    stream = Stream()
    path = BufferedPath(5 * MBIT, stream)
    path.run(5)
    stream.receipt_delay_s = 2.0
    path.run(20)
    assert path.run(20)[0] == pytest.approx(5 * MBIT, rel=0.05)


def test_new_stream_does_not_displace_another_in_its_tunnel() -> None:
    path = BufferedPath(5 * MBIT, Stream(), Stream(start_s=10))
    path.run(50)
    assert path.run(20) == pytest.approx([2.5 * MBIT] * 2, rel=0.3)
    assert path.max_queue_s < 3.5


@pytest.mark.parametrize("num_streams", [1, 4])
@pytest.mark.parametrize("mbit", [1, 50])
def test_delayed_receipts_hold_senders_to_the_limit_of_the_receiver(mbit: float, num_streams: int) -> None:
    bucket = TokenBucket(mbit * MBIT)
    path = BufferedPath(1000 * MBIT, *(Stream(bucket) for _ in range(num_streams)))
    assert sum(path.run(40)) == pytest.approx(mbit * MBIT, rel=0.1)
    assert sum(path.run(20)) == pytest.approx(mbit * MBIT, rel=0.05)


def test_token_bucket_saves_only_a_short_burst() -> None:
    bucket = TokenBucket(1000)
    assert bucket.charge(100, now=0.0) == 0.0
    assert bucket.charge(2250, now=500.0) == 502.0
    assert bucket.charge(1000, now=500.0) == 503.0


@pytest.mark.parametrize("count", [0, 100, 201])
def test_receipt_for_old_or_unsent_bytes_is_rejected(count: int) -> None:
    window = SendWindow()
    for _ in range(2):
        window.on_sent(100, 0.0)
    window.on_receipt(Receipt(100, 0), 1.0)
    with pytest.raises(MalformedMessageError, match="more than 100 and at most 200"):
        window.on_receipt(Receipt(count, 0), 2.0)


def test_full_window_holds_back_data_but_not_heartbeats_or_receipts() -> None:
    async def run() -> None:
        outbox = Outbox(uses_receipts=True)
        written = asyncio.Queue[bytes]()
        first, second = bytes(MIN_MESSAGE_BYTES), b"second"
        outbox.window.size = len(first)
        outbox.put(first)
        outbox.put(second)
        writing = asyncio.create_task(outbox.write_all(written.put, lambda _: None, lambda: None))
        assert await written.get() == first
        outbox.put(b"heartbeat", urgent=True)
        assert await written.get() == b"heartbeat"
        outbox.on_received(MIN_RECEIPT_BYTES)
        receipt = pb.WorkerMessage.FromString(await written.get()).frame.receipt
        assert receipt.received_bytes == MIN_RECEIPT_BYTES
        assert outbox.stalled_since_s is not None
        outbox.on_receipt(Receipt(len(first), 0))
        assert await written.get() == second
        assert outbox.stalled_since_s is None
        writing.cancel()

    asyncio.run(asyncio.wait_for(run(), 30))


@pytest.mark.parametrize(
    ("urgent", "step", "num_advances"), [(False, MIN_RECEIPT_BYTES, 2), (True, MIN_RECEIPT_BYTES, 0), (False, 64, 2)]
)
def test_only_receipts_for_much_data_advance_a_transfer(urgent: bool, step: int, num_advances: int) -> None:
    async def run() -> None:
        outbox = Outbox()
        outbox.put(bytes(2 * MIN_RECEIPT_BYTES), urgent=urgent)
        outbox.close(None)
        await outbox.write_all(asyncio.Queue[bytes]().put, lambda _: None, lambda: None)
        counts = range(step, outbox.window.sent_bytes + 1, step)
        assert sum(outbox.on_receipt(Receipt(count, 0)) for count in counts) == num_advances

    asyncio.run(run())


@pytest.mark.parametrize("is_full", [False, True])
def test_closing_drops_a_contribution_only_if_the_window_holds_it_back(is_full: bool) -> None:
    outbox = Outbox(uses_receipts=True)
    outbox.window.on_sent(MIN_WINDOW_BYTES if is_full else 1, 0.0)
    outbox.put(bytes(1000), round_=7)
    outbox.put(b"leave")
    outbox.close(None)
    assert outbox.queued_bytes == (5 if is_full else 1005)


def test_peer_without_receipts_is_not_held_back() -> None:
    async def run() -> None:
        outbox = Outbox()
        written = asyncio.Queue[bytes]()
        for _ in range(3):
            outbox.put(bytes(MIN_WINDOW_BYTES))
        outbox.on_received(MIN_RECEIPT_BYTES)
        writing = asyncio.create_task(outbox.write_all(written.put, lambda _: None, lambda: None))
        assert [len(await written.get()) for _ in range(3)] == [MIN_WINDOW_BYTES] * 3
        writing.cancel()

    asyncio.run(asyncio.wait_for(run(), 30))


def test_bandwidth_limit_is_a_rate_or_bytes_per_second() -> None:
    assert [parse_bandwidth_limit(limit) for limit in ("8mbit", "1MB/s", 1e6)] == [1e6] * 3


@pytest.mark.parametrize("limit", ["5", "5mbps", "fast", "", "0mbit", "-1mbit", "1kbit", 5, math.nan, math.inf])
def test_invalid_bandwidth_limit_is_rejected(limit: str | float) -> None:
    with pytest.raises(ConfigError, match="a bandwidth limit must be"):
        parse_bandwidth_limit(limit)
