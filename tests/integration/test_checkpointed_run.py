"""Tests that writing checkpoints has no effect on training."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import nn

import loscar
from tests.harness.processes.commands import Processes


def train(address: str, slot: int) -> torch.Tensor:
    """Pull a vector towards a target that depends on `slot` until the run ends, and return the final model."""
    model = nn.ParameterList([torch.zeros(16)])
    [weights] = model
    with loscar.join(address, model, name=f"w{slot}", slot=slot) as session:
        while not session.finished:
            with torch.no_grad():
                weights += 0.01 * (1 + slot) * (torch.arange(16.0) * slot - weights)
            session.step()
    return weights.detach()


def test_checkpoint_dir_does_not_change_the_trained_model(processes: Processes, tmp_path: Path) -> None:
    flags = ["--min-workers", "2", "--rounds", "50", "--density", "0.5", "--aggregation", "mean"]
    flags += ["--local-steps", "2", "--overlap-steps", "0"]  # Blocking rounds make the run deterministic.
    directory = tmp_path / "checkpoints"
    models = []
    for checkpoint_flags in ([], ["--checkpoint-dir", str(directory), "--checkpoint-every", "100ms"]):
        server = processes.server(*flags, *checkpoint_flags)
        with ThreadPoolExecutor(2) as pool:
            first, _ = pool.map(train, [server.address] * 2, range(2))
        models.append(first)
    assert list(directory.glob("state-*"))
    assert torch.equal(*models)
