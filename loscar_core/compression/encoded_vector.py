"""The one representation of a round's values: payloads in their wire dtype, of which float32 is one.

The server and the workers hold every contribution and every aggregate in this form, and decode it only while they add
it to its destination. With 2 bits per value, a decoded copy would be 15 times as large, and writing it costs more than
decoding again.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from loscar_core.compression.codecs import QUANTIZATION_BLOCK_SIZE, Floats, Payload, as_bytes
from loscar_core.compression.dtypes import WireDtype, validate_payload, validated_norms
from loscar_core.compression.sparse import SparseValues, decode_sparse
from loscar_core.errors import DivergedError
from loscar_core.units import ceil_div


class EncodedChunk(NamedTuple):
    """A valid payload that encodes the positions [start, stop) of a vector."""

    start: int
    stop: int
    payload: Payload


@dataclass(frozen=True, slots=True)
class EncodedVector:
    """A vector of `size` values in the wire dtype `dtype`. Values that no chunk covers are 0.

    Attributes:
        chunks: The payloads with their positions, in ascending order and without overlap.
    """

    dtype: WireDtype
    size: int
    chunks: list[EncodedChunk] = field(default_factory=list)

    @staticmethod
    def from_float32(values: Floats) -> EncodedVector:
        """Return a vector that shares the memory of a 1-D float32 array."""
        return EncodedVector(WireDtype.FLOAT32, values.size, [EncodedChunk(0, values.size, as_bytes(values))])

    @property
    def nbytes(self) -> int:
        """Memory that the values occupy."""
        return sum(len(chunk.payload) for chunk in self.chunks)

    def receive(self, start: int, count: int, payload: Payload) -> None:
        """Check a peer's payload and `insert` it. An error of `validate_payload` leaves the vector unchanged."""
        validate_payload(payload, self.dtype, count)
        self.insert(start, count, payload)

    def receive_all(self, payload: Payload, max_magnitude: float) -> Floats:
        """Check and store a peer's payload for the whole vector, and return its `block_norms`."""
        norms = validated_norms(payload, self.dtype, self.size, max_magnitude)
        self.insert(0, self.size, payload)
        return norms

    def insert(self, start: int, count: int, payload: Payload) -> None:
        """Store `count` values from position `start` on, which must be valid. An empty payload leaves them 0."""
        if payload:
            bisect.insort(self.chunks, EncodedChunk(start, start + count, payload), key=attrgetter("start"))

    def chunks_within(self, start: int, stop: int) -> Iterator[EncodedChunk]:
        """Yield chunks that cover the positions [start, stop), cut so that little else has to be decoded.

        A chunk either lies within the range, or is a single quantization block that contains one of its ends.
        """
        first = bisect.bisect_right(self.chunks, start, key=attrgetter("stop"))
        for chunk in self.chunks[first : bisect.bisect_left(self.chunks, stop, key=attrgetter("start"))]:
            if start <= chunk.start and chunk.stop <= stop:
                yield chunk
                continue
            count = chunk.stop - chunk.start
            cuts = set()
            for end in (max(0, start - chunk.start), min(count, stop - chunk.start)):
                cuts.add(min(count, ceil_div(end, QUANTIZATION_BLOCK_SIZE) * QUANTIZATION_BLOCK_SIZE))
                if end < count:  # An end inside a block needs a cut on both sides.
                    cuts.add(end - end % QUANTIZATION_BLOCK_SIZE)
            for low, high in pairwise(sorted(cuts)):
                payload = self.dtype.codec.cut(chunk.payload, count, low, high)
                yield EncodedChunk(chunk.start + low, chunk.start + high, payload)

    def add_to(self, out: Floats, factor: float = 1.0, start: int = 0) -> None:
        """Add `factor` times the values from position `start` on to `out`, a contiguous float32 vector."""
        stop = start + out.size
        for chunk in self.chunks if (start, stop) == (0, self.size) else self.chunks_within(start, stop):
            first, last = max(start, chunk.start), min(stop, chunk.stop)
            target = out[first - start : last - start]
            if (first, last) == (chunk.start, chunk.stop):
                self.dtype.codec.decode_add(chunk.payload, target, factor)
            else:
                values = self.dtype.codec.values(chunk.payload, chunk.stop - chunk.start)
                target += np.float32(factor) * values[first - chunk.start : last - chunk.start]

    def decode(self, out: Floats | None = None) -> Floats:
        """Return the values in float32 of shape (size,), in a new array or in the contiguous array `out`."""
        out = np.empty(self.size, np.float32) if out is None else out
        if sum(chunk.stop - chunk.start for chunk in self.chunks) < self.size:
            out.fill(0)
        for start, stop, payload in self.chunks:
            self.dtype.codec.decode(payload, out[start:stop])
        return out


@dataclass(frozen=True, slots=True)
class SparseVector(EncodedVector):
    """A vector whose payloads have the top-k encoding. They are decompressed only once, so `chunks` stays empty.

    Attributes:
        parts: The entries of each payload, with their positions in the whole vector.
    """

    parts: list[SparseValues] = field(default_factory=list)

    @property
    def nbytes(self) -> int:
        return sum(indices.nbytes + values.nbytes for indices, values in self.parts)

    @property
    def num_entries(self) -> int:
        return sum(part.indices.size for part in self.parts)

    def receive(self, start: int, count: int, payload: Payload) -> None:
        self.insert(start, count, payload)  # Decoding checks the payload.

    def receive_all(self, payload: Payload, max_magnitude: float) -> Floats:
        indices, values = entries = decode_sparse(payload, self.dtype, self.size)
        if np.abs(values).max() > max_magnitude:
            raise DivergedError(f"values beyond ±{max_magnitude:g}")
        self.parts.append(entries)
        num_blocks = ceil_div(self.size, QUANTIZATION_BLOCK_SIZE)
        squares = np.bincount(indices // QUANTIZATION_BLOCK_SIZE, np.square(values, dtype=np.float64), num_blocks)
        norms: Floats = np.sqrt(squares).astype(np.float32)
        return norms

    def insert(self, start: int, count: int, payload: Payload) -> None:
        if payload:
            indices, values = decode_sparse(payload, self.dtype, count)
            self.parts.append(SparseValues(indices + start, values))

    def entries_within(self, start: int, stop: int) -> Iterator[SparseValues]:
        """Yield the entries at the positions [start, stop), with indices relative to `start`."""
        for part in self.parts:
            if part.indices[0] < stop and part.indices[-1] >= start:
                yield part.within(start, stop)

    def add_to(self, out: Floats, factor: float = 1.0, start: int = 0) -> None:
        for indices, values in self.entries_within(start, start + out.size):
            out[indices] += np.float32(factor) * values

    def decode(self, out: Floats | None = None) -> Floats:
        out = np.empty(self.size, np.float32) if out is None else out
        out.fill(0)
        self.add_to(out)
        return out
