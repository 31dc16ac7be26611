"""The speedup over the fastest machine alone that the benchmarks suggest for a fleet."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

BENCHMARK_RANGES = (
    (1.0, 1.0, 1.0),
    (1.01, 0.95, 1.09),
    (1.08, 0.95, 1.7),
    (1.1, 0.95, 1.7),
    (1.25, 1.2, 1.9),
    (2.0, 1.5, 2.4),
    (4.0, 1.8, 3.2),
    (8.0, 2.0, 3.6),
)
"""Sum of a fleet's squared relative speeds, with bounds of the speedups that benchmarks/speedup/speedup.py has measured
near it, for machines that train at their own pace. The squares predict this speedup better than the total speed does. A
test compares the bounds with the results.

The upper bounds include the gain of the outer step. The lower bounds allow for workloads that gain nothing from it.
"""

SPLIT_WORK_EFFICIENCY_RANGE = (0.55, 0.95)
"""Bounds of the speedup of machines that split a script's work, as fractions of their total relative speed.

Start-up, the CPU time for averaging and the final rounds take the rest. The lower bound is the worst case of
benchmarks/speedup/headline.py, a run of two minutes in which averaging shares the cores with training. The upper bound
is an estimate for long runs with spare cores, which has not been measured.
"""

BENCHMARK_SYNC_STEPS, NO_GAIN_SYNC_STEPS = 25.0, 350.0
"""Steps between two averages of a coordinate: up to the first number the ranges apply, and at the second number
no gain is left."""

MIN_USEFUL_SPEEDUP = 1.1


def expected_speedup(speeds: Sequence[float], sync_steps: float = 0.0, *, splits_work: bool) -> tuple[float, float]:
    """Return the lowest and the highest speedup that the benchmark suggests for a fleet with equal data.

    Args:
        speeds: Steps per second of each machine, or any multiple of them.
        sync_steps: Steps of the fastest machine between two averages of a coordinate.
        splits_work: Whether the machines split one script's batches, as `loscar launch` does by default. The speedup
            then compares the times for the script's steps. Otherwise it compares the times to reach the same loss.

    Example:
        >>> expected_speedup([5.0, 5.0], splits_work=True)
        (1.1, 1.9)
    """
    relative_speeds = [speed / max(speeds) for speed in speeds]
    if splits_work:
        bounds = [efficiency * sum(relative_speeds) for efficiency in SPLIT_WORK_EFFICIENCY_RANGE]
    else:
        totals, lows, highs = zip(*BENCHMARK_RANGES, strict=True)
        total = sum(speed**2 for speed in relative_speeds)
        bounds = [float(np.interp(total, totals, measured)) for measured in (lows, highs)]
    # The gain falls linearly with the logarithm of the time between averages.
    limits = np.log([BENCHMARK_SYNC_STEPS, NO_GAIN_SYNC_STEPS])
    gain_fraction = np.interp(np.log(max(1.0, sync_steps)), limits, [1.0, 0.0])
    low, high = (float(1 + gain_fraction * (bound - 1)) for bound in bounds)
    return low, high


def describe_expected(low: float, high: float) -> str:
    """Return an expected speedup as a phrase for the user."""
    if high < MIN_USEFUL_SPEEDUP:
        return "none: the fastest machine alone would be about as fast"
    return f"{low:.1f}× to {high:.1f}× over the fastest machine alone"
