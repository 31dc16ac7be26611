"""Tests of a run that splits work but has only one worker: its result, its early end, and its resumption."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import Tensor

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.split_work.ledger import Ledger
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.system.processes import INTERRUPT_GRACE_S
from loscar_server.checkpoint import CheckpointStore
from tests.harness.processes.commands import Process, Processes, Server, descendants, status_of, wait_until
from tests.harness.scripts import lone_script

pytestmark = pytest.mark.timeout(300)

STEPS = 100
DEADLINE_S = 120
LIBRARIES = {"trainer": "transformers", "lightning": "lightning"}
slow = pytest.mark.slow


class Machine:
    """Runs one kind of `lone_script.py` in a directory, alone or with a server that resumes from its checkpoints."""

    server: Server

    def __init__(self, processes: Processes, directory: Path, kind: str) -> None:
        pytest.importorskip(LIBRARIES.get(kind, "torch"))
        self.directory = directory
        self._processes = processes
        self._script = lone_script.__file__, kind, str(STEPS)

    def start(self, **environment: str) -> Process:
        checkpoints = "--checkpoint-dir", str(self.directory / "run"), "--resume"
        self.server = self._processes.server("--split-work", "--min-workers", "1", *checkpoints)
        command = "join", self.server.address, "--", sys.executable, *self._script
        return self._processes.loscar(*command, cwd=self.directory, **environment)

    def train_alone(self) -> tuple[dict[str, Tensor], float]:
        directory = self.directory / "alone"
        directory.mkdir()
        assert self._processes.python(*self._script, cwd=directory).wait(DEADLINE_S) == 0
        return read_result(directory)

    def stop_server(self) -> SavedState:
        self.server.signal(signal.SIGTERM)
        self.server.wait()
        store = CheckpointStore(self.directory / "run")
        saved = store.load_newest()
        store.close()
        assert saved is not None
        return saved


def read_result(directory: Path) -> tuple[dict[str, Tensor], float]:
    return torch.load(directory / "final.pt"), float((directory / "loss.txt").read_text())


def assert_holds_weights(saved: SavedState, file: Path) -> None:
    state = torch.load(file)
    expected = torch.cat([state[name].flatten() for name, _ in lone_script.Network().named_parameters()])
    torch.testing.assert_close(torch.from_numpy(saved.replica.vector), expected, rtol=0, atol=1e-6)


@slow
@pytest.mark.parametrize(("kind", "step_s"), [("sgd", "0.12"), ("adamw", "0.06"), ("trainer", "0.06")])
def test_lone_worker_trains_exactly_as_its_script_alone(
    kind: str, step_s: str, processes: Processes, tmp_path: Path
) -> None:
    machine = Machine(processes, tmp_path, kind)
    worker = machine.start(STEP_S=step_s)
    expected, _ = machine.train_alone()
    assert worker.wait(DEADLINE_S) == 0, worker.err
    torch.testing.assert_close(read_result(tmp_path)[0], expected, rtol=0, atol=1e-7)


@pytest.mark.parametrize(
    ("kind", "fault", "status"),
    [
        ("sgd", "SIGINT", 130),
        pytest.param("sgd", "SIGTERM", 143, marks=slow),
        pytest.param("sgd", "error", 1, marks=slow),
        pytest.param("trainer", "SIGINT", 130, marks=slow),
        pytest.param("lightning", "SIGINT", 130, marks=slow),
        pytest.param("lightning", "SIGTERM", 143, marks=slow),
    ],
)
def test_script_that_ends_early_sends_all_of_its_steps(
    kind: str, fault: str, status: int, processes: Processes, tmp_path: Path
) -> None:
    """Lightning 2.6 catches KeyboardInterrupt, ignores further ones and exits with 1 (pytorch/trainer/call.py)."""
    machine = Machine(processes, tmp_path, kind)
    worker = machine.start(FAULT=fault, FAULT_STEP="37")
    assert worker.wait(DEADLINE_S) == status, worker.err
    assert ("Traceback" in worker.err) is (fault == "error")
    saved = machine.stop_server()
    steps = 37 if fault == "error" else 38  # A signal waits for the end of the next step.
    assert (saved.micro_batches.done, saved.finish_reason) == (((0, steps * TICKS_PER_STEP),), "")
    if fault != "error":
        (snapshot,) = tmp_path.glob(".loscar/state-*/script-38-*.pt")
        names = dict(lone_script.Network().named_parameters())
        torch.save(dict(zip(names, torch.load(snapshot)["weights"], strict=False)), tmp_path / "fault.pt")
    assert_holds_weights(saved, tmp_path / "fault.pt")


@slow
def test_one_interrupt_of_the_process_group_lets_a_script_send_for_long(processes: Processes, tmp_path: Path) -> None:
    """Without a terminal, `loscar join` cannot know by itself whether the script has received the signal too."""
    machine = Machine(processes, tmp_path, "sgd")
    worker = machine.start(FAULT="wait", FAULT_STEP="37")
    worker.wait_for_output("at the fault", DEADLINE_S)
    machine.server.signal(signal.SIGSTOP)
    try:
        os.killpg(worker.pid, signal.SIGINT)
        with pytest.raises(subprocess.TimeoutExpired):
            worker.popen.wait(INTERRUPT_GRACE_S + 2)
    finally:
        machine.server.signal(signal.SIGCONT)
    assert worker.wait(DEADLINE_S) == 130
    assert machine.stop_server().replica.steps == 37


@slow
def test_script_that_fails_with_nan_sends_nothing_more(processes: Processes, tmp_path: Path) -> None:
    machine = Machine(processes, tmp_path, "sgd")
    assert machine.start(FAULT="nan", FAULT_STEP="37").wait(DEADLINE_S) == 1
    saved = machine.stop_server()
    assert Ledger(saved.micro_batches).end == saved.replica.steps * TICKS_PER_STEP < 37 * TICKS_PER_STEP


@slow
@pytest.mark.parametrize(("kind", "resumes_itself"), [("adamw", False), ("trainer", False), ("trainer", True)])
def test_killed_run_resumes_without_omitting_steps(
    kind: str, resumes_itself: bool, processes: Processes, tmp_path: Path
) -> None:
    """A round falls into the script's long step, and the following steps are too fast for another one."""
    machine = Machine(processes, tmp_path, kind)
    worker = machine.start(FAULT="wait", FAULT_STEP="65", LONG_STEP="30")
    expected, expected_loss = machine.train_alone()
    worker.wait_for_output("at the fault", DEADLINE_S)
    wait_until(lambda: status_of(machine.server.address).step == 65, "the server knows of all steps")
    for process in descendants(worker.pid):  # A script that outlives `loscar join` would still send its steps.
        process.kill()
    worker.wait()
    saved = machine.stop_server()
    steps = saved.replica.steps
    assert (saved.micro_batches.done, saved.micro_batches.num_trained) == (((0, steps * TICKS_PER_STEP),), steps)
    assert 0 < steps < 3 * lone_script.SAVE_STEPS

    worker = machine.start(**{"RESUME": "1"} if resumes_itself else {})
    assert worker.wait(DEADLINE_S) == 0, worker.err
    assert "replaced" not in worker.err
    assert machine.stop_server().micro_batches.done == ((0, STEPS * TICKS_PER_STEP),)
    weights, loss = read_result(tmp_path)
    if resumes_itself:
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)
    assert loss < 1.02 * expected_loss
