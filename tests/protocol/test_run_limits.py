"""Simulated runs with default settings: limits and schedules count the training that the global model contains."""

from __future__ import annotations

from typing import Any

import pytest

from loscar_core.protocol.config import RunConfig
from loscar_lab.tasks.registry import load_task
from tests.harness.protocol.fleets import LINK, SLOW_LINK
from tests.harness.protocol.interrupted_run import InterruptedRun

LIMITS = pytest.mark.parametrize("limit", [{"max_steps": 100}, {"duration_s": 50.0}], ids=str)
"""At 0.5 s per step, both limits allow 100 steps."""


def make_run(*step_s: float, link: str = LINK, **config: Any) -> InterruptedRun:
    return InterruptedRun(load_task("tests.harness.scripts.tiny_task:Tiny"), step_s, RunConfig(**config), link)


def record_progress(run: InterruptedRun, time_s: float) -> list[float | None]:
    """Return a list that receives the progress that each worker sees at `time_s`."""
    progress: list[float | None] = []
    run.at(time_s, lambda: progress.extend(map(run.progress, range(len(run.steps)))))
    return progress


@LIMITS
def test_run_continues_where_its_only_worker_was_preempted(limit: dict[str, Any]) -> None:
    run = make_run(0.5, **limit)
    run.preempt(0, 20, 200)
    run.preempt(0, 220, 221)
    progress = record_progress(run, 202)
    run.run()
    assert progress == pytest.approx([0.4], abs=0.05)
    assert 100 <= run.steps[0] <= 110


def test_steps_that_die_with_a_worker_do_not_count() -> None:
    run = make_run(0.5, max_steps=100, local_steps=40, density=1.0)
    run.preempt(0, 39, 40)
    progress = record_progress(run, 42)
    run.run()
    assert progress == pytest.approx([0.42], abs=0.03)
    assert run.steps[0] >= 135


@pytest.mark.extended
def test_steps_taken_side_by_side_count_once() -> None:
    run = make_run(0.5, 0.51, 0.53, link="rtt=5ms", max_steps=100)
    run.run()
    assert 100 <= run.steps[0] <= 101


@pytest.mark.extended
@pytest.mark.parametrize("link", [LINK, f"{SLOW_LINK};{LINK}"], ids=["synchronous", "straggler"])
def test_slow_worker_continues_the_count_of_a_fast_one(link: str) -> None:
    run = make_run(0.5, 2.0, link=link, max_steps=100)
    run.preempt(0, 40, 1000)
    slow_steps: list[int] = []
    run.at(40, lambda: slow_steps.append(run.steps[1]))
    run.run()
    assert 100 <= run.steps[0] + run.steps[1] - slow_steps[0] <= 125  # The fast worker's unsent steps are lost.


def test_step_count_survives_a_server_restart_between_preemptions() -> None:
    run = make_run(0.5, max_steps=100)
    run.preempt(0, 15, 16)
    run.restart_server(25)
    run.preempt(0, 40, 41)
    run.run()
    assert 100 <= run.steps[0] <= 110


@pytest.mark.extended
@LIMITS
def test_schedule_follows_a_limit_that_a_new_server_raises(limit: dict[str, Any]) -> None:
    run = make_run(0.5, **limit)
    record_progress(run, 39)
    run.restart_server(40, **{name: 2 * value for name, value in limit.items()})
    progress = record_progress(run, 51)  # While the server waits for workers, only the run's clock stands still.
    run.run()
    assert progress == pytest.approx([0.5 if "max_steps" in limit else 0.43], abs=0.04)
