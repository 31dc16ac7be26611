"""Stability of adaptive aggregation with many workers, and the choice of weights when workers hold different data.

The first table compares the default with the plain mean on the task `digits`, for 2 to 128 equal workers. It covers SGD
with momentum and AdamW, equal data and data split by label, and automatic rounds as well as a blocking round at every
step. The second table compares all three rules on two workers of different speeds, with three seeds.

    python benchmarks/learning/aggregation.py            about half an hour of CPU time
"""

from __future__ import annotations

import statistics
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from typing import Any

import torch
from torch import nn

from benchmarks import _bench
from benchmarks._fleet import Fleet, FleetSimulation
from loscar.tasks.digits import Digits
from loscar_core.protocol.config import Aggregation, RunConfig

STEP_S, STEPS = 0.1, 300
SCHEDULES: dict[str, tuple[str, dict[str, Any]]] = {
    "automatic": ("rtt=300ms,rate=20mbit", {}),
    "every step": ("none", {"local_steps": 1, "overlap_steps": 0, "density": 1.0}),
}
OPTIMIZERS = ("SGD with momentum", "AdamW")
PARTITIONS = ("iid", "by-label")
MAX_LOSS_RATIO = 1.03


class DigitsWith(Digits):
    """The built-in task with one of `OPTIMIZERS`, at a learning rate that is high but stable on one machine."""

    def __init__(self, optimizer: str) -> None:
        super().__init__()
        self._uses_adamw = optimizer == "AdamW"
        self.configure(lr=3e-3 if self._uses_adamw else 0.1)
        self.momentum = 0.9

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self._uses_adamw:
            return torch.optim.AdamW(model.parameters(), lr=self.lr, fused=True)
        return super().make_optimizer(model)


def final_loss(
    speeds: tuple[float, ...], optimizer: str, partition: str, sync_schedule: str, aggregation: Aggregation, seed: int
) -> float:
    """Return the test loss at the end of one simulated run."""
    torch.set_num_threads(1)
    link, settings = SCHEDULES[sync_schedule]
    config = RunConfig(seed=seed, duration_s=STEPS * STEP_S, aggregation=aggregation, **settings)
    plan = {"partition": partition, "separate_steps": True}
    task = DigitsWith(optimizer)

    def schedule(_: int, progress: float) -> float:
        # Without a final decay, the noise of the last steps changes the loss by 30 % from seed to seed.
        return task.lr * min(1.0, 3 * (1 - progress))

    simulation = FleetSimulation(task, Fleet(speeds), config, STEP_S, link, schedule, **plan)
    loss = simulation.evaluate().loss
    if alarms := simulation.logged("may be diverging"):
        raise RuntimeError(f"the divergence guard was triggered in a healthy run: {alarms[0]}")
    print(
        len(speeds), optimizer, partition, sync_schedule, aggregation, seed, f"{loss:.4f}", file=sys.stderr, flush=True
    )
    return loss


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--workers", default="2,8,32,128", help="default: %(default)s")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time (default: %(default)s)")
    options = parser.parse_args()
    seeds = _bench.parse_seeds(options)
    with ProcessPoolExecutor(options.jobs) as pool:

        def submit(speeds: tuple[float, ...], *settings: Any) -> list[Any]:
            # Runs with many workers are expensive, and they average out most of the noise themselves.
            return [
                pool.submit(final_loss, speeds, *settings, seed) for seed in seeds[: 1 if len(speeds) > 8 else None]
            ]

        stability = {
            (count, *case): [submit((1.0,) * count, *case, rule) for rule in (Aggregation.ADAPTIVE, Aggregation.MEAN)]
            for count in map(int, options.workers.split(","))
            for case in product(OPTIMIZERS, PARTITIONS, SCHEDULES)
        }
        weights = {
            (speed, partition): [submit((1.0, speed), "AdamW", partition, "automatic", rule) for rule in Aggregation]
            for partition, speed in product(PARTITIONS, (0.5, 0.25, 0.1))
        }

    def mean_losses(runs: list[list[Any]]) -> list[float]:
        return [statistics.fmean(future.result() for future in futures) for futures in runs]

    rows, ratios = [], []
    for case, runs in stability.items():
        adaptive, mean = mean_losses(runs)
        ratios.append(adaptive / mean)
        rows.append([*case, f"{adaptive:.3f}", f"{mean:.3f}", f"{adaptive / mean:.2f}"])
    weight_rows = [
        [f"1, {speed:g}", partition, *(f"{loss:.3f}" for loss in mean_losses(runs))]
        for (speed, partition), runs in weights.items()
    ]
    weight_table = {"headings": ["speeds", "data", *(f"`{rule}`" for rule in Aggregation)], "rows": weight_rows}
    headings = ["workers", "optimizer", "data", "rounds", "default", "plain mean", "ratio"]
    target = _bench.Target("highest loss against the mean", max(ratios), "at most", MAX_LOSS_RATIO)
    text = _bench.table(weight_table["headings"], weight_rows)
    return _bench.finish("aggregation", options, {"tables": {"weights": weight_table}}, headings, rows, [target], text)


if __name__ == "__main__":
    sys.exit(main())
