"""Tests of how real processes handle signals, crashes and missing peers, and that none is left behind."""

from __future__ import annotations

import json
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

import loscar
from loscar_cli.run_dir.reader import read_statuses
from loscar_lab.tasks import load_task
from tests.harness.paths import SCRIPTS
from tests.harness.processes.audited_workers import SwitchableProxy
from tests.harness.processes.commands import (
    Process,
    Processes,
    alive,
    departures,
    descendants,
    free_address,
    status_of,
    wait_until,
)

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True)
def _in_harness_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(SCRIPTS)


def worker(processes: Processes, address: str, *options: str, task: str = "tiny_task:Tiny") -> Process:
    flags = [address, "--task", task, "--step-time", "2ms", "--threads", "1"]
    return processes.loscar("join", *flags, *options, cwd=SCRIPTS)


def wait_for_rounds(address: str, rounds: int = 3) -> None:
    before = status_of(address).round
    wait_until(lambda: status_of(address).round >= before + rounds, "rounds advance")


def all_exited(children: list[psutil.Process]) -> bool:
    return not any(alive(child) for child in children)


# --- No server ---


@pytest.fixture
def closing_listener() -> Iterator[tuple[str, Callable[[], int]]]:
    """Yield an address that closes every connection at once, and a function that counts the connections."""
    count = 0

    def accept() -> None:
        nonlocal count
        while True:
            try:
                connection, _ = listening.accept()
            except OSError:
                return
            count += 1
            connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listening:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listening.getsockname()[1]}", lambda: count
        listening.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
def test_worker_retries_until_its_server_starts_or_it_times_out(
    processes: Processes, closing_listener: tuple[str, Callable[[], int]]
) -> None:
    """The worker logs the missing server once and retries with backoff."""
    nowhere, connections = closing_listener
    late = free_address()
    failing = worker(processes, nowhere, "--connect-timeout", "3s")
    patient = worker(processes, late, "--connect-timeout", "1m")
    patient.wait_for_output("no server at")
    server = processes.server(
        "--min-workers", "1", "--rounds", "3", "--local-steps", "2", "--linger", "0s", listen=late
    )
    assert patient.wait() == 0
    assert server.wait() == 0
    assert patient.err.count("no server at") == 1
    assert failing.wait() == 4
    lines = failing.err.splitlines()
    assert len(lines) == 3
    assert f"no server at {nowhere} yet (" in lines[0]
    assert "): trying for 3 s; " in lines[0]
    assert lines[1].startswith(f"loscar: no server at {nowhere} within 3 s: ")
    assert "the server closed the connection; it may require TLS" in lines[0]
    assert failing.out == patient.out == ""
    # The backoff doubles from 0.25 s, and gRPC connects a few times per attempt. Without it there would be hundreds.
    assert 2 <= connections() <= 30


# --- loscar run ---


def start_run(processes: Processes, out: Path, *options: str, task: str = "tiny_task:Tiny", **env: str) -> Process:
    flags = ["--link", "none", "--step-time", "2ms", "--sync-interval", "40ms", "--json", "--output", str(out)]
    return processes.loscar("run", *flags, "--task", task, *options, cwd=SCRIPTS, **env)


def wait_for_children(run: Process, count: int) -> list[psutil.Process]:
    """Wait until the run has at least `count` child processes, and return them."""

    def children() -> list[psutil.Process] | None:
        processes = descendants(run.pid)
        return processes if len(processes) >= count else None

    processes: list[psutil.Process] = wait_until(children, f"{count} children start")
    return processes


@pytest.mark.slow
def test_run_exits_with_the_code_of_its_failed_worker(processes: Processes, tmp_path: Path) -> None:
    missing = ["--task", "a9a", "--data-dir", str(tmp_path)]
    runs = [start_run(processes, tmp_path / "a", "--workers", "1", *missing)]
    runs.append(start_run(processes, tmp_path / "b", "--workers", "2", "--device", "cpu,abacus"))
    children = [child for run in runs for child in wait_for_children(run, 2)]
    assert [run.wait() for run in runs] == [9, 3]
    assert f"loscar: {tmp_path}/a9a is missing; put it there from " in runs[0].err
    assert "worker w1 exited with status 3: --device abacus: " in runs[1].err
    for run in runs:
        assert run.out == ""
        assert "Traceback" not in run.err
    assert all_exited(children)


@pytest.mark.slow
def test_ctrl_c_ends_a_run_and_all_of_its_processes(processes: Processes, tmp_path: Path) -> None:
    run = start_run(processes, tmp_path / "out", "--workers", "1", "--duration", "10m")
    run.wait_for_output("w0 joined run")
    children = wait_for_children(run, 2)
    run.signal(signal.SIGINT)
    assert run.wait() == 130
    assert run.out == ""
    assert "Traceback" not in run.err
    wait_until(lambda: all_exited(children), "no process is left behind")
    assert (tmp_path / "out" / "metrics.jsonl").is_file()
    assert not (tmp_path / "out" / "summary.json").exists()


@pytest.mark.slow
def test_run_survives_a_killed_worker_and_leaves_no_processes_when_killed(processes: Processes, tmp_path: Path) -> None:
    run = start_run(processes, tmp_path / "out", "--workers", "2", "--duration", "10m")
    run.wait_for_output("w0 joined run")  # The run starts only with both workers.
    metrics = tmp_path / "out" / "metrics.jsonl"

    def last() -> dict[str, Any]:
        line: dict[str, Any] = json.loads(metrics.read_text().split("\n")[-2])  # The last line may be incomplete.
        return line

    def last_round() -> int:
        return int(last()["round"])

    wait_until(lambda: metrics.exists() and metrics.read_text().endswith("\n"), "a status is recorded")
    wait_until(lambda: [bool(member["steps"]) for member in last()["members"]] == [True, True], "both workers train")
    children = wait_for_children(run, 3)
    workers = (child for child in children if "server" not in child.cmdline())
    _, second_worker = sorted(workers, key=lambda child: (child.create_time(), child.pid))  # The IDs wrap around.
    second_worker.kill()
    run.wait_for_output("exited with status 137: it was killed by SIGKILL")
    before = last_round()
    wait_until(lambda: last_round() >= before + 3, "rounds advance")
    assert [d["reason"] for d in last()["departures"]] == ["stream-closed"]
    assert run.popen.poll() is None
    run.signal(signal.SIGKILL)
    wait_until(lambda: all_exited(children), "no process is left behind")


@pytest.mark.slow
def test_run_restarts_a_killed_server_and_fails_without_workers(processes: Processes, tmp_path: Path) -> None:
    run = start_run(processes, tmp_path, "--workers", "1", "--duration", "10m")
    wait_until((tmp_path / "workers" / "w0.rounds.jsonl").exists, "a round is merged")
    server, script = sorted(wait_for_children(run, 2), key=lambda child: "server" not in child.cmdline())
    server.kill()
    wait_until(lambda: any(s.term > 1 and s.phase == "running" for s in read_statuses(tmp_path)), "the run continues")
    script.kill()
    assert run.wait() == 137
    assert "The run has not finished" in run.err


# --- Standalone servers and workers ---


@pytest.mark.slow
def test_run_continues_as_workers_leave_for_different_reasons(processes: Processes, tmp_path: Path) -> None:
    """SIGTERM, SIGINT, SIGKILL and NaN each remove one worker. The last worker stays until the run is stopped."""
    run = ("--min-workers", "5", "--sync-interval", "40ms", "--density", "0.5")
    server = processes.server(
        *run, "--recovery-timeout", "0s"
    )  # The end of the run does not wait for the killed worker.
    result = tmp_path / "workers" / "stay.json"
    signaled = [
        worker(processes, server.address, "--name", "term"),
        worker(processes, server.address, "--name", "int"),
    ]
    killed = worker(processes, server.address, "--name", "kill")
    diverging = worker(processes, server.address, "--name", "nan", task="tiny_task:Diverging")
    staying = worker(processes, server.address, "--name", "stay", "--output", str(tmp_path))
    assert diverging.wait() == 13
    assert departures(server, "nan")[-1].reason == "failed"
    assert "not finite" in departures(server, "nan")[-1].detail
    signaled[0].signal(signal.SIGTERM)
    signaled[1].signal(signal.SIGINT)
    assert [w.wait() for w in signaled] == [143, 130]
    assert [departures(server, name)[-1].reason for name in ("term", "int")] == ["restarting", "left"]
    assert [process.out for process in signaled] == ["", ""]
    killed.signal_group(signal.SIGKILL)
    assert departures(server, "kill")[-1].reason == "stream-closed"
    wait_for_rounds(server.address)
    assert [m.name for m in status_of(server.address).members] == ["stay"]
    server.end_run()
    assert staying.wait() == 0
    assert server.wait() == 0
    assert json.loads(result.read_text())["finished"]
    for process in (server, *signaled, killed, diverging, staying):
        assert "Traceback" not in process.err


def test_second_signal_stops_a_server_and_a_worker_immediately(processes: Processes) -> None:
    """Neither can shut down gracefully: both wait for a round to which another worker never contributes."""
    server = processes.server("--min-workers", "2", "--round-timeout", "10m", "--local-steps", "1")
    slow = worker(processes, server.address, "--name", "slow")
    with loscar.join(server.address, load_task("tiny_task:Tiny").make_model(0), name="idle") as session:
        wait_until(lambda: status_of(server.address).phase == "running", "the run starts")
        wait_until(lambda: any(member.steps for member in status_of(server.address).members), "the worker trains")
        (script,) = descendants(slow.pid)

        def interrupt() -> bool:
            with suppress(psutil.NoSuchProcess):
                script.send_signal(signal.SIGINT)
            return not alive(script)

        wait_until(interrupt, "the script exits")
        assert slow.wait() == 130
        assert "could not be sent within" not in slow.err
        server.end_run()
        server.wait_for_output("ending the run; press Ctrl+C again to pause it instead")
        assert server.popen.poll() is None
        server.signal(signal.SIGINT)
        assert server.wait() == 143
        session.close()
    assert "paused run" in server.err


@pytest.mark.slow
def test_worker_waiting_for_the_run_to_start_leaves_immediately(processes: Processes) -> None:
    """With `torch._dynamo` of PyTorch 2.13 imported, Python 3.11 exits with 1 after an uncaught KeyboardInterrupt."""
    server = processes.server("--min-workers", "2")
    waiting = worker(processes, server.address, "--name", "alone")
    wait_until(lambda: [m.name for m in status_of(server.address).members] == ["alone"], "the worker joins")
    waiting.signal_group(signal.SIGINT)
    assert waiting.wait() == 130
    assert departures(server, "alone")[-1].reason == "left"
    server.signal(signal.SIGINT)
    assert server.wait() == 143, "a server without a run must pause"


@pytest.mark.slow
def test_worker_interrupted_before_its_welcome_leaves_cleanly(processes: Processes) -> None:
    """The server has received the worker's hello, but the reply is still in transit on a slow link."""
    server = processes.server("--min-workers", "2")
    with closing(SwitchableProxy(server.address, "rtt=2s")) as gate:
        waiting = worker(processes, gate.address, "--name", "alone")
        wait_until(lambda: [m.name for m in status_of(server.address).members] == ["alone"], "the hello arrives")
        waiting.signal_group(signal.SIGINT)
        assert waiting.wait() == 130
        assert departures(server, "alone")[-1].reason == "left"


def test_waiting_worker_is_notified_when_the_run_is_stopped(processes: Processes) -> None:
    server = processes.server("--min-workers", "2", "--linger", "0s")
    waiting = worker(processes, server.address, "--name", "alone")
    wait_until(lambda: [m.name for m in status_of(server.address).members] == ["alone"], "the worker joins")
    server.end_run()
    assert waiting.wait() == 130
    assert "the run was ended before it began" in waiting.err
    assert server.wait() == 0


# --- Watching ---


def test_status_watch_prints_until_the_run_ends(processes: Processes) -> None:
    """The output is one JSON value per line, or plain text. A numeric worker name stays a string."""
    server = processes.server("--min-workers", "1", "--local-steps", "1")
    with loscar.join(server.address, load_task("tiny_task:Tiny").make_model(0), name="7") as session:
        as_json = processes.loscar("status", "--watch", "--json", server.address)
        plain = processes.loscar("status", "--watch", server.address)
        wait_until(lambda: as_json.out.count("\n") >= 2, "a second status is printed")
        plain.wait_for_output("7 joined")
        server.end_run()
        while not session.finished:
            session.step()
        assert as_json.wait() == plain.wait() == 0
    replies = [json.loads(line) for line in as_json.out.splitlines()]
    assert replies[0]["phase"] == "running"
    assert replies[0]["members"][0]["name"] == "7"
    assert replies[-1]["phase"] == "finished"
    assert "\x1b" not in plain.out
    assert as_json.err == plain.err == ""
