"""Tests of how `benchmarks/learning/quality.py` turns losses into speedups."""

from __future__ import annotations

import math

import pytest

from benchmarks.learning._trainings import find_best_rate
from benchmarks.learning.quality import Case


def speedup_on_four(loss: float, share: float) -> float:
    runs = {"four": [{"loss": loss, "share": share}]}
    return Case("gpt", 1.0, is_low_rate=False, alone=[[0.9, 1.1], [2.0], [3.0], [4.0]], runs=runs).speedup("four")


@pytest.mark.parametrize(
    ("loss", "speedup"), [(0.5, 4), (1.15, 4), (1.5, 8**0.5), (3.0, 1), (4.5, 8**-0.5), (math.nan, 0.25)]
)
def test_speedup_follows_the_length_with_which_one_machine_ends_as_low(loss: float, speedup: float) -> None:
    assert speedup_on_four(loss, share=0.26) == pytest.approx(speedup)


def test_machines_that_were_kept_out_add_no_speedup() -> None:
    assert speedup_on_four(1.0, share=0.8) == 1.25


@pytest.mark.parametrize("best", [0.25, 1, 8])
def test_grid_grows_until_it_encloses_the_best_rate(best: float) -> None:
    assert find_best_rate(lambda rate: math.nan if rate > 3 * best else abs(rate - best)) == best
