"""Tests of the choice of frozen parameters that a run averages in advance."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

from loscar._attach.unfreezing import find_followed


def followed_names(base: nn.Module, trained_name: str = "head", **options: Any) -> list[str]:
    model = nn.ModuleDict({"base": base.requires_grad_(False), trained_name: nn.Linear(8, 1)})
    followed = set(find_followed(model, [SGD(model.parameters())], options))
    return [name for name, p in model.named_parameters() if p in followed]


def test_small_backbone_is_followed_unless_the_options_exclude_it() -> None:
    assert followed_names(nn.Linear(4, 8)) == ["base.weight", "base.bias"]
    assert followed_names(nn.Linear(4, 8), extra_buffers=["base.bias"]) == ["base.weight"]
    assert not followed_names(nn.Linear(4, 8), sync_frozen=False)


def test_base_of_an_adapter_is_not_followed() -> None:
    assert not followed_names(nn.Linear(4, 8), "lora_A")


@pytest.mark.parametrize(
    "base",
    [
        nn.Linear(8192, 8192, device="meta"),
        nn.ParameterList([nn.Parameter(torch.zeros(4, dtype=torch.int8), requires_grad=False), torch.ones(4)]),
        nn.Linear(8, 1),
    ],
    ids=["large", "quantized", "momentum encoder"],
)
def test_unsuitable_base_is_not_followed(base: nn.Module) -> None:
    assert not followed_names(base)
