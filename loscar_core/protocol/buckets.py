"""Divides a round into buckets, and a bucket into chunks.

A bucket is aggregated as a unit, as in DDP, so that a round is pipelined: the aggregates of the first buckets are
downloaded while the last buckets are still being uploaded. A chunk is the slice of a bucket that one message holds.

A bucket has a quarter of the selected coordinates, but between 2^14 and 2^18. In a top-k round, a bucket is a range of
2^22 coordinates, regardless of how many of them are sent. The model's buffers follow in further buckets, as float32.
These start small and grow, because the buffers that change come first and an unchanged bucket costs nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE
from loscar_core.protocol.sizes import Sizes


@dataclass(frozen=True, slots=True)
class Bucket:
    """Positions [start, stop) of a round's selection, or of the statistics vector. Its messages start at multiples of
    `unit`, see `Sizes`."""

    index: int
    start: int
    stop: int
    is_buffer: bool = False
    alignment: int = QUANTIZATION_BLOCK_SIZE

    @property
    def size(self) -> int:
        return self.stop - self.start


def make_buckets(
    num_selected: int, buffer_size: int = 0, sizes: Sizes = Sizes(), bucket_size: int | None = None
) -> tuple[Bucket, ...]:
    """Cut a round of `selected` coordinates, and the statistics.

    Args:
        bucket_size: size of a part of coordinates; None for a quarter of them, in whole units, within the limits that `sizes`
            has.

    Returns:
        The parts by index: those of the selection first, then those of the statistics.
    """
    parts: list[Bucket] = []
    unit = sizes.alignment
    quarter = -(-num_selected // (4 * unit)) * unit
    bucket_size = bucket_size or min(sizes.max_bucket_size, max(sizes.min_bucket_size, quarter))
    for start in range(0, num_selected, bucket_size):
        parts.append(Bucket(len(parts), start, min(start + bucket_size, num_selected), alignment=unit))
    start = 0
    while start < buffer_size:
        stop = min(start + min(max(sizes.min_buffer_bucket_size, start), sizes.max_bucket_size), buffer_size)
        parts.append(Bucket(len(parts), start, stop, is_buffer=True, alignment=unit))
        start = stop
    return tuple(parts)


def chunk_ranges(bucket: Bucket, max_positions: int) -> Iterator[tuple[int, int]]:
    """Cut a part into messages: (offset, length) in positions within the part, in order."""
    step = max(bucket.alignment, max_positions // bucket.alignment * bucket.alignment)
    for offset in range(0, bucket.size, step):
        yield offset, min(step, bucket.size - offset)
