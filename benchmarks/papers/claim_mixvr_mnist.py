"""Measure the MNIST accuracy of Local MixVR by number of rounds, at an equal number of samples.

Four workers train a two-layer CNN with batch size 4. Each run makes one pass over 32,000 images in 8, 32 or 128
rounds. Local MixVR uses α = 0.1, β = 0.1 and γ = 0.95, as in the paper's experiments. We have no source for the
direction of γ, so 0.05 is tried too. MixVR and Local SGD run in LOSCAR's simulator. Minibatch SGD and its
Nesterov-accelerated form (momentum (r − 1)/(r + 2)) take one step per round on all of its samples. All learning
rates are tuned on the same grid with the first seed. There is no target.

    python benchmarks/papers/claim_mixvr_mnist.py      about fifteen minutes
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks import _bench, _simulated
from loscar.tasks.base import ArrayDataset, Task
from loscar_core.errors import NonFiniteError

WORKERS, BATCH, SAMPLES = 4, 4, 32_000
SYNC_FRACTION = 0.1
GRID = (0.01, 0.05, 0.1)
METHODS = ("mixvr, γ = 0.95", "mixvr, γ = 0.05", "local-sgd", "minibatch", "accelerated minibatch")
CHUNK = 500


def accuracy(task: Task, method: str, rounds: int, rate: float, seed: int) -> float:
    """Return the test accuracy of a run's last average, or 0 if the run diverged."""
    try:
        return train(task, method, rounds, rate, seed)
    except NonFiniteError:
        return 0.0


def train(task: Task, method: str, rounds: int, rate: float, seed: int) -> float:
    task.configure(lr=rate, batch_size=BATCH)
    budget = SAMPLES // (WORKERS * BATCH * rounds)
    if method == "local-sgd":
        result = _simulated.simulate_method(task, method, workers=WORKERS, rounds=rounds, seed=seed, local_steps=budget)
        return _simulated.evaluate_average(task, result).accuracy
    if method.startswith("mixvr"):
        gamma = method.rpartition(" ")[2]
        text = f"mixvr:budget={budget},sync_fraction={SYNC_FRACTION},schedule=fixed,beta=0.1,gamma={gamma}"
        result = _simulated.simulate_method(task, text, workers=WORKERS, rounds=2 * rounds, seed=seed)
        return _simulated.evaluate_average(task, result).accuracy
    return minibatch(task, rounds, rate, seed, accelerated=method.startswith("accelerated"))


def minibatch(task: Task, rounds: int, rate: float, seed: int, *, accelerated: bool) -> float:
    model = task.make_model(seed)
    parameters = list(model.parameters())
    before = [p.detach().clone() for p in parameters]
    order = torch.from_numpy(np.random.default_rng(seed).permutation(len(task.train))[:SAMPLES])
    size = SAMPLES // rounds
    for r in range(rounds):
        last = [p.detach().clone() for p in parameters]
        if accelerated:
            with torch.no_grad():
                for p, old in zip(parameters, before, strict=True):
                    p.add_(p - old, alpha=r / (r + 3))
        gradient = gradients(task, model, order[r * size : (r + 1) * size])
        with torch.no_grad():
            for p, g in zip(parameters, gradient, strict=True):
                p.sub_(g, alpha=rate)
        before = last
    return task.evaluate(model).accuracy


def gradients(task: Task, model: torch.nn.Module, chosen: Tensor) -> list[Tensor]:
    """Return the mean gradient of the chosen samples, computed in chunks that fit into the CPU caches."""
    parameters = list(model.parameters())
    total = [torch.zeros_like(p) for p in parameters]
    for chunk in chosen.split(CHUNK):
        grads = torch.autograd.grad(task.loss(model, task.train.take(chunk)), parameters)
        for t, g in zip(total, grads, strict=True):
            t.add_(g, alpha=len(chunk) / len(chosen))
    return total


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--rounds", type=int, nargs="+", default=[8, 32, 128], help="default: %(default)s")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    task = _simulated.make_task("mnist", arguments)
    task.momentum = 0.0  # Local SGD uses plain SGD, like the other methods.
    data = task.train
    chosen = torch.from_numpy(np.random.default_rng(0).permutation(len(data))[:SAMPLES])
    task.train = ArrayDataset(data.inputs[chosen], data.targets[chosen], data.transform)
    runs: list[dict[str, Any]] = []
    for rounds in arguments.rounds:
        for method in METHODS:
            grid_accuracies = {g: accuracy(task, method, rounds, g, seeds[0]) for g in GRID}
            rate = max(grid_accuracies, key=lambda g: grid_accuracies[g])
            other_seeds = [accuracy(task, method, rounds, rate, seed) for seed in seeds[1:]]
            runs.append(
                {"rounds": rounds, "method": method, "lr": rate, "accuracy": [grid_accuracies[rate], *other_seeds]}
            )
            runs[-1]["tried"] = {str(g): a for g, a in grid_accuracies.items()}
            print(runs[-1], file=sys.stderr, flush=True)
    rows = []
    for method in METHODS:
        method_runs = [r for r in runs if r["method"] == method]
        rows.append((method, *(_bench.spread([100 * a for a in r["accuracy"]], 2) for r in method_runs)))
    headings = ("accuracy, %", *(f"{rounds} rounds" for rounds in arguments.rounds))
    return _bench.finish("claim_mixvr_mnist", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
