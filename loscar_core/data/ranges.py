"""Shares of a data set: who trains which of its numbers.

The epochs of a data set make one endless line of numbers. Of `length` samples, number e · length + i is the i-th one of
epoch e, in that epoch's own order. So a share is a few ranges, however large the data set is, and neither the number of
workers nor the data themselves matter.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from loscar_core.selection.permutation import derive_key, permute

SampleRange = tuple[int, int]
"""From the first number to before the second one."""

UNBOUNDED_STOP = 1 << 62
"""Where the line ends for a computer."""

MAX_ASSIGNED_RANGES = 256
"""Ranges that the server assigns in one reply, and already reported ranges that a worker repeats for a new server."""

MAX_REPORTED_RANGES = 4096
"""Ranges in one list of a worker's report."""

MAX_REQUESTED_SAMPLES = 1 << 24
"""Numbers that a worker gets at a time."""

DATA_ORDER_PURPOSE = 4
"""What the permutations of the data are for, see `derive_key`."""


@dataclass(frozen=True, slots=True)
class DataAssignment:
    """What a worker says of its share of one data set, the server's answer, and a data set's saved state.

    Attributes:
        name: the data set's; the same in all workers, as are the next three.
        length: number of its samples, or of its units.
        seed: of the order in each epoch.
        is_itemized: whether whole units are trained, such as files.
        low_watermark: all numbers below this one are trained.
        trained: from a worker: those that it has trained itself, as far as they are not below that.
        assigned: from a worker: all that it still has to train. From the server: more of them. Saved: all that is left.
        requested: how many more the worker would like to have.
    """

    name: str
    length: int
    seed: int = 0
    is_itemized: bool = False
    low_watermark: int = 0
    trained: tuple[SampleRange, ...] = ()
    assigned: tuple[SampleRange, ...] = ()
    requested: int = 0


def merge_ranges(ranges: Iterable[SampleRange]) -> list[SampleRange]:
    """The same numbers in ascending ranges that do not touch."""
    found: list[SampleRange] = []
    for start, stop in sorted(ranges):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(stop, found[-1][1])
        else:
            found.append((start, stop))
    return found


def subtract_ranges(ranges: Iterable[SampleRange], excluded: Iterable[SampleRange]) -> list[SampleRange]:
    """The ranges, in the same order, without the numbers that are taken."""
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
    """The indices in the data set that belong to numbers of one epoch."""
    epoch, first = divmod(sample_range[0], length)
    places = np.arange(first, first + sample_range[1] - sample_range[0])
    return [int(i) for i in permute(places, length, derive_key(seed, DATA_ORDER_PURPOSE, epoch))]
