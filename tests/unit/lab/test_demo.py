"""Tests of how a local run reacts when its child processes exit."""

from __future__ import annotations

import asyncio
import io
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


def make_child(name: str) -> SimpleNamespace:
    return SimpleNamespace(name=name, process=SimpleNamespace(returncode=None), last_error=lambda: "last error")


def watch(directory: Path, replies: list[RunStatus], exit_codes: dict[int, list[int]]) -> None:
    """Watch a run of two workers whose server returns `replies`.

    `exit_codes[i]` holds the exit codes that the workers have before reply `i`.
    """
    workers = [make_child(f"w{i}") for i in (0, 1)]
    run: Any = LocalRun(
        SimpleNamespace(target_loss=None),
        RunDirectory(directory),
        StatusDisplay(io.StringIO(), quiet=True),
        ExperimentTrackerGroup({}),
    )  # type: ignore[arg-type]
    run._server, run._workers = make_child("server"), workers
    num_polls = 0

    def apply_exit_codes() -> None:
        for worker, code in zip(workers, exit_codes.get(num_polls, [None, None]), strict=True):
            worker.process.returncode = worker.process.returncode if code is None else code

    class Client:
        async def status(self) -> RunStatus:
            nonlocal num_polls
            reply = replies[num_polls]
            num_polls += 1
            apply_exit_codes()
            return reply

    apply_exit_codes()
    asyncio.run(run._watch(Client()))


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
    with pytest.raises(DataMissingError, match="w0 exited with status 9: last error"):
        watch(tmp_path, [WAITING, WAITING], {1: [9, None]})


def test_run_continues_when_worker_fails_right_after_start(tmp_path: Path) -> None:
    """The next poll shows that the run has started, so the failure does not count as a startup failure."""
    watch(tmp_path, [WAITING, RUNNING, FINISHED], {1: [13, None]})


def test_connect_error_is_attributed_to_server_death(tmp_path: Path) -> None:
    """The server's death is reported even if it is noticed after the failed call. Otherwise the original error is."""
    run: Any = LocalRun(
        SimpleNamespace(target_loss=None),
        RunDirectory(tmp_path),
        StatusDisplay(io.StringIO(), quiet=True),
        ExperimentTrackerGroup({}),
    )  # type: ignore[arg-type]
    server = make_child("server")

    async def wait() -> None:
        server.process.returncode = -9

    run._server, server.process.wait = server, wait
    with pytest.raises(WorkerFailedError, match="server was killed by signal 9: last error"):
        asyncio.run(run._diagnose_connect_error())

    async def live() -> None:
        raise asyncio.TimeoutError

    server.process.returncode, server.process.wait = None, live
    asyncio.run(run._diagnose_connect_error())
