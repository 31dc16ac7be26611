"""Tests of runs that are paused and continued under `loscar launch`, with libraries that resume inexactly.

The directory `findings/` shows each behavior without LOSCAR.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts import resuming_script
from tests.harness.scripts.resuming_script import EPOCH_STEPS, NUM_EPOCHS
from tests.harness.scripts.staged_script import NUM_SAMPLES

WAIT_S = 150.0
ADDRESSES = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3 * WAIT_S)]


def pause_and_continue(
    processes: Processes, directory: Path, trainer: str, *options: str, **arguments: object
) -> tuple[Process, Process]:
    """Launch a script that pauses its run, and run the same command to its end. Return both commands."""
    script = sys.executable, resuming_script.__file__, trainer, json.dumps(arguments)
    first = processes.loscar("launch", *ADDRESSES, *options, "--", *script, cwd=directory)
    assert first.wait(WAIT_S) != 0
    assert (directory / "paused").exists(), first.err

    second = processes.loscar("launch", *ADDRESSES, *options, "--", *script, cwd=directory)
    assert second.wait(WAIT_S) == 0, second.err
    assert [path.name for path in directory.glob(".loscar/run-*")] == ["run-1"]
    return first, second


def read_epochs(directory: Path) -> list[list[int]]:
    numbers = list(map(int, (directory / "samples.txt").read_text().split()))
    return [numbers[start : start + NUM_SAMPLES] for start in range(0, len(numbers), NUM_SAMPLES)]


def assert_each_epoch_is_complete(directory: Path) -> None:
    epochs = read_epochs(directory)
    assert [len(set(epoch)) for epoch in epochs] == NUM_EPOCHS * [NUM_SAMPLES]
    assert len(set(map(tuple, epochs))) == NUM_EPOCHS, "an epoch has repeated the order of another"


@pytest.mark.parametrize(
    ("resumes", "save_at", "options"),
    [
        (False, EPOCH_STEPS + 10, []),
        (True, EPOCH_STEPS + 10, []),
        (True, EPOCH_STEPS, []),
        (True, EPOCH_STEPS + 20, ["--no-split-work"]),
    ],
    ids=str,
)
def test_length_grouped_epoch_continues_in_its_own_order(
    resumes: bool, save_at: int, options: list[str], processes: Processes, tmp_path: Path
) -> None:
    """Transformers 5.23.0 resumes a later epoch in the first epoch's order, which repeats and omits samples.

    `LengthGroupedSampler` (trainer_pt_utils.py) shuffles before `Trainer` has restored the global generator.
    """
    pytest.importorskip("transformers")
    arguments = {"save_at": save_at, "pause_at": EPOCH_STEPS + 20, "resumes": resumes}
    pause_and_continue(processes, tmp_path, "length_grouped", *options, **arguments)
    assert_each_epoch_is_complete(tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        {"saver": {"every_n_train_steps": EPOCH_STEPS}, "resumes": False},
        {"saver": {"every_n_train_steps": EPOCH_STEPS}},
        {"saver": {"every_n_train_steps": EPOCH_STEPS}, "validates": True},
        {"saver": {"every_n_train_steps": EPOCH_STEPS + 10}},
        {"saver": {}},
        {"saver": {}, "validates": True},
        {"saver": {"save_on_train_epoch_end": False}, "validates": True},
    ],
    ids=str,
)
def test_stateful_loader_loses_no_epoch(arguments: dict[str, Any], processes: Processes, tmp_path: Path) -> None:
    """Lightning 2.6.6 loses an epoch if it resumes from a step checkpoint at an epoch's last batch.

    It saves the `StatefulDataLoader` of torchdata 0.11.0 before that reports its end (loops/fit_loop.py), so the
    restored loader is empty in the next epoch.
    """
    pytest.importorskip("lightning")
    pytest.importorskip("torchdata")
    arguments = {"pause_at": EPOCH_STEPS + 20, "resumes": True} | arguments
    pause_and_continue(processes, tmp_path, "stateful_loader", **arguments)
    assert_each_epoch_is_complete(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("resumes", [False, True])
def test_continued_grpo_gets_its_reference_model_back(resumes: bool, processes: Processes, tmp_path: Path) -> None:
    """With `sync_ref_model`, TRL 1.21.0 returns to the initial reference model when it resumes.

    No checkpoint contains the model that `SyncRefModelCallback` (trainer/callbacks.py) updates.
    """
    pytest.importorskip("trl")
    whole = tmp_path / "whole"
    whole.mkdir()
    (whole / "paused").touch()
    script = sys.executable, resuming_script.__file__, "grpo", json.dumps({"pause_at": 6, "resumes": False})
    assert processes.loscar("launch", *ADDRESSES, "--", *script, cwd=whole).wait(WAIT_S) == 0

    _, second = pause_and_continue(processes, tmp_path, "grpo", pause_at=6, resumes=resumes)
    assert "sync_ref_model" not in second.err
    torch.testing.assert_close(*(torch.load(path / "reference.pt") for path in (tmp_path, whole)), rtol=0, atol=0)
