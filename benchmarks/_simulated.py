"""Helpers for simulated runs and for evaluating the average of the workers' local models.

Simulations use the same state machines, merges and link models as real processes, but a virtual clock. Their results
depend only on the seed, not on the load of this machine.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import _bench
from loscar.simulation import FlatModel
from loscar_cli.link_spec import LinkSpec
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods import apply_method_config, parse_method
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult
from loscar_lab.tasks import Task, load_task


def simulate(
    task: Task,
    *,
    workers: int,
    rounds: int,
    density: float,
    local_steps: int | None,
    overlap_steps: int | None,
    seed: int = 0,
    merge: str = "delay-corrected",
    selection: str = "random",
) -> SimulationResult:
    """Simulate a run of identical workers without link delays and a final round."""
    config = RunConfig(
        seed=seed,
        density=density,
        selection=SelectionKind(selection),
        wire_dtype=WireDtype.FLOAT32,
        merge=MergeKind(merge),
        aggregation=Aggregation.MEAN,
        local_steps=local_steps,
        overlap_steps=overlap_steps,
        rounds=rounds,
        final_round=FinalRound.NONE,
    )
    links = (LinkSpec.parse("none"),) * workers
    return Simulation(SimulationPlan(task, config, workers, links, (1.0,) * workers)).run()


def plan_method(task: Task, method: str, *, workers: int, seed: int, rounds: int, **settings: Any) -> SimulationPlan:
    """Describe a method on identical workers, without link delays, the divergence guard and a final round.

    A step takes one virtual millisecond, so that even rounds with many steps end before the round timeout.
    """
    chosen = parse_method(method)
    values = {
        "seed": seed,
        "rounds": rounds,
        "final_round": FinalRound.NONE,
        "method": chosen.to_spec(),
        "aggregation": Aggregation.MEAN,
        **settings,
    }
    config = RunConfig(**apply_method_config(chosen, values, list(settings)))
    links = (LinkSpec.parse("none"),) * workers
    limits = ServerLimits(min_workers=workers, worker_timeout_s=60.0, divergence_factor=math.inf)
    return SimulationPlan(task, config, workers, links, (1e-3,) * workers, limits=limits)


def load_average(task: Task, vectors: Sequence[np.ndarray]) -> torch.nn.Module:
    """Return the model with the mean of some workers' parameters and buffers."""
    mean = np.mean(vectors, axis=0, dtype=np.float64).astype(np.float32)
    model = task.make_model(0)
    view = FlatModel(model)
    view.load_parameters(mean[: view.layout.num_parameters])
    view.buffers.load(mean[view.layout.num_parameters :][: view.layout.buffer_size])  # Without optimizer state.
    return model


def run_cases(function: Callable[..., Any], cases: Sequence[tuple[Any, ...]], arguments: argparse.Namespace) -> Any:
    """Return `function(data_dir, *case)` for each case, on all cores. Results are saved in `--runs`, and reused."""
    directory = arguments.runs / Path(sys.argv[0]).stem
    directory.mkdir(parents=True, exist_ok=True)
    files = {case: directory / f"{'-'.join(map(str, case))}.json" for case in cases}
    with ProcessPoolExecutor(initializer=torch.set_num_threads, initargs=(1,)) as pool:
        futures = {pool.submit(function, arguments.data_dir, *case): case for case in cases if not files[case].exists()}
        for future in as_completed(futures):
            files[futures[future]].write_text(json.dumps(future.result()), encoding="utf-8")
            print("finished", *futures[future], file=sys.stderr, flush=True)
    return [json.loads(files[case].read_bytes()) for case in cases]


def format_interval(differences: Sequence[float], digits: int) -> str:
    """Format the mean of paired differences with its 95% confidence interval, from Student's distribution."""
    from scipy.stats import ttest_1samp

    low, high = ttest_1samp(differences, 0).confidence_interval()
    return f"{np.mean(differences):+.{digits}f} ({low:+.{digits}f} to {high:+.{digits}f})"


def parser(doc: str | None, seeds: str) -> argparse.ArgumentParser:
    """Return the benchmark parser with `--seeds` and `--data-dir`, and limit PyTorch to one thread."""
    result = _bench.parser(doc, seeds)
    result.add_argument("--data-dir", metavar="DIR", type=Path, help="directory that contains a9a, mnist and cifar10")
    text = "directory for the results of single runs (default %(default)s)"
    result.add_argument("--runs", metavar="DIR", type=Path, default=Path("runs", _bench.commit()), help=text)
    torch.set_num_threads(1)
    return result


def make_task(name: str, arguments: argparse.Namespace) -> Task:
    return load_task(name, arguments.data_dir)
