"""Helpers for simulated runs and for evaluating the average of the workers' local models.

Simulations use the same state machines, merges and link models as real processes, but a virtual clock. Their results
depend only on the seed, not on the load of this machine.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import _bench
from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task, load_task
from loscar.tasks.base import Evaluation
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods import apply_method_config, parse_method
from loscar_core.methods.merge import MergeKind
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.selection.selectors import SelectionKind
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a simulated run. Metrics are for the average of the local models right after the last merge.

    Attributes:
        result: The complete simulation result.
        loss: Test loss.
        accuracy: Test accuracy, if the task has one.
    """

    result: SimulationResult
    loss: float
    accuracy: float | None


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
    partition: str = "iid",
) -> Outcome:
    """Simulate a run without a final round, and evaluate the average of the local models."""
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
    result = Simulation(SimulationPlan(task, config, workers, links, (1.0,) * workers, partition)).run()
    test = evaluate_average(task, result)
    return Outcome(result, test.loss, test.accuracy)


def simulate_method(
    task: Task,
    method: str,
    *,
    workers: int,
    seed: int,
    rounds: int | None = None,
    eval_every: int = 0,
    **settings: Any,
) -> SimulationResult:
    """Simulate a method on identical workers, without link delays and without a final round.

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
    return Simulation(SimulationPlan(task, config, workers, links, (1e-3,) * workers, eval_every=eval_every)).run()


def evaluate_average(task: Task, result: SimulationResult) -> Evaluation:
    """Return the test metrics of the average of the workers' models."""
    mean = np.mean([v.astype(np.float64) for v in result.vectors], axis=0).astype(np.float32)
    model = task.make_model(0)
    view = FlatModel(model)
    view.load_parameters(mean[: view.layout.num_parameters])
    view.load_buffers(mean[view.layout.num_parameters :][: view.layout.buffer_size])  # Without optimizer state.
    return task.evaluate(model)


def parser(doc: str | None, seeds: str) -> argparse.ArgumentParser:
    """Return the benchmark parser with `--seeds` and `--data-dir`, and limit PyTorch to one thread."""
    result = _bench.parser(doc, seeds)
    result.add_argument("--data-dir", metavar="DIR", type=Path, help="directory that contains a9a, mnist and cifar10")
    torch.set_num_threads(1)
    return result


def make_task(name: str, arguments: argparse.Namespace) -> Task:
    return load_task(name, arguments.data_dir)
