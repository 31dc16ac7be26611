"""Runs fleets of `benchmarks/speedup/never_slower.py`, and checks everything but their times."""

from __future__ import annotations

import asyncio
import json
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from benchmarks.learning import _runs, _scripts
from benchmarks.speedup.never_slower import EVENTS, LINKS, SLEEPS, SLOWDOWNS, Fleet, Machine, draw_fleets, measure_all

pytestmark = pytest.mark.timeout(400)


def train(directory: Path, machine: Machine, *, uses_trainer: bool) -> tuple[dict[str, Any], str]:
    """Return the results of a fleet of two, and the output of its `loscar join`."""
    fleet = Fleet(1, uses_trainer, reads_stream=False, has_slow_evaluations=False, machines=(machine,))
    [run] = asyncio.run(measure_all([fleet], directory, parallel=1))
    return run, (directory / "1/joiner-1/output.txt").read_text()


def test_every_seed_draws_all_links_speeds_and_events() -> None:
    for seed in range(20):
        machines = [machine for fleet in draw_fleets(seed, 12) for machine in fleet.machines]
        assert {machine.link for machine in machines} == set(LINKS)
        assert {machine.slowdown for machine in machines} == set(SLOWDOWNS)
        assert {machine.event for machine in machines} == set(EVENTS)


@pytest.mark.slow
def test_machine_with_a_slow_uplink_leaves_the_training_as_it_is_alone(tmp_path: Path) -> None:
    run, output = train(tmp_path, Machine(1, "up=12kbit,down=20mbit"), uses_trainer=False)
    assert run["losses"] == pytest.approx(run["losses_alone"], rel=1e-3)
    assert run["computed"][1] == 1  # A plain loop joins after its first batch.
    assert (run["exit_codes"][0], run["never_trained"], run["verdict_changes"]) == (0, 0, 1)
    assert "of upload" in output
    assert "the run has ended without worker joiner-1" in output


@pytest.mark.slow
def test_trainer_evaluates_a_current_model_while_its_peer_sleeps(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    # The rounds stand still for at least 10 s, which covers the evaluations after 160 and 200 steps.
    run, _ = train(tmp_path, Machine(1, "rate=100mbit", SLEEPS, event_step=150), uses_trainer=True)
    assert run["computed"][1] > 0
    assert len(run["losses"]) == len(run["losses_alone"])
    assert all(later != earlier for earlier, later in pairwise(run["losses"]))


@pytest.mark.slow
def test_late_machine_on_a_slow_link_trains_with_top_k(tmp_path: Path) -> None:
    script = [sys.executable, _scripts.__file__, "teacher+adam+step_decay", "", "0", "1", "1"]
    fleet = _runs.Fleet("", joins_at=0.1, link="up=48kbit,down=144kbit")
    result = _runs.train(script, fleet, [], tmp_path / "fleet", run_s=25.0)
    alone = _runs.train(script, None, [], tmp_path / "alone", run_s=0.0)
    assert result["top_k_workers"] == ["machine1"]
    assert result["micro_batches"]["never_trained"] == 0
    assert result["share"] < 0.8
    assert result["loss"] < 1.05 * alone["loss"]
    assert "top-k index/value deltas" in (tmp_path / "fleet/0/log").read_text()

    # The download of the final model takes about as long as the server allows, so either outcome is right.
    late = tmp_path / "fleet/1"
    if "too slow to receive that model" in (late / "log").read_text():
        assert not [*late.glob("*.safetensors"), *late.glob("result.json")]
    else:
        assert json.loads((late / "result.json").read_text())["loss"] == result["loss"]
