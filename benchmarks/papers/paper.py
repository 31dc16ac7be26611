"""Reproduce the a9a figures of the LOSCAR-SGD paper (arXiv 2605.20866) under its logical clock.

Four workers need τ = 1, 2, 3 and 6 time units per step, and T is the least common multiple. In a round, each worker
takes N = M·T/τ steps, sends K = ⌈p·d⌉ coordinates, and takes Q = ζ/τ more steps until the average arrives. A
blocking worker waits instead, so rounds are equally long for all merges. Selection and merges use LOSCAR's code. The
average of the local models is evaluated on the training data. The paper has no tables; its values were read from its
figures, to about 0.003, by https://github.com/nnvt/asynchronous-training.

Overwriting loses most in the rounds that select the bias.

    python benchmarks/papers/paper.py --data-dir DIR               twenty seeds, 15 minutes
    python benchmarks/papers/paper.py --seeds 0 --output FILE      one seed, half a minute
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import fmean
from typing import Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

from benchmarks import _bench, _simulated
from loscar_core.methods.loscar_sgd import MergeKind, merge
from loscar_core.selection.selectors import SelectionKind, as_indices, select_indexer
from loscar_lab.tasks.base import ArrayDataset
from loscar_lab.tasks.partition import BatchIterator, partition

BATCH = 256
MERGES = ("blocking", "overwrite", "delay-corrected")
PaperValues = tuple[float | None, float | None, float | None]
"""The paper's value for each of `MERGES`, or None where it is unknown."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Parameters of one experiment.

    Attributes:
        budget: Local computation budget M.
        delay: Communication delay ζ, in time units.
        paper: The paper's values by (metric, round).
        density: Density p.
        step_times: Time units τ per step of each worker.
        data: Partition of the training data among the workers.
    """

    budget: int
    delay: int
    paper: Mapping[tuple[str, int], PaperValues]
    density: float = 0.3
    step_times: tuple[int, ...] = (1, 2, 3, 6)
    rounds: int = 20
    lr: float = 0.1
    data: str = "iid"

    def __str__(self) -> str:
        text = f"M = {self.budget}, ζ = {self.delay}, p = {self.density:g}"
        return text if self.step_times == (1, 2, 3, 6) else f"{text}, τ = {', '.join(map(str, self.step_times))}"


MAIN = {
    ("loss", 1): (0.552, 0.531, 0.525),
    ("loss", 20): (0.336, 0.332, 0.331),
    ("gradient norm", 20): (0.038, 0.031, 0.028),
}
LONG_COMPUTE = {("loss", 1): (None, 0.453, 0.450), ("loss", 20): (None, 0.324, 0.324)}
LONG_DELAY = {("loss", 1): (None, 0.510, 0.487), ("loss", 20): (None, 0.330, 0.327)}
HETEROGENEOUS = {("loss", 1): (None, 0.485, 0.476), ("loss", 20): (None, 0.326, 0.326)}
STRESS = {("accuracy", 1): (0.665, 0.776, 0.760), ("accuracy", 40): (0.791, 0.778, 0.742)}
FIGURES = {
    "main": [Setting(3, 6, MAIN)],
    "merge": [
        Setting(8, 6, LONG_COMPUTE),
        Setting(2, 24, LONG_DELAY),
        Setting(2, 20, HETEROGENEOUS, step_times=(1, 2, 10, 20)),
    ],
    "sparsity": [
        Setting(4, 6, {("loss", 20): (0.333, None, 0.330)}, density=0.001),
        Setting(4, 6, {("loss", 20): (None, None, None)}, density=0.01),
        Setting(4, 6, {("loss", 20): (None, None, None)}, density=0.1),
        Setting(4, 6, {("loss", 20): (0.330, None, 0.327)}, density=1.0),
    ],
    "budget": [
        Setting(1, 6, {("loss", 1): (0.641, 0.601, 0.588), ("loss", 20): (0.382, 0.357, 0.348)}),
        Setting(4, 6, {("loss", 1): (None, None, 0.503), ("loss", 20): (None, None, None)}),
        Setting(16, 6, {("loss", 1): (0.405, None, None), ("loss", 20): (None, None, None)}),
        Setting(64, 6, {("loss", 1): (None, None, None), ("loss", 20): (0.322, None, None)}),
    ],
    "delay": [
        Setting(8, 12, {("loss", 1): (0.461, 0.446, 0.441)}),
        Setting(8, 48, {("loss", 1): (0.461, 0.418, 0.405), ("loss", 2): (0.403, 0.374, 0.362)}),
    ],
    "stress": [Setting(1, 96, STRESS, density=0.01, rounds=40, lr=0.3, data="dirichlet:0.03")],
}


class Problem(Protocol):
    """A model and the data that the workers train it on."""

    start: Tensor
    """Initial parameters of all workers, shape (d,)."""

    def train(self, model: Tensor, worker: int, steps: int) -> None:
        """Update `model` in place with the worker's next `steps` batches."""

    def measure(self, model: Tensor) -> dict[str, float]: ...


class Adult:
    """Logistic regression on standardized a9a.

    Args:
        initial: Initial parameters, shape (d,).
    """

    def __init__(self, data: ArrayDataset, initial: Tensor, setting: Setting, seed: int) -> None:
        self.data, self.start, self.lr = data, initial, setting.lr
        workers = len(setting.step_times)
        partitions = [partition(data.targets.numpy(), setting.data, workers, slot, seed) for slot in range(workers)]
        self.batches = [
            BatchIterator(data, indices, BATCH, seed=seed, slot=slot) for slot, indices in enumerate(partitions)
        ]

    def train(self, model: Tensor, worker: int, steps: int) -> None:
        for inputs, targets in islice(self.batches[worker], steps):
            model -= self.lr * gradient(model, inputs, targets)

    def measure(self, model: Tensor) -> dict[str, float]:
        inputs, targets = self.data.inputs, self.data.targets
        outputs = inputs @ model
        return {
            "loss": float(functional.binary_cross_entropy_with_logits(outputs, targets)),
            "accuracy": float(((outputs > 0) == targets.bool()).float().mean()),
            "gradient norm": float(gradient(model, inputs, targets).norm()),
        }


def standardized(data: ArrayDataset) -> ArrayDataset:
    """Return 90 % of the rows, standardized and with a bias column. The paper holds out the rest for validation."""
    rows = np.random.default_rng(0).permutation(len(data))[len(data) // 10 :]
    inputs, targets = data.take(torch.from_numpy(rows))
    spread = inputs.std(0)
    inputs = (inputs - inputs.mean(0)) / torch.where(spread > 0, spread, 1.0)
    return ArrayDataset(torch.cat([inputs, torch.ones(len(inputs), 1)], 1), targets)


def gradient(model: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the gradient of the mean logistic loss."""
    return (torch.sigmoid(inputs @ model) - targets) @ inputs / len(targets)


def run(problem: Problem, setting: Setting, variant: str, seed: int) -> Iterator[dict[str, float]]:
    """Yield the metrics at the start and after each round. `variant` is one of `MERGES`."""
    kind = MergeKind.DELAY_CORRECTED if variant == "blocking" else MergeKind(variant)
    period = math.lcm(*setting.step_times)
    local_models = problem.start.repeat(len(setting.step_times), 1)
    replica = problem.start.clone()
    count = math.ceil(setting.density * len(replica))
    yield problem.measure(local_models.mean(0))
    for number in range(1, setting.rounds + 1):
        for worker, step_time in enumerate(setting.step_times):
            problem.train(local_models[worker], worker, setting.budget * period // step_time)
        chosen = torch.from_numpy(as_indices(select_indexer(SelectionKind.RANDOM, seed, number, len(replica), count)))
        before = replica[chosen]
        sent = local_models[:, chosen] - before
        if variant != "blocking":
            for worker, step_time in enumerate(setting.step_times):
                problem.train(local_models[worker], worker, setting.delay // step_time)
        replica[chosen] = before + sent.mean(0)
        for local, update in zip(local_models, sent, strict=True):
            merged = merge(kind, before.numpy(), replica[chosen].numpy(), update.numpy())
            local[chosen] = torch.from_numpy(merged(local[chosen].numpy()))
        yield problem.measure(local_models.mean(0))


def table_rows(setting: Setting, runs: Mapping[str, Sequence[Sequence[Mapping[str, float]]]]) -> list[list[str]]:
    """Return the table rows of a setting. `runs` holds the metrics by merge, seed and round."""
    rows = []
    for (measure, number), shown in setting.paper.items():
        values = {variant: [run[number][measure] for run in runs[variant]] for variant in MERGES}
        cells = [
            _bench.spread(values[variant]) + ("" if value is None else f" ({value:.3f})")
            for variant, value in zip(MERGES, shown, strict=True)
        ]
        sign = -1 if measure == "accuracy" else 1
        wins = sum(sign * a < sign * b for a, b in zip(values["delay-corrected"], values["overwrite"], strict=True))
        rows.append([str(setting), f"{measure}, round {number}", *cells, f"{wins} of {len(runs[MERGES[0]])}"])
    return rows


HEADINGS = ["setting", "measured", "blocking", "overwriting", "corrected", "corrected wins"]


def main() -> int:
    parser = _simulated.parser(__doc__, seeds=",".join(map(str, range(20))))
    parser.add_argument("--only", choices=FIGURES, help="reproduce only this figure")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    task = _simulated.make_task("a9a", arguments)
    data = standardized(task.train)
    initial = {seed: parameters_to_vector(task.make_model(seed).parameters()).detach() for seed in seeds}
    tables, curves = {}, {}
    for name in [arguments.only] if arguments.only else FIGURES:
        rows = []
        for setting in FIGURES[name]:
            runs = {
                variant: [
                    list(run(Adult(data, initial[seed], setting, seed), setting, variant, seed)) for seed in seeds
                ]
                for variant in MERGES
            }
            rows += table_rows(setting, runs)
            curves[str(setting)] = {
                variant: [round(fmean(at["loss"] for at in after), 4) for after in zip(*seed_runs, strict=True)]
                for variant, seed_runs in runs.items()
            }
        tables[name] = {"headings": HEADINGS, "rows": rows}
        print(f"{name}\n{_bench.table(HEADINGS, rows)}\n", file=sys.stderr, flush=True)
    result = {"seeds": seeds, "tables": tables, "mean_loss": curves}
    all_rows = [row for shown in tables.values() for row in shown["rows"]]
    return _bench.finish("paper", arguments, result, HEADINGS, all_rows)


if __name__ == "__main__":
    sys.exit(main())
