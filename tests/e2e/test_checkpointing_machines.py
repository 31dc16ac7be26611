"""Tests of several machines whose scripts load their own checkpoints, under `loscar launch` and `loscar join`."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from loscar_core.errors import ConfigError
from tests.harness.processes.checkpointing_machine import Machine
from tests.harness.processes.commands import Processes
from tests.harness.scripts.checkpointing_script import EPOCH_STEPS

pytestmark = pytest.mark.slow

RESUME = "9", "--resume", "last.pt"


def test_machines_share_a_run_from_a_checkpoint_that_the_script_overwrites(
    processes: Processes, tmp_path: Path
) -> None:
    main, early, late, without = (Machine(processes, tmp_path / name) for name in ("main", "early", "late", "without"))
    main.run_alone("2")
    shutil.copy(main.directory / "last.pt", early.directory)
    for machine in (main, early, late):
        machine.allow(4 * EPOCH_STEPS + 5)
    main.launch(*RESUME)
    early.join(main, *RESUME)
    main.wait_at(4 * EPOCH_STEPS + 5)
    early.wait_at(4 * EPOCH_STEPS + 5)

    # One further machine gets the current file, and another has none.
    shutil.copy(main.directory / "last.pt", late.directory)
    late.join(main, *RESUME)
    late.wait_at(4 * EPOCH_STEPS + 5)
    without.join(main, "9")
    without.wait(ConfigError.exit_code)
    assert "has loaded no optimizer's state. Load a copy of the same checkpoint on all" in without.process.err

    for machine in (main, early, late):
        machine.allow()
    for machine in (main, early, late):
        machine.wait()
        torch.testing.assert_close(*(torch.load(each.directory / "result.pt") for each in (machine, main)))
    computed = {step for machine in (main, early, late) for step in machine.read_computed_steps()}
    assert computed == set(range(2 * EPOCH_STEPS, 9 * EPOCH_STEPS))


def test_same_command_continues_the_run_although_its_checkpoint_has_changed(
    processes: Processes, tmp_path: Path
) -> None:
    main, alone = Machine(processes, tmp_path / "main"), Machine(processes, tmp_path / "alone")
    alone.run_alone("9")
    main.launch("2")
    main.wait()
    main.allow(4 * EPOCH_STEPS + 5)
    main.launch(*RESUME)
    main.wait_at(4 * EPOCH_STEPS + 5)
    main.pause()
    main.allow()
    main.launch(*RESUME)
    main.wait()
    assert "Resuming run-2" in main.process.plain_output
    torch.testing.assert_close(*(torch.load(machine.directory / "result.pt") for machine in (main, alone)))
