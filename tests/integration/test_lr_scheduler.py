"""Tests of `Session.progress` and of the learning rate scheduler that follows it."""

from __future__ import annotations

import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import loscar
from loscar._sync.communicator import make_status
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar_cli.link_spec import parse_links
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.simulator.result import WorkerChurn
from loscar_lab.simulator.simulator import SimulationPlan
from loscar_lab.tasks import load_task
from tests.harness.processes.commands import Processes
from tests.harness.protocol.observed_simulation import ObservedSimulation, SimulatedMerge

HEARTBEAT_INTERVAL_S = 2.0
"""Interval between the heartbeats of a simulated worker."""


@pytest.mark.parametrize("end", [{"rounds": 60}, {"duration_s": 60.0}, {"max_steps": 300}], ids=str)
def test_all_workers_see_the_same_progress(end: dict[str, Any]) -> None:
    """Two workers are fast and one is slow. Some of them die and are replaced."""
    config = RunConfig(local_steps=3, overlap_steps=2, density=0.3, **end)
    links, step_s = parse_links("rtt=20ms", 3), (0.2, 0.2, 0.5)
    options: dict[str, Any] = {"churn": WorkerChurn(0.3, interval_s=15.0, downtime_s=2.0)}
    seen: dict[object, list[float]] = defaultdict(list)
    spread: list[float] = []

    def on_merge(merge: SimulatedMerge) -> None:
        sessions = [
            w.session for w in simulation._workers if w.alive and w.session.has_joined and not w.session.finished
        ]
        for session in sessions:
            assert session.stats.progress is not None
            seen[session].append(session.stats.progress)
        latest = [seen[session][-1] for session in sessions]
        spread.append(max(latest) - min(latest))

    simulation = ObservedSimulation(
        SimulationPlan(load_task("tests.harness.scripts.tiny_task:Tiny"), config, 3, links, step_s, **options), on_merge
    )
    before = [worker.session for worker in simulation._workers]
    assert [session.stats.progress for session in before] == [0, 0, 0]
    result = simulation.run()
    assert result.deaths > 0
    assert [w.session.stats.progress for w in simulation._workers if w.alive] == [1.0] * sum(
        [worker["finished"] for worker in result.workers]
    )
    assert all(early <= late for values in seen.values() for early, late in pairwise(values))
    # Other workers' steps are known within two heartbeats. Rounds and times arrive with the next message.
    assert max(spread) <= (2 * HEARTBEAT_INTERVAL_S / 0.2 / 300 if "max_steps" in end else 0.03)
    assert min(values[0] for session, values in seen.items() if session not in before) > 0.1, (
        "no new worker starts at 0"
    )
    assert max(seen[before[0]]) > 0.9 or before[0] is not simulation._workers[0].session


def make_engine(**end: Any) -> WorkerStateMachine:
    """Create an engine 30 s after the start of its run."""
    view = FlatModel(nn.Linear(2, 2))
    engine = WorkerStateMachine("w", b"0" * 16, view.layout, view.read_parameters(), view.read_buffers())
    engine.run.config, engine.progress.elapsed_s = RunConfig(**end), 30.0
    engine.plan = SimpleNamespace(kind=RoundKind.TRAIN)  # type: ignore[assignment]
    return engine


def test_progress_pauses_without_a_server_and_never_decreases() -> None:
    now, engine = 1000.0, make_engine(duration_s=100.0)
    stats = TrainingStats(lambda: now)
    assert stats.progress == 0
    stats.start_training(lambda: make_status(engine))
    assert stats.progress == pytest.approx(0.3)
    now += 20
    assert stats.progress == pytest.approx(0.5), "progress advances during a long round"
    engine.plan = None  # The server has died.
    now += 40
    assert stats.progress == pytest.approx(0.5)
    engine.plan, engine.progress.elapsed_s = SimpleNamespace(kind=RoundKind.TRAIN), 45.0  # type: ignore[assignment]
    assert stats.progress == pytest.approx(0.5), "the new server's clock is behind"
    now += 10
    assert stats.progress == pytest.approx(0.55)
    stats.end_training()
    assert stats.progress == 1


def test_a_run_without_an_end_has_no_progress_and_no_schedule() -> None:
    stats = TrainingStats(lambda: 0.0)
    stats.start_training(lambda: make_status(make_engine()))
    assert stats.progress is None
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=1.0)
    with pytest.raises(ConfigError, match="no end") as caught:
        loscar.lr_scheduler(optimizer, stats)
    assert "--duration" in (caught.value.hint or "")


def rates(*progress: float, **options: Any) -> list[float]:
    """Return the learning rates at the given progress values, for a base rate of 2."""
    session = SimpleNamespace(progress=0.0)
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=2.0)
    scheduler = loscar.lr_scheduler(optimizer, session, **options)
    result = []
    for session.progress in progress:
        optimizer.step()
        scheduler.step()
        result.append(optimizer.param_groups[0]["lr"])
    return result


def test_schedule_shapes_give_the_expected_rates() -> None:
    assert rates(0, 0.05, 0.1, 0.55, 1, warmup_ratio=0.1) == pytest.approx([0.2, 1.1, 2, 1.1, 0.2])
    assert rates(0, 0.25, 1, warmup_ratio=0, min_lr_ratio=0) == pytest.approx([2, 1 + np.cos(np.pi / 4), 0])
    assert rates(0.2, 0.4, 1, shape="linear", warmup_ratio=0.2, min_lr_ratio=0) == pytest.approx([2, 1.5, 0])
    assert rates(0.5, 0.75, 1, shape=lambda fraction: 3 * fraction, warmup_ratio=0.5) == pytest.approx([0, 3, 6])
    for invalid in ({"shape": "round"}, {"warmup_ratio": 1}, {"min_lr_ratio": -1}):
        with pytest.raises(ConfigError):
            rates(0, **invalid)


def test_late_worker_starts_at_the_learning_rate_of_the_others(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "120", "--local-steps", "2", "--density", "0.5")
    halfway, joined = threading.Event(), threading.Event()
    rates: dict[str, list[float]] = {"first": [], "late": []}

    def train(name: str) -> None:
        model = nn.Linear(6, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with loscar.join(server.address, model, name=name) as session:
            scheduler = loscar.lr_scheduler(optimizer, session, min_lr_ratio=0)
            rates[name].append(optimizer.param_groups[0]["lr"])
            while not session.finished:
                x = torch.randn(8, 6)
                (model(x) - x[:, :2]).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                rates[name].append(optimizer.param_groups[0]["lr"])
                session.step()
                if name == "late":
                    joined.set()
                elif session.round >= 60:
                    halfway.set()
                    joined.wait(0.05)  # Slow down, so that the run lasts until the late worker has joined.
            assert session.progress == 1

    def join_late() -> None:
        assert halfway.wait(60)
        train("late")

    with ThreadPoolExecutor(1) as pool:
        late = pool.submit(join_late)
        train("first")
        late.result()
    assert rates["first"][0] == 0
    assert max(rates["first"]) > 0.099
    assert min(rates["first"]) <= rates["late"][0] < 0.055, "the late worker starts past the peak"
    assert rates["late"] == sorted(rates["late"], reverse=True)
