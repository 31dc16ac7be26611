"""Tests that run the Slurm script in bash with Slurm's variables and signals, and with a fake scontrol."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from paths import HARNESS
from processes import Process, Processes, descendants, token_flags, wait_until
from safetensors.numpy import load_file

SCRIPT = Path(__file__).resolve().parent.parent.parent / "deploy" / "slurm" / "loscar.sbatch"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("bash") is None, reason="no bash on this machine"),
    pytest.mark.timeout(300),  # Several processes start one after the other, and each imports PyTorch.
]


class Cluster:
    """An emulated job array, with its shared directory and a record of the calls to scontrol."""

    def __init__(self, directory: Path, processes: Processes) -> None:
        self.shared = directory / "shared"
        self.shared.mkdir()
        (self.shared / "token").write_text("a long random text\n", encoding="utf-8")
        self._requeued = directory / "requeued"
        self._processes = processes
        programs = directory / "bin"
        programs.mkdir()
        self._program(programs / "loscar", f'exec {sys.executable} -m loscar_cli "$@"')
        self._program(programs / "scontrol", f'echo "$@" >>{self._requeued}')
        self._environment = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "SLURM_ARRAY_JOB_ID": "77",
            "SLURM_JOB_NAME": "tiny",
            "SLURM_CPUS_PER_TASK": "1",
            "SLURMD_NODENAME": "127.0.0.1",
            "LOSCAR_DIR": str(self.shared),
            "LOSCAR_LISTEN": "127.0.0.1:0",
            "LOSCAR_TASK": "tiny_task:Tiny",
            "LOSCAR_SERVER_ARGS": "--start-delay 0s --linger 0s --checkpoint-every 1s --rounds 1000000000",
            "LOSCAR_WORKER_ARGS": "--step-time 5ms --checkpoint-every 1s --server-timeout 3s --connect-timeout 3s",
        }

    @staticmethod
    def _program(path: Path, line: str) -> None:
        path.write_text(f"#!/bin/sh\n{line}\n", encoding="utf-8")
        path.chmod(0o755)

    def element(self, index: int, **environment: str) -> Process:
        variables = {**self._environment, "SLURM_ARRAY_TASK_ID": str(index), **environment}
        return self._processes._start(Process, ["bash", str(SCRIPT)], HARNESS, variables)

    @property
    def requeued(self) -> list[str]:
        return self._requeued.read_text(encoding="utf-8").splitlines() if self._requeued.exists() else []

    @property
    def server_log(self) -> str:
        path = self.shared / "server.log"
        return path.read_text(encoding="utf-8") if path.exists() else ""


@pytest.fixture
def cluster(tmp_path: Path, processes: Processes) -> Cluster:
    return Cluster(tmp_path, processes)


def logged_at_least(process: Process, text: str, count: int) -> Callable[[], bool]:
    def condition() -> bool:
        assert process.popen.poll() is None, f"ended early:\n{process.err}"
        return process.err.count(text) >= count

    return condition


def test_elements_resume_after_requeue_and_finish_together(cluster: Cluster) -> None:
    first, second = cluster.element(0), cluster.element(1)
    for element in (first, second):
        wait_until(logged_at_least(element, "joined run", 1), "the worker joins")
    assert wait_until(lambda: re.search("(started|resumed) training", cluster.server_log), "the run has started")

    # An element that runs only a worker approaches its time limit.
    second.signal(signal.SIGUSR1)
    assert second.wait() == 0, second.err
    assert cluster.requeued == ["requeue 77_1"]
    assert (cluster.shared / "states" / "worker-1.state").is_file()
    second = cluster.element(1)
    wait_until(logged_at_least(second, "resumes from", 1), "the worker resumes from its checkpoint")

    # The server's element is preempted, so all its processes receive SIGTERM. The run resumes at a new address.
    old_address = (cluster.shared / "server").read_text(encoding="utf-8")
    wait_until(lambda: list((cluster.shared / "checkpoints").glob("*.safetensors")), "a checkpoint")
    os.killpg(first.pid, signal.SIGTERM)
    assert first.wait() == 0, first.err
    assert cluster.requeued == ["requeue 77_1"], "Slurm requeues a preempted job by itself"
    assert not (cluster.shared / "finished").exists()
    first = cluster.element(0)
    wait_until(logged_at_least(first, "resumes from", 1), "the first element's worker resumes")
    assert (cluster.shared / "server").read_text(encoding="utf-8") != old_address
    wait_until(logged_at_least(second, "joined run", 2), "the worker finds the server at its new address")
    assert ": retrying" in second.err
    assert "resuming run" in cluster.server_log
    assert cluster.server_log.count("pausing the run") == 1
    assert cluster.server_log.count("which is saved") == 1
    assert "ending the run" not in cluster.server_log

    first.signal(signal.SIGUSR2)
    assert first.wait() == 0, first.err
    assert second.wait() == 0, second.err
    assert cluster.server_log.count("ending the run; press Ctrl+C again") == 1
    assert (cluster.shared / "finished").exists()
    models = [load_file(cluster.shared / "models" / f"worker-{index}.safetensors") for index in (0, 1)]
    assert models[0]
    assert all((models[1][name] == values).all() for name, values in models[0].items())

    # An element that starts after the end of the run has nothing to do.
    late = cluster.element(1)
    assert late.wait() == 0
    assert "has finished" in late.err
    assert len(cluster.requeued) == 1


def test_element_restarts_its_crashed_server(cluster: Cluster) -> None:
    element = cluster.element(0)
    wait_until(logged_at_least(element, "joined run", 1), "the worker joins")
    wait_until(lambda: list((cluster.shared / "checkpoints").glob("*.safetensors")), "a checkpoint")
    [server] = [child for child in descendants(element.pid) if "server" in child.cmdline()]
    server.kill()
    wait_until(logged_at_least(element, "resumes from", 1), "server and worker are back")
    assert "resuming run" in cluster.server_log
    # When the time limit approaches, the server pauses the run instead of ending it.
    element.signal(signal.SIGUSR1)
    assert element.wait() == 0, element.err
    assert cluster.requeued == ["requeue 77_0"]
    assert cluster.server_log.count("which is saved") == 1
    assert "ending the run" not in cluster.server_log
    assert not (cluster.shared / "finished").exists()


def test_element_uses_an_existing_server(cluster: Cluster, processes: Processes) -> None:
    server = processes.server("--start-delay", "0s", "--run-name", "tiny", *token_flags("a long random text"))
    element = cluster.element(0, LOSCAR_SERVER=server.address)
    wait_until(logged_at_least(element, "joined run", 1), "the worker joins")
    assert not (cluster.shared / "server").exists()
    element.signal(signal.SIGTERM)
    assert element.wait() == 0, element.err


@pytest.mark.parametrize(
    ("environment", "status", "cause"),
    [
        pytest.param({"LOSCAR_SERVER_ARGS": "--density 7"}, 3, "the server did not start (exit 3)", id="server"),
        pytest.param({"LOSCAR_TASK": "none", "LOSCAR_SERVER": "127.0.0.1:9"}, 8, "no task", id="worker"),
        pytest.param({"SLURM_ARRAY_TASK_ID": ""}, 1, "sbatch --array=0-3", id="no array"),
    ],
)
def test_invalid_configuration_ends_the_element(
    cluster: Cluster, environment: dict[str, str], status: int, cause: str
) -> None:
    element = cluster.element(0, **environment)
    assert element.wait() == status, element.err
    assert cause in element.err
    assert cluster.requeued == []


def test_script_handles_the_time_limit_signal() -> None:
    text = SCRIPT.read_text(encoding="utf-8")
    [(name, seconds)] = re.findall(r"^#SBATCH --signal=B:(\w+)@(\d+)$", text, re.MULTILINE)
    [handled] = re.findall(r"^for signal in (.*); do$", text, re.MULTILINE)
    assert name in handled.split()
    assert int(seconds) >= 60, "saving a large checkpoint takes time"
    assert "#SBATCH --requeue\n" in text
    # Slurm ignores directives after the first command.
    first = next(i for i, line in enumerate(text.splitlines()) if line and not line.startswith("#"))
    assert all(not line.startswith("#SBATCH") for line in text.splitlines()[first:])
