"""Tests that processes keep their work on any shutdown signal, and survive closed output streams."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loscar_core.system.signals import ShutdownSignalHandler
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import DEADLINE_S, Processes, departures, status_of, wait_until

TINY = ["--task", "tiny_task:Tiny", "--step-time", "2ms"]


@pytest.fixture
def broken_pipe() -> Iterator[int]:
    """Yield the write end of a pipe whose read end is closed."""
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR2])
def test_server_pauses_on_other_shutdown_signals(processes: Processes, number: signal.Signals) -> None:
    server = processes.server()
    server.signal(number)
    assert server.wait() == 128 + signal.SIGTERM
    assert "paused; this server had no run" in server.err


@pytest.mark.slow
def test_processes_survive_a_closed_log_pipe(processes: Processes, tmp_path: Path, broken_pipe: int) -> None:
    """This happens with `2>&1 | tee log` after tee has exited, or when the terminal is closed."""
    directory = tmp_path / "run"
    server = processes.server("--min-workers", "1", "--density", "0.5")
    common = {"cwd": SCRIPTS, "stdin": subprocess.DEVNULL, "stdout": broken_pipe, "stderr": broken_pipe}
    common["start_new_session"] = True  # Linux divides the cores among sessions, and all test processes share one.
    loscar = [sys.executable, "-m", "loscar_cli"]
    worker = subprocess.Popen(
        [*loscar, "join", server.address, *TINY, "--name", "w"],
        **common,  # type: ignore[call-overload]
    )
    run = subprocess.Popen(
        [*loscar, "run", *TINY, "--workers", "1", "--duration", "10m", "--output", str(directory)],
        **common,  # type: ignore[call-overload]
    )
    try:
        wait_until(lambda: status_of(server.address).round > 2, "the worker trains")
        worker.send_signal(signal.SIGHUP)
        metrics = directory / "metrics.jsonl"
        wait_until(lambda: metrics.exists() and '"phase":"running"' in metrics.read_text(), "the run starts")
        run.send_signal(signal.SIGHUP)
        assert worker.wait(DEADLINE_S) == 128 + signal.SIGHUP
        assert departures(server, "w")[-1].reason == "restarting"
        assert run.wait(DEADLINE_S) == 128 + signal.SIGHUP
    finally:
        for process in (worker, run):
            process.kill()
            process.wait()
    assert (directory / "report.html").exists()


@pytest.mark.parametrize("closed", ["2>&-", "<&- 2>&-"])
def test_closed_standard_error_descriptor_is_not_reused(processes: Processes, closed: str) -> None:
    """Otherwise the log would be written to the next file or connection that the process opens."""
    server = processes.shell(f"loscar server --listen 127.0.0.1:0 {closed}")
    wait_until(lambda: "listening on" in server.out or server.popen.poll() is not None, "the server listens")
    server.signal(signal.SIGTERM)
    assert server.wait() == 128 + signal.SIGTERM


def test_duplicate_signal_is_not_a_second_request() -> None:
    """`timeout` signals its child and then immediately its process group, whereas a person repeats a signal later."""
    received: list[tuple[signal.Signals, bool]] = []

    def handle(number: signal.Signals, again: bool) -> None:
        received.append((number, again))

    previous = {signal.SIGHUP: signal.signal(signal.SIGHUP, signal.SIG_IGN)}
    previous[signal.SIGUSR1] = signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # A library may have installed a handler.
    try:
        with ShutdownSignalHandler(handle):
            code = "import os, sys; [os.kill(os.getppid(), int(sys.argv[1])) for _ in range(2)]"
            for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR1, signal.SIGHUP):
                subprocess.run([sys.executable, "-c", code, str(int(number))], check=True)
        assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler or signal.SIG_DFL)
    assert received == [(signal.SIGTERM, False), (signal.SIGTERM, True), (signal.SIGUSR1, False)]
