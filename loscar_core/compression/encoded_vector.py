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
from loscar_core.compression.dtypes import WireDtype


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
                block_start = end if end == count else end - end % QUANTIZATION_BLOCK_SIZE
                cuts |= (
                    {end} if end == block_start else {block_start, min(count, block_start + QUANTIZATION_BLOCK_SIZE)}
                )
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
