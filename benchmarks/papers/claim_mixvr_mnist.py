"""Local MixVR on a network: accuracy on MNIST after so many rounds, with the same number of samples for all.

A two-layer convolutional network, four workers, batches of 4. 32,000 training images are seen once in each run, in 8,
32 or 128 rounds. Local MixVR (α = 0.1, β = 0.1, and γ = 0.95 as in the paper's experiments; the direction of γ is not
sourced, so 0.05 is tried as well) and Local SGD are simulated runs of this project's methods; minibatch SGD and its
accelerated form (Nesterov's, momentum (r − 1)/(r + 2)) take one step a round, with all its samples. All choose their
learning rate from the same grid by the first seed. There is no target: the table shows which of them needs few rounds.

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
ROUNDS = (8, 32, 128)
SHARE = 0.1
GRID = (0.01, 0.05, 0.1)
METHODS = ("mixvr, γ = 0.95", "mixvr, γ = 0.05", "local-sgd", "minibatch", "accelerated minibatch")
CHUNK = 500


def accuracy(task: Task, method: str, rounds: int, rate: float, seed: int) -> float:
    """Of one run's last average, on the test images; 0 where it diverged."""
    try:
        return trained(task, method, rounds, rate, seed)
    except NonFiniteError:
        return 0.0


def trained(task: Task, method: str, rounds: int, rate: float, seed: int) -> float:
    task.configure(lr=rate, batch_size=BATCH)
    budget = SAMPLES // (WORKERS * BATCH * rounds)
    if method == "local-sgd":
        found = _simulated.simulate_method(task, method, workers=WORKERS, rounds=rounds, seed=seed, local_steps=budget)
        return _simulated.average(task, found, False)[1]
    if method.startswith("mixvr"):
        text = f"mixvr:budget={budget},sync_fraction={SHARE},schedule=fixed,beta=0.1,gamma={method.rpartition(' ')[2]}"
        found = _simulated.simulate_method(task, text, workers=WORKERS, rounds=rounds, seed=seed)
        return _simulated.average(task, found, False)[1]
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
    """The mean gradient of these samples, in pieces that fit into the caches."""
    parameters = list(model.parameters())
    total = [torch.zeros_like(p) for p in parameters]
    for some in chosen.split(CHUNK):
        found = torch.autograd.grad(task.loss(model, task.train.take(some)), parameters)
        for t, g in zip(total, found, strict=True):
            t.add_(g, alpha=len(some) / len(chosen))
    return total


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.seeds_of(arguments)
    whole = _simulated.task_of("mnist", arguments)
    whole.momentum = 0.0  # plain steps for Local SGD, as for the others
    data = whole.train
    chosen = torch.from_numpy(np.random.default_rng(0).permutation(len(data))[:SAMPLES])
    whole.train = ArrayDataset(data.inputs[chosen], data.targets[chosen], data.transform)
    runs: list[dict[str, Any]] = []
    for rounds in ROUNDS:
        for method in METHODS:
            tried = {g: accuracy(whole, method, rounds, g, seeds[0]) for g in GRID}
            rate = max(tried, key=lambda g: tried[g])
            more = [accuracy(whole, method, rounds, rate, seed) for seed in seeds[1:]]
            runs.append({"rounds": rounds, "method": method, "lr": rate, "accuracy": [tried[rate], *more]})
            runs[-1]["tried"] = {str(g): a for g, a in tried.items()}
            print(runs[-1], file=sys.stderr, flush=True)
    rows = []
    for method in METHODS:
        mine = [r for r in runs if r["method"] == method]
        rows.append((method, *(_bench.spread([100 * a for a in r["accuracy"]], 2) for r in mine)))
    headings = ("accuracy, %", *(f"{rounds} rounds" for rounds in ROUNDS))
    return _bench.finish("claim_mixvr_mnist", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
