"""Tests of `loscar fetch --config-from` that need no model library."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from loscar._torch.flat_model import FlatModel
from loscar_cli.export.huggingface import resolve_config_directory, save_pretrained


def test_latest_checkpoint_is_chosen_among_archives_and_copies(tmp_path: Path) -> None:
    for name in ("checkpoint-90", "checkpoint-100", "checkpoint-500-best", "checkpoint-600.tmp"):
        (tmp_path / name).mkdir()
    for name in ("checkpoint-500.zip", "checkpoint-700"):
        (tmp_path / name).touch()
    assert resolve_config_directory(str(tmp_path)) == tmp_path / "checkpoint-100"


@pytest.mark.parametrize("names", [["0.weight"], ["1.weight"], ["0.weight", "1.weight"]])
def test_tied_weight_is_exported_under_the_names_that_the_source_uses(tmp_path: Path, names: list[str]) -> None:
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3, bias=False))
    model[1].weight = model[0].weight
    (tmp_path / "config.json").write_text("{}")
    save_file({name: torch.zeros(3, 2) for name in names}, tmp_path / "model.safetensors")
    flat = FlatModel(model)
    save_pretrained(tmp_path, tmp_path / "out", flat.layout, flat.read_parameters(), flat.read_buffers())
    exported = load_file(tmp_path / "out" / "model.safetensors")
    torch.testing.assert_close(exported, {name: model.state_dict()[name] for name in names})
