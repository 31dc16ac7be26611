"""Tests of how the files that a script has saved after its last step get the final model."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

from loscar._torch.last_saves import LastSaves


def end_run(model: nn.Linear, path: Path) -> None:
    saves = LastSaves()
    saves.record(path, is_pickle=True)
    with saves.updating(model, lambda: True):
        nn.init.constant_(model.weight, 7)


def test_copies_and_links_of_a_checkpoint_get_the_final_model_too(tmp_path: Path) -> None:
    """PyTorch's ImageNet example copies its best checkpoint, and timm links it."""
    model, path = nn.Linear(2, 2), tmp_path / "last.pt"
    torch.save(nn.Linear(2, 2).state_dict(), tmp_path / "past.pt")
    torch.save(model.state_dict(), path)
    shutil.copyfile(path, tmp_path / "copy.pt")
    os.link(path, tmp_path / "link.pt")
    (tmp_path / "latest.pt").symlink_to(path)
    end_run(model, path)
    final = {file.stem for file in tmp_path.iterdir() if torch.load(file)["weight"].eq(7).all()}
    assert final == {"last", "copy", "link", "latest"}
    assert (tmp_path / "latest.pt").is_symlink()


@pytest.mark.parametrize("is_zip", [False, True])
def test_file_with_several_objects_loses_none(is_zip: bool, tmp_path: Path) -> None:
    model, path = nn.Linear(2, 2), tmp_path / "last.pt"
    with path.open("wb") as file:
        for _ in range(2):
            torch.save(model.state_dict(), file, _use_new_zipfile_serialization=is_zip)
    content = path.read_bytes()
    end_run(model, path)
    assert path.read_bytes() == content


def test_file_in_the_old_format_keeps_it(tmp_path: Path) -> None:
    model, path = nn.Linear(2, 2), tmp_path / "last.pt"
    torch.save(model.state_dict(), path, _use_new_zipfile_serialization=False)
    end_run(model, path)
    assert torch.load(path, weights_only=False)["weight"].eq(7).all()
    assert not path.read_bytes().startswith(b"PK")
