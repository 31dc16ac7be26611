"""Encodes and decodes the buckets of top-k rounds, whose chunks contain indices as well as values.

A top-k bucket is a range of coordinates, of which the sender may send any subset. Each chunk holds the next values in
coordinate order, with compressed indices relative to its base. The base is the coordinate after the previous chunk's
last one, or the start of the bucket, so the coordinates always increase. An empty bucket is one chunk without values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from loscar_core.compression.dtypes import Payload, WireDtype, decode, encode, value_count
from loscar_core.compression.index_coding import decode_indices, encode_indices
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.selection.selectors import Indices


@dataclass(frozen=True, slots=True)
class SparseChunk:
    """The encoded contents of one message of a top-k bucket.

    Attributes:
        offset: Number of values in the bucket's earlier chunks.
        count: Number of values in this chunk.
        base: Coordinate to which the indices are relative.
        total: Number of values in all chunks of the bucket.
        values: The values in the round's wire dtype.
        indices: The compressed indices.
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
    """Yield the encoded messages for the top-k values of one bucket, in order.

    Args:
        indices: Strictly increasing int64 coordinates in [bucket.start, bucket.stop).
        values: Finite float32 value of each coordinate. A float32 payload is a view of this array.
        message_bytes: Approximate size of a chunk, including its indices.

    Raises:
        MalformedMessageError: If the coordinates are out of range or not increasing.
    """
    total = int(indices.size)
    if not total:
        yield SparseChunk(0, 0, bucket.start, 0, b"", b"")
        return
    # An index needs up to about three bits more than the logarithm of the mean gap.
    index_bytes = (math.log2(bucket.size / total) + 3) / 8
    base = bucket.start
    sent_values = Bucket(bucket.index, 0, total, alignment=bucket.alignment)
    for offset, count in chunk_ranges(sent_values, int(message_bytes / (wire_dtype.itemsize + index_bytes))):
        positions = slice(offset, offset + count)
        coded = encode_indices(indices[positions] - base, bucket.stop - base)
        yield SparseChunk(offset, count, base, total, encode(values[positions], wire_dtype), coded)
        base = int(indices[offset + count - 1]) + 1


class SparseBucket:
    """Reassembles the top-k values of one bucket from its messages, allocating memory only as they arrive.

    Args:
        total: Number of values that the sender announced.
        max_magnitude: Largest accepted magnitude of a value.

    Raises:
        MalformedMessageError: If `total` exceeds the number of coordinates in the bucket.
    """

    def __init__(self, bucket: Bucket, wire_dtype: WireDtype, total: int, max_magnitude: float = math.inf) -> None:
        if not 0 <= total <= bucket.size:
            raise MalformedMessageError(f"bucket {bucket.index}: {total} values of {bucket.size} coordinates")
        self.total = total
        self.filled = 0
        self._bucket = bucket
        self._wire_dtype = wire_dtype
        self._max_magnitude = max_magnitude
        self._has_chunks = False
        self._next_base = bucket.start
        self._indices: list[Indices] = []
        self._values: list[Floats] = []

    @property
    def is_complete(self) -> bool:
        return self._has_chunks and self.filled == self.total

    def add(self, message: Contribution | AggregateChunk) -> None:
        """Decode and append the next chunk. An error leaves the bucket unchanged.

        Raises:
            MalformedMessageError: If the chunk is inconsistent or does not continue the previous one.
            DivergedError: If a value is not finite or exceeds `max_magnitude`.
        """
        bucket_index = self._bucket.index
        missing = self.total - self.filled
        if message.total != self.total:
            raise MalformedMessageError(
                f"bucket {bucket_index}: a chunk announces {message.total} values in total, expected {self.total}"
            )
        if message.offset != self.filled or self.is_complete:
            raise MalformedMessageError(
                f"bucket {bucket_index}: expected a chunk at offset {self.filled}, got {message.offset}"
            )
        if message.base != self._next_base:
            raise MalformedMessageError(
                f"bucket {bucket_index}: expected indices with base {self._next_base}, got {message.base}"
            )
        count = value_count(self._wire_dtype, len(message.values), missing)
        # Reject tiny chunks, whose overhead would exceed their values.
        min_count = min(missing, self._bucket.alignment) if self.total else 0
        if not min_count <= count <= missing:
            raise MalformedMessageError(f"bucket {bucket_index}: a chunk has {count} values, but {missing} are missing")
        if not count:
            if message.indices:
                raise MalformedMessageError(f"bucket {bucket_index}: indices without values")
            self._has_chunks = True
            return
        span = self._bucket.stop - self._next_base
        coordinates = decode_indices(message.indices, count, span)
        if missing - count > span - 1 - int(coordinates[-1]):
            raise MalformedMessageError(
                f"bucket {bucket_index}: {missing - count} more coordinates do not fit in the bucket"
            )
        values = decode(message.values, self._wire_dtype, count, self._max_magnitude)
        coordinates += self._next_base
        self._indices.append(coordinates)
        # A view would keep the whole message in memory.
        self._values.append(values if count == self.total else values.copy())
        self._has_chunks = True
        self._next_base = int(coordinates[-1]) + 1
        self.filled += count

    def concatenate(self) -> tuple[Indices, Floats]:
        """Return the ascending int64 coordinates and their float32 values. The values may be a view of a message."""
        match self._indices:
            case []:
                return np.empty(0, np.int64), np.empty(0, np.float32)
            case [indices]:
                return indices, self._values[0]
            case index_arrays:
                return np.concatenate(index_arrays), np.concatenate(self._values)
