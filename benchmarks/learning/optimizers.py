"""Optimizers in a run: do two workers with different data learn as much as one process with all of it?

Each of two workers sees only half of the inputs, and a weight is averaged every 20 steps. Some optimizers keep a copy
of the weights, to which they draw the model back: unless it follows each average, a worker forgets what the other has
learned. The test loss is given as a share of what a constant has. Target, for these: joined, it is at most 5 % above
that of one process with all the data, which takes as many steps.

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
PACE = "--density 0.5 --local-steps 7 --overlap-steps 3"
"""The same however busy the measuring machine is."""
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
KEEP_COPIES = {"MADGRAD", "Lookahead of AdamW", "Schedule-Free AdamW", "Schedule-Free SGD"} | {
    "D-Adaptation AdaGrad",
    "D-Adaptation SGD",
}
MAKERS: dict[str, Callable[[nn.Module], torch.optim.Optimizer]] = {}


def _of(module: str, name: str, options: dict[str, Any], net: nn.Module) -> torch.optim.Optimizer:
    made: torch.optim.Optimizer = getattr(import_module(module), name)(net.parameters(), **options)
    return made


for _name, _options in FROM_TORCH.items():
    MAKERS[_name] = partial(_of, "torch.optim", _name, _options)
for _name, _options in FROM_PYTORCH_OPTIMIZER.items():
    MAKERS[_name] = partial(_of, "pytorch_optimizer", _name, _options)
MAKERS["Lookahead of AdamW"] = lambda net: import_module("pytorch_optimizer").Lookahead(MAKERS["AdamW"](net))
MAKERS["Schedule-Free AdamW"] = partial(_of, "schedulefree", "AdamWScheduleFree", {"lr": 3e-3})
MAKERS["Schedule-Free SGD"] = partial(_of, "schedulefree", "SGDScheduleFree", {"lr": 1.0})
MAKERS["D-Adaptation AdaGrad"] = partial(_of, "dadaptation", "DAdaptAdaGrad", {"lr": 1.0})
MAKERS["D-Adaptation SGD"] = partial(_of, "dadaptation", "DAdaptSGD", {"lr": 1.0})
MAKERS["Prodigy"] = partial(_of, "prodigyopt", "Prodigy", {})


def batch(half: int | None, draw: torch.Generator, size: int = BATCH) -> tuple[Tensor, Tensor]:
    """Samples of which only one half of the inputs is not 0, or by turns each half."""
    x = torch.randn(size, INPUTS, generator=draw)
    halves = torch.arange(size) % 2 if half is None else torch.full((size,), half)
    x *= (torch.arange(INPUTS) * 2 // INPUTS)[None] == halves[:, None]
    teacher = torch.randn(INPUTS, OUTPUTS, generator=torch.Generator().manual_seed(9)) / 3
    return x, (x @ teacher).sin()


def train(maker: Callable[[nn.Module], torch.optim.Optimizer], half: int | None, server: str | None) -> float:
    """Of one worker, or of one process with all data; returns the test loss as a share of a constant's."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(INPUTS, 64), nn.ReLU(), nn.Linear(64, OUTPUTS))
    optimizer, draw = maker(net), torch.Generator().manual_seed(half or 0)
    switch = {name: getattr(optimizer, name, lambda: None) for name in ("train", "eval")}  # of Schedule-Free
    switch["train"]()
    session = None if server is None else loscar.join(server, net, name=f"half {half}", optimizer=optimizer)
    for step in count():
        if step == STEPS if session is None else session.finished:
            break
        x, y = batch(half, draw)

        def loss(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            found = nn.functional.mse_loss(net(x), y)
            found.backward()  # type: ignore[no-untyped-call]
            return found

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


def joined(maker: Callable[[nn.Module], torch.optim.Optimizer]) -> list[float]:
    """The two workers' test losses."""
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
    options += PACE.split()
    with subprocess.Popen(_bench.loscar(["server", *options]), stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            address = json.loads(server.stdout.readline())["listening"]
            with ThreadPoolExecutor(2) as pool:
                return list(pool.map(lambda half: train(maker, half, address), range(2)))
        finally:
            server.kill()


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--only", help="one of them")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows, ratios, same = [], [0.0], True
    for name, maker in MAKERS.items():
        if options.only in (None, name):
            alone, both = train(maker, None, None), joined(maker)
            ratio = statistics.fmean(both) / alone
            ratios += [ratio] * (name in KEEP_COPIES)
            same &= both[0] == both[1]
            kept = "yes" if name in KEEP_COPIES else ""
            rows.append([name, kept, f"{alone:.3f}", f"{statistics.fmean(both):.3f}", f"{ratio:.2f}"])
            print(*rows[-1], file=sys.stderr, flush=True)
    headings = ["optimizer", "keeps a copy", "one process", "two workers", "ratio"]
    targets = [
        _bench.Target("ratio", max(ratios), "at most", TARGET),
        _bench.Target("both workers end with the same model", same, "exactly", True),
    ]
    return _bench.finish("optimizers", options, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
