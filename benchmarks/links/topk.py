"""Compare LOSCAR's top-k selection with `torch.topk`.

Both select from 10⁷ values at densities 0.001, 0.01 and 0.1, interleaved and on one thread. Target: the ratio of the
median times is at most 2. LOSCAR returns ascending indices and breaks ties by the lowest index, whereas the unsorted
`torch.topk` returns any order. The inputs are normal, heavy-tailed (cubed normal), 90 % zeros, or sorted.

    python benchmarks/links/topk.py      about five minutes, 500 MB of memory
    python benchmarks/links/topk.py --params 1e6
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from benchmarks import _bench
from loscar_core.selection.selectors import num_coordinates_for_density
from loscar_core.selection.topk import top_k

DENSITIES = (0.001, 0.01, 0.1)
TARGET = 2.0
REPETITIONS = 7


def normal(rng: np.random.Generator, size: int) -> np.ndarray:
    return rng.standard_normal(size, np.float32)


def heavy(rng: np.random.Generator, size: int) -> np.ndarray:
    return normal(rng, size) ** 3


def sparse(rng: np.random.Generator, size: int) -> np.ndarray:
    return np.where(rng.random(size, np.float32) < 0.1, normal(rng, size), np.float32(0))


def ordered(rng: np.random.Generator, size: int) -> np.ndarray:
    return np.sort(normal(rng, size))


DISTRIBUTIONS = (normal, heavy, sparse, ordered)


def seconds(function: Callable[[], object]) -> float:
    started = time.perf_counter()
    function()
    return time.perf_counter() - started


def measure(name: str, values: np.ndarray, density: float) -> dict[str, Any]:
    count = num_coordinates_for_density(density, values.size)
    tensor = torch.from_numpy(values)

    def theirs() -> object:
        return torch.topk(tensor.abs(), count, sorted=False)

    def ours() -> object:
        return top_k(values, count)

    theirs(), ours()
    pairs = [(seconds(theirs), seconds(ours)) for _ in range(REPETITIONS)]
    reference, ours_s = (statistics.median(times) for times in zip(*pairs, strict=True))
    return {
        "values": name,
        "density": density,
        "coordinates": count,
        "torch_ms": round(1e3 * reference, 2),
        "ours_ms": round(1e3 * ours_s, 2),
        "ratio": round(ours_s / reference, 3),
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=1e7, help="number of values (default 1e7)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    cases = []
    for distribution in DISTRIBUTIONS:
        values = distribution(np.random.default_rng(1), int(arguments.params))
        for density in DENSITIES:
            cases.append(measure(distribution.__name__, values, density))
            print(cases[-1], file=sys.stderr, flush=True)
    headings = ["values", "density", "coordinates", "torch ms", "ours ms", "ratio"]
    rows = [
        [c["values"], c["density"], f"{c['coordinates']:,}", c["torch_ms"], c["ours_ms"], f"{c['ratio']:.2f}"]
        for c in cases
    ]
    target = _bench.Target("ratio", max(case["ratio"] for case in cases), "at most", TARGET)
    result = {"params": int(arguments.params), "cases": cases}
    return _bench.finish("topk", arguments, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
