"""Tests of the outbox: ordering, urgent and discarded messages, batching, and message sizes on slow links."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

import pytest

from loscar_core.errors import MalformedMessageError
from loscar_proto.rpc.outbox import (
    MAX_BATCH_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_URGENT_MESSAGES,
    MIN_MESSAGE_BYTES,
    LazyMessage,
    Outbox,
    RateMeter,
)


def _written(fill: Callable[[Outbox], None], *, close: bool = True) -> list[bytes]:
    """Fill an outbox before its writer starts, and return the payloads that it then writes."""

    async def run() -> list[bytes]:
        outbox, out = Outbox(), []

        async def write(payload: bytes) -> None:
            out.append(payload)

        fill(outbox)
        if close:
            outbox.close(None)
        await asyncio.wait_for(outbox.write_all(write, lambda _: None, lambda: None), 5)
        assert outbox.queued_bytes == 0
        return out

    return asyncio.run(run())


def test_urgent_messages_go_first_and_others_keep_order() -> None:
    def fill(outbox: Outbox) -> None:
        outbox.put(b"a", round_=1)
        outbox.put(b"b")
        outbox.put(b"!", urgent=True)

    assert _written(fill) == [b"!", b"a", b"b"]


def test_discard_through_round_drops_messages_of_finished_rounds() -> None:
    def fill(outbox: Outbox) -> None:
        for round_ in (3, 4, 5):
            outbox.put(b"%d" % round_, round_=round_)
        outbox.put(b"ready")
        outbox.discard_through_round(4)

    assert _written(fill) == [b"5", b"ready"]


def test_close_with_error_drops_queued_and_later_messages() -> None:
    def fill(outbox: Outbox) -> None:
        outbox.put(b"a")
        outbox.close(MalformedMessageError("no"))
        outbox.put(b"b")

    assert _written(fill, close=False) == []


def test_drained_callback_runs_after_last_write() -> None:
    async def run() -> list[str]:
        outbox, seen = Outbox(), []
        written = asyncio.Event()

        async def write(payload: bytes) -> None:
            seen.append(payload.decode())

        def drained() -> None:
            seen.append("drained")
            written.set()

        writer: Awaitable[None] = asyncio.ensure_future(outbox.write_all(write, lambda _: None, drained))
        outbox.put(b"a")
        outbox.put(b"b")
        await asyncio.wait_for(written.wait(), 5)
        outbox.close(None)
        await asyncio.wait_for(writer, 5)
        return seen

    assert asyncio.run(run()) == ["a", "b", "drained"]


def test_messages_fit_the_measured_rate() -> None:
    meter = RateMeter()
    assert meter.max_message_bytes(1 << 18) == 1 << 18
    meter.record(1 << 18, 0.001)  # A burst into empty buffers does not measure the rate.
    assert meter.bytes_per_s is None
    for _ in range(60):
        meter.record(100_000, 1.0)
    assert meter.max_message_bytes(1 << 18) in range(24_500, 25_600)
    for _ in range(60):
        meter.record(100, 1.0)
    assert meter.max_message_bytes(1 << 18) == MIN_MESSAGE_BYTES
    for _ in range(60):
        meter.record(1 << 30, 0.1)
    assert meter.max_message_bytes(1 << 18) == MAX_MESSAGE_BYTES


def test_unsent_urgent_messages_are_bounded() -> None:
    queued_bytes = []

    def fill(outbox: Outbox) -> None:
        outbox.put(b"data")
        for i in range(10_000):
            outbox.put(b"%08d" % i, urgent=True)
        queued_bytes.append(outbox.queued_bytes)

    written = _written(fill)
    assert written == [b"%08d" % i for i in range(10_000 - MAX_URGENT_MESSAGES, 10_000)] + [b"data"]
    assert queued_bytes == [8 * MAX_URGENT_MESSAGES + 4]


def test_stream_counts_as_stalled_during_a_write() -> None:
    async def run() -> None:
        outbox, write_started = Outbox(), asyncio.Event()
        before = time.monotonic()

        async def write(_: bytes) -> None:
            write_started.set()
            await asyncio.Event().wait()

        outbox.put(b"x")
        assert outbox.stalled_since_s is None
        writing = asyncio.create_task(outbox.write_all(write, lambda _: None, lambda: None))
        await write_started.wait()
        assert outbox.stalled_since_s is not None
        assert before <= outbox.stalled_since_s <= time.monotonic()
        writing.cancel()

    asyncio.run(run())


def test_lazy_message_is_encoded_only_when_written() -> None:
    async def scenario() -> None:
        outbox = Outbox()
        encoded: list[str] = []
        started, release = asyncio.Event(), asyncio.Event()
        written: list[bytes] = []

        def make_lazy(name: str) -> LazyMessage:
            def encode() -> bytes:
                encoded.append(name)
                return name.encode() * 3

            return LazyMessage(2, encode)

        async def write(payload: bytes) -> None:
            written.append(payload)
            started.set()
            await release.wait()

        for number, name in enumerate("abc"):
            outbox.put(make_lazy(name), round_=number)
        assert outbox.queued_bytes == 6
        task = asyncio.create_task(outbox.write_all(write, lambda _: None, lambda: None))
        await started.wait()
        assert encoded == ["a"]
        outbox.discard_through_round(1)
        assert outbox.queued_bytes == 5  # This includes the encoded "a", which is being written.
        outbox.put(b"now", urgent=True)
        outbox.close(None)
        release.set()
        await task
        assert written == [b"aaa", b"now", b"ccc"]
        assert encoded == ["a", "c"]
        assert outbox.queued_bytes == 0

    asyncio.run(scenario())


def _join(first: bytes, others: Sequence[bytes]) -> bytes:
    return b"+".join((first, *others))


def test_small_messages_are_batched_with_preceding_message() -> None:
    large = b"x" * (MAX_BATCH_BYTES // 2)

    def fill(outbox: Outbox) -> None:
        outbox.batch_messages = _join
        outbox.put(large)
        outbox.put(b"a")
        outbox.put(b"b", round_=1)
        outbox.put(large)
        outbox.put(LazyMessage(1, lambda: b"later"))
        outbox.put(b"c")

    assert _written(fill) == [large + b"+a+b", large, b"later+c"]


def test_large_message_is_written_without_copy() -> None:
    large = bytes(MAX_BATCH_BYTES)

    def fill(outbox: Outbox) -> None:
        outbox.batch_messages = _join
        outbox.put(large)
        for _ in range(50):
            outbox.put(bytes(MAX_BATCH_BYTES // 32))

    first, *others = _written(fill)
    assert first is large
    assert len(others) == 2, "batches of 32 and 18 messages"
    assert all(len(other) <= MAX_BATCH_BYTES + 50 for other in others)


@pytest.mark.parametrize("mbit", [25, 50, 1000])
def test_message_arrives_within_a_lease_if_the_link_becomes_a_hundred_times_slower(mbit: float) -> None:
    bytes_per_s = int(mbit * 125_000)
    meter = RateMeter()
    meter.record(bytes_per_s, 1.0)
    assert meter.max_message_bytes(MAX_MESSAGE_BYTES) / (bytes_per_s / 100) < 15


@pytest.mark.parametrize("bytes_per_s", [2.5e6, 12.5e6, 125e6])
def test_fragment_of_a_remote_upload_arrives_before_the_deadline_on_a_link_that_is_1000_times_slower(
    bytes_per_s: float,
) -> None:
    meter = Outbox(uses_receipts=True).rate_meter
    assert meter.window is not None
    meter.window.size, meter.is_remote = int(bytes_per_s), True
    assert meter.max_message_bytes(MAX_MESSAGE_BYTES) / (bytes_per_s / 1000) < 10
