"""Divides a round into buckets.

A bucket is aggregated as a unit, as in DDP, so that a round is pipelined: the aggregates of the first buckets are
downloaded while the last buckets are still being uploaded. One message holds one bucket.

A bucket has a quarter of the selected coordinates, but between 2^14 and 2^18. If the pipelining is not worth its
messages, the round's plan asks for 2^18. The model's buffers follow in further buckets, as float32. These start small
and grow, because the buffers that change come first and an unchanged bucket costs nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.units import ceil_div


@dataclass(frozen=True, slots=True)
class Bucket:
    """A range of a round's values that is aggregated as a unit.

    Attributes:
        start: First position of the bucket in the round's selection, or in the buffer vector if `is_buffer`.
        stop: Position after the bucket's last one.
    """

    index: int
    start: int
    stop: int
    is_buffer: bool = False

    @property
    def size(self) -> int:
        return self.stop - self.start


class Turn(NamedTuple):
    """The turn `number` of `num_turns`, in which a worker sends its buckets. By default, it sends all of them."""

    number: int = 0
    num_turns: int = 1

    def select(self, buckets: Sequence[Bucket], sweep: int) -> Sequence[Bucket]:
        """Return the worker's part of a round's parameter buckets, or all of them if it might get none.

        Example:
            >>> buckets = make_buckets(1 << 16)
            >>> [[bucket.index for bucket in Turn(1, 2).select(buckets, sweep)] for sweep in range(3)]
            [[1, 3], [0, 2], [1, 3]]
        """
        if len(buckets) < self.num_turns:
            return buckets
        return buckets[(self.number + sweep) % self.num_turns :: self.num_turns]


def make_buckets(
    num_selected: int, buffer_size: int = 0, sizes: TransferSizes = TransferSizes(), bucket_size: int | None = None
) -> tuple[Bucket, ...]:
    """Return a round's buckets: first for the parameters, then for the buffers.

    Args:
        bucket_size: Size of the parameter buckets. By default it is a quarter of `num_selected`, within the limits.
    """
    buckets: list[Bucket] = []
    alignment = sizes.alignment
    quarter = ceil_div(num_selected, 4 * alignment) * alignment
    bucket_size = bucket_size or min(sizes.max_bucket_size, max(sizes.min_bucket_size, quarter))
    for start in range(0, num_selected, bucket_size):
        buckets.append(Bucket(len(buckets), start, min(start + bucket_size, num_selected)))
    start = 0
    while start < buffer_size:
        stop = min(start + min(max(sizes.min_buffer_bucket_size, start), sizes.max_bucket_size), buffer_size)
        buckets.append(Bucket(len(buckets), start, stop, is_buffer=True))
        start = stop
    return tuple(buckets)
