"""Test the central claim of Local MixVR (arXiv 2606.01128): its number of rounds need not grow with the samples.

Four workers synchronize 16 times during one pass of logistic regression over N samples, which are drawn from a9a or
from a synthetic population. The table divides each method's excess loss on that population by the excess loss of one
sequential pass over all N samples. The claim holds if MixVR's ratio stays constant while the baselines' ratios grow.

MixVR has the schedules of its theorem, and runs in the simulator. The baselines are implemented here. Sequential SGD
returns the mean of the second half of its iterates, and Local SGD is shown with and without such a mean of its rounds.
Each method gets its best of 19 learning rates. All populations, seeds and rates train side by side in one tensor.

    python benchmarks/papers/claim_mixvr.py --data-dir DIR      about five minutes
"""

from __future__ import annotations

import sys
from functools import reduce
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import _bench, _simulated
from loscar_core.methods.mixvr import MixVr, MixVrSchedule
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.tasks import ArrayDataset, Task, load_task
from loscar_lab.tasks.base import Batch

WORKERS, ROUNDS, NUM_SEEDS = 4, 16, 5
POPULATIONS = "Synthetic", "a9a"
SYNTHETIC_FEATURES = 50
RATES = 2.0 ** torch.arange(-11.0, 8.0)[:, None]


def load_populations(data_dir: Path | None) -> Tensor:
    """Return the features times the labels of ±1, with shape (populations, rows, features)."""
    a9a = load_task("a9a", data_dir).train
    real = functional.pad(a9a.inputs, (0, 1), value=1.0) * (2 * a9a.targets[:, None] - 1)
    generator = np.random.default_rng(1)
    rows = generator.normal(size=(len(real), SYNTHETIC_FEATURES)) * np.geomspace(1.0, 0.02, SYNTHETIC_FEATURES) ** 0.5
    labels = np.sign(rows @ generator.normal(size=SYNTHETIC_FEATURES) + generator.logistic(size=len(rows)))
    synthetic = torch.from_numpy(rows * labels[:, None]).float()
    return torch.stack([functional.pad(synthetic, (0, real.shape[1] - SYNTHETIC_FEATURES)), real])


class Regression(Task):
    """Weights have the shape (populations, seeds, rates, features), and a sample is a row's index for each seed."""

    def __init__(self, data_dir: Path | None, num_samples: int) -> None:
        self.rows = load_populations(data_dir)
        self.shape = len(POPULATIONS), NUM_SEEDS, len(RATES), self.rows.shape[-1]
        samples = torch.randint(self.rows.shape[1], (num_samples, NUM_SEEDS), generator=torch.manual_seed(0))
        data = ArrayDataset(samples, torch.zeros(num_samples))
        super().__init__("regression", data, data, batch_size=1, lr=1.0)

    def build_model(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(self.shape)])

    def loss(self, model: Any, batch: Batch) -> Tensor:
        return (RATES * functional.softplus(-model[0] @ self.rows[:, batch[0].T].mT)).sum()

    def descend(self, weights: Tensor, samples: Tensor) -> Tensor:
        """Return the weights after one step on a batch."""
        rows = self.rows[:, samples.T]
        return weights + (RATES / len(samples) * torch.sigmoid(-(weights @ rows.mT))) @ rows


def population_loss(rows: Tensor, weights: Tensor) -> Tensor:
    return functional.softplus(-weights.double() @ rows.double().T).mean(-1)


def minimum_loss(rows: Tensor) -> Tensor:
    """Minimize by Newton's method. The damping allows for features that depend on each other."""
    rows, weights = rows.double(), torch.zeros(rows.shape[1], dtype=torch.float64)
    for _ in range(15):
        errors = torch.sigmoid(-rows @ weights)
        hessian = (rows.T * errors * (1 - errors)) @ rows + 1e-6 * torch.eye(len(weights))
        weights += torch.linalg.solve(hessian, rows.T @ errors)
    return population_loss(rows, weights)


def mixvr(task: Regression) -> dict[str, Tensor]:
    method = MixVr(budget=len(task.train) // (WORKERS * ROUNDS), schedule=MixVrSchedule.THEORY)
    task.configure(lr=1 / (ROUNDS * (method.local_steps + 1)))  # Its steps grow, so a rate is that of its last step.
    plan = _simulated.plan_method(task, method.to_spec(), workers=WORKERS, rounds=2 * ROUNDS, seed=0)
    model = _simulated.load_average(task, Simulation(plan).run().vectors)
    return {"Local MixVR": next(model.parameters()).detach()}


def local_sgd(task: Regression) -> dict[str, Tensor]:
    averages = [torch.zeros(task.shape)]
    for shards in task.train.inputs.view(ROUNDS, WORKERS, -1, 1, NUM_SEEDS):
        averages.append(torch.stack([reduce(task.descend, shard, averages[-1]) for shard in shards]).mean(0))
    return {"Local SGD": averages[-1], "Local SGD, mean of rounds": torch.stack(averages[-ROUNDS // 2 :]).mean(0)}


def minibatch(task: Regression) -> dict[str, Tensor]:
    plain = accelerated = previous = torch.zeros(task.shape)
    for number, batch in enumerate(task.train.inputs.chunk(ROUNDS)):
        plain = task.descend(plain, batch)
        lookahead = accelerated + number / (number + 3) * (accelerated - previous)
        previous, accelerated = accelerated, task.descend(lookahead, batch)
    return {"Minibatch SGD": plain, "Accelerated minibatch SGD": accelerated}


def sequential(task: Regression) -> dict[str, Tensor]:
    first, second = task.train.inputs[:, None].chunk(2)
    weights, total = reduce(task.descend, first, torch.zeros(task.shape)), torch.zeros(task.shape).double()
    for sample in second:
        weights = task.descend(weights, sample)
        total += weights
    return {"Sequential": total / len(second)}


TRAINERS = {function.__name__: function for function in (mixvr, local_sgd, minibatch, sequential)}


def train(data_dir: Path | None, trainer: str, num_samples: int) -> list[dict[str, Any]]:
    """Return the best rate and its excess loss for each seed, by method and population."""
    task, runs = Regression(data_dir, num_samples), []
    for method, all_weights in TRAINERS[trainer](task).items():
        for data, rows, weights in zip(POPULATIONS, task.rows, all_weights, strict=True):
            excess = population_loss(rows, weights) - minimum_loss(rows)
            best = excess.mean(0).argmin()
            case = {"data": data, "method": method, "samples": num_samples}
            runs.append(case | {"rate": RATES[best].item(), "excess": excess[:, best].tolist()})
    return runs


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="")
    parser.add_argument("--exponents", type=int, nargs="+", default=[12, 14, 16, 18], help="log2 of N: %(default)s")
    arguments = parser.parse_args()
    sizes = [2**exponent for exponent in sorted(arguments.exponents)]
    runs = [
        run for part in _simulated.run_cases(train, list(product(TRAINERS, sizes[::-1])), arguments) for run in part
    ]
    excess = {(run["data"], run["method"], run["samples"]): np.mean(run["excess"]) for run in runs}
    methods = dict.fromkeys(run["method"] for run in runs if run["method"] != "Sequential")
    ratios = {
        data: {method: [excess[data, method, n] / excess[data, "Sequential", n] for n in sizes] for method in methods}
        for data in POPULATIONS
    }
    rows = [[data, method, *(f"{r:.2f}" for r in ratios[data][method])] for data, method in product(ratios, methods)]
    headings = ["Data", "Method", *(f"N = {size:,}" for size in sizes)]
    return _bench.finish("claim_mixvr", arguments, {"samples": sizes, "ratios": ratios, "runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
