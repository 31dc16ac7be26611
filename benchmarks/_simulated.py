"""Simulated runs, and the average of their live models.

They use the same state machines, merges and link models as real processes, under a virtual clock: what
they find follows from the seed and does not depend on what else this machine does.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import _bench
from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task, load_task
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods import apply_method_config, parse_method
from loscar_core.methods.merge import MergeKind
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.selection.selectors import SelectionKind
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult
from loscar_netem.link_spec import LinkSpec


@dataclass(frozen=True, slots=True)
class Outcome:
    """A simulated run's end.

    Attributes:
        result: all of it.
        loss, accuracy: on the test data, of the average of all live models just after the last merge.
        train_loss: of the same average, on the training data.
    """

    result: SimulationResult
    loss: float
    accuracy: float
    train_loss: float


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
    step_s: Sequence[float] | None = None,
    link: str = "none",
    train_loss: bool = True,
    wire_dtype: str = "float32",
    eval_every: int = 0,
) -> Outcome:
    """Run to the end and test the average of the live models; there is no final round."""
    config = RunConfig(
        seed=seed,
        density=density,
        selection=SelectionKind(selection),
        wire_dtype=WireDtype(wire_dtype),
        merge=MergeKind(merge),
        aggregation=Aggregation.MEAN,
        local_steps=local_steps,
        overlap_steps=overlap_steps,
        rounds=rounds,
        final_round=FinalRound.NONE,
        eval_every=eval_every,
    )
    links = (LinkSpec.parse(link),) * workers
    result = Simulation(SimulationPlan(task, config, workers, links, tuple(step_s or [1.0] * workers), partition)).run()
    return Outcome(result, *average(task, result, train_loss))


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
    """A run of a method on equal machines without links, whatever settings it needs; there is no final round.

    A step takes a virtual millisecond: however many of them a round has, it is over before its deadline.
    """
    chosen = parse_method(method)
    values = {
        "seed": seed,
        "rounds": rounds,
        "eval_every": eval_every,
        "final_round": FinalRound.NONE,
        "method": chosen.to_spec(),
        "aggregation": Aggregation.MEAN,
        **settings,
    }
    config = RunConfig(**apply_method_config(chosen, values, list(settings)))
    links = (LinkSpec.parse("none"),) * workers
    return Simulation(SimulationPlan(task, config, workers, links, (1e-3,) * workers)).run()


def average(task: Task, result: SimulationResult, train_loss: bool = True) -> tuple[float, float, float]:
    """Test loss, test accuracy and training loss of the average of a run's vectors."""
    mean = np.mean([v.astype(np.float64) for v in result.per_worker.vectors], axis=0).astype(np.float32)
    model = task.make_model(0)
    view = FlatModel(model)
    view.load_parameters(mean[: view.layout.num_parameters])
    view.load_buffers(mean[view.layout.num_parameters :])
    test = task.evaluate(model)
    if not train_loss:
        return test.loss, test.accuracy, float("nan")
    kept, task.test = task.test, task.train
    try:
        return test.loss, test.accuracy, task.evaluate(model).loss
    finally:
        task.test = kept


def parser(doc: str | None, seeds: str) -> argparse.ArgumentParser:
    """The benchmarks' parser with seeds and a data folder. This process computes in one thread from now on."""
    made = _bench.parser(doc, seeds)
    made.add_argument("--data-dir", metavar="DIR", type=Path, help="where a9a, mnist and cifar10 are")
    torch.set_num_threads(1)
    return made


def task_of(name: str, arguments: argparse.Namespace) -> Task:
    return load_task(name, arguments.data_dir)
