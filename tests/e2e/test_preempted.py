"""Tests that a preempted worker resumes from its `--checkpoint`, and that no step counts twice."""

from __future__ import annotations

import itertools
import json
import random
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from paths import HARNESS
from processes import Process, Processes, Server, status_of, wait_until
from safetensors.numpy import load_file
from steady_task import STEP, Steady, checksum

import loscar
from loscar._runner.checkpoint import WorkerCheckpointer, load_worker_checkpoint
from loscar.tasks import load_task
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.errors import ConfigError, ModelMismatchError, RunMismatchError

FLAGS = ["--min-workers", "1", "--wire-dtype", "float32", "--worker-timeout", "10m", "--run-name", "preempted"]
FLAGS = ["--outer-step", "off", *FLAGS]  # The tests count the steps by the distance that the weights have moved.


class RestartableWorker:
    """A worker that can be started repeatedly with the same command line."""

    def __init__(self, processes: Processes, directory: Path, listen: str, *flags: str) -> None:
        self.state, self.model, self.result = (
            directory / n for n in ("worker.state", "model.safetensors", "workers/w.json")
        )
        self._trace = directory / "trace"
        self._processes = processes
        self._flags = ["--task", "steady_task:Steady", "--name", "w", listen, "--step-time", "3ms"]
        self._flags += ["--checkpoint", str(self.state), "--save-model", str(self.model), "--output", str(directory)]
        self._flags += flags

    def start(self, *flags: str) -> Process:
        return self._processes.loscar("join", *self._flags, *flags, cwd=HARNESS, TRACE=str(self._trace))

    @property
    def steps(self) -> list[dict[str, Any]]:
        """The steps that all of the worker's processes have taken."""
        if not self._trace.exists():
            return []
        return [json.loads(line) for line in self._trace.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def wait_for_steps(self, count: int) -> None:
        wait_until(lambda: len(self.steps) >= count, f"{count} steps")

    def counted(self) -> set[float]:
        """Return the number of steps that each coordinate of the saved model reflects."""
        return {float(v) / STEP for a in load_file(self.model).values() for v in a.reshape(-1)}


def batches() -> Iterator[int]:
    """Return the batch checksums of a worker that is never interrupted."""
    task = Steady()
    indices = partition(task.labels(), "iid", None, 0, 0)
    return (checksum(b) for b in BatchIterator(task.train, indices, task.batch_size, seed=0, slot=0))


def finish(server: Server, worker: Process) -> None:
    """End the run, and check that the worker and the server exit successfully."""
    server.end_run()
    assert worker.wait() == 0, worker.err
    assert server.wait() == 0, server.err


def test_preempted_worker_resumes_where_it_stopped(processes: Processes, tmp_path: Path) -> None:
    """The worker is stopped twice. The server is then killed, so the run survives only in the worker's checkpoint."""
    server = processes.server(*FLAGS)
    listen = server.address
    restartable = RestartableWorker(processes, tmp_path, listen)
    for number, steps in enumerate((40, 80), start=1):
        worker = restartable.start()
        restartable.wait_for_steps(steps)
        worker.signal(signal.SIGTERM)
        assert worker.wait() == 0, worker.err
        assert len({s["pid"] for s in restartable.steps}) == number
    position = status_of(listen).round
    assert position > 0
    server.signal(signal.SIGKILL)
    server.wait()

    new_server = processes.server(*FLAGS, "--recovery-timeout", "30s", listen=listen)
    num_steps = len(restartable.steps)
    worker = restartable.start()
    restartable.wait_for_steps(num_steps + 40)
    assert f"w resumes from {restartable.state} after {num_steps} steps" in worker.err
    finish(new_server, worker)
    steps = restartable.steps
    assert [s["count"] for s in steps] == list(range(1, len(steps) + 1)), "the optimizer state was not restored"
    assert [s["batch"] for s in steps] == list(itertools.islice(batches(), len(steps))), (
        "the data position was not restored"
    )
    assert restartable.counted() == {len(steps)}
    result = json.loads(restartable.result.read_text())
    assert result["steps"] == len(steps)
    counts = result["contributions"]
    assert counts["sent"] == counts["included"] + counts["deferred"]
    assert counts["outstanding"] == 0
    assert f"recovering round {position}" in new_server.err or f"recovering round {position - 1}" in new_server.err


@pytest.mark.slow
def test_worker_saves_all_progress_when_its_server_times_out(processes: Processes, tmp_path: Path) -> None:
    server = processes.server(*FLAGS)
    listen = server.address
    restartable = RestartableWorker(processes, tmp_path, listen, "--server-timeout", "500ms")
    worker = restartable.start()
    restartable.wait_for_steps(40)
    server.signal(signal.SIGKILL)
    assert worker.wait() == 19, worker.err
    num_steps = len(restartable.steps)
    new_server = processes.server(*FLAGS, "--recovery-timeout", "30s", listen=listen)
    worker = restartable.start()
    restartable.wait_for_steps(num_steps + 10)
    finish(new_server, worker)
    assert restartable.counted() == {len(restartable.steps)}


def flip(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]


def test_corrupt_or_mismatched_checkpoint_is_rejected(processes: Processes, tmp_path: Path) -> None:
    server = processes.server(*FLAGS)
    listen = server.address
    task = load_task("tiny_task:Tiny")
    model = task.make_model(0)
    optimizer = task.make_optimizer(model)
    batches = BatchIterator(task.train, partition(task.labels(), "iid", None, 0, 0), 8, seed=0)
    path = tmp_path / "worker.state"
    with loscar.join(listen, model, name="w") as session:
        while session.round == 0:  # Before its first round, the worker could still join another run.
            session.step()
        WorkerCheckpointer(path, 60.0, session, optimizer, batches).save()
        session.close()
    assert not list(tmp_path.glob("*.part"))
    assert path.stat().st_mode & 0o077 == 0, "the file contains the model"
    data, intact = path.read_bytes(), load_worker_checkpoint(path)
    assert intact is not None
    rng = random.Random(0)

    def is_rejected(content: bytes) -> bool:
        path.write_bytes(content)
        try:
            loaded = load_worker_checkpoint(path)
        except ConfigError as error:
            return "is damaged or not a worker's state; remove it to join as a new worker" in str(error)
        assert states_equal(loaded, intact)
        return False

    assert all(is_rejected(data[: rng.randrange(len(data))]) for _ in range(100))
    assert all(is_rejected(content) for content in (b"", b"hello", bytes(5000)))
    # The flips that go undetected are in the archive's names and padding, which are not part of the state.
    assert sum(is_rejected(flip(data, rng.randrange(len(data)))) for _ in range(200)) > 50

    state = intact["session"]
    with pytest.raises(ConfigError, match="state_dict must be a result of"):
        loscar.join(listen, model, state_dict=intact)
    with pytest.raises(RunMismatchError, match="the saved state belongs to run"):
        loscar.join(listen, model, state_dict=state, run_name="another")
    with pytest.raises(ModelMismatchError):
        loscar.join(listen, load_task("tiny_task:Other").make_model(0), state_dict=state)
    server.signal(signal.SIGKILL)
    server.wait()
    processes.server(*FLAGS[:-1], "a later one", listen=listen)
    with pytest.raises(RunMismatchError, match="this server holds run"):
        loscar.join(listen, model, state_dict=state)


def states_equal(a: Any, b: Any) -> bool:
    """Return whether two nested states are equal."""
    if isinstance(a, dict):
        return isinstance(b, dict) and a.keys() == b.keys() and all(states_equal(a[k], b[k]) for k in a)
    if isinstance(a, list):
        return isinstance(b, list) and len(a) == len(b) and all(map(states_equal, a, b))
    if isinstance(a, torch.Tensor):
        return isinstance(b, torch.Tensor) and torch.equal(a, b)
    return bool(a == b)
