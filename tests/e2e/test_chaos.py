"""A short chaos run, in which real processes and links fail and the audit must find no errors."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.harness.processes.commands import Processes

CHAOS_RUN = "tests.harness.processes.chaos_run"


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.parametrize("settings", [(), ("--split-work",)], ids=["default", "split work"])
def test_short_chaos_run_loses_no_contributions(
    processes: Processes, tmp_path: Path, settings: tuple[str, ...]
) -> None:
    options = ("--workers", "4", "--seconds", "8", "--faults", "1.5", "--seed", "2", "--no-baseline", "--json")
    run = processes.python("-m", CHAOS_RUN, *options, *settings, "--output", str(tmp_path / "run"))
    assert run.wait(180) == 0, run.err + run.out
    verdict = json.loads(run.out)
    assert verdict["failures"] == []
    assert verdict["passed"]
    assert verdict["faults_total"] >= 6
    assert len(verdict["faults"]) >= 3, "too few kinds of faults were injected"
    assert verdict["contributions_in_consensus"] > 100
    assert verdict["contributions_lost"] == verdict["contributions_doubled"] == 0
    assert verdict["left_behind"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "message"),
    [("--seconds=-1", "--seconds must be at least 0, got '-1'"), ("--faults=0", "--faults must be in (0, ∞), got 0")],
)
def test_invalid_option_is_rejected(processes: Processes, option: str, message: str) -> None:
    run = processes.python("-m", CHAOS_RUN, option)
    assert run.wait() == 3
    assert message in run.err
