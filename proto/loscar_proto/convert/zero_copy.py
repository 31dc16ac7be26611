"""Encodes and decodes the `values` field of a message without the copies that protobuf makes.

Most traffic consists of the `values` of contributions, aggregates and snapshots. This module cuts that field out of a
serialized message before protobuf parses the rest, and appends it after protobuf has serialized the rest. The bytes on
the wire remain an ordinary protobuf message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from google.protobuf.message import Message

MIN_ZERO_COPY_BYTES = 1 << 17
"""Below this message size, protobuf's two copies are cheaper than locating the values in Python."""

# Protobuf wire types.
_VARINT = 0
_FIXED64 = 1
_LENGTH_DELIMITED = 2
_FIXED32 = 5


def _encode_varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def encode_with_values(body: Message, body_field: int, values_field: int, values: bytes | memoryview) -> bytes:
    """Serialize a wrapper message with `body` in field `body_field`, adding `values` as the body's `values_field`."""
    inner = body.SerializeToString()
    header = b"" if not values else _encode_varint(values_field << 3 | _LENGTH_DELIMITED) + _encode_varint(len(values))
    size = _encode_varint(len(inner) + len(header) + len(values))
    return b"".join((_encode_varint(body_field << 3 | _LENGTH_DELIMITED), size, inner, header, values))


def append_repeated_field(data: bytes, field_number: int, messages: Iterable[bytes]) -> bytes:
    """Append serialized `messages` to the repeated field `field_number` of the serialized message `data`."""
    tag = _encode_varint(field_number << 3 | _LENGTH_DELIMITED)
    return b"".join((data, *(piece for message in messages for piece in (tag, _encode_varint(len(message)), message))))


def split_values(
    data: bytes, values_fields: Mapping[int, int], trailing_field: int | None = None
) -> tuple[bytes, memoryview] | None:
    """Split a serialized message into the message without its large `values` field, and a view of that field.

    Args:
        data: Serialized `WorkerMessage` or `ServerMessage`.
        values_fields: Maps the field number of each body that has values to the number of its `values` field.
        trailing_field: Number of a repeated field that may follow the body.

    Returns:
        The two pieces, or None if protobuf should parse all of `data`, because it is small, has no values, or has its
        fields in an unusual order.
    """
    if len(data) < MIN_ZERO_COPY_BYTES:
        return None
    try:
        body_tag, offset = _read_varint(data, 0)
        values_number = values_fields.get(body_tag >> 3)
        size, start = _read_varint(data, offset)
        end = start + size
        if body_tag & 7 != _LENGTH_DELIMITED or values_number is None or not _has_only_field(data, end, trailing_field):
            return None
        offset = start
        while offset < end:
            field_start = offset
            tag, offset = _read_varint(data, offset)
            wire_type = tag & 7
            if wire_type == _VARINT:
                _, offset = _read_varint(data, offset)
            elif wire_type == _FIXED32:
                offset += 4
            elif wire_type == _FIXED64:
                offset += 8
            elif wire_type == _LENGTH_DELIMITED:
                size, offset = _read_varint(data, offset)
                if tag >> 3 == values_number:
                    if offset + size > end:
                        return None
                    rest = data[start:field_start] + data[offset + size : end]
                    header = _encode_varint(body_tag) + _encode_varint(len(rest))
                    return header + rest + data[end:], memoryview(data)[offset : offset + size]
                offset += size
            else:
                return None
    except IndexError:
        pass
    return None


def _has_only_field(data: bytes, offset: int, field_number: int | None) -> bool:
    """Return whether everything from `offset` to the end of `data` belongs to the field `field_number`."""
    while offset < len(data) and field_number is not None:
        tag, offset = _read_varint(data, offset)
        size, offset = _read_varint(data, offset)
        if tag != field_number << 3 | _LENGTH_DELIMITED:
            return False
        offset += size
    return offset == len(data)


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset` and the offset after it. Raises `IndexError` if it is truncated or too long."""
    number = shift = 0
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7
        if shift > 63:
            raise IndexError
