"""Measure the speed and the size of the index coding.

The indices are random, which is the worst case for the coding. Targets: the median encoding and decoding speeds are
at least 40 M indices/s, and the size is at most 1.1 times the entropy bound log2 C(d, K).

    python benchmarks/links/index_coding.py      half a minute on one core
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
from loscar_core.compression.index_coding import decode_indices, encode_indices
from loscar_core.selection.selectors import SelectionKind, num_coordinates_for_density, select

DENSITIES = (1e-4, 1e-3, 1e-2, 1e-1)
MIN_SPEED, MAX_SIZE_RATIO = 40.0, 1.1
MIN_CALLS, MIN_TOTAL_S, MAX_CALLS = 7, 0.3, 2000


def seconds(function: Callable[[], object]) -> float:
    """Return the median duration of `function`. Fast functions are called more often."""
    durations: list[float] = []
    while len(durations) < MIN_CALLS or (sum(durations) < MIN_TOTAL_S and len(durations) < MAX_CALLS):
        started = time.perf_counter()
        function()
        durations.append(time.perf_counter() - started)
    return statistics.median(durations)


def entropy_bits(span: int, count: int) -> float:
    """Return log2 of the binomial coefficient C(span, count)."""
    chosen = math.lgamma(span + 1) - math.lgamma(count + 1) - math.lgamma(span - count + 1)
    return chosen / math.log(2)


def measure(dimension: int, density: float) -> dict[str, Any]:
    count = num_coordinates_for_density(density, dimension)
    chosen = select(SelectionKind.RANDOM, 0, 1, dimension, count)
    payload = encode_indices(chosen, dimension)
    if not np.array_equal(decode_indices(payload, count, dimension), chosen):
        sys.exit("the decoded indices differ from the encoded ones")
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
    cases = [measure(dimension, density) for density in DENSITIES]
    headings = ["K/d", "K", "encoded, M/s", "decoded, M/s", "bits per index", "× the entropy bound"]
    rows = [
        [
            f"{c['density']:g}",
            f"{c['coordinates']:,}",
            f"{c['encode_m_per_s']:.0f}",
            f"{c['decode_m_per_s']:.0f}",
            f"{c['bits']:.2f}",
            f"{c['to_entropy']:.3f}",
        ]
        for c in cases
    ]
    targets = [
        _bench.Target(
            "m_per_s", min(min(c["encode_m_per_s"], c["decode_m_per_s"]) for c in cases), "at least", MIN_SPEED
        ),
        _bench.Target("to_entropy", max(c["to_entropy"] for c in cases), "at most", MAX_SIZE_RATIO),
    ]
    return _bench.finish("wire", arguments, {"params": dimension, "indices": cases}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
