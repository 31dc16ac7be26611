"""The a9a figures of the LOSCAR-SGD paper (arXiv 2605.20866), drawn again under its logical clock.

Four workers need τ = 1, 2, 3 and 6 units of time for a step, T is their least common multiple. In a round each takes
N = M·T/τ steps, sends K = ⌈p·d⌉ coordinates, and takes Q = ζ/τ more until the average is there; a blocking worker waits
instead. So the rounds of all merges last equally long. Selection and merges are those of the runs. Measured is the
average of the live models on the training data. The paper has no tables: its values were read off its figures, to about
0.003, by https://github.com/nnvt/asynchronous-training. There is no target.

Overwriting loses most in the rounds that carry the bias.

    python benchmarks/papers/paper.py --data-dir DIR      twenty seeds, a quarter of an hour
    … --seeds 0 --output FILE                         one, half a minute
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
from loscar.tasks.base import ArrayDataset
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.methods.merge import MergeKind, merge
from loscar_core.selection.selectors import SelectionKind, select

BATCH = 256
MERGES = ("blocking", "overwrite", "delay-corrected")
Shown = tuple[float | None, float | None, float | None]
"""What the paper shows for each of `MERGES`, as far as it is known."""


@dataclass(frozen=True, slots=True)
class Setting:
    """One experiment.

    Attributes:
        budget: M.
        delay: ζ, in units of time.
        paper: by (measure, round).
        density: p.
        step_times: τ.
        data: how the workers share the training data.
    """

    budget: int
    delay: int
    paper: Mapping[tuple[str, int], Shown]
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
UNEQUAL = {("loss", 1): (None, 0.485, 0.476), ("loss", 20): (None, 0.326, 0.326)}
STRESS = {("accuracy", 1): (0.665, 0.776, 0.760), ("accuracy", 40): (0.791, 0.778, 0.742)}
FIGURES = {
    "main": [Setting(3, 6, MAIN)],
    "merge": [
        Setting(8, 6, LONG_COMPUTE),
        Setting(2, 24, LONG_DELAY),
        Setting(2, 20, UNEQUAL, step_times=(1, 2, 10, 20)),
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
    """What the workers train."""

    start: Tensor
    """Everybody's first model, (d,)."""

    def train(self, model: Tensor, worker: int, steps: int) -> None:
        """Take steps with the worker's next batches, in place."""

    def measure(self, model: Tensor) -> dict[str, float]: ...


class Adult:
    """Logistic regression on `standardised` a9a.

    Args:
        first: the model before training, (d,).
    """

    def __init__(self, data: ArrayDataset, first: Tensor, setting: Setting, seed: int) -> None:
        self.data, self.start, self.lr = data, first, setting.lr
        workers = len(setting.step_times)
        shares = [partition(data.targets.numpy(), setting.data, workers, slot, seed) for slot in range(workers)]
        self.batches = [BatchIterator(data, share, BATCH, seed=seed, slot=slot) for slot, share in enumerate(shares)]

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


def standardised(data: ArrayDataset) -> ArrayDataset:
    """Nine tenths of the rows (the paper keeps the others for validation), with a last column of ones for the bias."""
    rows = np.random.default_rng(0).permutation(len(data))[len(data) // 10 :]
    inputs, targets = data.take(torch.from_numpy(rows))
    spread = inputs.std(0)
    inputs = (inputs - inputs.mean(0)) / torch.where(spread > 0, spread, 1.0)
    return ArrayDataset(torch.cat([inputs, torch.ones(len(inputs), 1)], 1), targets)


def gradient(model: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
    """Of the mean logistic loss."""
    return (torch.sigmoid(inputs @ model) - targets) @ inputs / len(targets)


def run(problem: Problem, setting: Setting, way: str, seed: int) -> Iterator[dict[str, float]]:
    """What is measured at the start and after each round; `way` is one of `MERGES`."""
    kind = MergeKind.DELAY_CORRECTED if way == "blocking" else MergeKind(way)
    period = math.lcm(*setting.step_times)
    live = problem.start.repeat(len(setting.step_times), 1)
    anchor = problem.start.clone()
    count = math.ceil(setting.density * len(anchor))
    yield problem.measure(live.mean(0))
    for number in range(1, setting.rounds + 1):
        for worker, step_time in enumerate(setting.step_times):
            problem.train(live[worker], worker, setting.budget * period // step_time)
        chosen = torch.from_numpy(select(SelectionKind.RANDOM, seed, number, len(anchor), count))
        before = anchor[chosen]
        sent = live[:, chosen] - before
        if way != "blocking":
            for worker, step_time in enumerate(setting.step_times):
                problem.train(live[worker], worker, setting.delay // step_time)
        anchor[chosen] = before + sent.mean(0)
        for mine, own in zip(live, sent, strict=True):
            merged = merge(kind, before.numpy(), anchor[chosen].numpy(), own.numpy())
            mine[chosen] = torch.from_numpy(merged(mine[chosen].numpy()))
        yield problem.measure(live.mean(0))


def rows_of(setting: Setting, runs: Mapping[str, Sequence[Sequence[Mapping[str, float]]]]) -> list[list[str]]:
    """The table's rows of a setting; `runs` has, by merge and seed, what was measured after each round."""
    rows = []
    for (measure, number), shown in setting.paper.items():
        found = {way: [run[number][measure] for run in runs[way]] for way in MERGES}
        cells = [
            _bench.spread(found[way]) + ("" if value is None else f" ({value:.3f})")
            for way, value in zip(MERGES, shown, strict=True)
        ]
        sign = -1 if measure == "accuracy" else 1
        ahead = sum(sign * a < sign * b for a, b in zip(found["delay-corrected"], found["overwrite"], strict=True))
        rows.append([str(setting), f"{measure}, round {number}", *cells, f"{ahead} of {len(runs[MERGES[0]])}"])
    return rows


HEADINGS = ["setting", "measured", "blocking", "overwriting", "corrected", "corrected ahead"]


def main() -> int:
    parser = _simulated.parser(__doc__, seeds=",".join(map(str, range(20))))
    parser.add_argument("--only", choices=FIGURES, help="only this part")
    arguments = parser.parse_args()
    seeds = _bench.seeds_of(arguments)
    task = _simulated.task_of("a9a", arguments)
    data = standardised(task.train)
    first = {seed: parameters_to_vector(task.make_model(seed).parameters()).detach() for seed in seeds}
    tables, curves = {}, {}
    for name in [arguments.only] if arguments.only else FIGURES:
        rows = []
        for setting in FIGURES[name]:
            runs = {
                way: [list(run(Adult(data, first[seed], setting, seed), setting, way, seed)) for seed in seeds]
                for way in MERGES
            }
            rows += rows_of(setting, runs)
            curves[str(setting)] = {
                way: [round(fmean(at["loss"] for at in after), 4) for after in zip(*mine, strict=True)]
                for way, mine in runs.items()
            }
        tables[name] = {"headings": HEADINGS, "rows": rows}
        print(f"{name}\n{_bench.table(HEADINGS, rows)}\n", file=sys.stderr, flush=True)
    result = {"seeds": seeds, "tables": tables, "mean_loss": curves}
    every = [row for shown in tables.values() for row in shown["rows"]]
    return _bench.finish("paper", arguments, result, HEADINGS, every)


if __name__ == "__main__":
    sys.exit(main())
