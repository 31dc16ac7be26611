"""Measure the excess loss of Local MixVR on single-pass logistic regression, by number of rounds.

N = 16,384 samples are drawn from a population (the a9a training set, or 32,768 synthetic rows) and split among M
workers. Each worker uses K = N/(MR) samples in each of R rounds. The excess loss is the population loss minus its
minimum. Local MixVR uses α = 0.1 and the theoretical schedules. Local SGD takes K single-sample steps per round and
is evaluated twice, with separately tuned learning rates: at its last average, and at the mean of its R averages.
Minibatch SGD and its Nesterov-accelerated form (momentum (r − 1)/(r + 2)) take one step on M·K samples per round.
All learning rates are tuned on the same grid with the first seed. MixVR takes steps of η t, so its grid value is the
size of the last step. MixVR and Local SGD run in LOSCAR's simulator; the minibatch baselines are implemented here.
For MixVR, R counts synchronizations, each of which takes two of LOSCAR's rounds.

Target: for R ≥ M, the excess loss of MixVR is at least 1.5 times lower than that of Local SGD's last average. The
table also shows the ratio to the better of the two Local SGD results.

    python benchmarks/papers/claim_mixvr.py      about half an hour
    python benchmarks/papers/claim_mixvr.py --workers 4 --rounds 16      two of the twelve cases
"""

from __future__ import annotations

import argparse
import statistics
import sys
from itertools import product
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import _bench, _simulated
from loscar.tasks.base import ArrayDataset, Evaluation, Task

SAMPLES = 16_384
WORKERS = (4, 16)
ROUNDS = (4, 16, 64)
SYNC_FRACTION = 0.1
GRID = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
TARGET = 1.5
POPULATION = 32_768
FEATURES = 50
METHODS = ("mixvr", "local-sgd", "local-sgd, mean", "minibatch", "accelerated minibatch")
Rows = NDArray[np.float32]


class Convex(Task):
    """Unregularized logistic regression on samples from a population, starting from zero weights.

    Args:
        inputs: Feature rows of the population.
        targets: Labels of the population, 0 or 1.
        seed: Seed for drawing the samples.
    """

    def __init__(self, inputs: Rows, targets: Rows, seed: int) -> None:
        self.population = torch.from_numpy(inputs), torch.from_numpy(targets)
        chosen = torch.from_numpy(np.random.default_rng(seed).integers(len(inputs), size=SAMPLES))
        data = ArrayDataset(self.population[0][chosen], self.population[1][chosen])
        super().__init__("convex", data, data, batch_size=1, lr=0.1)
        self.seen: list[Tensor] = []

    def build_model(self) -> nn.Module:
        model = nn.Linear(self.population[0].shape[1], 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return functional.binary_cross_entropy_with_logits(model(batch[0]).squeeze(-1), batch[1])

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """Record the average of this round instead of evaluating it, for `local_sgd_mean`."""
        self.seen.append(next(model.parameters()).detach().flatten().clone())
        return Evaluation(0.0, 0.0)

    @torch.no_grad()
    def value(self, weights: Tensor) -> float:
        """Return the population loss at `weights`."""
        rows, labels = self.population
        return float(functional.binary_cross_entropy_with_logits((rows.double() @ weights.double()), labels.double()))

    def min_loss(self) -> float:
        """Return the minimum of the population loss, computed by L-BFGS in float64."""
        rows, labels = (t.double() for t in self.population)
        weights = torch.zeros(rows.shape[1], dtype=torch.float64, requires_grad=True)
        solver = torch.optim.LBFGS([weights], max_iter=2000, tolerance_grad=1e-10, line_search_fn="strong_wolfe")

        def closure() -> Tensor:
            solver.zero_grad()
            loss = functional.binary_cross_entropy_with_logits(rows @ weights, labels)
            loss.backward()  # type: ignore[no-untyped-call]
            return loss

        solver.step(closure)
        return float(closure().detach())


def synthetic() -> tuple[Rows, Rows]:
    """Return features with variances from 1 down to 0.02, and labels drawn from a logistic model."""
    rng = np.random.default_rng(1)
    rows = rng.normal(size=(POPULATION, FEATURES)) * np.sqrt(np.geomspace(1.0, 0.02, FEATURES))
    truth = rng.normal(size=FEATURES)
    labels = rng.random(POPULATION) < 1 / (1 + np.exp(-rows @ truth))
    return rows.astype(np.float32), labels.astype(np.float32)


def a9a(arguments: argparse.Namespace) -> tuple[Rows, Rows]:
    """Return the a9a training set with a column of ones for the bias."""
    data = _simulated.make_task("a9a", arguments).train
    rows = data.inputs.numpy()
    return np.concatenate([rows, np.ones((len(rows), 1), np.float32)], axis=1), data.targets.numpy()


def excess(
    method: str, population: tuple[Rows, Rows], min_loss: float, workers: int, rounds: int, rate: float, seed: int
) -> float:
    """Return the excess loss of one run, or infinity if it diverged."""
    task = Convex(*population, seed)
    with np.errstate(all="ignore"):
        loss = task.value(_TRAINERS[method](task, workers, rounds, rate, seed)) - min_loss
    return loss if np.isfinite(loss) else float("inf")


def mixvr(task: Convex, workers: int, rounds: int, rate: float, seed: int) -> Tensor:
    budget = SAMPLES // (workers * rounds)
    method = f"mixvr:budget={budget},sync_fraction={SYNC_FRACTION},schedule=theory"
    local = budget - int(np.ceil(SYNC_FRACTION * budget - 1e-9))
    task.configure(lr=rate / (rounds * (local + 1)))
    result = _simulated.simulate_method(task, method, workers=workers, rounds=2 * rounds, seed=seed)
    return torch.from_numpy(np.mean(result.vectors, axis=0, dtype=np.float64)[: task.population[0].shape[1]])


def local_sgd(task: Convex, workers: int, rounds: int, rate: float, seed: int) -> Tensor:
    task.configure(lr=rate)
    steps = SAMPLES // (workers * rounds)
    _simulated.simulate_method(
        task, "local-sgd", workers=workers, rounds=rounds, seed=seed, eval_every=1, local_steps=steps
    )
    assert len(task.seen) == rounds
    return task.seen[-1]


def local_sgd_mean(task: Convex, workers: int, rounds: int, rate: float, seed: int) -> Tensor:
    local_sgd(task, workers, rounds, rate, seed)
    return torch.stack(task.seen).double().mean(0)


def minibatch(task: Convex, workers: int, rounds: int, rate: float, seed: int, *, accelerated: bool = False) -> Tensor:
    rows, labels = task.train.inputs.double(), task.train.targets.double()
    weights = torch.zeros(rows.shape[1], dtype=torch.float64)
    before, size = weights.clone(), SAMPLES // rounds
    for r in range(rounds):
        lookahead = weights + (r / (r + 3) * (weights - before) if accelerated else 0.0)
        x, y = rows[r * size : (r + 1) * size], labels[r * size : (r + 1) * size]
        gradient = x.T @ (torch.sigmoid(x @ lookahead) - y) / size
        before, weights = weights, lookahead - rate * gradient
    return weights


def accelerated(task: Convex, workers: int, rounds: int, rate: float, seed: int) -> Tensor:
    return minibatch(task, workers, rounds, rate, seed, accelerated=True)


_TRAINERS = {
    "mixvr": mixvr,
    "local-sgd": local_sgd,
    "local-sgd, mean": local_sgd_mean,
    "minibatch": minibatch,
    "accelerated minibatch": accelerated,
}


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--workers", type=int, nargs="+", choices=WORKERS, default=WORKERS, help="values of M")
    parser.add_argument("--rounds", type=int, nargs="+", choices=ROUNDS, default=ROUNDS, help="values of R")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    runs: list[dict[str, Any]] = []
    for name, population in (("synthetic", synthetic()), ("a9a", a9a(arguments))):
        min_loss = Convex(*population, 0).min_loss()
        for workers, rounds, method in product(arguments.workers, arguments.rounds, METHODS):
            grid_losses = {g: excess(method, population, min_loss, workers, rounds, g, seeds[0]) for g in GRID}
            rate = min(grid_losses, key=lambda g: grid_losses[g])
            other_seeds = [excess(method, population, min_loss, workers, rounds, rate, seed) for seed in seeds[1:]]
            runs.append({"data": name, "workers": workers, "rounds": rounds, "method": method, "lr": rate})
            runs[-1] |= {
                "excess": [grid_losses[rate], *other_seeds],
                "tried": {str(g): e for g, e in grid_losses.items()},
            }
            print(runs[-1], file=sys.stderr, flush=True)
    return report(arguments, runs)


def report(arguments: argparse.Namespace, runs: list[dict[str, Any]]) -> int:
    def excess_losses(data: str, workers: int, rounds: int, method: str) -> list[float]:
        keys = (data, workers, rounds, method)
        [selected] = [r for r in runs if (r["data"], r["workers"], r["rounds"], r["method"]) == keys]
        return [1e3 * e for e in selected["excess"]]

    rows, ratios = [], []
    for data, workers, rounds in product(("synthetic", "a9a"), arguments.workers, arguments.rounds):
        selected = [excess_losses(data, workers, rounds, method) for method in METHODS]
        ours, last, mean = map(statistics.fmean, selected[:3])
        if rounds >= workers:
            ratios.append(last / ours)
        cells = [_bench.spread(values, 1) for values in selected]
        rows.append((data, workers, rounds, *cells, f"{last / ours:.2f}", f"{min(last, mean) / ours:.2f}"))
    headings = ("data", "M", "R", *METHODS, "local-sgd / mixvr", "better one / mixvr")
    targets = [_bench.Target("ratio", min(ratios), "at least", TARGET)] if ratios else []
    return _bench.finish("claim_mixvr", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
