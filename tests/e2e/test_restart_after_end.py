"""Tests that a finished run stays finished when a supervisor restarts its processes, as with `restart: always`."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from loscar_core.errors import RunFinishedError
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, Server, free_address


class Deployment:
    """A server and a worker with fixed command lines. By default, only the worker's files survive a restart."""

    def __init__(self, processes: Processes, *options: str) -> None:
        self.listen = free_address()
        self._processes = processes
        self._options = [self.listen, "--task", "tiny_task:Tiny", "--step-time", "2ms", *options]

    def server(self, *options: str) -> Server:
        common = ["--run-name", "mine", "--rounds", "20", "--linger", "1h", "--start-delay", "0s"]
        return self._processes.server(*common, *options, listen=self.listen)

    def worker(self, *options: str) -> Process:
        return self._processes.loscar("join", *self._options, *options, cwd=SCRIPTS)


@pytest.mark.slow
def test_server_resuming_a_finished_run_serves_its_model(processes: Processes, tmp_path: Path) -> None:
    """The run directory is already complete, which must not be an error."""
    deployment = Deployment(processes, "--save-model", str(tmp_path / "model.safetensors"), "--run-name", "mine")
    options = ["--checkpoint-dir", str(tmp_path / "checkpoints"), "--resume", "--output", str(tmp_path / "out")]
    for _ in range(2):
        server, worker = deployment.server(*options), deployment.worker()
        assert worker.wait() == 0, worker.err
        fetch = processes.loscar("fetch", deployment.listen, "--output", str(tmp_path / "fetched.safetensors"))
        assert fetch.wait() == 0, fetch.err
        server.signal(signal.SIGTERM)
        assert server.wait() == 0, server.err
    assert (tmp_path / "fetched.safetensors").read_bytes() == (tmp_path / "model.safetensors").read_bytes()


@pytest.mark.slow
def test_late_worker_gets_the_final_model_by_run_name(processes: Processes, tmp_path: Path) -> None:
    """Without `--run-name`, the worker is assumed to want a new run, and fails."""
    deployment, late = Deployment(processes), tmp_path / "late.safetensors"
    server, worker = deployment.server(), deployment.worker("--save-model", str(tmp_path / "first.safetensors"))
    assert worker.wait() == 0, worker.err
    assert deployment.worker().wait() == RunFinishedError.exit_code
    assert deployment.worker("--run-name", "mine", "--save-model", str(late)).wait() == 0
    assert late.read_bytes() == (tmp_path / "first.safetensors").read_bytes()
    assert load_file(late)
    server.signal(signal.SIGTERM)
    assert server.wait() == 0
