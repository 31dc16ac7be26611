"""One part of a round in which the sender chose the coordinates: coordinates and values in messages.

With a seeded selection only values travel. With an explicit one (a worker's own choice, or the union of all choices in
an answer) a part is a range of coordinates, and any number of them may be sent. Each message has the next values in the
order of their coordinates, and these as Rice-coded gaps (`loscar_core.compression.rice_coding`) from its *base*: the coordinate
after the last one of the message before, or the first of the part. So the coordinates of a part always increase. An
empty part is one message without values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from loscar_core.compression.dtypes import Payload, WireDtype, decode, encode_view, value_count
from loscar_core.compression.rice_coding import decode_indices, encode_indices
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.replica import Floats
from loscar_core.selection.selectors import Indices


@dataclass(frozen=True, slots=True)
class SparseChunk:
    """The content of one message.

    Attributes:
        offset: number of values in the part's earlier messages.
        count: number of values in this one.
        base: the indices are relative to it.
        total: number of values in all messages of the part.
        values, indices: encoded.
    """

    offset: int
    count: int
    base: int
    total: int
    values: Payload
    indices: bytes


def encode_sparse_chunks(
    bucket: Bucket, indices: Indices, values: Floats, wire_dtype: WireDtype, message_bytes: int
) -> Iterator[SparseChunk]:
    """Cut a part into messages, in order.

    Args:
        indices: coordinates in [part.start, part.stop), strictly increasing, int64.
        values: of these, float32, finite; float32 payloads are views of them.
        message_bytes: approximate size of a message, values and indices together.

    Raises:
        MalformedMessageError: the coordinates are out of range or order.
    """
    total = int(indices.size)
    if not total:
        yield SparseChunk(0, 0, bucket.start, 0, b"", b"")
        return
    # Rice coding needs at most three bits more than the logarithm of the mean gap.
    index_bytes = (math.log2(bucket.size / total) + 3) / 8
    base = bucket.start
    sent = Bucket(bucket.index, 0, total, alignment=bucket.alignment)
    for offset, count in chunk_ranges(sent, int(message_bytes / (wire_dtype.itemsize + index_bytes))):
        here = slice(offset, offset + count)
        coded = encode_indices(indices[here] - base, bucket.stop - base)
        yield SparseChunk(offset, count, base, total, encode_view(values[here], wire_dtype), coded)
        base = int(indices[offset + count - 1]) + 1


class SparseBucket:
    """A part while its messages arrive. It allocates memory only for what has arrived.

    Args:
        bucket: a range of coordinates.
        wire_dtype: what a value is on the wire.
        total: announced number of values.
        max_magnitude: largest magnitude of a value, or None.

    Raises:
        MalformedMessageError: more values than the part has coordinates.
    """

    def __init__(self, bucket: Bucket, wire_dtype: WireDtype, total: int, max_magnitude: float | None = None) -> None:
        if not 0 <= total <= bucket.size:
            raise MalformedMessageError(f"part {bucket.index}: {total} values of {bucket.size} coordinates")
        self.total = total
        self.filled = 0
        self._part = bucket
        self._kind = wire_dtype
        self._largest = max_magnitude
        self._begun = False
        self._next = bucket.start
        self._indices: list[Indices] = []
        self._values: list[Floats] = []

    @property
    def is_complete(self) -> bool:
        """Whether everything has arrived."""
        return self._begun and self.filled == self.total

    def add(self, message: Contribution | AggregateChunk) -> None:
        """Add the next message.

        Raises:
            MalformedMessageError, NonFiniteError: `encode_sparse_chunks` would not have written it next; nothing was changed.
        """
        number, left = self._part.index, self.total - self.filled
        if message.total != self.total:
            raise MalformedMessageError(
                f"part {number}: a message of {message.total} values in all after one of {self.total}"
            )
        if message.offset != self.filled or self.is_complete:
            raise MalformedMessageError(f"part {number}: a message at {message.offset} where {self.filled} was next")
        if message.base != self._next:
            raise MalformedMessageError(f"part {number}: indices from {message.base} on where {self._next} was next")
        count = value_count(self._kind, len(message.values), left)
        # Smaller messages are refused: their overhead would exceed their values.
        least = min(left, self._part.alignment) if self.total else 0
        if not least <= count <= left:
            raise MalformedMessageError(f"part {number}: a message of {count} values where {left} are missing")
        if not count:
            if message.indices:
                raise MalformedMessageError(f"part {number}: indices without values")
            self._begun = True
            return
        span = self._part.stop - self._next
        found = decode_indices(message.indices, count, span)
        if left - count > span - 1 - int(found[-1]):
            raise MalformedMessageError(f"part {number}: no room for {left - count} more coordinates")
        values = decode(message.values, self._kind, count, self._largest)
        found += self._next
        self._indices.append(found)
        # A view would keep the whole message in memory.
        self._values.append(values if count == self.total else values.copy())
        self._begun = True
        self._next = int(found[-1]) + 1
        self.filled += count

    def concatenate(self) -> tuple[Indices, Floats]:
        """All coordinates, ascending int64, and their values, float32. They may be views of the messages."""
        match self._indices:
            case []:
                return np.empty(0, np.int64), np.empty(0, np.float32)
            case [indices]:
                return indices, self._values[0]
            case several:
                return np.concatenate(several), np.concatenate(self._values)
