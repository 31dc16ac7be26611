"""Test the claim of DPPF (arXiv 2507.20424) that it generalizes better than data parallelism, at a smaller scale.

All methods use the paper's recipe: four workers with batches of 128, a rate of 0.1 with cosine decay, momentum 0.9,
weight decay 0.001, random crops and flips, and shards that are reshuffled in each epoch. Data parallelism averages at
every step, and the others at every fourth. DPPF has α = 0.1 and the increasing schedule of λ. In place of ResNet-18,
an 8-layer ResNet trains on 1,536 images of CIFAR-10 at half their size. The other images validate and test.

The first seed chooses λ by the validation error. The other seeds compare that λ with data parallelism in pairs. Workers
that are far apart have other BatchNorm statistics than their mean, so each model is also tested with recomputed ones.

    python benchmarks/papers/claim_valley.py --data-dir DIR      about an hour on two cores
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks import _bench, _simulated
from loscar_lab.sharpness import measure_sharpness
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.tasks import ArrayDataset, Task, cifar10
from loscar_lab.tasks.augment import ImageTransform
from loscar_lab.tasks.models import ResNet
from loscar_lab.tasks.partition import BatchIterator

WORKERS, BATCH, PERIOD = 4, 128, 4
NUM_TRAIN, NUM_VALIDATION, NUM_SHARPNESS = 1536, 2000, 1000
BASELINE = "Data parallelism"
DPPF = {f"DPPF, λ = {push}": f"dppf:lambda={push},schedule=increasing" for push in (0.1, 0.25, 0.5)}
# SGD with momentum is linear in the gradients, so averaging the weights at every step equals averaging the gradients.
METHODS = {BASELINE: "local-sgd", "Local SGD": "local-sgd", "Pull alone": "dppf:lambda=0", **DPPF}
COLUMNS = {
    "training_error": ("Training error, %", 1),
    "error": ("Test error, %", 2),
    "loss": ("Test loss", 3),
    "recomputed_error": ("Test error with recomputed statistics, %", 2),
    "inverse_mean_valley": ("Inverse Mean Valley", 2),
}


class SmallCifar10(Task):
    momentum, weight_decay, eval_batch_size = 0.9, 1e-3, 250

    def __init__(self, data_dir: Path | None, steps: int) -> None:
        full = cifar10.Cifar10(data_dir)
        images = functional.avg_pool2d(torch.cat([full.train.inputs, full.test.inputs]).float(), 2).byte()
        labels = torch.cat([full.train.targets, full.test.targets])
        bounds = [NUM_TRAIN, NUM_TRAIN + NUM_VALIDATION]
        parts = zip(images.tensor_split(bounds), labels.tensor_split(bounds), strict=True)
        self.unaugmented, self.validation, test = (ArrayDataset(*part, full.test.transform) for part in parts)
        augment = ImageTransform(cifar10.MEAN, cifar10.STD, pad=2, flip=True)
        train = ArrayDataset(images[:NUM_TRAIN], labels[:NUM_TRAIN], augment, has_random_transform=True)
        super().__init__("cifar10", train, test, batch_size=BATCH, lr=0.1)
        self._steps = steps

    def build_model(self) -> nn.Module:
        model = ResNet(10, (16, 32, 64), 1, project=False)
        model.register_forward_pre_hook(lambda _, args: args[0].contiguous(memory_format=torch.channels_last))
        return model

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        optimizer = super().make_optimizer(model)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self._steps)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        return optimizer


class ReshuffledShards(BatchIterator):
    def _start_epoch(self, epoch: int, position: int) -> None:
        order = np.random.default_rng([self._identity["seed"], epoch]).permutation(NUM_TRAIN)
        self._indices = order[self._identity["slot"] :: WORKERS]
        super()._start_epoch(epoch, position)


class ReshufflingSimulation(Simulation):
    def _make_batches(self, index: int, incarnation: int) -> BatchIterator:
        plan = self._plan
        return ReshuffledShards(plan.task.train, np.arange(NUM_TRAIN), BATCH, seed=plan.config.seed, slot=index)


def train(data_dir: Path | None, label: str, epochs: int, seed: int) -> dict[str, Any]:
    """Simulate one run, and return the metrics of the mean of the workers' models."""
    steps, period = epochs * NUM_TRAIN // (WORKERS * BATCH), 1 if label == BASELINE else PERIOD
    task = SmallCifar10(data_dir, steps)
    schedule = {"rounds": steps // period, "local_steps": period, "overlap_steps": 0}
    plan = _simulated.plan_method(task, METHODS[label], workers=WORKERS, seed=seed, **schedule)
    vectors = ReshufflingSimulation(plan).run().vectors
    model, test = _simulated.load_average(task, vectors), task.test

    def evaluate(prefix: str, data: ArrayDataset) -> dict[str, float]:
        task.test = data
        metrics = task.evaluate(model)
        return {f"{prefix}error": 100 * (1 - (metrics.accuracy or 0)), f"{prefix}loss": metrics.loss}

    run = evaluate("training_", task.unaugmented) | evaluate("validation_", task.validation) | evaluate("", test)
    torch.manual_seed(seed)
    with torch.no_grad():
        torch.optim.swa_utils.update_bn(task.train.iter_batches(BATCH), model)
    run |= evaluate("recomputed_", test)
    task.train = ArrayDataset(task.train.inputs[:NUM_SHARPNESS], task.train.targets[:NUM_SHARPNESS], test.transform)
    sharpness = measure_sharpness(task, model, [_simulated.load_average(task, [vector]) for vector in vectors])
    return {"method": label, "seed": seed, "test_images": len(test), **sharpness, **run}


def make_row(runs: list[dict[str, Any]]) -> list[object]:
    values = (([run[key] for run in runs], digits) for key, (_, digits) in COLUMNS.items())
    return [runs[0]["method"], *("" if None in column else _bench.spread(column, digits) for column, digits in values)]


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2,3,4,5")
    parser.add_argument("--epochs", type=int, default=300, help="default: %(default)s")
    arguments = parser.parse_args()
    first, *seeds = _bench.parse_seeds(arguments)
    if len(seeds) < 2:
        parser.error("--seeds must have one seed for tuning, and at least two for the interval")
    tuning = _simulated.run_cases(train, [(label, arguments.epochs, first) for label in METHODS], arguments)
    best = min((run for run in tuning if run["method"] in DPPF), key=lambda run: run["validation_error"])["method"]
    cases = [(label, arguments.epochs, seed) for seed in seeds for label in (BASELINE, best)]
    runs = _simulated.run_cases(train, cases, arguments)
    intervals = [
        _simulated.format_interval([b[key] - a[key] for a, b in zip(runs[::2], runs[1::2], strict=True)], digits)
        for key, (_, digits) in list(COLUMNS.items())[:-1]
    ]
    rows = [make_row(runs[::2]), make_row(runs[1::2]), ["Difference (95% interval)", *intervals, ""]]
    headings = ["Method", *(heading for heading, _ in COLUMNS.values())]
    tables = {"tuning": {"headings": headings, "rows": [make_row([run]) for run in tuning]}}
    result = {"epochs": arguments.epochs, "runs": tuning + runs, "tables": tables}
    return _bench.finish("claim_valley", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
