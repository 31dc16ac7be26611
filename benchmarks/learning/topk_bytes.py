"""What `topk` costs in each direction: the answer has the union of what the workers chose.

Simulated runs of four workers on digits with unequal shares of the classes (dirichlet:0.3), a perceptron of 85,002
parameters and a round every two steps. Beside each `topk` run there is a `sweep` with the same value type and as many
bytes, up and down together; the losses say what the bytes were good for. No target.

    python benchmarks/learning/topk_bytes.py                 some minutes on one core
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

from torch import nn

from benchmarks import _bench, _simulated
from loscar.tasks.digits import Digits
from loscar.tasks.models import mlp
from loscar_core.compression.dtypes import WireDtype, payload_size

WORKERS, ROUNDS, DENSITIES, TYPES = 4, 100, (0.01, 0.05), ("float32", "int4", "int2")
HEADINGS = ["selection", "density", "values", "kB up a round", "kB down a round", "test loss", "test accuracy"]


class WideDigits(Digits):
    """Digits with a larger network."""

    def build_model(self) -> nn.Module:
        return mlp((64, 256, 256, 10))


def measure(selection: str, density: float, kind: str, seeds: list[int]) -> dict[str, Any]:
    up, down, loss, accuracy = [], [], [], []
    for seed in seeds:
        found = _simulated.simulate(
            WideDigits(),
            workers=WORKERS,
            rounds=ROUNDS,
            density=density,
            selection=selection,
            wire_dtype=kind,
            local_steps=1,
            overlap_steps=1,
            partition="dirichlet:0.3",
            seed=seed,
            train_loss=False,
        )
        up.append(statistics.fmean(found.result.per_worker.bytes_up) / ROUNDS)
        down.append(statistics.fmean(found.result.per_worker.bytes_down) / ROUNDS)
        loss.append(found.loss)
        accuracy.append(found.accuracy)
    case = {"selection": selection, "density": density, "values": kind, "loss": loss, "accuracy": accuracy}
    print(case, file=sys.stderr, flush=True)
    return {**case, "up": round(statistics.fmean(up)), "down": round(statistics.fmean(down))}


def as_dense(case: dict[str, Any], dimension: int) -> float:
    """The density at which a seeded selection takes as many bytes in both directions together."""
    kind, each_way = WireDtype(case["values"]), (case["up"] + case["down"]) / 2
    return round(each_way / payload_size(kind, dimension), 4)


def main() -> int:
    arguments = _simulated.parser(__doc__, "0,1").parse_args()
    seeds = _bench.seeds_of(arguments)
    dimension = sum(p.numel() for p in WideDigits().make_model(0).parameters())
    cases = []
    for density in DENSITIES:
        for kind in TYPES:
            cases.append(measure("topk", density, kind, seeds))
            cases.append(measure("sweep", as_dense(cases[-1], dimension), kind, seeds))
    rows = [
        [
            c["selection"],
            f"{c['density']:g}",
            c["values"],
            f"{c['up'] / 1000:.2f}",
            f"{c['down'] / 1000:.2f}",
            _bench.spread(c["loss"]),
            _bench.spread(c["accuracy"]),
        ]
        for c in cases
    ]
    result = {"params": dimension, "cases": cases}
    return _bench.finish("topk_bytes", arguments, result, HEADINGS, rows)


if __name__ == "__main__":
    sys.exit(main())
