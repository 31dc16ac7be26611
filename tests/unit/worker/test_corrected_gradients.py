"""Tests that drift correction sees each kind of optimizer step once, with unscaled gradients."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import LBFGS, SGD

from loscar._hooks.patches import Patches
from loscar._sync.drift_correction import DRIFT_RATE, DRIFT_STRENGTH, CorrectionChange, DriftCorrection
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import encode
from loscar_core.errors import ConfigError
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE
from tests.harness.scripts.step_observer import AroundSteps

SIZE = 8


class CorrectedModel(nn.Linear):
    """A model whose gradient is 1 everywhere. It has received one reply in which c̄ - cᵢ is 7."""

    def __init__(self, patches: Patches) -> None:
        super().__init__(3, 2)
        self.flat = FlatModel(self)
        self.flat.load_parameters(np.zeros(SIZE, np.float32))
        self.correction = DriftCorrection(self.flat, is_required=True)
        patches.observe_steps(
            AroundSteps(lambda optimizer: self.correction.register(optimizer, patches, lambda: False))
        )
        own, mean = (bytes(encode(np.full(SIZE, value, np.float32), GRADIENT_DTYPE)) for value in (7, 14))
        self.correction.apply([CorrectionChange(0, SIZE, own, mean)])

    def loss(self) -> Any:
        self.zero_grad()
        return self(torch.ones(3)).sum()

    def assert_one_step(self, mean_gradient: float = 1.0) -> None:
        assert self.flat.read_parameters() == pytest.approx([-1 - DRIFT_RATE * DRIFT_STRENGTH * 7] * SIZE)
        for start, stop in ((0, 5), (5, SIZE)):
            assert self.correction.pop_mean(start, stop).values() == pytest.approx(mean_gradient)


@pytest.fixture
def model() -> Iterator[CorrectedModel]:
    with Patches() as patches:
        yield CorrectedModel(patches)


class DerivedSgd(SGD):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


@pytest.mark.parametrize("cls", [SGD, DerivedSgd])
@pytest.mark.parametrize("closure", ["none", "positional", "keyword"])
def test_step_is_corrected_once(model: CorrectedModel, cls: type[SGD], closure: str) -> None:
    SGD(model.parameters())  # From now on, the parent's step runs the hooks too.
    optimizer = cls(model.parameters(), 1.0)
    if closure == "none":
        model.loss().backward()
        optimizer.step()
    elif closure == "positional":
        optimizer.step(lambda: model.loss().backward())
    else:
        optimizer.step(closure=lambda: model.loss().backward())
    model.assert_one_step()


def test_each_optimizer_corrects_only_its_own_parameters(model: CorrectedModel) -> None:
    model.loss().backward()
    for parameter in model.parameters():
        SGD([parameter], 1.0).step()
    model.assert_one_step()


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("unscales", [False, True])
def test_scale_and_overflow_do_not_reach_the_mean(model: CorrectedModel, fused: bool, unscales: bool) -> None:
    """In PyTorch 2.13, `GradScaler.step` calls a fused optimizer with scaled gradients, and even after an overflow."""
    optimizer, scaler = SGD(model.parameters(), 1.0, fused=fused), torch.amp.GradScaler("cpu")
    for factor in (math.inf, 1.0):
        scaler.scale(model.loss() * factor).backward()
        if unscales:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    model.assert_one_step(mean_gradient=0.5 if fused else 1.0)  # Only the device knows of a fused step's overflow.


def test_lbfgs_is_rejected(model: CorrectedModel) -> None:
    with pytest.raises(ConfigError, match="LBFGS"):
        LBFGS(model.parameters()).step(model.loss)


def test_correction_keeps_two_values_for_each_parameter(model: CorrectedModel) -> None:
    lists = (value for value in vars(model.correction).values() if isinstance(value, list))
    assert sum(item.nbytes for items in lists for item in items if isinstance(item, torch.Tensor)) == 2 * 4 * SIZE


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is")
def test_compiled_step_is_corrected(model: CorrectedModel) -> None:
    model.loss().backward()
    torch.compile(SGD(model.parameters(), 1.0).step, backend="eager")()
    model.assert_one_step()
