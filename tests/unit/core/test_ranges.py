"""Tests of the arithmetic on lists of ranges."""

from __future__ import annotations

from loscar_core.split_work.ranges import merge_ranges, subtract_ranges


def test_merge_and_subtract_ranges() -> None:
    assert merge_ranges([(5, 7), (1, 3), (3, 4), (6, 9)]) == [(1, 4), (5, 9)]
    assert subtract_ranges([(0, 10), (20, 30)], [(2, 4), (8, 22), (29, 40)]) == [(0, 2), (4, 8), (22, 29)]
