"""Simulated training with default settings: a late update loses no more than the work that the others did meanwhile."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import pytest

from loscar_core.protocol.config import Aggregation, RunConfig
from tests.harness.protocol.fleets import Imitation
from tests.harness.protocol.interrupted_run import InterruptedRun

task = cache(Imitation)


def make_run(*step_s: float, duration_s: float = 30.0, **config: Any) -> InterruptedRun:
    return InterruptedRun(task(), step_s, RunConfig(duration_s=duration_s, **config))


@cache
def loss_alone() -> float:
    return make_run(0.1).loss()


@pytest.mark.extended
def test_training_during_an_outage_is_kept_if_the_other_worker_is_far_slower() -> None:
    run = make_run(0.1, 1.0)
    run.disconnect(0, 4, 28)
    assert run.loss() <= 1.1 * loss_alone()


@pytest.mark.slow
@pytest.mark.parametrize("config", [{}, {"density": 0.1}], ids=str)
def test_training_during_an_outage_is_kept_if_the_other_worker_has_finished(config: dict[str, Any]) -> None:
    run = make_run(0.1, 0.1, **config)
    run.disconnect(0, 4, 26)
    run.end_script(1, 4)
    assert run.loss() <= 1.1 * loss_alone()
    assert not run.logged("dropping")


@pytest.mark.slow
def test_training_during_an_outage_is_kept_after_the_server_has_forgotten_the_worker() -> None:
    run = make_run(0.4, 4.0, duration_s=120.0)
    run.disconnect(0, 10, 110)
    assert run.loss() <= 1.1 * loss_alone()


@pytest.mark.slow
def test_training_during_an_outage_is_kept_by_a_new_server() -> None:
    ratios = []
    for seed in range(3):  # Single seeds range from 0.92 to 1.10.
        run = make_run(0.1, 0.5, 1.0, seed=seed)
        run.disconnect(0, 4, 28)
        run.restart_server(6)
        ratios.append(run.loss() / make_run(0.1, seed=seed).loss())
    assert sum(ratios) / len(ratios) <= 1.05


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_steps_that_duplicate_the_others_are_dropped_and_reported(restarts: bool) -> None:
    run = make_run(0.2, 0.2)
    run.disconnect(0, 4, 26)
    if restarts:
        run.restart_server(6)
    saved: list[Any] = []
    run.at(29, lambda: saved.extend(run.server.iter_saved_state()))
    result = run.run()
    [line] = run.logged("dropping")
    dropped, total, missed = map(int, re.findall(r" (\d+) ", line))
    assert "worker w0" in line
    assert 100 < total < 130
    assert 0.5 * total < dropped <= missed
    assert result.status.lost_progress["w0"].startswith(f"{dropped} of its steps")
    assert saved[-1].dropped_steps == {"w0": dropped}


@pytest.mark.slow
def test_plain_mean_reports_no_dropped_steps() -> None:
    run = make_run(0.2, 0.2, aggregation=Aggregation.MEAN)
    run.disconnect(0, 4, 26)
    assert not run.run().status.lost_progress


@pytest.mark.slow
def test_final_round_waits_for_a_worker_that_is_catching_up_after_the_recovery_timeout() -> None:
    run = InterruptedRun(task(), (0.4, 4.0), RunConfig(duration_s=120.0), "rtt=3s,rate=20mbit;rtt=300ms,rate=20mbit")
    run.disconnect(0, 10, 110)
    run.stop(112)
    assert run.loss() <= 1.15 * loss_alone()
    assert not run.server.ending.lost_progress
