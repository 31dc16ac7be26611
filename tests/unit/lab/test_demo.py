"""Tests of how a local run reacts when its child processes exit."""

from __future__ import annotations

import asyncio
import io
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.trackers import ExperimentTrackerGroup
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import DataMissingError, DivergedError, LoscarError, WorkerFailedError
from loscar_core.server.status import RunStatus
from loscar_lab.demo.local import LocalRun


def watch(directory: Path, replies: list[RunStatus], exit_codes: dict[int, list[int]]) -> None:
    """Watch a run of two workers whose server returns `replies`.

    `exit_codes[i]` holds the exit codes that the workers have before reply `i`.
    """
    run: Any = LocalRun(
        SimpleNamespace(target_loss=None, workers=()),
        RunDirectory(directory),
        StatusDisplay(io.StringIO(), quiet=True),
        ExperimentTrackerGroup({}),
    )  # type: ignore[arg-type]
    exits: list[Future[int]] = [Future(), Future()]
    run._running = {exits[i]: SimpleNamespace(describe_exit=lambda i=i: f"w{i} exited") for i in (0, 1)}
    numbered_replies = enumerate(replies, start=1)

    class Client:
        async def status(self) -> RunStatus:
            num_polls, reply = next(numbered_replies)
            for worker_exit, code in zip(exits, exit_codes.get(num_polls, ()), strict=False):
                if code is not None:
                    worker_exit.set_result(code)
            return reply

    assert asyncio.run(run._watch(Client(), Future())).phase == "finished"


def status(phase: str, elapsed_s: float) -> RunStatus:
    return RunStatus(phase=phase, elapsed_s=elapsed_s)


RUNNING, FINISHED, WAITING = status("running", 1.0), status("finished", 2.0), status("waiting", -1.0)


def test_workers_may_exit_before_finished_status_is_polled(tmp_path: Path) -> None:
    """Both workers exit between two polls, and the second poll shows that the run has finished."""
    watch(tmp_path, [RUNNING, FINISHED], {1: [0, 0]})


def test_run_continues_after_one_worker_dies(tmp_path: Path) -> None:
    watch(tmp_path, [RUNNING, RUNNING, FINISHED], {1: [1, None]})


@pytest.mark.parametrize(
    ("codes", "error_class"),
    [([13, 13], DivergedError), ([13, -9], WorkerFailedError), ([0, 0], WorkerFailedError)],
)
def test_run_fails_when_no_worker_is_left(tmp_path: Path, codes: list[int], error_class: type[LoscarError]) -> None:
    with pytest.raises(error_class, match="no worker is left: w1 "):
        watch(tmp_path, [RUNNING, RUNNING], {1: codes})


def test_run_fails_when_worker_exits_before_start(tmp_path: Path) -> None:
    with pytest.raises(DataMissingError, match="w0 exited"):
        watch(tmp_path, [WAITING, WAITING], {1: [9, None]})


def test_run_continues_when_worker_fails_right_after_start(tmp_path: Path) -> None:
    """The next poll shows that the run has started, so the failure does not count as a startup failure."""
    watch(tmp_path, [WAITING, RUNNING, FINISHED], {1: [13, None]})
