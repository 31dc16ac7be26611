"""The race of `compare_systems.py` in virtual time: what unequal machines behind slow links learn together, against one alone.

State machines, protocol, links and gradients are real; only the time is not. So the result does not depend on how busy
this machine is. The server chooses density, value type and pace itself.

    python benchmarks/speedup/loss_gain_simulated.py                          some ten minutes of two cores; records the result
    python benchmarks/speedup/loss_gain_simulated.py --check                  compares with the recorded one instead
    python benchmarks/speedup/loss_gain_simulated.py --link rtt=50ms,rate=2mbit --output /tmp/thin.json
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks import _bench
from benchmarks.speedup._gpt_worker import new_model, rate_at, split, windows_of
from benchmarks.speedup.loss_gain import KEPT, race_parser, reached_s, symbols
from loscar.tasks.base import ArrayDataset, Task
from loscar_core.protocol.config import RunConfig
from loscar_core.units import read_duration
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.simulator import Simulation, SimulationResult
from loscar_netem.link_spec import LinkSpec, parse_links

BATCH = 4
SAMPLES = 1 << 15
TESTED = 256
EVALUATED = 100
"""Rounds from one test of the models' average to the next."""
SETTINGS = ("workers", "seconds", "link", "step", "slow", "lr", "seeds")
"""What has to be equal for two gains to be comparable."""
Curve = list[tuple[float, float]]
"""Seconds, and the test loss then."""


class Scheduled(torch.optim.AdamW):
    """AdamW with clipped gradients and a cosine schedule over `total` steps."""

    def __init__(self, model: nn.Module, lr: float, total: float) -> None:
        super().__init__(model.parameters(), lr=lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
        self._model, self._lr, self._total, self._count = model, lr, total, 0

    def step(self, closure: Any = None) -> Any:
        done = min(1.0, self._count / self._total)
        self.param_groups[0]["lr"] = rate_at(done, self._lr)
        self._count += 1
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        return super().step(closure)


class Characters(Task):
    """A small GPT that learns Python's standard library.

    Args:
        totals: steps that each worker takes, in the order in which the simulation makes them.
    """

    def __init__(self, lr: float, totals: list[float]) -> None:
        learned, tested = split(torch.from_numpy(symbols(None)))
        draw = torch.Generator().manual_seed(0)
        train, test = (windows_of(part, n, draw) for part, n in ((learned, SAMPLES), (tested, TESTED)))
        data = (ArrayDataset(windows[:, :-1], windows[:, 1:]) for windows in (train, test))
        super().__init__("characters", *data, batch_size=BATCH, lr=lr)
        self._totals = iter(totals)

    def build_model(self) -> nn.Module:
        return new_model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return Scheduled(model, self.lr, next(self._totals))


def steps_of(machines: int, step_s: float, slow: float) -> tuple[float, ...]:
    """Seconds that each machine's steps take: the last one of several is slow."""
    return (step_s,) * (machines - 1) + (step_s * (slow if machines > 1 else 1),)


def simulated(
    config: RunConfig, lr: float, steps_s: tuple[float, ...], links: Sequence[LinkSpec], **more: Any
) -> tuple[SimulationResult, Curve]:
    """Machines that learn characters for `config.duration_s`: what came of it, and their average's test loss over time.

    Args:
        more: as for `SimulationPlan`.
    """
    assert config.duration_s is not None
    task = Characters(lr, [config.duration_s / step_s for step_s in steps_s])
    result = Simulation(SimulationPlan(task, config, len(steps_s), tuple(links), steps_s, **more)).run()
    model = task.make_model(config.seed)
    nn.utils.vector_to_parameters(torch.from_numpy(result.global_model.parameters), model.parameters())
    curve = [(each.time, each.loss) for each in result.evaluations]
    return result, [*curve, (config.duration_s, task.evaluate(model).loss)]


def race(options: argparse.Namespace, workers: int, seed: int) -> dict[str, Any]:
    """The figures of one run, all with the same learning rate."""
    torch.set_num_threads(1)
    config = RunConfig(seed=seed, duration_s=options.seconds, eval_every=EVALUATED)
    links = parse_links(options.link, options.workers)[:workers]
    result, curve = simulated(config, options.lr, steps_of(workers, options.step_s, options.slow), links)
    return {
        "workers": workers,
        "seed": seed,
        "lr": options.lr,
        "curve": curve,
        "rounds": result.rounds,
        "steps": result.per_worker.steps,
        "idle": max(result.per_worker.idle_fraction),
        "bytes_up": statistics.fmean(result.per_worker.bytes_up),
        "bytes_down": statistics.fmean(result.per_worker.bytes_down),
    }


def row(what: str, runs: Sequence[dict[str, Any]], level: float, options: argparse.Namespace) -> list[str]:
    """The table's line of one number of workers: means over the seeds."""
    times = [reached_s(run["curve"], level) for run in runs]
    rate = statistics.fmean(link.up.rate_bytes_per_s or math.inf for link in parse_links(options.link, options.workers))
    return [
        what,
        f"{runs[0]['lr']:.2g}",
        _bench.spread([run["curve"][-1][1] for run in runs], 3),
        "never" if None in times else f"{statistics.fmean(t for t in times if t is not None):.0f}",
        f"{100 * max(run['idle'] for run in runs):.1f}",
        f"{statistics.fmean(run['rounds'] for run in runs):.0f}",
        f"{statistics.fmean(run['bytes_up'] for run in runs) / 1e6:.0f}",
        f"{100 * statistics.fmean(run['bytes_up'] for run in runs) / rate / options.seconds:.0f}",
    ]


def main() -> int:
    options = race_parser(__doc__, seeds="0,1").parse_args()
    options.step_s = read_duration("--step", options.step)
    settings = {name: getattr(options, name) for name in SETTINGS}
    path = _bench.RESULTS / "virtual_race.json"
    recorded = json.loads(path.read_text(encoding="utf-8")) if options.check else None
    if recorded and recorded["settings"] != settings:
        sys.exit(f"the recorded race had other settings: {recorded['settings']}")

    cases = [(workers, int(seed)) for seed in options.seeds.split(",") for workers in (options.workers, 1)]
    with ProcessPoolExecutor(2) as pool:
        runs = [future.result() for future in [pool.submit(race, options, *case) for case in cases]]
    together, alone = ([run for run in runs if run["workers"] == n] for n in (options.workers, 1))
    level = statistics.fmean(run["curve"][-1][1] for run in alone)
    gain = level - statistics.fmean(run["curve"][-1][1] for run in together)
    least = KEPT * recorded["gain"] if recorded else 0.0
    headings = [
        "",
        "learning rate",
        "test loss",
        "s to one's loss",
        "waiting, %",
        "rounds",
        "MB sent",
        "uplink in use, %",
    ]
    rows = [row(f"{options.workers} machines", together, level, options), row("one alone", alone, level, options)]
    if options.check:
        options.output = options.output or Path(tempfile.gettempdir()) / "virtual_race.json"
    target, result = _bench.Target("gain", gain, "at least", least), {"settings": settings, "runs": runs}
    return _bench.finish("virtual_race", options, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
