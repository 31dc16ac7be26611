"""Tests that the shared zeros of skipped steps behave like ordinary ones, and never reach a true gradient."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn

from loscar._attach.replay.zero_gradients import ZeroGradients
from loscar._hooks.patches import Patches
from loscar._torch.flat_model import FlatModel

EDITS: dict[str, Callable[[Any], object]] = {
    "none": lambda _: None,
    "in place": lambda p: p.grad.data.add_(1),
    "new data": lambda p: setattr(p.grad, "data", p.grad + 1),
    "new gradient": lambda p: setattr(p, "grad", p.grad + 1),
}


class SkippingModel(nn.Linear):
    """A model after one computed step and one skipped pass."""

    def __init__(self) -> None:
        super().__init__(2, 1)
        self.patches = Patches()
        self.zeros = ZeroGradients(list(self.parameters()))
        self.flat_model = FlatModel(self)
        self.zeros.watch(self.patches, self.flat_model)
        self.compute()
        self.zeros.on_step(was_computed=True)
        self.zero_grad()
        self.zeros.fill()

    def compute(self) -> None:
        self.zeros.remove()
        self(torch.tensor([2.0, 3.0])).backward()

    @property
    def gradient(self) -> list[float]:
        return [value for p in self.parameters() if p.grad is not None for value in p.grad.flatten().tolist()]


@pytest.fixture
def model() -> Iterator[SkippingModel]:
    model = SkippingModel()
    with model.patches:
        yield model


@pytest.mark.parametrize("edit", EDITS)
def test_edited_zeros_do_not_reach_a_computed_pass_of_the_same_step(model: SkippingModel, edit: str) -> None:
    EDITS[edit](model.weight)
    model.compute()
    assert model.gradient == [2, 3, 1]


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("edit", EDITS)
def test_edited_zeros_do_not_reach_later_steps(model: SkippingModel, edit: str, set_to_none: bool) -> None:
    EDITS[edit](model.weight)
    for run_pass, expected in ((model.zeros.fill, [0, 0, 0]), (model.compute, [2, 3, 1])):
        model.zeros.on_step(was_computed=False)
        model.zero_grad(set_to_none)
        run_pass()
        assert model.gradient == expected


def test_gradients_do_not_overlap_after_the_run(model: SkippingModel) -> None:
    model.patches.close()
    assert model.gradient == [0, 0, 0]
    model.compute()
    assert model.gradient == [2, 3, 1]


def test_clipping_leaves_the_zeros_alone_but_not_the_gradient_of_another_model(model: SkippingModel) -> None:
    assert model.weight.grad is not None
    version = model.weight.grad._version
    assert nn.utils.clip_grad_norm_(model.parameters(), 1.0) == 0
    assert model.weight.grad._version == version

    other = nn.Parameter(torch.zeros(1))
    other.grad = torch.tensor([5.0])
    assert nn.utils.clip_grad_norm_([*model.parameters(), other], 1.0) == 5
    assert other.grad.item() == pytest.approx(1)


def test_clipping_a_skipped_step_does_not_traverse_the_model_but_clips_another(model: SkippingModel) -> None:
    parameters = model.parameters()
    assert nn.utils.clip_grad_norm_(parameters, 1.0) == 0
    assert len(list(parameters)) == 2
    other = nn.Linear(1, 1, bias=False)
    other(torch.tensor([3.0])).backward()
    assert nn.utils.clip_grad_norm_(other.parameters(), 1.0) == 3


def test_clipping_a_computed_step_covers_exactly_the_given_parameters(model: SkippingModel) -> None:
    def squared_norm(parameters: Iterator[nn.Parameter]) -> int:
        return round(nn.utils.clip_grad_norm_(parameters, 100.0).item() ** 2)

    model.compute()
    parameters = model.parameters()
    assert squared_norm(parameters) == 14
    assert next(parameters) is model.weight  # The clipping has not traversed the model.
    assert squared_norm(parameters) == 1

    model.head = nn.Linear(1, 1, bias=False)
    model.head(torch.tensor([4.0])).backward()
    assert squared_norm(model.parameters()) == 30
    assert squared_norm(model.parameters(recurse=False)) == 14
