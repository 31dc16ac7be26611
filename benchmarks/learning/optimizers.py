"""Test, for many optimizers, whether two workers with different data learn as much as one process with all data.

Each worker sees only half of the input features, and each weight is averaged every 20 steps. Some optimizers keep
shadow weights and pull the model back toward them. Unless the shadow weights follow every merge, a worker forgets
what the other worker has learned. The test loss is relative to that of a constant predictor. Target for optimizers
with shadow weights: the workers' loss is at most 5 % above that of one process after the same number of steps.

    pip install schedulefree pytorch-optimizer dadaptation prodigyopt
    python benchmarks/learning/optimizers.py                     five minutes
    python benchmarks/learning/optimizers.py --only MADGRAD
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn

import loscar
from benchmarks import _bench

INPUTS, OUTPUTS, BATCH, STEPS = 20, 8, 64, 1500
SCHEDULE_OPTIONS = "--density 0.5 --local-steps 7 --overlap-steps 3"
"""A fixed schedule, so that the result does not depend on the load of this machine."""
TARGET = 1.05
FROM_TORCH: dict[str, dict[str, Any]] = {
    "SGD": {"lr": 0.05, "momentum": 0.9},
    "AdamW": {"lr": 3e-3},
    "Adagrad": {"lr": 0.03},
    "RMSprop": {"lr": 1e-3},
    "Adamax": {"lr": 3e-3},
    "NAdam": {"lr": 3e-3},
    "RAdam": {"lr": 3e-3},
    "Adafactor": {"lr": 0.01},
    "LBFGS": {"lr": 0.3, "max_iter": 4, "line_search_fn": "strong_wolfe"},
}
FROM_PYTORCH_OPTIMIZER: dict[str, dict[str, Any]] = {
    "MADGRAD": {"lr": 3e-3},
    "Lion": {"lr": 3e-4},
    "Lamb": {"lr": 0.01},
    "AdaBelief": {"lr": 3e-3},
    "AdamP": {"lr": 3e-3},
    "Adan": {"lr": 3e-3},
    "Ranger": {"lr": 3e-3},
    "Ranger21": {"lr": 3e-3, "num_iterations": STEPS},
    "SOAP": {"lr": 3e-3},
    "StableAdamW": {"lr": 3e-3},
}
WITH_SHADOW_WEIGHTS = {"MADGRAD", "Lookahead of AdamW", "Schedule-Free AdamW", "Schedule-Free SGD"} | {
    "D-Adaptation AdaGrad",
    "D-Adaptation SGD",
}
FACTORIES: dict[str, Callable[[nn.Module], torch.optim.Optimizer]] = {}


def _make_optimizer(module: str, name: str, options: dict[str, Any], net: nn.Module) -> torch.optim.Optimizer:
    optimizer: torch.optim.Optimizer = getattr(import_module(module), name)(net.parameters(), **options)
    return optimizer


for _name, _options in FROM_TORCH.items():
    FACTORIES[_name] = partial(_make_optimizer, "torch.optim", _name, _options)
for _name, _options in FROM_PYTORCH_OPTIMIZER.items():
    FACTORIES[_name] = partial(_make_optimizer, "pytorch_optimizer", _name, _options)
FACTORIES["Lookahead of AdamW"] = lambda net: import_module("pytorch_optimizer").Lookahead(FACTORIES["AdamW"](net))
FACTORIES["Schedule-Free AdamW"] = partial(_make_optimizer, "schedulefree", "AdamWScheduleFree", {"lr": 3e-3})
FACTORIES["Schedule-Free SGD"] = partial(_make_optimizer, "schedulefree", "SGDScheduleFree", {"lr": 1.0})
FACTORIES["D-Adaptation AdaGrad"] = partial(_make_optimizer, "dadaptation", "DAdaptAdaGrad", {"lr": 1.0})
FACTORIES["D-Adaptation SGD"] = partial(_make_optimizer, "dadaptation", "DAdaptSGD", {"lr": 1.0})
FACTORIES["Prodigy"] = partial(_make_optimizer, "prodigyopt", "Prodigy", {})


def batch(half: int | None, generator: torch.Generator, size: int = BATCH) -> tuple[Tensor, Tensor]:
    """Return a batch in which only the given half of the features is nonzero. With None, the halves alternate."""
    x = torch.randn(size, INPUTS, generator=generator)
    halves = torch.arange(size) % 2 if half is None else torch.full((size,), half)
    x *= (torch.arange(INPUTS) * 2 // INPUTS)[None] == halves[:, None]
    teacher = torch.randn(INPUTS, OUTPUTS, generator=torch.Generator().manual_seed(9)) / 3
    return x, (x @ teacher).sin()


def train(factory: Callable[[nn.Module], torch.optim.Optimizer], half: int | None, server: str | None) -> float:
    """Train one worker, or one process on all data, and return the test loss relative to a constant predictor."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(INPUTS, 64), nn.ReLU(), nn.Linear(64, OUTPUTS))
    optimizer, generator = factory(net), torch.Generator().manual_seed(half or 0)
    switch = {name: getattr(optimizer, name, lambda: None) for name in ("train", "eval")}  # For Schedule-Free.
    switch["train"]()
    session = None if server is None else loscar.join(server, net, name=f"half {half}", optimizer=optimizer)
    for step in count():
        if step == STEPS if session is None else session.finished:
            break
        x, y = batch(half, generator)

        def loss(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            value = nn.functional.mse_loss(net(x), y)
            value.backward()  # type: ignore[no-untyped-call]
            return value

        if isinstance(optimizer, torch.optim.LBFGS):
            optimizer.step(loss)  # type: ignore[arg-type]
        else:
            loss()
            optimizer.step()
    switch["eval"]()
    if session is not None:
        session.close()
    x, y = batch(None, torch.Generator().manual_seed(1234), 4000)
    with torch.no_grad():
        return float((net(x) - y).square().mean() / y.var(correction=0))


def train_two_workers(factory: Callable[[nn.Module], torch.optim.Optimizer]) -> list[float]:
    """Train two workers with a server, and return their test losses."""
    options = [
        "--listen",
        "127.0.0.1:0",
        "--json",
        "--min-workers",
        "2",
        "--max-steps",
        str(STEPS),
        "--log-level",
        "error",
    ]
    options += SCHEDULE_OPTIONS.split()
    with subprocess.Popen(_bench.loscar(["server", *options]), stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            address = json.loads(server.stdout.readline())["listening"]
            with ThreadPoolExecutor(2) as pool:
                return list(pool.map(lambda half: train(factory, half, address), range(2)))
        finally:
            server.kill()


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--only", help="run only this optimizer")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows, ratios, same = [], [0.0], True
    for name, factory in FACTORIES.items():
        if options.only in (None, name):
            alone, both = train(factory, None, None), train_two_workers(factory)
            ratio = statistics.fmean(both) / alone
            ratios += [ratio] * (name in WITH_SHADOW_WEIGHTS)
            same &= both[0] == both[1]
            has_shadow_weights = "yes" if name in WITH_SHADOW_WEIGHTS else ""
            rows.append([name, has_shadow_weights, f"{alone:.3f}", f"{statistics.fmean(both):.3f}", f"{ratio:.2f}"])
            print(*rows[-1], file=sys.stderr, flush=True)
    headings = ["optimizer", "shadow weights", "one process", "two workers", "ratio"]
    targets = [
        _bench.Target("ratio", max(ratios), "at most", TARGET),
        _bench.Target("both workers end with the same model", same, "exactly", True),
    ]
    return _bench.finish("optimizers", options, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
