"""Tests of the lines that describe a run while it trains and when it has ended."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace

import pytest

from loscar_cli.log_format import WarningLine
from loscar_cli.monitor import progress_log
from loscar_cli.monitor.progress_log import ProgressLog
from loscar_cli.monitor.status_text import format_progress, format_summary, format_title
from loscar_core.server.status import DepartureStatus, MemberStatus, RunStatus, ShareStatus
from loscar_server.process import format_effect
from tests.harness.protocol.slow_link import SlowLink

DESKTOP, OLD_PC = MemberStatus(name="desktop", elapsed_s=1.0), MemberStatus(name="old-pc", elapsed_s=1.0)
ALONE = RunStatus(
    phase="running",
    elapsed_s=20.0,
    duration_s=3120.0,
    step=1200,
    total_steps=4380,
    loss=1.92,
    eta_s=2280.0,
    members=(DESKTOP,),
    shares=(ShareStatus(name="desktop", share_fraction=1.0),),
    config={"split_work": True},
)
HELPED = replace(
    ALONE,
    members=(DESKTOP, OLD_PC),
    validation_loss=1.95,
    validation_step=1000,
    fastest_worker="desktop",
    alone_s=4560.0,
    alone_eta_s=3300.0,
    speedup=4560 / 3120,
    shares=(
        ShareStatus(name="desktop", share_fraction=0.66),
        ShareStatus(name="old-pc", share_fraction=0.33, saved_s=1400.0, helps=True, alone_s=9000.0),
        ShareStatus(name="phone", share_fraction=0.01, saved_s=40.0, helps=False),
    ),
)


def test_server_logs_progress_during_training_and_then_the_summary(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(progress_log, "POLL_INTERVAL_S", 0.0)
    just_restarted = replace(ALONE, step=0, members=(MemberStatus(name="desktop"),))
    statuses = [RunStatus(), just_restarted, ALONE, ALONE, replace(ALONE, step=4380, phase="finished")]
    with caplog.at_level(logging.INFO):
        asyncio.run(progress_log.log_progress(lambda: statuses.pop(0)))
    progress, outcome, _ = caplog.messages
    assert progress == "step 1200/4380  loss 1.92  38 min left"
    assert outcome.startswith("Finished in")


def test_progress_line_has_the_losses_and_the_gain() -> None:
    line = "step 1200/4380  loss 1.92  validation loss 1.95  38 min left (desktop alone: about 55 min)"
    assert format_progress(HELPED) == line
    assert format_progress(replace(HELPED, members=(MemberStatus(name="phone"),))) == f"{line}  not helping: phone"
    assert format_progress(replace(HELPED, eta_s=None)).endswith("1.46× the throughput of desktop alone")
    assert format_progress(RunStatus(step=7)) == "step 7"


def test_events_are_reported_once_also_across_a_server_restart() -> None:
    log = ProgressLog()
    both = replace(HELPED, warnings=("the seeds differ",))
    assert log.event_lines(both) == ["desktop joined", "old-pc joined", "warning: the seeds differ"]
    assert log.event_lines(RunStatus(phase="recovering")) == log.event_lines(both) == []
    left = replace(both, members=(DESKTOP,), departures=(DepartureStatus(name="old-pc", reason="left"),))
    assert log.event_lines(left) + log.event_lines(left) + log.event_lines(both) == ["old-pc left", "old-pc joined"]


def test_summary_gives_each_workers_share_and_saving() -> None:
    assert format_summary(replace(HELPED, phase="finished", step=4380)).splitlines() == [
        "Finished in 52 min.",
        "desktop alone would need about 76 min for these steps.",
        "The run does 1.46× as much work per second (throughput, not time to equal loss).",
        "  desktop   66% of the batches",
        "  old-pc    33% of the batches, saved about 23 min; alone, it would need about 2.5 h",
        "  phone      1% of the batches, did not help",
        "Training loss: 1.92. Validation loss: 1.95 (one worker, step 1,000).",
    ]


def test_summary_of_one_worker_says_nothing_of_a_gain() -> None:
    assert format_summary(ALONE) == "Reached step 1,200 of 4,380 in 52 min.\nTraining loss: 1.92."


def test_script_name_replaces_the_id_of_a_run() -> None:
    status = RunStatus(run_id="47e7" * 8, run_name="47e7" * 2, script="train.py")
    assert format_title(status) == "train.py"
    assert format_title(replace(status, run_name="run-3")) == "run-3 (train.py)"


@pytest.mark.extended
def test_tuning_decisions_are_logged_at_debug_level() -> None:
    run = SlowLink(local_steps=None)
    run.run_for(20.0)
    lines = [line for event in run.events if (line := format_effect(event)) is not None]
    assert {level for level, text in lines if text.startswith("auto-tuning: ")} == {logging.DEBUG}


def test_summary_of_a_stopped_script_counts_its_skipped_steps() -> None:
    assert format_summary(replace(HELPED, phase="finished", stop_reason="asked to stop", ended_early=True)).startswith(
        "Ended early at step 1,200 of 4,380, after 52 min: asked to stop. The script's remaining 3,180 steps were"
    )


def test_lines_are_filtered_and_ranked_by_their_kind_and_not_by_their_words() -> None:
    members = tuple(MemberStatus(name=name) for name in ("desk", "desk left", "warning: pc"))
    lines = ProgressLog().update(RunStatus(members=members, warnings=("full disk",)), own_names=["desk"])
    assert lines == ["desk left joined", "warning: pc joined", "warning: full disk"]
    assert [isinstance(line, WarningLine) for line in lines] == [False, False, True]
