"""Tests of a state directory from which another worker deletes its finished run at the same time."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from loscar._attach.splitting.local_state import find_saved_position
from loscar._sync.splitting.batch_fingerprint import digest_weights
from loscar_core.project.earlier_files import keep_earlier_files, record_training_start
from loscar_core.project.script_report import STATE_DIR_ENV_VAR
from loscar_core.project.used_files import UsedFiles


def delete_before_listing(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Delete `directory` after a search has found it, and just before the search lists it."""
    scandir = os.scandir

    def delete_and_list(path: Any) -> Any:
        if Path(str(path)) == directory:
            monkeypatch.setattr(os, "scandir", scandir)
            shutil.rmtree(directory)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", delete_and_list)


@pytest.mark.parametrize("deleted", ["run", "run/state-1"])
def test_deleted_state_has_no_saved_position(deleted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters(), 0.1)
    monkeypatch.setenv(STATE_DIR_ENV_VAR, str(tmp_path / "run"))
    (tmp_path / "run/state-1").mkdir(parents=True)
    (tmp_path / f"run/state-1/weights-{digest_weights(optimizer)}").write_text("position")
    assert find_saved_position(optimizer) == "position"

    delete_before_listing(tmp_path / deleted, monkeypatch)
    assert find_saved_position(optimizer) is None


def test_script_starts_while_the_state_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "run/state-1").mkdir(parents=True)
    record_training_start(tmp_path / "run/state-1")

    delete_before_listing(tmp_path / "run", monkeypatch)
    with keep_earlier_files(UsedFiles(tmp_path, tmp_path / "run")):
        assert not (tmp_path / "run").exists()
