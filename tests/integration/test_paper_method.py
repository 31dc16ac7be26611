"""Tests that `--method paper` makes up for omitted steps like the default method."""

from __future__ import annotations

import pytest
import torch

import loscar
from loscar_core.protocol.training_policy import TrainingPolicy
from tests.harness.processes.commands import Processes


@pytest.mark.usefixtures("no_earlier_optimizers")
@pytest.mark.parametrize("method", ["loscar", "paper"])
def test_method_raises_the_rate_for_omitted_steps(
    method: str, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingPolicy, "learning_rate_factor", lambda *_: 2)
    server = processes.server("--min-workers", "1", "--split-work", "--method", method)
    model = torch.nn.Linear(4, 1)
    with loscar.attach(server.address):
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        for _ in range(30):
            optimizer.zero_grad()
            model(torch.ones(2, 4)).mean().backward()
            before = model.bias.item()
            optimizer.step()
            change = before - model.bias.item()
    assert change == pytest.approx(0.02, rel=0.01)
