"""Tests of launched runs whose directory cannot be written when they pause or end."""

from __future__ import annotations

import resource
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ResourceError
from loscar_server.checkpoint import load_newest_checkpoint
from tests.harness.processes.checkpointing_machine import Machine
from tests.harness.processes.commands import Processes, wait_until

EPOCHS, PAUSED_STEP = "4", 25
UNLIMITED = resource.RLIM_INFINITY


@pytest.fixture
def main(processes: Processes, tmp_path: Path) -> Machine:
    """A machine whose script waits at `PAUSED_STEP`, and whose only checkpoint is that of the run's start."""
    main = Machine(processes, tmp_path / "main")
    main.allow(PAUSED_STEP)
    main.launch(EPOCHS)
    main.wait_at(PAUSED_STEP)
    wait_until(lambda: any(main.run_dir.glob("checkpoints/state-*.safetensors")), "the first checkpoint is written")
    return main


@contextmanager
def failing_writes(run_dir: Path) -> Iterator[None]:
    """Let the server's writes of checkpoints and of the model fail, by directories that have their temporary names."""
    names = ["model.safetensors", *(f"checkpoints/state-000001-{round_:012d}.safetensors" for round_ in range(200))]
    obstacles = [run_dir / f"{name}.loscar.part" for name in names]
    for path in obstacles:
        path.mkdir()
    yield
    for path in obstacles:
        path.rmdir()


def read_saved_step(run_dir: Path) -> int:
    newest = load_newest_checkpoint(run_dir / "checkpoints")
    assert newest is not None
    return newest.state.replica.steps


def test_paused_run_continues_from_its_rescued_checkpoint(main: Machine) -> None:
    with failing_writes(main.run_dir):
        main.pause()
    assert f"The run is saved in {main.state_home}" in main.process.plain_output
    main.allow()
    main.launch(EPOCHS)
    main.wait()
    assert main.read_summary()["steps"] == [40]
    assert main.read_computed_steps().count(PAUSED_STEP - 1) == 1
    assert not [*main.state_home.rglob("spare-*"), *main.run_dir.rglob("spare-*")]


@pytest.mark.slow
def test_rescued_checkpoint_does_not_reach_a_new_run_with_the_same_path(main: Machine) -> None:
    with failing_writes(main.run_dir):
        main.pause()
    shutil.rmtree(main.directory / ".loscar")
    main.allow()
    main.launch(EPOCHS)
    main.wait()
    assert main.read_computed_steps() == [*range(PAUSED_STEP), *range(40)]


def test_same_command_writes_the_results_of_a_rescued_final_model_without_the_script(main: Machine) -> None:
    with failing_writes(main.run_dir):
        main.allow()
        main.wait(ResourceError.exit_code)
    assert "repeat the command, which writes the run's results without training again" in main.process.err
    (main.run_dir / "model.safetensors").unlink()  # The worker's write has another temporary name.
    main.launch(EPOCHS)
    main.wait()
    assert main.read_computed_steps() == list(range(40))
    assert main.read_summary()["steps"] == [40]
    torch.testing.assert_close(load_file(main.run_dir / "model.safetensors"), torch.load(main.directory / "result.pt"))
    assert not list(main.state_home.rglob("spare-*"))


@pytest.mark.slow
@pytest.mark.parametrize("frees_space", [True, False], ids=["space is freed", "Ctrl+C again"])
def test_pause_waits_for_space_if_all_disks_are_full(main: Machine, *, frees_space: bool) -> None:
    server = main.server
    server.rlimit(resource.RLIMIT_FSIZE, (0, UNLIMITED))
    main.process.signal_group(signal.SIGINT)
    main.process.wait_for_output("Waiting until you free space there; Ctrl+C gives up the steps after step 0")
    if frees_space:
        server.rlimit(resource.RLIMIT_FSIZE, (UNLIMITED, UNLIMITED))
    else:
        main.process.signal_group(signal.SIGINT)
    main.wait(128 + signal.SIGINT)
    assert read_saved_step(main.run_dir) == (PAUSED_STEP if frees_space else 0)
    assert (f"The saved model has only 0 of {PAUSED_STEP} steps" in main.process.plain_output) != frees_space
