"""Simulate the test loss gain of heterogeneous machines on slow links over a single machine.

This is the scenario of `loss_gain.py` in virtual time, so the result does not depend on the load of this machine.
State machines, protocol, link models and gradients are real. Density, wire dtype and sync schedule are auto-tuned.

    python benchmarks/speedup/loss_gain_simulated.py              about ten minutes on two cores; records the result
    python benchmarks/speedup/loss_gain_simulated.py --check      compares with the recorded result instead
    python benchmarks/speedup/loss_gain_simulated.py --link rtt=50ms,rate=2mbit --output slow_link.json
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
from benchmarks._charts import time_to_loss
from benchmarks.speedup._gpt_worker import lr_at, new_model, sample_windows, split
from benchmarks.speedup.loss_gain import MIN_GAIN_FRACTION, gain_parser, symbols
from loscar.tasks.base import ArrayDataset, Task
from loscar_core.protocol.config import RunConfig
from loscar_core.units import read_duration
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.simulator import Simulation, SimulationResult
from loscar_netem.link_spec import LinkSpec, parse_links

BATCH = 4
SAMPLES = 1 << 15
TEST_WINDOWS = 256
EVAL_EVERY = 100
"""Rounds between evaluations of the average model."""
SETTINGS = ("workers", "seconds", "link", "step", "slow", "lr", "seeds")
"""Options that must be equal for two gains to be comparable."""
Curve = list[tuple[float, float]]
"""Pairs of seconds and test loss."""


class ScheduledAdamW(torch.optim.AdamW):
    """AdamW with clipped gradients and a cosine schedule over `total` steps."""

    def __init__(self, model: nn.Module, lr: float, total: float) -> None:
        super().__init__(model.parameters(), lr=lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
        self._model, self._lr, self._total, self._count = model, lr, total, 0

    def step(self, closure: Any = None) -> Any:
        progress = min(1.0, self._count / self._total)
        self.param_groups[0]["lr"] = lr_at(progress, self._lr)
        self._count += 1
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        return super().step(closure)


class Characters(Task):
    """A small character-level GPT that is trained on Python's standard library.

    Args:
        lr: Peak learning rate.
        totals: Total steps of each worker, in the order in which the simulation creates the optimizers.
    """

    def __init__(self, lr: float, totals: list[float]) -> None:
        train_text, test_text = split(torch.from_numpy(symbols(None)))
        generator = torch.Generator().manual_seed(0)
        train, test = (
            sample_windows(part, n, generator) for part, n in ((train_text, SAMPLES), (test_text, TEST_WINDOWS))
        )
        data = (ArrayDataset(windows[:, :-1], windows[:, 1:]) for windows in (train, test))
        super().__init__("characters", *data, batch_size=BATCH, lr=lr)
        self._totals = iter(totals)

    def build_model(self) -> nn.Module:
        return new_model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return ScheduledAdamW(model, self.lr, next(self._totals))


def step_times(machines: int, step_s: float, slow: float) -> tuple[float, ...]:
    """Return each machine's step time. If there are several machines, the last one is `slow` times slower."""
    return (step_s,) * (machines - 1) + (step_s * (slow if machines > 1 else 1),)


def simulated(
    config: RunConfig, lr: float, steps_s: tuple[float, ...], links: Sequence[LinkSpec], **plan: Any
) -> tuple[SimulationResult, Curve]:
    """Simulate training for `config.duration_s`, and return the result and the test loss curve of the average model.

    Args:
        plan: Additional fields of `SimulationPlan`.
    """
    assert config.duration_s is not None
    task = Characters(lr, [config.duration_s / step_s for step_s in steps_s])
    result = Simulation(SimulationPlan(task, config, len(steps_s), tuple(links), steps_s, **plan)).run()
    model = task.make_model(config.seed)
    nn.utils.vector_to_parameters(torch.from_numpy(result.global_model.parameters), model.parameters())
    curve = [(each.time, each.loss) for each in result.evaluations]
    return result, [*curve, (config.duration_s, task.evaluate(model).loss)]


def run_trial(options: argparse.Namespace, workers: int, seed: int) -> dict[str, Any]:
    """Simulate one run and return its metrics."""
    torch.set_num_threads(1)
    config = RunConfig(seed=seed, duration_s=options.seconds, eval_every=EVAL_EVERY)
    links = parse_links(options.link, options.workers)[:workers]
    result, curve = simulated(config, options.lr, step_times(workers, options.step_s, options.slow), links)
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


def row(label: str, runs: Sequence[dict[str, Any]], level: float, options: argparse.Namespace) -> list[str]:
    """Return one table row, averaged over the seeds."""
    times = [time_to_loss(run["curve"], level) for run in runs]
    rate = statistics.fmean(link.up.rate_bytes_per_s or math.inf for link in parse_links(options.link, options.workers))
    return [
        label,
        f"{runs[0]['lr']:.2g}",
        _bench.spread([run["curve"][-1][1] for run in runs], 3),
        "never" if None in times else f"{statistics.fmean(t for t in times if t is not None):.0f}",
        f"{100 * max(run['idle'] for run in runs):.1f}",
        f"{statistics.fmean(run['rounds'] for run in runs):.0f}",
        f"{statistics.fmean(run['bytes_up'] for run in runs) / 1e6:.0f}",
        f"{100 * statistics.fmean(run['bytes_up'] for run in runs) / rate / options.seconds:.0f}",
    ]


def main() -> int:
    options = gain_parser(__doc__, seeds="0,1").parse_args()
    options.step_s = read_duration("--step", options.step)
    settings = {name: getattr(options, name) for name in SETTINGS}
    path = _bench.RESULTS / "virtual_race.json"
    recorded = json.loads(path.read_text(encoding="utf-8")) if options.check else None
    if recorded and recorded["settings"] != settings:
        sys.exit(f"the recorded result has different settings: {recorded['settings']}")

    cases = [(workers, int(seed)) for seed in options.seeds.split(",") for workers in (options.workers, 1)]
    with ProcessPoolExecutor(2) as pool:
        runs = [future.result() for future in [pool.submit(run_trial, options, *case) for case in cases]]
    together, alone = ([run for run in runs if run["workers"] == n] for n in (options.workers, 1))
    level = statistics.fmean(run["curve"][-1][1] for run in alone)
    gain = level - statistics.fmean(run["curve"][-1][1] for run in together)
    min_gain = MIN_GAIN_FRACTION * recorded["gain"] if recorded else 0.0
    headings = [
        "",
        "learning rate",
        "test loss",
        "s to baseline loss",
        "waiting, %",
        "rounds",
        "MB sent",
        "uplink in use, %",
    ]
    rows = [row(f"{options.workers} machines", together, level, options), row("one alone", alone, level, options)]
    if options.check:
        options.output = options.output or Path(tempfile.gettempdir()) / "virtual_race.json"
    target, result = _bench.Target("gain", gain, "at least", min_gain), {"settings": settings, "runs": runs}
    return _bench.finish("virtual_race", options, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
