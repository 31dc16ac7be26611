"""Tests of server and worker logs: JSON lines that name the run and the worker, or text on a terminal."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest

from loscar_core.errors import ConfigError, ConnectError
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import DEADLINE_S, Process, Processes, status_of, wait_until

FIELDS = {"time", "level", "logger", "message", "role", "run", "run_id", "worker"}
NO_SERVER_FLAGS = [
    "127.0.0.1:1",
    "--task",
    "tiny_task:Tiny",
    "--connect-timeout",
    "300ms",
    "--name",
    "alone",
]

pytestmark = pytest.mark.timeout(120)


def log_records(process: Process) -> list[dict[str, Any]]:
    """Parse and validate the standard error of `process`, every line of which must be JSON."""
    records = [json.loads(line) for line in process.err.splitlines()]
    for line in records:
        assert line.keys() >= FIELDS, line
        assert datetime.fromisoformat(line["time"]).tzinfo == timezone.utc
    return records


def read(terminal: int) -> str:
    """Read the available output. Return "" once the other side is closed, which Linux reports as an error."""
    try:
        return os.read(terminal, 1 << 16).decode()
    except OSError:
        return ""


def test_every_log_line_names_run_and_worker(processes: Processes) -> None:
    server = processes.server(
        "--min-workers", "1", "--run-name", "logged", "--log-format", "json", "--log-level", "debug"
    )
    flags = [server.address, "--task", "tiny_task:Tiny", "--name", "w0", "--step-time", "2ms", "--log-format", "auto"]
    worker = processes.loscar("join", *flags, "--log-format", "json", cwd=SCRIPTS)
    worker.wait_for_output("joined run")
    wait_until(lambda: status_of(server.address).round >= 2, "rounds are committed")
    worker.signal(signal.SIGTERM)
    assert worker.wait() == 128 + signal.SIGTERM
    server.end_run()
    assert server.wait() == 0
    worker_records = log_records(worker)
    assert {line["worker"] for line in worker_records} == {"w0"}
    assert {line["role"] for line in worker_records} == {"worker"}
    messages = [line["message"] for line in worker_records]
    assert "w0 joined run logged with Sequential" in messages
    joined = messages.index("w0 joined run logged with Sequential")
    assert {(line["run"], line["run_id"]) for line in worker_records[joined:]} == {("logged", server.run_id)}
    server_records = log_records(server)
    assert {line["role"] for line in server_records} == {"server"}
    assert {line["worker"] for line in server_records} == {None}
    assert {(line["run"], line["run_id"]) for line in server_records} == {("logged", server.run_id)}
    assert "w0 joined (address 127.0.0.1)" in [line["message"] for line in server_records]
    assert {"debug", "info"} <= {line["level"] for line in server_records}


def test_container_log_is_all_json_and_contains_no_join_url(processes: Processes, tmp_path: Path) -> None:
    """A container's log also collects standard output, so the join URL must be requested with `loscar invite`."""
    flags = ["--listen", "0.0.0.0:0", "--checkpoint-dir", str(tmp_path), "--run-name", "quiet"]
    server = processes.loscar("server", *flags, LOSCAR_LOG_FORMAT="")
    server.wait_for_output("To get the join URL for other machines")
    server.signal(signal.SIGTERM)
    server.wait()
    assert server.out == ""
    messages = "\n".join(line["message"] for line in log_records(server))
    assert "listening on 0.0.0.0:" in messages
    assert f"loscar invite {tmp_path}" in messages
    assert "loscar://" not in server.err


def test_last_log_line_is_the_fatal_error(processes: Processes) -> None:
    run_id = "ab" * 16
    worker = processes.loscar("join", *NO_SERVER_FLAGS, "--run-name", run_id, "--log-format", "json", cwd=SCRIPTS)
    assert worker.wait() == ConnectError.exit_code
    last = log_records(worker)[-1]
    assert last["level"] == "error"
    assert last["message"].startswith("no server at 127.0.0.1:1 within 0.3 s: ")
    assert last["hint"].startswith("no join URL was given")
    assert last["exit_code"] == ConnectError.exit_code
    assert (last["worker"], last["run_id"]) == ("alone", run_id)
    wrong = processes.loscar("server", "--density", "0", "--log-format", "json")
    assert wrong.wait() == 3
    [only] = log_records(wrong)
    assert only["message"].startswith("--density must be in (0, 1], got 0")
    assert only["role"] == "server"


@pytest.mark.slow
def test_auto_format_is_text_on_terminal_and_json_elsewhere(processes: Processes) -> None:
    elsewhere = processes.loscar("join", *NO_SERVER_FLAGS, "--log-format", "auto", cwd=SCRIPTS)
    master, slave = pty.openpty()
    try:
        on_terminal = subprocess.Popen(
            [sys.executable, "-m", "loscar_cli", "join", *NO_SERVER_FLAGS, "--log-format", "auto"],
            cwd=SCRIPTS,
            stdin=subprocess.DEVNULL,
            stderr=slave,
        )
        os.close(slave)
        try:
            assert on_terminal.wait(DEADLINE_S) == ConnectError.exit_code
        finally:
            on_terminal.kill()
            on_terminal.wait()
        text = "".join(iter(lambda: read(master), ""))
    finally:
        os.close(master)
    assert "\nloscar: no server at 127.0.0.1:1 within 0.3 s: " in text.replace("\r", "")
    assert "{" not in text
    assert elsewhere.wait() == ConnectError.exit_code
    assert [line["level"] for line in log_records(elsewhere)] == ["warning", "error"]


def test_default_format_is_json_when_piped_and_invalid_format_is_rejected(processes: Processes) -> None:
    piped = processes.loscar("server", "--density", "0", LOSCAR_LOG_FORMAT="")
    assert piped.wait() == ConfigError.exit_code
    assert json.loads(piped.err.splitlines()[-1])["exit_code"] == ConfigError.exit_code
    wrong = processes.loscar("join", *NO_SERVER_FLAGS, cwd=SCRIPTS, LOSCAR_LOG_FORMAT="yaml")
    assert wrong.wait() == 2, "the variable must be rejected like the option that it sets"
    assert "got 'yaml' (set by LOSCAR_LOG_FORMAT)" in wrong.err


def test_text_format_prints_error_and_hint(processes: Processes) -> None:
    worker = processes.loscar("join", *NO_SERVER_FLAGS, cwd=SCRIPTS, LOSCAR_LOG_FORMAT="text")
    assert worker.wait() == ConnectError.exit_code
    first, error, hint = worker.err.splitlines()
    assert " no server at 127.0.0.1:1 yet (" in first
    assert error.startswith("loscar: no server at ")
    assert hint.startswith("  no join URL was given")


def test_warnings_and_uncaught_exceptions_are_logged_as_json(processes: Processes) -> None:
    script = """
import logging, threading, warnings
from loscar_cli import log_format as logs
logs.configure("info", "json")
logs.set_context(role="test")
warnings.warn("watch\\nout")
def fail():
    raise ValueError("in a thread")
thread = threading.Thread(target=fail)
thread.start()
thread.join()
try:
    1 / 0
except ZeroDivisionError:
    logging.getLogger("loscar").exception("caught \\ud800 %d", 1)
raise RuntimeError("first line\\nsecond line")
"""
    process = processes.python("-c", script)
    assert process.wait() == 1
    warned, thread, caught, uncaught = log_records(process)
    assert warned["level"] == "warning"
    assert "UserWarning: watch\nout" in warned["message"]
    assert (thread["level"], thread["message"]) == ("critical", "ValueError('in a thread')")
    assert thread["exception"].startswith("Traceback")
    assert caught["message"] == "caught \ud800 1"
    assert caught["exception"].endswith("ZeroDivisionError: division by zero")
    assert uncaught["level"] == "critical"
    assert uncaught["exception"].endswith("RuntimeError: first line\nsecond line")
