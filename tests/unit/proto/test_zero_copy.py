"""Tests that the zero-copy path, which bypasses protobuf for large values, agrees with protobuf on all input."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_core.compression.checksum import load_crc32
from loscar_core.errors import LoscarError
from loscar_core.protocol import messages as m
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert import messages as mapping
from loscar_proto.convert import zero_copy

BIG = np.random.default_rng(0).integers(0, 256, 9000, np.uint8).tobytes()
MESSAGES: list[Any] = [
    m.Contribution(3, 1 << 40, 7, 1 << 20, BIG, 0xDEADBEEF, 5, 0, b"abc", 17),
    m.Contribution(0, 0, 0, 0, BIG[:4096], 0),
    m.SnapshotChunk(m.SnapshotKind.ANCHOR, 0, 1 << 33, BIG),
    m.AggregateChunk(1 << 35, 2, 0, BIG, b"\xff" * 300),
    m.SnapshotChunk(m.SnapshotKind.CATCH_UP, 4, 1 << 33, memoryview(BIG)[5:]),
]


@pytest.fixture(autouse=True, scope="module")
def _lower_zero_copy_threshold() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zero_copy, "MIN_ZERO_COPY_BYTES", 4096)
        yield


def codec_for(message: Any) -> tuple[Any, Any, Any]:
    """Return the encoder, the decoder and the outer protobuf class for `message`."""
    from_server = isinstance(message, m.AggregateChunk) or (
        isinstance(message, m.SnapshotChunk) and message.kind is m.SnapshotKind.CATCH_UP
    )
    if from_server:
        return mapping.encode_server_message, mapping.decode_server_message, pb.ServerMessage
    return mapping.encode_worker_message, mapping.decode_worker_message, pb.WorkerMessage


@pytest.mark.parametrize("message", MESSAGES, ids=lambda x: type(x).__name__)
def test_zero_copy_encoding_is_compatible_with_protobuf(message: Any) -> None:
    encode, decode, outer = codec_for(message)
    data = encode(message)
    read = outer.FromString(data)
    body = getattr(read, read.WhichOneof("body"))
    assert body.values == message.values
    assert decode(data) == message
    # Check the other direction too, because protobuf writes the fields in a different order.
    protobuf_data = read.SerializeToString(deterministic=True)
    assert decode(protobuf_data) == message
    values = decode(protobuf_data).values
    assert isinstance(values, memoryview), "the values were copied"
    assert values.readonly


def protobuf_outcome(decode: Any, data: bytes) -> Any:
    """Return the outcome of decoding `data` with the zero-copy path disabled."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zero_copy, "MIN_ZERO_COPY_BYTES", 1 << 60)
        return outcome(decode, data)


def outcome(decode: Any, data: bytes) -> Any:
    try:
        return decode(data)
    except LoscarError as error:
        return type(error)


@settings(max_examples=300, deadline=None)
@given(st.sampled_from(MESSAGES), st.data())
def test_corrupted_message_decodes_as_with_protobuf(message: Any, data: st.DataObject) -> None:
    encode, decode, outer = codec_for(message)
    raw = bytearray(encode(message))
    if data.draw(st.booleans()):
        raw = bytearray(outer.FromString(bytes(raw)).SerializeToString())
    # Mutate only the ends, where the other fields are. The values in between may be any bytes.
    edges = st.integers(0, 40) | st.integers(len(raw) - 40, len(raw) - 1)
    for _ in range(data.draw(st.integers(1, 3))):
        offset = min(data.draw(edges), len(raw) - 1)
        match data.draw(st.sampled_from(["flip", "set", "cut", "insert", "repeat"])):
            case "flip":
                raw[offset] ^= 1 << data.draw(st.integers(0, 7))
            case "set":
                raw[offset] = data.draw(st.integers(0, 255))
            case "cut":
                del raw[max(offset, zero_copy.MIN_ZERO_COPY_BYTES + 10) :]
            case "insert":
                raw[offset:offset] = data.draw(st.binary(min_size=1, max_size=12))
            case "repeat":
                raw += raw[offset:]
    assert outcome(decode, bytes(raw)) == protobuf_outcome(decode, bytes(raw))


@pytest.mark.parametrize("message", MESSAGES, ids=lambda x: type(x).__name__)
def test_last_of_duplicate_values_fields_wins(message: Any) -> None:
    """No real peer sends such a message, but the result must match protobuf's."""
    encode, decode, outer = codec_for(message)
    read = outer.FromString(encode(message))
    name = read.WhichOneof("body")
    body = getattr(read, name)
    again = type(body)(values=b"z" * 5000)
    inner = body.SerializeToString() + again.SerializeToString()
    number = outer.DESCRIPTOR.fields_by_name[name].number
    data = zero_copy._encode_varint(number << 3 | 2) + zero_copy._encode_varint(len(inner)) + inner
    assert decode(data).values == b"z" * 5000
    assert decode(data) == protobuf_outcome(decode, data)


def test_fast_crc32_matches_zlib() -> None:
    import zlib

    crc32 = load_crc32()
    for start, stop in ((0, 0), (0, 1), (3, 9000), (1, 4097)):
        chunk = memoryview(BIG)[start:stop]
        assert crc32(chunk) == zlib.crc32(chunk)
        assert crc32(chunk, 0x12345678) == zlib.crc32(chunk, 0x12345678)
        assert crc32(bytes(chunk)) == zlib.crc32(chunk)


AGGREGATE = m.AggregateChunk(7, 0, 0, BIG, b"\x03")
BATCHED: list[m.ServerMessage] = [
    m.HeartbeatReply(5),
    m.RosterChange((m.SlotAssignment(2, b"i" * 16),)),
    m.AggregateChunk(7, 1, 0, BIG[:300], b"\x01"),
]


@pytest.mark.parametrize("first", [AGGREGATE, m.AggregateChunk(7, 0, 0, BIG[:99], b"\x03"), m.HeartbeatReply(9)])
def test_batched_messages_round_trip(first: m.ServerMessage) -> None:
    data = mapping.batch_server_messages(
        mapping.encode_server_message(first), [mapping.encode_server_message(r) for r in BATCHED]
    )
    assert mapping.decode_server_messages(data) == [first, *BATCHED]
    assert protobuf_outcome(mapping.decode_server_messages, data) == [first, *BATCHED]
    assert len(pb.ServerMessage.FromString(data).batched) == len(BATCHED)
    with pytest.raises(LoscarError, match="expected one message, got a batch of 4"):
        mapping.decode_server_message(data)


def test_values_are_not_copied_in_batch() -> None:
    data = mapping.batch_server_messages(
        mapping.encode_server_message(AGGREGATE), [mapping.encode_server_message(BATCHED[0])]
    )
    [aggregate, _] = mapping.decode_server_messages(data)
    assert isinstance(aggregate, m.AggregateChunk)
    assert isinstance(aggregate.values, memoryview), "the values were copied"


def test_nested_batch_is_rejected() -> None:
    reply = mapping.encode_server_message(BATCHED[0])
    inner = mapping.batch_server_messages(reply, [reply])
    with pytest.raises(LoscarError, match="must not be nested"):
        mapping.decode_server_messages(mapping.batch_server_messages(reply, [inner]))


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_corrupted_batch_decodes_as_with_protobuf(data: st.DataObject) -> None:
    aggregate = mapping.encode_server_message(AGGREGATE)
    raw = bytearray(mapping.batch_server_messages(aggregate, [mapping.encode_server_message(r) for r in BATCHED]))
    edges = st.integers(0, 40) | st.integers(len(aggregate) - 4, len(raw) - 1)
    for _ in range(data.draw(st.integers(1, 3))):
        offset = min(data.draw(edges), len(raw) - 1)
        match data.draw(st.sampled_from(["set", "cut", "insert", "repeat"])):
            case "set":
                raw[offset] = data.draw(st.integers(0, 255))
            case "cut":
                del raw[max(offset, zero_copy.MIN_ZERO_COPY_BYTES + 10) :]
            case "insert":
                raw[offset:offset] = data.draw(st.binary(min_size=1, max_size=12))
            case "repeat":
                raw += raw[offset:]
    decode = mapping.decode_server_messages
    assert outcome(decode, bytes(raw)) == protobuf_outcome(decode, bytes(raw))
