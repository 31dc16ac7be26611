"""Measure the upload and download cost of `topk`, whose aggregate covers the union of the workers' selections.

Four simulated workers train an MLP of 85,002 parameters on non-IID digits (dirichlet:0.3), with a round every two
steps. Each `topk` run is paired with a `sweep` run of the same wire dtype and the same total traffic, so the losses
show which selection makes better use of the bytes. There is no target.

    python benchmarks/learning/topk_bytes.py      a few minutes on one core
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
HEADINGS = ["selection", "density", "values", "kB up per round", "kB down per round", "test loss", "test accuracy"]


class WideDigits(Digits):
    """Digits with a larger network."""

    def build_model(self) -> nn.Module:
        return mlp((64, 256, 256, 10))


def measure(selection: str, density: float, dtype: str, seeds: list[int]) -> dict[str, Any]:
    up, down, loss, accuracy = [], [], [], []
    for seed in seeds:
        outcome = _simulated.simulate(
            WideDigits(),
            workers=WORKERS,
            rounds=ROUNDS,
            density=density,
            selection=selection,
            wire_dtype=dtype,
            local_steps=1,
            overlap_steps=1,
            partition="dirichlet:0.3",
            seed=seed,
            train_loss=False,
        )
        up.append(statistics.fmean(outcome.result.per_worker.bytes_up) / ROUNDS)
        down.append(statistics.fmean(outcome.result.per_worker.bytes_down) / ROUNDS)
        loss.append(outcome.loss)
        accuracy.append(outcome.accuracy)
    case = {"selection": selection, "density": density, "values": dtype, "loss": loss, "accuracy": accuracy}
    print(case, file=sys.stderr, flush=True)
    return {**case, "up": round(statistics.fmean(up)), "down": round(statistics.fmean(down))}


def equivalent_density(case: dict[str, Any], num_parameters: int) -> float:
    """Return the density at which a shared selection has the same total traffic as `case`."""
    dtype, each_way = WireDtype(case["values"]), (case["up"] + case["down"]) / 2
    return round(each_way / payload_size(dtype, num_parameters), 4)


def main() -> int:
    arguments = _simulated.parser(__doc__, "0,1").parse_args()
    seeds = _bench.parse_seeds(arguments)
    num_parameters = sum(p.numel() for p in WideDigits().make_model(0).parameters())
    cases = []
    for density in DENSITIES:
        for dtype in TYPES:
            cases.append(measure("topk", density, dtype, seeds))
            cases.append(measure("sweep", equivalent_density(cases[-1], num_parameters), dtype, seeds))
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
    result = {"params": num_parameters, "cases": cases}
    return _bench.finish("topk_bytes", arguments, result, HEADINGS, rows)


if __name__ == "__main__":
    sys.exit(main())
