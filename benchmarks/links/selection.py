"""What it costs to choose a round's coordinates, and to read and write them in NumPy.

Processor time of one thread for 250,000 and for 1,250,000 of 25 M coordinates; the kinds take turns, the figures are
medians. `random` sorts a part of a permutation, and so did `sweep` in version 1 of the selections. Now `sweep` is to be
eight times as fast to choose as `random`.

    python benchmarks/links/selection.py                    about half a minute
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
    """Milliseconds to choose, to read and to write."""
    times = [time.thread_time()]
    where = select(kind, 1, round_, DIMENSION, count)
    times.append(time.thread_time())
    values = vector.take(where)
    times.append(time.thread_time())
    vector[where] = values
    times.append(time.thread_time())
    return [1e3 * (after - before) for before, after in pairwise(times)]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--turns", type=int, default=15, help="turns of each kind (default 15)")
    arguments = parser.parse_args()
    vector = np.zeros(DIMENSION, np.float32)
    rows, ratios = [], []
    for count in COUNTS:
        turns = [[measure(vector, kind, turn, count) for kind in KINDS] for turn in range(1, arguments.turns + 1)]
        medians = np.median(turns, axis=0).round(1).tolist()
        rows += [[kind.value, f"{count:,}", *map(str, taken)] for kind, taken in zip(KINDS, medians, strict=True)]
        ratios.append(float(np.median([random[0] / sweep[0] for sweep, random in turns])))
    headings = ["selection", "coordinates", "choose ms", "gather ms", "scatter ms"]
    target = _bench.Target("ratio", round(min(ratios), 1), "at least", TARGET)
    return _bench.finish("selection", arguments, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
