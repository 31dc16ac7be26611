"""Arithmetic on lists of half-open ranges."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import compress, starmap
from operator import itemgetter, lt, sub
from typing import TypeVar

Bound = TypeVar("Bound", int, float)

Range = tuple[int, int]
"""A half-open range [start, stop)."""

MAX_REPORTED_RANGES = 4096
"""Maximum number of ranges in each list of a worker's report."""


def total_length(ranges: Iterable[Range]) -> int:
    return -int(sum(starmap(sub, ranges)))  # This is faster than a generator expression.


def merge_ranges(ranges: Iterable[tuple[Bound, Bound]]) -> list[tuple[Bound, Bound]]:
    """Return the union of `ranges` as sorted ranges that neither overlap nor touch."""
    merged: list[tuple[Bound, Bound]] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(stop, merged[-1][1])
        else:
            merged.append((start, stop))
    return merged


def add_range(merged: list[Range], start: int, stop: int) -> None:
    """Add [start, stop) in place to a result of `merge_ranges`. The time hardly depends on its length."""
    first = last = bisect_left(merged, (start,))
    if first and merged[first - 1][1] >= start:
        first = last = first - 1
        start = merged[first][0]
    while last < len(merged) and merged[last][0] <= stop:
        stop = max(stop, merged[last][1])
        last += 1
    merged[first:last] = [(start, stop)]


def split_ranges(merged: Sequence[Range], number: int) -> tuple[list[Range], list[Range]]:
    """Return the parts of a result of `merge_ranges` before `number`, and those from `number` on."""
    index = bisect_left(merged, (number,))
    before, after = list(merged[:index]), list(merged[index:])
    if before and before[-1][1] > number:
        after.insert(0, (number, before[-1][1]))
        before[-1] = before[-1][0], number
    return before, after


def find_offset(ranges: Iterable[Range], count: float, default: int) -> int:
    """Return the number that follows the first `count` numbers in `ranges`, or `default` if there is none."""
    for start, stop in ranges:
        if count < stop - start:
            return start + int(count)
        count -= stop - start
    return default


def find_gaps(ranges: Sequence[Range], start: int, stop: int) -> list[Range]:
    """Return the parts of [start, stop) outside of `ranges`, faster than `subtract_ranges` if there are thousands."""
    # There is a gap wherever as many ranges have ended as have begun.
    gap_starts = [start, *sorted(map(itemgetter(1), ranges))]
    gap_stops = [*sorted(map(itemgetter(0), ranges)), stop]
    gaps = compress(zip(gap_starts, gap_stops, strict=True), map(lt, gap_starts, gap_stops))
    return subtract_ranges(gaps, [(0, start), (stop, gap_starts[-1])])


def subtract_ranges(ranges: Iterable[Range], excluded: Iterable[Range]) -> list[Range]:
    """Return `ranges` in their original order, without the numbers in `excluded`."""
    return subtract_merged_ranges(ranges, merge_ranges((start, stop) for start, stop in excluded if start < stop))


def subtract_merged_ranges(ranges: Iterable[Range], gaps: Sequence[Range]) -> list[Range]:
    """Return `ranges` without `gaps`, which is a result of `merge_ranges`. The time hardly depends on its length."""
    remaining = []
    get_stop = itemgetter(1)
    for first, stop in ranges:
        start, index = first, bisect_right(gaps, first, key=get_stop)
        while index < len(gaps) and gaps[index][0] < stop:
            remaining.append((start, gaps[index][0]))
            start, index = gaps[index][1], index + 1
        remaining.append((start, stop))
    return [(start, stop) for start, stop in remaining if start < stop]
