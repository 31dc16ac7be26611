"""A worker that takes only some of a script's steps makes up for the others, and stays stable."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

from loscar._hooks.patches import Patches
from loscar._sync.splitting.step_scaling import WARMUP_UPDATES, OptimizerScaler, scale_running_statistics, scale_update
from loscar._torch.flat_model import FlatModel
from loscar._torch.loop_observer import BackwardLossObserver
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchAssignment, MicroBatchCursor
from tests.harness.scripts.step_observer import AroundSteps


class HiddenMomentum(optim.Optimizer):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.velocity = 0.0

    def step(self, closure: Any = None) -> Any:
        [x] = self.param_groups[0]["params"]
        self.velocity = 0.9 * self.velocity + x.grad
        x.data -= self.param_groups[0]["lr"] * self.velocity


class NeedsArgument(optim.Adam):
    def __init__(self, params: Any, lr: float, argument: object) -> None:
        super().__init__(params, lr)


def descend(make: Callable[..., optim.Optimizer], stride: float, first_step: int = 0) -> list[dict[str, Any]]:
    """Minimize x²/2 from x = 1, and return the optimizer's settings and x for each update."""
    x = nn.Parameter(torch.ones(2, 2))
    optimizer, updates = make([x]), []
    scaler, own_settings = OptimizerScaler(optimizer, first_step), dict(optimizer.param_groups[0])
    for _ in range(100):
        x.grad = x.detach().clone()
        with ExitStack() as undo:
            scale_update(optimizer, scaler.plan(optimizer, min(2, stride**0.5), stride), undo)
            optimizer.step()
            updates.append(optimizer.param_groups[0] | {"x": x[0, 0].item()})
        assert optimizer.param_groups[0] == own_settings
    return updates


@pytest.mark.parametrize(
    ("make", "stride", "expected"),
    [
        (optim.AdamW, 1, {"lr": 1e-4, "betas": (0.9, 0.999)}),
        (optim.AdamW, 4, {"lr": 2e-4, "betas": (0.9**4, 0.999)}),
        (optim.AdamW, 100, {"lr": 2e-4, "betas": (0.9**8, 0.999)}),
        (partial(optim.SGD, momentum=0.5), 4, {"lr": 2e-4 * 15 / 8, "momentum": 1 / 16}),
        *([(optim.Muon, 4, {"lr": 2e-4, "momentum": 0.95**4})] if hasattr(optim, "Muon") else []),
        (partial(optim.RMSprop, momentum=0.5), 4, {"lr": 3.75e-4, "momentum": 0.5**4, "alpha": 0.99**4}),
        (optim.RMSprop, 4, {"lr": 2e-4, "momentum": 0}),
        (optim.NAdam, 4, {"lr": 2e-4, "betas": (0.9**4, 0.999)}),
        (HiddenMomentum, 4, {"lr": 1e-4}),
        (partial(NeedsArgument, argument=None), 4, {"lr": 1e-4, "betas": (0.9, 0.999)}),
    ],
)
def test_rate_and_momentum_are_scaled_during_the_step(make: Any, stride: int, expected: dict[str, Any]) -> None:
    settings = descend(partial(make, lr=1e-4), stride)[-1]
    for name, value in expected.items():
        assert settings[name] == pytest.approx(value)


def test_measuring_an_optimizer_runs_neither_hooks_nor_the_additions_of_a_subclass() -> None:
    logged, hooked = [], []

    class Logging(optim.Adamax):
        def step(self, closure: Any = None) -> Any:
            logged.append(super().step(closure))

    with Patches() as patches:
        patches.observe_steps(AroundSteps(after=hooked.append))
        updates = descend(partial(Logging, lr=1e-4), 4, first_step=100)
    assert updates[-1]["betas"][0] == pytest.approx(0.9**4)
    assert len(logged) == len(hooked) == len(updates)


@pytest.mark.parametrize("stride", [2, 4, 8])
@pytest.mark.parametrize(("lr", "momentum"), [(1.2, 0.0), (1.9, 0.0), (1.0, 0.9), (3.0, 0.9)])
def test_sgd_that_is_stable_alone_stays_stable(lr: float, momentum: float, stride: int) -> None:
    """The limit of stability is 2 (1 + momentum)."""
    assert abs(descend(partial(optim.SGD, lr=lr, momentum=momentum), stride)[-1]["x"]) < 0.1


@pytest.mark.parametrize(("first_step", "first_rate"), [(0, 1e-3), (1000, 1e-3 / WARMUP_UPDATES)])
def test_new_optimizer_warms_up_only_in_a_trained_model(first_step: int, first_rate: float) -> None:
    updates = descend(optim.Adam, 1, first_step)
    assert (updates[0]["lr"], updates[WARMUP_UPDATES]["lr"]) == pytest.approx((first_rate, 1e-3))


def test_one_batch_moves_running_statistics_as_far_as_the_batches_that_it_stands_for() -> None:
    alone, scaled, batch = nn.BatchNorm1d(2), nn.BatchNorm1d(2), torch.randn(8, 2) + 5
    for _ in range(3):
        alone(batch)
    with ExitStack() as undo:
        scale_running_statistics([scaled, nn.BatchNorm1d(2, momentum=None)], 3, undo)
        scaled(batch)
    torch.testing.assert_close(scaled.running_mean, alone.running_mean)
    assert scaled.momentum == alone.momentum


def test_merge_keeps_moving_averages_but_replaces_other_buffers() -> None:
    model: Any = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    model.register_buffer("ema_weight", model[0].weight.detach().clone())
    model.register_buffer("codebook", torch.zeros(5))
    buffers, before = FlatModel(model).buffers, copy.deepcopy(model.state_dict())
    buffers.keeps_moving_averages = True
    buffers.load(torch.full((buffers.size,), 7.0).numpy(), only_changed=True)
    assert [name for name, value in model.state_dict().items() if not value.equal(before[name])] == ["codebook"]


@pytest.mark.parametrize("divides", [False, True])
def test_reported_loss_does_not_change_with_the_accumulation(divides: bool) -> None:
    observer = BackwardLossObserver()
    for count in (1, 1, 2, 3, 4, 2):
        assert observer.combine([torch.tensor(6 / count if divides else 6.0)] * count, ()).item() == pytest.approx(6)


@pytest.mark.parametrize(
    ("held", "frontier", "share"), [([(0, 6)], 8, 1.0), ([(1, 2), (3, 5)], 5, 0.5), ([(0, 1)], 3, 0.0)]
)
def test_share_of_a_step_is_exact_once_the_whole_step_is_assigned(held: Any, frontier: int, share: float) -> None:
    """With the mean share instead, a burst of micro-batches doubled the gradient after a late join."""
    cursor, quarter = MicroBatchCursor(), TICKS_PER_STEP // 4
    ticks = tuple((start * quarter, stop * quarter) for start, stop in held)
    cursor.on_assignment(MicroBatchAssignment(frontier * quarter, ticks))
    assert cursor.share_of_step(0) == share


@pytest.mark.parametrize("make", [optim.AdamW, partial(optim.SGD, momentum=0.9)])
@pytest.mark.parametrize(("state_age", "kept_fraction"), [(1, 1.0), (11, 0.9**10), (10**6, 0.0)])
def test_restored_momentum_decays_for_the_steps_that_the_others_have_taken(
    make: Any, state_age: int, kept_fraction: float
) -> None:
    """The others have reached the minimum meanwhile, so any further movement raises the loss."""

    def coast(state_age: int) -> float:
        weight = torch.zeros(4, requires_grad=True)
        optimizer = make([weight], lr=0.01, weight_decay=0.0)
        for _ in range(200):
            weight.grad = torch.ones(4)
            optimizer.step()
        weight.data.zero_()
        scaler = OptimizerScaler(optimizer, missed_steps=0, state_age=state_age)
        for _ in range(50):
            weight.grad = torch.zeros(4)
            with ExitStack() as undo:
                scale_update(optimizer, scaler.plan(optimizer, rate_factor=1.0, own_stride=1.0), undo)
                optimizer.step()
        return weight[0].item()

    if make is optim.AdamW and state_age > 1:  # The warm-up shortens the first steps.
        updates = torch.arange(1, 51)
        lengths = 0.9**updates / 0.999 ** (updates / 2) * (1 - 0.999 ** (200 + updates)).sqrt()
        kept_fraction *= float((lengths * (updates / WARMUP_UPDATES).clamp(max=1)).sum() / lengths.sum())
    assert coast(state_age) / coast(0) == pytest.approx(kept_fraction, abs=1e-3)


@pytest.mark.parametrize(("cls", "expected_rate"), [(optim.SGD, 1.0), (optim.Adam, 2.0)])
def test_backoff_of_the_server_returns_only_sgd_to_the_rate_of_the_script(cls: type, expected_rate: float) -> None:
    weight = torch.ones(4, requires_grad=True)
    weight.grad = torch.ones(4)
    optimizer = cls([weight], 1.0)
    scaler = OptimizerScaler(optimizer, missed_steps=0)
    for _ in range(16):
        with ExitStack() as undo:
            scale_update(optimizer, scaler.plan(optimizer, rate_factor=2.0, own_stride=4.0, rate_backoff=1.0), undo)
            rate = optimizer.param_groups[0]["lr"]
    assert rate == expected_rate


@pytest.mark.parametrize(("cls", "rate_at_spike"), [(optim.SGD, 2**0.5), (optim.Adam, 4.0)])
@pytest.mark.parametrize("earlier_size", [1.0, 0.0, math.inf, math.nan])
def test_gradient_spike_lowers_the_scaled_rate_only_of_sgd_and_only_briefly(
    cls: type, rate_at_spike: float, earlier_size: float
) -> None:
    """One such gradient at a scaled rate let LeNet overflow in a quarter of its runs, although it was stable alone."""
    weight = torch.ones(4, requires_grad=True)
    optimizer = cls([weight], 1.0)
    scaler, rates = OptimizerScaler(optimizer, missed_steps=0), []
    for size in [1.0, earlier_size, *[0.5, 1.5] * 16, 10.0, *[1.0] * 8]:
        weight.grad = torch.full((4,), size)
        with ExitStack() as undo:
            scale_update(optimizer, scaler.plan(optimizer, rate_factor=4.0, own_stride=1.0), undo)
            rates.append(optimizer.param_groups[0]["lr"])
    assert (rates[-10], rates[-9], rates[-1]) == pytest.approx((4.0, rate_at_spike, 4.0))


@pytest.mark.parametrize("make", [optim.AdamW, partial(optim.SGD, momentum=0.9)])
@pytest.mark.parametrize("age", [8, 30, 1000])
def test_returning_worker_repeats_no_progress_and_takes_no_long_step(make: Any, age: int) -> None:
    x, generator = nn.Parameter(torch.zeros(1000)), torch.Generator().manual_seed(0)
    optimizer = make([x], lr=1e-3)

    def take_steps(scaler: OptimizerScaler, count: int, slope: float) -> torch.Tensor:
        path = [x.detach().clone()]
        for _ in range(count):
            x.grad = slope + torch.randn(1000, generator=generator)
            with ExitStack() as undo:
                scale_update(optimizer, scaler.plan(optimizer, 1.0, 1.0), undo)
                optimizer.step()
            path.append(x.detach().clone())
        return torch.stack(path).diff(dim=0)

    earlier = take_steps(OptimizerScaler(optimizer, 0), 200, slope=0.1)
    later = take_steps(OptimizerScaler(optimizer, 0, state_age=age), 2 * WARMUP_UPDATES, slope=0.0)
    assert abs(later[0].mean()) < 0.5 * abs(earlier[-1].mean())
    assert later.norm(dim=1).max() < 1.3 * earlier[-1].norm()


def test_returning_worker_keeps_the_rate_of_a_group_without_momentum() -> None:
    groups = [{"params": [nn.Parameter(torch.ones(1))], "betas": (beta, 0.999)} for beta in (0.9, 0.0)]
    optimizer = optim.Adam(groups)
    plan = OptimizerScaler(optimizer, 0, state_age=100).plan(optimizer, 1.0, 1.0)
    assert [scaling.rate_factor for scaling in plan] == [1 / WARMUP_UPDATES, 1]
