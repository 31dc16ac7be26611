"""Tests of a stream's two ends without sockets: fragments, receipts and the send window."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from functools import partial

import pytest

from loscar_core.errors import MalformedMessageError
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc import flow_control, stream
from loscar_proto.rpc.flow_control import MAX_TRACKED_MESSAGES, MAX_WINDOW_BYTES, Receipt, SendWindow
from loscar_proto.rpc.outbox import LazyMessage, Outbox, encode_frame
from loscar_proto.rpc.stream import Stream


class End(Stream):
    """One end of a stream, with the gRPC messages that it has written and the whole messages that it has received."""

    def __init__(self) -> None:
        super().__init__(Outbox(uses_receipts=True))
        self.in_flight: deque[bytes] = deque()
        self.received: list[bytes] = []
        self.writing = asyncio.create_task(self.outbox.write_all(self._write, lambda _: None, lambda: None))

    async def _write(self, data: bytes) -> None:
        self.in_flight.append(data)
        await asyncio.sleep(0)

    def deliver_one(self, peer: End) -> int:
        """Pass the oldest gRPC message in flight to `peer`, and return its size."""
        if not self.in_flight:
            return 0
        data = self.in_flight.popleft()
        if (message := peer.receive(data).message) is not None:
            peer.received.append(message)
        return len(data)


async def exchange(first: End, second: End) -> None:
    await asyncio.sleep(0)
    first.deliver_one(second)
    second.deliver_one(first)


@pytest.fixture(autouse=True)
def _prompt_receipts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "RECEIPT_DELAY_S", 0.0)
    monkeypatch.setattr(flow_control, "SMALL_RECEIPT_DELAY_S", 0.0)


def run(coroutine: object) -> None:
    asyncio.run(asyncio.wait_for(coroutine, 30))  # type: ignore[arg-type]


@pytest.mark.parametrize("seed", range(20))
def test_every_message_arrives_once_and_in_order(seed: int) -> None:
    async def main() -> None:
        rng = random.Random(seed)
        ends = End(), End()
        sent: dict[End, list[bytes]] = {end: [] for end in ends}
        for _ in range(300):
            end = rng.choice(ends)
            if rng.random() < 0.1:
                message = b"!" + rng.randbytes(rng.choice((8, 8, 30_000)))
                end.outbox.put(message, urgent=True)
                sent[end].append(message)
            elif rng.random() < 0.1:
                message = b"d" + rng.randbytes(rng.choice((8, 5000, 200_000)))
                end.outbox.put(rng.choice((message, LazyMessage(7, partial(bytes, message)))))
                sent[end].append(message)
            await asyncio.sleep(0)
            for _ in range(rng.randrange(3)):
                end.deliver_one(ends[end is ends[0]])
        while sum(len(end.received) for end in ends) < sum(map(len, sent.values())):
            await exchange(*ends)
        await exchange(*ends)
        for end, peer in (ends, ends[::-1]):
            assert sorted(peer.received, key=lambda m: m[0]) == sorted(sent[end], key=lambda m: m[0])
            assert end.outbox.queued_bytes == 0

    run(main())


def test_heartbeat_passes_a_message_that_has_begun_and_only_later_messages_are_discarded() -> None:
    async def main() -> None:
        sender, receiver = End(), End()
        large = bytes(200_000)
        sender.outbox.put(large, round_=1)
        sender.outbox.put(b"obsolete", round_=1)
        await exchange(sender, receiver)
        sender.outbox.put(b"heartbeat", urgent=True)
        sender.outbox.put(b"ready")
        sender.outbox.discard_through_round(1)
        while b"ready" not in receiver.received:
            await exchange(sender, receiver)
        assert receiver.received == [b"heartbeat", large, b"ready"]

    run(main())


def test_last_message_does_not_wait_for_the_rest_of_a_contribution() -> None:
    async def main() -> None:
        sender, receiver = End(), End()
        sender.outbox.put(bytes(200_000), round_=1)
        while not sender.outbox.window.is_full:  # noqa: ASYNC110
            await asyncio.sleep(0)
        leave = b"leave" * 10_000
        sender.outbox.put(leave)
        sender.outbox.close(None)
        await sender.writing
        while sender.deliver_one(receiver):
            pass
        assert receiver.received == [leave]

    run(main())


def test_peer_that_confirms_nothing_stalls_even_urgent_messages() -> None:
    async def main() -> None:
        end = End()
        for _ in range(2 * MAX_TRACKED_MESSAGES):
            end.outbox.put(b"reply", urgent=True)
            await asyncio.sleep(0)
        assert len(end.in_flight) == MAX_TRACKED_MESSAGES
        assert end.outbox.stalled_since_s is not None

    run(main())


def test_window_is_bounded_on_the_fastest_path() -> None:
    window = SendWindow()
    for second in range(20):
        window.on_sent(window.size, second)
        window.on_receipt(Receipt(window.sent_bytes, second * 10**9), second + 0.001)
    assert window.size == MAX_WINDOW_BYTES


@pytest.mark.parametrize(("is_first", "match"), [(False, "has not begun"), (True, "at most 100 bytes")])
def test_fragments_without_a_beginning_or_an_end_are_rejected(
    is_first: bool, match: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "MAX_ASSEMBLED_BYTES", 100)
    receiver = Stream(Outbox())
    fragments = [pb.Fragment(data=bytes(60), is_first=is_first), pb.Fragment(data=bytes(60))]
    with pytest.raises(MalformedMessageError, match=match):
        [receiver.receive(encode_frame(pb.Frame(fragment=fragment))) for fragment in fragments]


@pytest.mark.parametrize("size", [20_000, 100_000])
def test_receipts_travel_with_the_messages_of_regular_rounds(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "RECEIPT_DELAY_S", 100.0)
    monkeypatch.setattr(flow_control, "SMALL_RECEIPT_DELAY_S", 100.0)

    async def main() -> None:
        ends = End(), End()
        for end in ends:
            end.outbox.window.size = MAX_WINDOW_BYTES
        sizes = []
        for sender, receiver in 20 * [ends, ends[::-1]]:
            sender.outbox.put(bytes(size))
            while not receiver.received:
                await asyncio.sleep(0)
                sizes.append(sender.deliver_one(receiver))
            assert receiver.received.pop() == bytes(size)
            for _ in range(3):  # The receiver's writer could now send a receipt of its own.
                await asyncio.sleep(0)
        assert min(list(filter(None, sizes))[-10:]) > size
        assert ends[0].outbox.window.acked_bytes == 20 * size

    run(main())


def test_receipt_and_fragment_in_one_frame_are_rejected() -> None:
    frame = pb.Frame(receipt=pb.Receipt(received_bytes=1), fragment=pb.Fragment(data=b"x", is_first=True))
    with pytest.raises(MalformedMessageError, match="only the field 'receipt'"):
        Stream(Outbox()).receive(encode_frame(frame))
