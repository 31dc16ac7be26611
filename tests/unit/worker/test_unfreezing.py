"""Tests of the choice of frozen parameters that a run averages in advance."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

from loscar._attach.unfreezing import find_followed


def list_followed(model: nn.Module, **options: Any) -> list[str]:
    followed = set(find_followed(model, [SGD(model.parameters())], options))
    return [name for name, p in model.named_parameters() if p in followed]


def with_head(base: nn.Module, trained_name: str = "head") -> nn.Module:
    return nn.ModuleDict({"base": base.requires_grad_(False), trained_name: nn.Linear(8, 8)})


def test_small_backbone_is_followed_unless_the_options_exclude_it(caplog: pytest.LogCaptureFixture) -> None:
    model = with_head(nn.Linear(4, 8))
    assert list_followed(model) == ["base.weight", "base.bias"]
    assert list_followed(model, extra_buffers=["base.bias"]) == ["base.weight"]
    assert not list_followed(model, sync_frozen=False)
    assert "cannot be unfrozen" not in caplog.text


@pytest.mark.parametrize("trained_name", ["head", "flora_head", "lora_A"])
def test_names_and_shapes_of_trained_layers_do_not_matter(trained_name: str) -> None:
    assert list_followed(with_head(nn.Linear(8, 8), trained_name)) == ["base.weight", "base.bias"]


def test_layers_of_a_stack_are_followed_although_they_begin_as_copies() -> None:
    """In PyTorch 2.13, `nn.TransformerEncoder` clones one layer (torch/nn/modules/transformer.py)."""
    model = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), 3)
    frozen = model.layers[:2].requires_grad_(False)
    assert len(list_followed(model)) == len(list(frozen.parameters()))


def test_quantized_weight_does_not_keep_other_parameters_from_being_followed() -> None:
    base = nn.ParameterList([nn.Parameter(torch.zeros(4, dtype=torch.int8), requires_grad=False), torch.ones(4)])
    assert list_followed(with_head(base)) == ["base.1"]


@pytest.mark.parametrize("decay", [1.0, 0.8], ids=["new", "from a checkpoint"])
def test_only_the_copy_is_left_out_beside_a_frozen_backbone(decay: float, caplog: pytest.LogCaptureFixture) -> None:
    student = nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 1))
    teacher = deepcopy(student).requires_grad_(False)
    teacher[0].weight.mul_(decay)
    model = nn.ModuleDict({"base": nn.Linear(8, 8).requires_grad_(False), "student": student, "teacher": teacher})
    assert list_followed(model) == ["base.weight", "base.bias"]
    assert "cannot be unfrozen in this run, because they copy trained layers" in caplog.text


def test_large_base_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert not list_followed(with_head(nn.Linear(8192, 8192, device="meta")))
    assert "cannot be unfrozen in this run, because they are too many" in caplog.text


@pytest.mark.extended
def test_base_of_peft_adapters_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    peft = pytest.importorskip("peft")
    adapted = peft.get_peft_model(nn.Sequential(nn.Linear(8, 8)), peft.LoraConfig(target_modules=["0"]))
    assert not list_followed(nn.ModuleDict({"model": adapted}))
    assert "cannot be unfrozen in this run, because they are the base of PEFT's adapters" in caplog.text
