"""How fast coordinates become bytes and come back, and how many bytes they take.

Explicit indices, chosen at random as the hardest case for their coding: millions a second coded and decoded in NumPy,
one after the other, each the median of several turns (target: at least 40 M/s), and the size against the entropy bound
log2 C(d, K) (target: at most 1.1 times it).

    python benchmarks/links/index_coding.py                     half a minute on one core
    python benchmarks/links/index_coding.py --params 1e8
"""

from __future__ import annotations

import math
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks import _bench
from loscar_core.compression.rice_coding import decode_indices, encode_indices
from loscar_core.selection.selectors import SelectionKind, count_for_density, select

DENSITIES = (1e-4, 1e-3, 1e-2, 1e-1)
SPEED, SIZE = 40.0, 1.1
TURNS, LEAST_S, MOST = 7, 0.3, 2000


def seconds(what: Callable[[], object]) -> float:
    """The median of several calls; short ones are called more often."""
    took: list[float] = []
    while len(took) < TURNS or (sum(took) < LEAST_S and len(took) < MOST):
        started = time.perf_counter()
        what()
        took.append(time.perf_counter() - started)
    return statistics.median(took)


def entropy_bits(span: int, count: int) -> float:
    """log2 of the number of ways to choose `count` of `span`."""
    chosen = math.lgamma(span + 1) - math.lgamma(count + 1) - math.lgamma(span - count + 1)
    return chosen / math.log(2)


def indices(dimension: int, density: float) -> dict[str, Any]:
    count = count_for_density(density, dimension)
    chosen = select(SelectionKind.RANDOM, 0, 1, dimension, count)
    payload = encode_indices(chosen, dimension)
    if not np.array_equal(decode_indices(payload, count, dimension), chosen):
        sys.exit("the indices that came back are not those that were coded")
    return {
        "density": density,
        "coordinates": count,
        "encode_m_per_s": round(count / seconds(lambda: encode_indices(chosen, dimension)) / 1e6, 1),
        "decode_m_per_s": round(count / seconds(lambda: decode_indices(payload, count, dimension)) / 1e6, 1),
        "bits": round(8 * len(payload) / count, 3),
        "to_entropy": round(8 * len(payload) / entropy_bits(dimension, count), 4),
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=2.5e7, help="coordinates (default 2.5e7)")
    arguments = parser.parse_args()
    dimension = int(arguments.params)
    coded = [indices(dimension, density) for density in DENSITIES]
    headings = ["K/d", "K", "coded, M/s", "decoded, M/s", "bits an index", "× the entropy bound"]
    rows = [
        [
            f"{c['density']:g}",
            f"{c['coordinates']:,}",
            f"{c['encode_m_per_s']:.0f}",
            f"{c['decode_m_per_s']:.0f}",
            f"{c['bits']:.2f}",
            f"{c['to_entropy']:.3f}",
        ]
        for c in coded
    ]
    targets = [
        _bench.Target("m_per_s", min(min(c["encode_m_per_s"], c["decode_m_per_s"]) for c in coded), "at least", SPEED),
        _bench.Target("to_entropy", max(c["to_entropy"] for c in coded), "at most", SIZE),
    ]
    return _bench.finish("wire", arguments, {"params": dimension, "indices": coded}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
