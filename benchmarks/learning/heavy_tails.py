"""Compare the narrow wire dtypes at equal bandwidth on updates with heavy tails.

Four simulated machines each hold two or three classes of MNIST, and train an MLP of 32,000 parameters by SGD with
momentum. Their links are so slow that a narrower dtype brings averages more often. Protocol, codecs and gradients are
real. The row `float32, fast link` has no quantization error and about as many averages as `int2`.

    python benchmarks/learning/heavy_tails.py --data-dir DIR      about a minute for each seed
"""

from __future__ import annotations

import statistics
import sys
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from benchmarks import _bench, _simulated
from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.speedup._gpt_worker import lr_at
from loscar.tasks.base import ArrayDataset, Task
from loscar.tasks.mnist import Mnist
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.selection.selectors import SelectionKind

STEPS, STEP_S, DENSITY = 3000, 0.2, 1 / 8
PAYLOAD_SCALE = 1000
"""Factor on the size of the values on the links, which makes the messages' headers negligible."""
LINK_MBIT = 24
CASES = {
    "int4": ("int4", LINK_MBIT),
    "int2": ("int2", LINK_MBIT),
    "int1": ("int1", LINK_MBIT),
    "float32, fast link": ("float32", 16 * LINK_MBIT),
}
"""The wire dtype and the bandwidth in Mbit/s of each row."""
MAX_ERROR_PERCENT = 5.0


class SmallMnist(Task):
    """An MLP on MNIST images of 14 × 14 pixels, trained by SGD with momentum and clipped gradients."""

    momentum = 0.9

    def __init__(self, data_dir: Path | None) -> None:
        mnist = Mnist(data_dir)
        train, test = (
            ArrayDataset(functional.avg_pool2d(part.inputs / 255, 2).flatten(1) * 3 - 0.4, part.targets)
            for part in (mnist.train, mnist.test)
        )
        super().__init__("small-mnist", train, test, batch_size=16, lr=0.03)

    def build_model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(196, 128), nn.ReLU(), nn.Linear(128, 48), nn.ReLU(), nn.Linear(48, 10))

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        optimizer = super().make_optimizer(model)

        def clip(*_: object) -> None:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)

        optimizer.register_step_pre_hook(clip)
        return optimizer


def run_case(task: Task, case: str, seed: int) -> dict[str, Any]:
    """Simulate one run, and return its test error in percent and the steps between two averages of a coordinate."""
    dtype, mbit = CASES[case]
    config = RunConfig(
        seed=seed,
        duration_s=STEPS * STEP_S,
        wire_dtype=WireDtype(dtype),
        selection=SelectionKind.RANGE,
        density=DENSITY,
        eval_every=0,
    )
    simulation = FleetSimulation(
        task,
        Fleet((1,) * 4),
        config,
        STEP_S,
        f"rtt=10ms,rate={mbit}mbit",
        lambda _, progress: lr_at(progress, task.lr),
        partition="by-label",
        payload_scale=PAYLOAD_SCALE,
    )
    result = simulation.run()
    model = task.make_model(seed)
    nn.utils.vector_to_parameters(torch.from_numpy(result.global_model.parameters), model.parameters())
    error = round(100 * (1 - task.evaluate(model).accuracy), 2)
    metrics = {"case": case, "seed": seed, "error": error, "every": round(STEPS / (result.rounds * DENSITY), 1)}
    print(metrics, file=sys.stderr, flush=True)
    return metrics


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0").parse_args()
    task = SmallMnist(arguments.data_dir)
    runs = [run_case(task, case, seed) for seed in _bench.parse_seeds(arguments) for case in CASES]
    errors = {case: [run["error"] for run in runs if run["case"] == case] for case in CASES}
    every = {run["case"]: run["every"] for run in runs}
    rows = [[case, f"{every[case]:.0f}", _bench.spread(errors[case], 1)] for case in CASES]
    target = _bench.Target("error of int1, %", statistics.fmean(errors["int1"]), "at most", MAX_ERROR_PERCENT)
    headings = ["wire dtype", "steps between averages", "test error, %"]
    return _bench.finish("heavy_tails", arguments, {"runs": runs}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
