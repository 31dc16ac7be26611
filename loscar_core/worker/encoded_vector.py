"""A round's values in their wire dtype, which are decoded only while they are added to their destination.

With 2 bits per value, a decoded copy would be 15 times as large, and writing it costs more than decoding again.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from loscar_core.compression.dtypes import (
    QUANTIZATION_BLOCK_SIZE,
    Payload,
    WireDtype,
    decode,
    decode_add,
    slice_payload,
)
from loscar_core.protocol.global_model_replica import Floats


class EncodedChunk(NamedTuple):
    """The payload of one message, which encodes the positions [start, stop) of a round's values."""

    start: int
    stop: int
    payload: Payload


@dataclass(frozen=True, slots=True)
class EncodedVector:
    """A vector that consists of valid payloads. Values that no payload covers are 0.

    Attributes:
        dtype: Wire dtype of the payloads.
        chunks: The payloads with their positions, in ascending order and without overlap.
    """

    dtype: WireDtype
    chunks: list[EncodedChunk] = field(default_factory=list)

    def insert(self, chunk: EncodedChunk) -> None:
        bisect.insort(self.chunks, chunk, key=attrgetter("start"))

    def chunks_within(self, start: int, stop: int) -> Iterator[EncodedChunk]:
        """Yield chunks that cover the positions [start, stop), cut so that little else has to be decoded.

        A chunk either lies within the range, or is a single quantization block that contains one of its ends.
        """
        first = bisect.bisect_right(self.chunks, start, key=attrgetter("stop"))
        for chunk in self.chunks[first : bisect.bisect_left(self.chunks, stop, key=attrgetter("start"))]:
            count = chunk.stop - chunk.start
            cuts = set()
            for end in (max(0, start - chunk.start), min(count, stop - chunk.start)):
                block_start = end if end == count else end - end % QUANTIZATION_BLOCK_SIZE
                cuts |= (
                    {end} if end == block_start else {block_start, min(count, block_start + QUANTIZATION_BLOCK_SIZE)}
                )
            for low, high in pairwise(sorted(cuts)):
                payload = slice_payload(chunk.payload, self.dtype, count, low, high)
                yield EncodedChunk(chunk.start + low, chunk.start + high, payload)

    def add_to(self, out: Floats, start: int = 0, sign: float = 1.0) -> None:
        """Add `sign` (1 or -1) times the values from position `start` on to `out`, a contiguous float32 vector."""
        stop = start + out.size
        for chunk in self.chunks_within(start, stop):
            first, last = max(start, chunk.start), min(stop, chunk.stop)
            target = out[first - start : last - start]
            if (first, last) == (chunk.start, chunk.stop):
                decode_add(chunk.payload, self.dtype, target, sign)
            else:
                values = decode(chunk.payload, self.dtype, chunk.stop - chunk.start)
                target += np.float32(sign) * values[first - chunk.start : last - chunk.start]

    def decode_into(self, out: Floats, start: int = 0) -> Floats:
        """Write the values from position `start` on into `out`, a contiguous float32 vector, and return it."""
        out.fill(-0.0)  # Unlike 0.0, adding -0.0 preserves the sign of a zero, which the digest depends on.
        self.add_to(out, start)
        return out
