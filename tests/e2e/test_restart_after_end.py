"""`restart: always`: whoever started a run starts everything again after its end, and the run stays over."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from audited_workers import free_address
from paths import HARNESS
from processes import Process, Processes, Server
from safetensors.numpy import load_file

from loscar_core.errors import RunFinishedError
from loscar_proto.formats.model_file import read_end_marker


class Deployment:
    """A server and a worker whose command lines stay the same; nothing but the worker's files is kept."""

    def __init__(self, processes: Processes, *options: str) -> None:
        self.listen = free_address()
        self._processes = processes
        self._options = ["--server", self.listen, "--task", "tiny_task:Tiny", "--step-time", "2ms", *options]

    def server(self, *options: str) -> Server:
        common = ["--run-name", "mine", "--rounds", "20", "--linger", "1h", "--start-delay", "0s"]
        return self._processes.server(*common, *options, listen=self.listen)

    def worker(self, *options: str) -> Process:
        return self._processes.loscar("worker", *self._options, *options, cwd=HARNESS)


@pytest.mark.slow
@pytest.mark.parametrize("kept", ["--save-model", "--checkpoint"])
def test_a_run_that_was_over_stays_over(processes: Processes, tmp_path: Path, kept: str) -> None:
    file = tmp_path / "kept"
    ours = Deployment(processes, kept, str(file))
    first, worker = ours.server(), ours.worker()
    assert worker.wait() == 0, worker.err
    content = file.read_bytes()
    first.signal(signal.SIGKILL)
    first.wait()
    second, again = ours.server(), ours.worker()
    assert again.wait() == 0, again.err
    assert f"already has its final model; {file} is left unchanged" in again.err
    second.signal(signal.SIGKILL)
    second.wait()
    alone = ours.worker("--run-name", "mine")
    assert alone.wait() == 0, "it needs no server for that"
    assert f"this run has finished and this worker already has its final model; {file} is left unchanged" in alone.err
    assert file.read_bytes() == content
    if kept == "--save-model":
        assert read_end_marker(file) == first.run_id


@pytest.mark.slow
def test_a_server_that_resumes_a_finished_run_gives_its_model_away(processes: Processes, tmp_path: Path) -> None:
    """With a run folder, too, which is complete: that is no reason to fail."""
    ours = Deployment(processes, "--save-model", str(tmp_path / "model.safetensors"), "--output", str(tmp_path / "out"))
    options = ["--checkpoint-dir", str(tmp_path / "checkpoints"), "--resume", "--output", str(tmp_path / "out")]
    for _ in range(2):
        server, worker = ours.server(*options), ours.worker()
        assert worker.wait() == 0, worker.err
        fetch = processes.loscar("fetch", "--server", ours.listen, "--output", str(tmp_path / "fetched.safetensors"))
        assert fetch.wait() == 0, fetch.err
        server.signal(signal.SIGTERM)
        assert server.wait() == 0, server.err
    assert (tmp_path / "fetched.safetensors").read_bytes() == (tmp_path / "model.safetensors").read_bytes()


def test_who_comes_after_the_end_of_its_run_gets_the_final_model(processes: Processes, tmp_path: Path) -> None:
    """By the run's name: without it, it has come for another one, which is not there."""
    ours, late = Deployment(processes), tmp_path / "late.safetensors"
    server, worker = ours.server(), ours.worker("--save-model", str(tmp_path / "first.safetensors"))
    assert worker.wait() == 0, worker.err
    assert ours.worker().wait() == RunFinishedError.exit_code
    assert ours.worker("--run-name", "mine", "--save-model", str(late)).wait() == 0
    assert late.read_bytes() == (tmp_path / "first.safetensors").read_bytes()
    assert load_file(late)
    server.signal(signal.SIGTERM)
    assert server.wait() == 0
