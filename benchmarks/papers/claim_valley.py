"""What DPPF's width is worth: valleys, test accuracy, and whether a wide valley means a small generalisation gap.

Two problems on which a network can learn its training data by heart: MNIST, 10,000 images of which 15 % have a wrong
label, a multilayer perceptron; and CIFAR-10, 5,000 images, a narrow residual network with 8 layers. Four workers
average every 8 steps. Compared are DPPF, Local SGD, and synchronous SGD at the same communication and with the same
samples: it averages as often and steps then only, with batches 8 times as large. Momentum 0.9 everywhere; learning rate
and λ/α (α = 0.5) are chosen by the first seed's accuracy on images that are in neither set. All are simulated runs.

The valley's width is that of `loscar evaluate --sharpness`: from the average of the workers' models along each one's
direction to where the loss of 1,000 training images is twice the average's. Local SGD's workers are all at the average
when a run is over; their directions are those of the steps until the next average. Then, on MNIST, 24 runs with other
learning rates, batches and widths: the rank correlation of the sharpness with the gap between training and test
accuracy (both with wrong labels in the same share).

Verdict: DPPF's valley is at least 4 times as wide as Local SGD's, on both problems.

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
from loscar_lab.sharpness import Landscape, Vector

WORKERS, PERIOD = 4, 8
ALPHA = 0.5
WIDER = 4.0
NOISE = 0.15
CLASSES = 10
LOOKED_AT = 1000


@dataclass(frozen=True)
class Setting:
    """One run's.

    Attributes:
        method: dppf, local-sgd or synchronous.
        lr, batch: of a worker.
        width: λ/α of dppf.
        epochs: over the training data.
    """

    method: str
    lr: float
    batch: int
    epochs: int
    width: float = 0.0


@dataclass(frozen=True)
class Found:
    """One run's end; everything is about the average of the workers' models."""

    valley: float | None
    training_loss: float
    training_accuracy: float
    validation_accuracy: float
    accuracy: float
    noisy_accuracy: float
    seconds: float


class Problem(Task):
    """Part of a data set, with wrong labels for some of it.

    Args:
        base: the whole.
        network: makes the model.
        sizes: images to train on, and to choose by.
        noise: share of wrong labels.
    """

    def __init__(self, base: Task, network: Callable[[], nn.Module], sizes: tuple[int, int], noise: float) -> None:
        count, more = sizes
        order = torch.from_numpy(np.random.default_rng(0).permutation(len(base.train)))
        chosen, kept = order[:count], order[count : count + more]
        data, transform = base.train, base.train.transform
        self.noise = noise
        labels = self.disturbed(data.targets[chosen], 1)
        train = ArrayDataset(data.inputs[chosen], labels, transform, has_random_transform=data.has_random_transform)
        super().__init__(base.name, train, base.test, batch_size=32, lr=0.05)
        self.validation = ArrayDataset(data.inputs[kept], data.targets[kept], base.test.transform)
        self.noisy_test = ArrayDataset(base.test.inputs, self.disturbed(base.test.targets, 2), base.test.transform)
        self._network = network

    momentum = 0.9

    def disturbed(self, labels: Tensor, seed: int) -> Tensor:
        rng = np.random.default_rng(seed)
        wrong = torch.from_numpy(rng.random(len(labels)) < self.noise)
        shift = torch.from_numpy(rng.integers(1, CLASSES, len(labels)))
        return torch.where(wrong, (labels + shift) % CLASSES, labels)

    def build_model(self) -> nn.Module:
        return self._network()

    def accuracy_on(self, model: nn.Module, data: ArrayDataset) -> tuple[float, float]:
        """Loss and accuracy on other data, without augmentation."""
        kept, self.test = self.test, ArrayDataset(data.inputs, data.targets, self.test.transform)
        try:
            found = self.evaluate(model)
        finally:
            self.test = kept
        return found.loss, found.accuracy


def problem(name: str, arguments: argparse.Namespace) -> Problem:
    if name == "mnist":
        network = lambda: nn.Sequential(nn.Flatten(), *mlp((784, 256, CLASSES)))  # noqa: E731
        return Problem(_simulated.task_of("mnist", arguments), network, (10_000, 5_000), NOISE)
    network = lambda: ResNet(CLASSES, (8, 16, 32), 1, project=False)  # noqa: E731
    return Problem(_simulated.task_of("cifar10", arguments), network, (5_000, 2_000), 0.0)


def train(task: Problem, setting: Setting, seed: int) -> Found:
    """One run, and all that is measured of it."""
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
    mean = np.mean(np.stack(result.per_worker.vectors, dtype=np.float64), axis=0).astype(np.float32)
    view.load_parameters(mean[:size])
    view.load_buffers(mean[size:])
    training_loss, training_accuracy = task.accuracy_on(model, task.train)
    _, validation = task.accuracy_on(model, task.validation)
    _, noisy = task.accuracy_on(model, task.noisy_test)
    accuracy = task.evaluate(model).accuracy
    width = None
    if setting.method == "dppf":
        width = valley(task, model, [v[:size] for v in result.per_worker.vectors])
    elif setting.method == "local-sgd":
        width = valley(task, model, [onward(task, mean, i, seed) for i in range(WORKERS)])
    return Found(
        width, training_loss, training_accuracy, validation, accuracy, noisy, round(time.monotonic() - started, 1)
    )


def valley(task: Problem, model: nn.Module, places: list[Vector]) -> float | None:
    """Its width, by the loss on some of the training images."""
    kept = task.train
    task.train = ArrayDataset(kept.inputs[:LOOKED_AT], kept.targets[:LOOKED_AT], task.test.transform)
    try:
        return Landscape(task, model, places).valley().mean_width
    finally:
        task.train = kept


def onward(task: Problem, place: Vector, worker: int, seed: int) -> Vector:
    """Where the steps until the next average take a worker."""
    model = task.make_model(0)
    view = FlatModel(model)
    size = view.layout.num_parameters
    view.load_parameters(place[:size])
    view.load_buffers(place[size:])
    optimizer = task.make_optimizer(model)
    share = partition(task.train.targets.numpy(), "iid", WORKERS, worker, seed)
    batches = BatchIterator(task.train, share, task.batch_size, seed=seed, slot=worker, incarnation=1)
    for _ in range(PERIOD):
        optimizer.zero_grad()
        task.loss(model, next(batches)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return view.read_parameters().copy()


def tell(name: str, seed: int, setting: Setting, found: Found) -> dict[str, Any]:
    entry = {"data": name, "seed": seed, **asdict(setting), **asdict(found)}
    print(entry, file=sys.stderr, flush=True)
    return entry


GRIDS: dict[str, dict[str, Any]] = {
    "mnist": {"lr": (0.01, 0.03), "more": (0.06,), "width": (1.0, 2.0, 4.0, 8.0), "epochs": 25},
    "cifar10": {"lr": (0.02, 0.05), "more": (), "width": (1.0, 4.0), "epochs": 12},
}


def comparison(name: str, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """The best setting of each method by the first seed, and the other seeds with it."""
    task, grid, seeds = problem(name, arguments), GRIDS[name], _bench.seeds_of(arguments)
    runs: list[dict[str, Any]] = []

    def tried(settings: list[Setting]) -> Setting:
        found = [(train(task, s, seeds[0]), s) for s in settings]
        entries = [tell(name, seeds[0], s, f) for f, s in found]
        best = max(range(len(found)), key=lambda i: found[i][0].validation_accuracy)
        entries[best]["chosen"] = True
        runs.extend(entries)
        chosen = settings[best]
        runs.extend(tell(name, seed, chosen, train(task, chosen, seed)) | {"chosen": True} for seed in seeds[1:])
        return chosen

    base = Setting("local-sgd", 0.0, 32, grid["epochs"])
    local = tried([replace(base, lr=lr) for lr in grid["lr"]])
    tried([replace(base, method="synchronous", lr=lr) for lr in (*grid["lr"], *grid["more"])])
    tried([replace(base, method="dppf", lr=local.lr, width=width) for width in grid["width"]])
    return runs


def correlation(arguments: argparse.Namespace) -> tuple[list[dict[str, Any]], float, float]:
    """The runs, and the rank correlation with its p-value."""
    task = problem("mnist", arguments)
    runs = []
    for lr in (0.01, 0.03):
        for batch in (16, 64):
            for width in (0.0, 0.5, 1.0, 2.0, 4.0, 8.0):
                setting = Setting("dppf" if width else "local-sgd", lr, batch, 20, width)
                runs.append(tell("mnist, gap", 0, setting, train(task, setting, 0)))
    known = [r for r in runs if r["valley"]]
    gaps = [r["training_accuracy"] - r["noisy_accuracy"] for r in known]
    rank = spearmanr([1 / r["valley"] for r in known], gaps)
    return runs, float(rank.statistic), float(rank.pvalue)


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--only", choices=("mnist", "cifar10", "gap"), help="one part alone")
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
        targets.append(_bench.Target(f"wider, {name}", widths[0] / widths[1], "at least", WIDER))
        for method, mine in chosen.items():
            width = f"{mine[0]['width']:g}" if method == "dppf" else ""
            valleys = [r["valley"] for r in mine if r["valley"]]
            rows.append(
                (
                    name,
                    method,
                    mine[0]["lr"],
                    width,
                    _bench.spread([100 * r["accuracy"] for r in mine], 2),
                    _bench.spread([100 * r["training_accuracy"] for r in mine], 2),
                    _bench.spread(valleys, 2) if valleys else "",
                )
            )
    if arguments.only in (None, "gap"):
        more, rank, p = correlation(arguments)
        runs += more
        result["rank_correlation"] = {"runs": len(more), "statistic": rank, "p": p}
        print(f"rank correlation of sharpness and gap over {len(more)} runs: {rank:.2f} (p = {p:.1g})")
    headings = ("data", "method", "lr", "λ/α", "test accuracy, %", "training accuracy, %", "valley's width")
    return _bench.finish("claim_valley", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
