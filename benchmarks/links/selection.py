"""Measure the cost of selecting a round's coordinates, and of gathering and scattering them in NumPy.

The results are medians of single-thread CPU time for 250,000 and 1,250,000 of 25 M coordinates, with the selections
interleaved. `random` has to sort a part of a permutation. Target: `sweep` selects eight times as fast as `random`.

    python benchmarks/links/selection.py      about half a minute
"""

from __future__ import annotations

import sys
import time
from itertools import pairwise

import numpy as np

from benchmarks import _bench
from loscar_core.selection.selectors import SelectionKind, select

DIMENSION = 25_000_000
COUNTS = (250_000, 1_250_000)
KINDS = (SelectionKind.SWEEP, SelectionKind.RANDOM)
TARGET = 8.0


def measure(vector: np.ndarray, kind: SelectionKind, round_: int, count: int) -> list[float]:
    """Return the milliseconds needed to select, gather and scatter."""
    times = [time.thread_time()]
    indices = select(kind, 1, round_, DIMENSION, count)
    times.append(time.thread_time())
    values = vector.take(indices)
    times.append(time.thread_time())
    vector[indices] = values
    times.append(time.thread_time())
    return [1e3 * (after - before) for before, after in pairwise(times)]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--turns", type=int, default=15, help="repetitions of each selection (default 15)")
    arguments = parser.parse_args()
    vector = np.zeros(DIMENSION, np.float32)
    rows, ratios = [], []
    for count in COUNTS:
        turns = [[measure(vector, kind, turn, count) for kind in KINDS] for turn in range(1, arguments.turns + 1)]
        medians = np.median(turns, axis=0).round(1).tolist()
        rows += [[kind.value, f"{count:,}", *map(str, times_ms)] for kind, times_ms in zip(KINDS, medians, strict=True)]
        ratios.append(float(np.median([random[0] / sweep[0] for sweep, random in turns])))
    headings = ["selection", "coordinates", "select ms", "gather ms", "scatter ms"]
    target = _bench.Target("ratio", round(min(ratios), 1), "at least", TARGET)
    return _bench.finish("selection", arguments, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
