"""Reads and writes the values of a message without the copies that protobuf makes.

Most bytes of a run are the `values` of contributions, answers and vector chunks. This module cuts them out of an
encoded message before protobuf parses the rest, and adds them after protobuf has encoded it. The bytes on the wire are
those of an ordinary protobuf message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from google.protobuf.message import Message

MIN_ZERO_COPY_BYTES = 1 << 17
"""In smaller messages two copies cost less than the search for the values."""

_LENGTH = 2  # wire type of bytes and messages


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def encode_with_values(body: Message, body_field: int, values_field: int, values: bytes | memoryview) -> bytes:
    """A message whose field `number` is `body`, with `values` as that one's field `values_field`."""
    inner = body.SerializeToString()
    head = b"" if not values else _varint(values_field << 3 | _LENGTH) + _varint(len(values))
    size = _varint(len(inner) + len(head) + len(values))
    return b"".join((_varint(body_field << 3 | _LENGTH), size, inner, head, values))


def append_repeated_field(data: bytes, field_number: int, messages: Iterable[bytes]) -> bytes:
    """A message with others in its repeated field `number`."""
    tag = _varint(field_number << 3 | _LENGTH)
    return b"".join((data, *(piece for message in messages for piece in (tag, _varint(len(message)), message))))


def split_values(
    data: bytes, values_fields: Mapping[int, int], trailing_field: int | None = None
) -> tuple[bytes, memoryview] | None:
    """A message without its values, and these as a view of it.

    Args:
        values_fields: for those bodies that have values, by the number of the body's field.
        trailing_field: number of a field that may follow the body.

    Returns:
        None if protobuf should read the whole message: if it is small, has another body, or has an unusual order of
        fields.
    """
    if len(data) < MIN_ZERO_COPY_BYTES:
        return None
    try:
        data_tag, at = _read(data, 0)
        values_number = values_fields.get(data_tag >> 3)
        size, start = _read(data, at)
        end = start + size
        if data_tag & 7 != _LENGTH or values_number is None or not _only(data, end, trailing_field):
            return None
        at = start
        while at < end:
            before = at
            tag, at = _read(data, at)
            kind = tag & 7
            if kind == 0:
                _, at = _read(data, at)
            elif kind == 5:
                at += 4
            elif kind == 1:
                at += 8
            elif kind == _LENGTH:
                size, at = _read(data, at)
                if tag >> 3 == values_number:
                    if at + size > end:
                        return None
                    rest = data[start:before] + data[at + size : end]
                    head = _varint(data_tag) + _varint(len(rest))
                    return head + rest + data[end:], memoryview(data)[at : at + size]
                at += size
            else:
                return None
    except IndexError:
        pass
    return None


def _only(data: bytes, at: int, number: int | None) -> bool:
    """Whether only messages in the field `number` follow."""
    while at < len(data) and number is not None:
        tag, at = _read(data, at)
        size, at = _read(data, at)
        if tag != number << 3 | _LENGTH:
            return False
        at += size
    return at == len(data)


def _read(data: bytes, at: int) -> tuple[int, int]:
    """A varint, and where it ends. Raises IndexError when it does not, within 10 bytes."""
    number = shift = 0
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
        if shift > 63:
            raise IndexError
