"""Ranges of sample numbers, the unit in which the server assigns data to workers.

All epochs of a dataset form one unbounded sequence of sample numbers: number `epoch * length + i` is the i-th sample in
that epoch's shuffled order. An assignment is therefore a few ranges, whatever the size of the dataset and the number
of workers, and the server never needs the data.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeVar

import numpy as np

from loscar_core.errors import MalformedMessageError
from loscar_core.selection.permutation import MAX_DOMAIN, derive_key, permute

Bound = TypeVar("Bound", int, float)

SampleRange = tuple[int, int]
"""A half-open range [start, stop) of sample numbers."""

UNBOUNDED_RANGE_END = 1 << 62
"""The `stop` of a range that has no end."""

MAX_REPLY_RANGES = 64
"""Maximum number of ranges in each list of the server's reply."""

MAX_REPORTED_RANGES = 4096
"""Maximum number of ranges in each list of a worker's report."""

MAX_REQUESTED_SAMPLES = 1 << 24
"""Maximum number of samples that the server assigns in one reply."""

DATA_SHUFFLE_KEY_SALT = 4
"""The `purpose` argument of `derive_key` for the permutations that shuffle each epoch."""


@dataclass(frozen=True, slots=True)
class DataAssignment:
    """The assignment state of one dataset, used as a worker's report, as the server's reply and in checkpoints.

    Attributes:
        name: Name of the dataset. All workers must agree on its `length`, `seed` and `is_itemized`.
        length: Number of samples, or of items, in one epoch.
        seed: Seed for shuffling each epoch.
        is_itemized: Whether the dataset consists of large items, such as files, that are assigned one at a time.
        trained: Ranges that the sender knows to be trained, by any worker. The list may be incomplete.
        leased: In a report, the ranges that the worker still has to train. In a reply, the newly leased ranges.
        requested: In a report, the number of additional samples that the worker requests.

    Raises:
        MalformedMessageError: If the length or the number of ranges is out of bounds.
    """

    name: str
    length: int
    seed: int = 0
    is_itemized: bool = False
    trained: tuple[SampleRange, ...] = ()
    leased: tuple[SampleRange, ...] = ()
    requested: int = 0

    def __post_init__(self) -> None:
        count = max(len(self.trained), len(self.leased))
        if not 0 < self.length <= MAX_DOMAIN or count > MAX_REPORTED_RANGES:
            raise MalformedMessageError(f"dataset {self.name!r}: invalid length {self.length} or {count} ranges")

    def epoch_end(self, number: int) -> int:
        """Return the first sample number of the epoch after that of sample `number`."""
        return (number // self.length + 1) * self.length


def total_length(ranges: Iterable[SampleRange]) -> int:
    return sum(stop - start for start, stop in ranges)


def merge_ranges(ranges: Iterable[tuple[Bound, Bound]]) -> list[tuple[Bound, Bound]]:
    """Return the union of `ranges` as sorted ranges that neither overlap nor touch."""
    merged: list[tuple[Bound, Bound]] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(stop, merged[-1][1])
        else:
            merged.append((start, stop))
    return merged


def subtract_ranges(ranges: Iterable[SampleRange], excluded: Iterable[SampleRange]) -> list[SampleRange]:
    """Return `ranges` in their original order, without the sample numbers in `excluded`."""
    gaps = merge_ranges((start, stop) for start, stop in excluded if start < stop)
    gap_ends = [stop for _, stop in gaps]
    remaining = []
    for first, stop in ranges:
        start, index = first, bisect_right(gap_ends, first)
        while index < len(gaps) and gaps[index][0] < stop:
            remaining.append((start, gaps[index][0]))
            start, index = gaps[index][1], index + 1
        remaining.append((start, stop))
    return [(start, stop) for start, stop in remaining if start < stop]


def sample_indices(sample_range: SampleRange, length: int, seed: int) -> list[int]:
    """Return the dataset indices of a range of sample numbers, which must lie within one epoch.

    Number `epoch * length + i` is the i-th sample of that epoch, in an order that is shuffled with `seed`.
    """
    epoch, first = divmod(sample_range[0], length)
    offsets = np.arange(first, first + sample_range[1] - sample_range[0])
    return [int(i) for i in permute(offsets, length, derive_key(seed, DATA_SHUFFLE_KEY_SALT, epoch))]
