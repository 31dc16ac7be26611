"""Reproduce the two CIFAR-10 regimes of the LOSCAR-SGD paper at a much smaller scale.

The setup is that of `paper.py`, with the paper's batch size 256, learning rate 0.05 and weight decay 0.0005. All
workers sample from the whole training set. The network has two convolutions (the paper does not describe its own),
and a run lasts 720 time units instead of about 35,000. The metric is test accuracy.

    python benchmarks/papers/paper_cifar10.py --data-dir DIR      about eight minutes
"""

from __future__ import annotations

import sys
from itertools import islice, product
from pathlib import Path

import numpy as np
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import _bench, _simulated
from benchmarks.papers.paper import BATCH, HEADINGS, MERGES, Setting, run, table_rows
from loscar_lab.tasks.cifar10 import Cifar10
from loscar_lab.tasks.partition import BatchIterator

SETTINGS = [
    Setting(4, 6, {("accuracy", 24): (None, None, None)}, density=0.25, rounds=24),
    Setting(2, 24, {("accuracy", 20): (None, None, None)}, density=0.1, rounds=20),
]


class SmallCifar10(Cifar10):
    momentum = 0.0

    def build_model(self) -> nn.Module:
        return nn.Sequential(
            *(nn.Conv2d(3, 16, 5, stride=2, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Flatten(), nn.Linear(512, 10)),
        )


class Cifar10Problem:
    """CIFAR-10 as a `paper.Problem`."""

    def __init__(self, task: SmallCifar10, workers: int, seed: int) -> None:
        self.task, self.model = task, task.make_model(seed)
        self.start = parameters_to_vector(self.model.parameters()).detach()
        everything = np.arange(len(task.train))
        self.batches = [BatchIterator(task.train, everything, BATCH, seed=seed, slot=slot) for slot in range(workers)]

    def train(self, model: Tensor, worker: int, steps: int) -> None:
        vector_to_parameters(model, self.model.parameters())  # Views, so that the optimizer updates `model` in place.
        optimizer = self.task.make_optimizer(self.model)
        for batch in islice(self.batches[worker], steps):
            optimizer.zero_grad()
            self.task.loss(self.model, batch).backward()
            optimizer.step()

    def measure(self, model: Tensor) -> dict[str, float]:
        vector_to_parameters(model, self.model.parameters())
        return {"accuracy": self.task.evaluate(self.model).accuracy}


def train(data_dir: Path | None, index: int, variant: str, seed: int) -> list[dict[str, float]]:
    task, setting = SmallCifar10(data_dir), SETTINGS[index]
    return list(run(Cifar10Problem(task, len(setting.step_times), seed), setting, variant, seed))


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.parse_seeds(arguments)
    rows = []
    results = iter(_simulated.run_cases(train, list(product(range(len(SETTINGS)), MERGES, seeds)), arguments))
    for setting in SETTINGS:
        runs = {variant: list(islice(results, len(seeds))) for variant in MERGES}
        rows += table_rows(setting, runs)
    return _bench.finish("paper_cifar10", arguments, {"seeds": seeds}, HEADINGS, rows)


if __name__ == "__main__":
    sys.exit(main())
