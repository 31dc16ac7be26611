"""Tests of what the server logs while it trains."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace

import pytest
from slow_link import SlowLink

from loscar_cli.monitor import progress_log
from loscar_cli.monitor.status_text import format_progress
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_server.process import format_effect

MEMBERS = (MemberStatus(loss=0.5, steps_per_second=10.0), MemberStatus(loss=0.25, steps_per_second=2.5))
TRAINING = RunStatus(phase="running", elapsed_s=20.0, progress=0.25, eta_s=60.0, round=7, members=MEMBERS)


def test_progress_and_loss_are_logged_only_during_training(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(progress_log, "EARLY_INTERVAL_S", 0.0)
    statuses = [RunStatus(members=MEMBERS), TRAINING, replace(TRAINING, phase="finished")]
    with caplog.at_level(logging.INFO), pytest.raises(IndexError):
        asyncio.run(progress_log.log_progress(lambda: statuses.pop(0)))
    assert caplog.messages == [
        "progress: 20 s elapsed, 25% done, 60 s left, loss 0.3750, 12.5 steps/s, 2 workers, round 7"
    ]


def test_unknown_progress_and_loss_are_omitted() -> None:
    status = replace(TRAINING, progress=None, eta_s=None, members=(MemberStatus(),))
    assert format_progress(status) == "progress: 20 s elapsed, 1 worker, round 7"


def test_step_rates_of_workers_that_split_the_work_are_not_added() -> None:
    members = (MemberStatus(steps_per_second=2.0), MemberStatus(steps_per_second=2.0))
    assert "2.0 steps/s" in format_progress(replace(TRAINING, members=members, config={"split_work": True}))


def test_tuning_decisions_are_logged_at_debug_level() -> None:
    run = SlowLink(local_steps=None)
    run.run_for(20.0)
    lines = [line for event in run.events if (line := format_effect(event)) is not None]
    assert {level for level, text in lines if text.startswith("auto-tuning: ")} == {logging.DEBUG}
