"""Measure DPPF's valley width and test accuracy, and whether wide valleys have a small generalization gap.

The networks can memorize both training sets: an MLP on 10,000 MNIST images with 15 % label noise, and a narrow
8-layer ResNet on 5,000 CIFAR-10 images. Four simulated workers average every 8 steps. DPPF is compared with Local
SGD and with synchronous SGD, which takes one step per average on 8 times larger batches and so has the same
communication and samples. All use momentum 0.9. The learning rate and λ/α (α = 0.5) are tuned with the first seed on
a validation set.

The valley width is that of `loscar evaluate --sharpness`: the distance from the average model, along each worker's
direction, at which the loss on 1,000 training images doubles. Local SGD's workers end at the average, so their
directions are those of the following local steps. Finally, 24 MNIST runs with various learning rates, batch sizes
and widths give the rank correlation between sharpness and the gap between training and test accuracy, both with the
same label noise.

Target: on both problems, DPPF's valley is at least 4 times as wide as Local SGD's.

    python benchmarks/papers/claim_valley.py             about an hour
    python benchmarks/papers/claim_valley.py --only mnist
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
import torch
from scipy.stats import spearmanr
from torch import Tensor, nn

from benchmarks import _bench, _simulated
from loscar._torch.flat_model import FlatModel
from loscar.tasks.base import ArrayDataset, Task
from loscar.tasks.models import ResNet, mlp
from loscar.tasks.partition import BatchIterator, partition
from loscar_lab.sharpness import LossLandscape, Vector

WORKERS, PERIOD = 4, 8
ALPHA = 0.5
MIN_WIDTH_RATIO = 4.0
NOISE = 0.15
CLASSES = 10
LANDSCAPE_SAMPLES = 1000


@dataclass(frozen=True)
class Setting:
    """Hyperparameters of one run.

    Attributes:
        method: "dppf", "local-sgd" or "synchronous".
        lr: Learning rate of a worker.
        batch: Batch size of a worker.
        epochs: Number of passes over the training data.
        width: DPPF's λ/α.
    """

    method: str
    lr: float
    batch: int
    epochs: int
    width: float = 0.0


@dataclass(frozen=True)
class Metrics:
    """Metrics of the average of the workers' models at the end of a run."""

    valley: float | None
    training_loss: float
    training_accuracy: float
    validation_accuracy: float
    accuracy: float
    noisy_accuracy: float
    seconds: float


class Problem(Task):
    """A subset of a data set, with label noise.

    Args:
        base: Task that provides the full data set.
        network: Function that builds the model.
        sizes: Numbers of training and validation images.
        noise: Fraction of wrong labels.
    """

    def __init__(self, base: Task, network: Callable[[], nn.Module], sizes: tuple[int, int], noise: float) -> None:
        count, num_validation = sizes
        order = torch.from_numpy(np.random.default_rng(0).permutation(len(base.train)))
        chosen, held_out = order[:count], order[count : count + num_validation]
        data, transform = base.train, base.train.transform
        self.noise = noise
        labels = self.with_label_noise(data.targets[chosen], 1)
        train = ArrayDataset(data.inputs[chosen], labels, transform, has_random_transform=data.has_random_transform)
        super().__init__(base.name, train, base.test, batch_size=32, lr=0.05)
        self.validation = ArrayDataset(data.inputs[held_out], data.targets[held_out], base.test.transform)
        self.noisy_test = ArrayDataset(
            base.test.inputs, self.with_label_noise(base.test.targets, 2), base.test.transform
        )
        self._network = network

    momentum = 0.9

    def with_label_noise(self, labels: Tensor, seed: int) -> Tensor:
        rng = np.random.default_rng(seed)
        wrong = torch.from_numpy(rng.random(len(labels)) < self.noise)
        shift = torch.from_numpy(rng.integers(1, CLASSES, len(labels)))
        return torch.where(wrong, (labels + shift) % CLASSES, labels)

    def build_model(self) -> nn.Module:
        return self._network()

    def accuracy_on(self, model: nn.Module, data: ArrayDataset) -> tuple[float, float]:
        """Return the loss and accuracy on `data`, without augmentation."""
        original, self.test = self.test, ArrayDataset(data.inputs, data.targets, self.test.transform)
        try:
            metrics = self.evaluate(model)
        finally:
            self.test = original
        return metrics.loss, metrics.accuracy


def problem(name: str, arguments: argparse.Namespace) -> Problem:
    if name == "mnist":
        network = lambda: nn.Sequential(nn.Flatten(), *mlp((784, 256, CLASSES)))  # noqa: E731
        return Problem(_simulated.make_task("mnist", arguments), network, (10_000, 5_000), NOISE)
    network = lambda: ResNet(CLASSES, (8, 16, 32), 1, project=False)  # noqa: E731
    return Problem(_simulated.make_task("cifar10", arguments), network, (5_000, 2_000), 0.0)


def train(task: Problem, setting: Setting, seed: int) -> Metrics:
    """Simulate one run and return its metrics."""
    started = time.monotonic()
    steps = setting.epochs * len(task.train) // (WORKERS * setting.batch)
    if setting.method == "synchronous":
        task.configure(lr=setting.lr, batch_size=setting.batch * PERIOD)
        steps, period, method = steps // PERIOD, 1, "local-sgd"
    else:
        task.configure(lr=setting.lr, batch_size=setting.batch)
        steps, period, method = steps - steps % PERIOD, PERIOD, setting.method
    if method == "dppf":
        method = f"dppf:alpha={ALPHA},lambda={ALPHA * setting.width:g}"
    result = _simulated.simulate_method(
        task, method, workers=WORKERS, seed=seed, max_steps=steps, local_steps=period, overlap_steps=0
    )
    model = task.make_model(0)
    view = FlatModel(model)
    size = view.layout.num_parameters
    mean = np.mean(np.stack(result.vectors, dtype=np.float64), axis=0).astype(np.float32)
    view.load_parameters(mean[:size])
    view.load_buffers(mean[size:])
    training_loss, training_accuracy = task.accuracy_on(model, task.train)
    _, validation = task.accuracy_on(model, task.validation)
    _, noisy = task.accuracy_on(model, task.noisy_test)
    accuracy = task.evaluate(model).accuracy
    width = None
    if setting.method == "dppf":
        width = valley(task, model, [v[:size] for v in result.vectors])
    elif setting.method == "local-sgd":
        width = valley(task, model, [continue_locally(task, mean, i, seed) for i in range(WORKERS)])
    return Metrics(
        width, training_loss, training_accuracy, validation, accuracy, noisy, round(time.monotonic() - started, 1)
    )


def valley(task: Problem, model: nn.Module, points: list[Vector]) -> float | None:
    """Return the valley width, measured on a subset of the training images."""
    original = task.train
    task.train = ArrayDataset(
        original.inputs[:LANDSCAPE_SAMPLES], original.targets[:LANDSCAPE_SAMPLES], task.test.transform
    )
    try:
        return LossLandscape(task, model, points).measure_valley_width().mean_valley
    finally:
        task.train = original


def continue_locally(task: Problem, point: Vector, worker: int, seed: int) -> Vector:
    """Return a worker's parameters after `PERIOD` more local steps from `point`."""
    model = task.make_model(0)
    view = FlatModel(model)
    size = view.layout.num_parameters
    view.load_parameters(point[:size])
    view.load_buffers(point[size:])
    optimizer = task.make_optimizer(model)
    indices = partition(task.train.targets.numpy(), "iid", WORKERS, worker, seed)
    batches = BatchIterator(task.train, indices, task.batch_size, seed=seed, slot=worker, incarnation=1)
    for _ in range(PERIOD):
        optimizer.zero_grad()
        task.loss(model, next(batches)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return view.read_parameters().copy()


def log_run(name: str, seed: int, setting: Setting, metrics: Metrics) -> dict[str, Any]:
    entry = {"data": name, "seed": seed, **asdict(setting), **asdict(metrics)}
    print(entry, file=sys.stderr, flush=True)
    return entry


GRIDS: dict[str, dict[str, Any]] = {
    "mnist": {"lr": (0.01, 0.03), "more": (0.06,), "width": (1.0, 2.0, 4.0, 8.0), "epochs": 25},
    "cifar10": {"lr": (0.02, 0.05), "more": (), "width": (1.0, 4.0), "epochs": 12},
}


def comparison(name: str, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Tune each method with the first seed, and repeat its best setting with the other seeds."""
    task, grid, seeds = problem(name, arguments), GRIDS[name], _bench.parse_seeds(arguments)
    runs: list[dict[str, Any]] = []

    def tune(settings: list[Setting]) -> Setting:
        metrics = [(train(task, s, seeds[0]), s) for s in settings]
        entries = [log_run(name, seeds[0], s, f) for f, s in metrics]
        best = max(range(len(metrics)), key=lambda i: metrics[i][0].validation_accuracy)
        entries[best]["chosen"] = True
        runs.extend(entries)
        chosen = settings[best]
        runs.extend(log_run(name, seed, chosen, train(task, chosen, seed)) | {"chosen": True} for seed in seeds[1:])
        return chosen

    base = Setting("local-sgd", 0.0, 32, grid["epochs"])
    local = tune([replace(base, lr=lr) for lr in grid["lr"]])
    tune([replace(base, method="synchronous", lr=lr) for lr in (*grid["lr"], *grid["more"])])
    tune([replace(base, method="dppf", lr=local.lr, width=width) for width in grid["width"]])
    return runs


def correlation(arguments: argparse.Namespace) -> tuple[list[dict[str, Any]], float, float]:
    """Return the runs, the rank correlation of sharpness and generalization gap, and its p-value."""
    task = problem("mnist", arguments)
    runs = []
    for lr in (0.01, 0.03):
        for batch in (16, 64):
            for width in (0.0, 0.5, 1.0, 2.0, 4.0, 8.0):
                setting = Setting("dppf" if width else "local-sgd", lr, batch, 20, width)
                runs.append(log_run("mnist, gap", 0, setting, train(task, setting, 0)))
    known = [r for r in runs if r["valley"]]
    gaps = [r["training_accuracy"] - r["noisy_accuracy"] for r in known]
    rank = spearmanr([1 / r["valley"] for r in known], gaps)
    return runs, float(rank.statistic), float(rank.pvalue)


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--only", choices=("mnist", "cifar10", "gap"), help="run only this part")
    arguments = parser.parse_args()
    runs: list[dict[str, Any]] = []
    result: dict[str, Any] = {"runs": runs}
    rows, targets = [], []
    for name in ("mnist", "cifar10"):
        if arguments.only not in (None, name):
            continue
        runs += comparison(name, arguments)
        chosen = {
            m: [r for r in runs if r["data"] == name and r["method"] == m and r.get("chosen")]
            for m in ("dppf", "local-sgd", "synchronous")
        }
        widths = [statistics.fmean(r["valley"] for r in chosen[method]) for method in ("dppf", "local-sgd")]
        targets.append(_bench.Target(f"wider, {name}", widths[0] / widths[1], "at least", MIN_WIDTH_RATIO))
        for method, method_runs in chosen.items():
            width = f"{method_runs[0]['width']:g}" if method == "dppf" else ""
            valleys = [r["valley"] for r in method_runs if r["valley"]]
            rows.append(
                (
                    name,
                    method,
                    method_runs[0]["lr"],
                    width,
                    _bench.spread([100 * r["accuracy"] for r in method_runs], 2),
                    _bench.spread([100 * r["training_accuracy"] for r in method_runs], 2),
                    _bench.spread(valleys, 2) if valleys else "",
                )
            )
    if arguments.only in (None, "gap"):
        gap_runs, rank, p = correlation(arguments)
        runs += gap_runs
        result["rank_correlation"] = {"runs": len(gap_runs), "statistic": rank, "p": p}
        print(f"rank correlation of sharpness and gap over {len(gap_runs)} runs: {rank:.2f} (p = {p:.1g})")
    headings = ("data", "method", "lr", "λ/α", "test accuracy, %", "training accuracy, %", "valley width")
    return _bench.finish("claim_valley", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
