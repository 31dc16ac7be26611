"""Tests of the description of a script that a worker sends to the server."""

from __future__ import annotations

import sys
from typing import Any

import pytest
import torch

from loscar._attach.splitting.script_settings import describe_script


@pytest.mark.parametrize(
    "arguments",
    [
        ["--db", "postgres://anna:hidden@example.org/runs?ssl=1"],
        ["--data=https://example.org/runs?signature=hidden"],
        ["--runs-passwd", "hidden"],
    ],
)
def test_passwords_in_arguments_do_not_leave_the_machine(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    description = repr(describe_script(optimizer, [], {}, (), has_begun=False))
    assert "runs" in description
    assert "hidden" not in description


def test_only_settings_of_the_training_must_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", "--data", "here"])
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    settings = describe_script(optimizer, [], {"the loop": range(3)}, (), has_begun=False)
    required = {setting.name for setting in settings if setting.must_match}
    assert required >= {"the optimizer", "the optimizer's lr", "the scheduler", "the loop"}
    assert required.isdisjoint({"the script", "the seed", "argument --data"})
    assert [setting.name for setting in settings if setting.is_argument] == ["argument --data"]


def test_hyperparameters_in_tensors_are_compared_by_their_values() -> None:
    """PyTorch 2.13 prints a tensor with four decimals, and with its device (torch/_tensor_str.py)."""

    def describe(rate: Any, beta: Any) -> object:
        optimizer = torch.optim.Adam([torch.zeros(1, requires_grad=True)], rate, betas=(beta, beta))
        return describe_script(optimizer, [], {}, (), has_begun=False)

    assert describe(torch.tensor(1.6e-4), 0.9) != describe(torch.tensor(2.4e-4), 0.9)
    assert describe(torch.tensor([1.6e-4]), torch.tensor(0.9)) == describe(1.6e-4, 0.9)
