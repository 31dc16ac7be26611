"""Optimizers and moving averages of other libraries, in runs that split a script's work."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import loscar
from loscar._hooks.patches import Patches
from loscar._sync.splitting.step_scaling import OptimizerScaler, scale_update
from loscar._torch.flat_model import FlatModel
from loscar._torch.merge_check import MergeCheck
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes
from tests.harness.scripts.step_observer import AroundSteps

pytestmark = [
    pytest.mark.timeout(150),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

EPOCHS, EPOCH_STEPS = 4, 6


@pytest.fixture
def address(processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    return processes.server("--min-workers", "1", "--split-work").address


def library(name: str, **options: Any) -> Callable[..., Any]:
    """Return a class of a library with these options, or skip the test if the library is missing."""
    module, _, class_name = name.rpartition(".")
    return partial(getattr(pytest.importorskip(module), class_name), **options)


class Training:
    """A model and its optimizer, with a plain loop that evaluates after each epoch."""

    def __init__(self, make_optimizer: Callable[..., Any]) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
        self.batches = torch.randn(EPOCH_STEPS, 4, 8)
        self.optimizer = make_optimizer(self.model.parameters(), lr=0.01)
        self.with_modes = [owner for owner in (self.model, self.optimizer) if hasattr(owner, "eval")]

    def run(self, interrupted_epoch: int | None = None) -> None:
        for epoch in range(EPOCHS):
            for owner in self.with_modes:
                owner.train()
            for inputs in self.batches:
                (self.model(inputs) - inputs).square().mean().backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
            for owner in self.with_modes:
                owner.eval()
            if epoch == interrupted_epoch:
                raise KeyboardInterrupt


def train(address: str | None, make_optimizer: Callable[..., Any], interrupted_epoch: int | None = None) -> Any:
    """Start the script in a run or alone, and return its last weights."""
    with suppress(KeyboardInterrupt), loscar.attach(address, name="w") if address else nullcontext():
        training = Training(make_optimizer)
        training.run(interrupted_epoch)
    return training.model.state_dict()


@pytest.mark.parametrize("reverses_modes", [False, True])
def test_schedule_free_optimizer_ends_with_its_averaged_weights(reverses_modes: bool, address: str) -> None:
    """In schedulefree 1.4.1, `train()` creates an empty state for each parameter, and `eval()` replaces the weights by
    their average (adamw_schedulefree.py). The run ends at `model.eval()`, which may come before or after that."""
    make = library("schedulefree.AdamWScheduleFree")
    training = Training(make)
    if reverses_modes:
        training.with_modes.reverse()
    with loscar.attach(address):
        training.run()
    torch.testing.assert_close(training.model.state_dict(), train(None, make))


def test_schedule_free_optimizer_continues_after_a_stop_in_an_evaluation(address: str) -> None:
    """schedulefree 1.4.1 saves its mode in its groups, and refuses to step after `eval()` (adamw_schedulefree.py)."""
    make = library("schedulefree.AdamWScheduleFree")
    train(address, make, interrupted_epoch=1)
    # The first gradient after the restart belongs to the averaged weights.
    torch.testing.assert_close(train(address, make), train(None, make), rtol=0, atol=1e-3)


def test_optimizer_that_cannot_load_its_state_starts_afresh(address: str, caplog: pytest.LogCaptureFixture) -> None:
    """`Lion_adv` of adv-optm 2.5.16 raises a KeyError when it loads its own state (util/state_util.py)."""
    make = library("adv_optm.Lion_adv")
    stopped = train(address, make, interrupted_epoch=1)
    for path in (*Path().glob(".loscar/state-*/script-*"), *Path().glob(".loscar/state-*/alone-since")):
        path.unlink()  # As on a machine that is not the main worker.
    assert not train(address, make)["0.weight"].equal(stopped["0.weight"])
    assert "(KeyError), so the optimizer starts afresh" in caplog.text


class MasterWeights(torch.optim.Optimizer):
    """Gradient descent on copies of the weights. Its constructor also draws a random rate for each weight."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        for p in self.param_groups[0]["params"]:
            self.state[p] = {"master": p.detach().clone(), "rate": 30 * lr * torch.rand_like(p)}

    def step(self, closure: Any = None) -> Any:
        for p, state in self.state.items():
            p.data.copy_(state["master"].sub_(state["rate"] * p.grad))


def test_state_from_a_constructor_is_no_checkpoint_and_follows_the_global_model(address: str) -> None:
    train(address, MasterWeights, interrupted_epoch=1)
    for path in Path().glob(".loscar/state-*/optimizer-*"):  # As on a machine that joins late.
        path.unlink()
    torch.testing.assert_close(train(address, MasterWeights), train(None, MasterWeights))


def test_loading_an_unused_state_is_no_resumption(address: str) -> None:
    """Accelerate 1.15 loads an optimizer's own state to move it to the device (optimizer.py)."""
    make = partial(torch.optim.Adagrad, initial_accumulator_value=0.1)
    with loscar.attach(address):
        training = Training(make)
        training.optimizer.load_state_dict(training.optimizer.state_dict())
        training.run()
    torch.testing.assert_close(training.model.state_dict(), train(None, make))


def test_foreign_checkpoint_of_bitsandbytes_is_noticed(address: str) -> None:
    """`load_state_dict` of bitsandbytes 0.50.2 calls none of PyTorch's hooks for loads (optim/optimizer.py)."""

    def make_resumed(parameters: Any, lr: float) -> Any:
        optimizer = make(parameters, lr=lr)
        optimizer.load_state_dict(state)
        return optimizer

    make = library("bitsandbytes.optim.AdamW8bit")
    earlier = Training(make)
    earlier.run()
    state = earlier.optimizer.state_dict()
    del earlier
    train(address, make, interrupted_epoch=0)
    with pytest.raises(ConfigError, match="has loaded an optimizer's state from elsewhere"):
        train(address, make_resumed)


@pytest.mark.parametrize(
    ("name", "options", "rate_factor", "momentum"),
    [
        ("bitsandbytes.optim.AdamW8bit", {}, 2, 0.9**4),
        ("bitsandbytes.optim.SGD8bit", {"momentum": 0.5}, 2 * 15 / 8, 0.5**4),
        ("adv_optm.AdamW_adv", {}, 2, 0.9**4),
        ("came_pytorch.CAME", {}, 2, 0.9**4),
        ("schedulefree.AdamWScheduleFree", {}, 2, 0.9),
        ("schedulefree.RAdamScheduleFree", {}, 2, 0.9),
    ],
)
def test_betas_are_scaled_by_what_they_do(name: str, options: Any, rate_factor: float, momentum: float) -> None:
    """`betas[0]` is usually the decay of an average. In the SGD of bitsandbytes 0.50.2 it is the decay of a sum
    (optim/sgd.py), and in schedulefree 1.4.1 it interpolates between two sets of weights (adamw_schedulefree.py)."""
    weight = nn.Parameter(torch.ones(4, 4))
    optimizer = library(name, **options)([weight], lr=1e-3)
    getattr(optimizer, "train", lambda: None)()
    scaler = OptimizerScaler(optimizer, 0)
    for _ in range(20):
        weight.grad = torch.ones(4, 4)
        with ExitStack() as undo:
            scale_update(optimizer, scaler.plan(optimizer, 2, 4), undo)
            optimizer.step()
            group = dict(optimizer.param_groups[0])
    assert (group["lr"], group["betas"][0]) == pytest.approx((1e-3 * rate_factor, momentum))


@pytest.mark.parametrize("name", ["came_pytorch.CAME", "torch.optim.Adagrad", "bitsandbytes.optim.AdamW8bit"])
def test_late_optimizer_takes_steps_as_long_as_the_others(name: str) -> None:
    """came-pytorch 0.1.3 divides by the root of an average that starts at zero, has the decay 0.9999 and gets no bias
    correction (CAME.py). Its steps therefore shrink like Adagrad's, for thousands of steps."""

    def last_step_length(first_step: int) -> float:
        weight = nn.Parameter(torch.zeros(32, 24))
        optimizer = library(name)([weight], lr=1e-3)
        scaler = OptimizerScaler(optimizer, first_step)
        for gradient in gradients[first_step:]:
            before = weight.detach().clone()
            weight.grad = gradient.clone()
            with ExitStack() as undo:
                scale_update(optimizer, scaler.plan(optimizer, 1, 1), undo)
                optimizer.step()
        return float(before.dist(weight.detach()))

    gradients = 0.01 * torch.randn(560, 32, 24, generator=torch.Generator().manual_seed(5))
    assert last_step_length(500) == pytest.approx(last_step_length(0), rel=0.2)


def test_bitsandbytes_keeps_the_merges_of_a_channels_last_weight() -> None:
    """bitsandbytes 0.50.2 makes each parameter contiguous in every step, in new memory (optim/optimizer.py)."""
    model = nn.Conv2d(4, 8, 3, bias=False).to(memory_format=torch.channels_last)
    optimizer = library("bitsandbytes.optim.AdamW8bit")(model.parameters(), lr=1e-6)
    flat_model, expected = FlatModel(model), model.weight.detach().clone()
    check = MergeCheck(flat_model)
    with Patches() as patches:
        patches.observe_steps(check)
        # A suspected optimizer would get weights from which the supposed merge is withheld.
        patches.observe_steps(
            AroundSteps(lambda _: torch.testing.assert_close(model.weight, expected, rtol=0, atol=1e-4))
        )
        for step in range(100, 140):
            model.weight.grad = torch.ones_like(model.weight)
            optimizer.step()
            with check.observe_merges(step):
                flat_model.update_values(flat_model.select(None), lambda values, *_: values + 0.001)
            expected += 0.001


@pytest.mark.parametrize("method", ["__call__", "forward"])
def test_moving_average_that_holds_the_model_is_not_taken_for_it(method: str, processes: Processes) -> None:
    """`EMA` of ema-pytorch 0.8.3 is a module with the trained model, a frozen copy and a counter (ema_pytorch.py)."""
    training = Training(torch.optim.SGD)
    average = library("ema_pytorch.EMA")(training.model)
    with loscar.attach(processes.server("--min-workers", "1", "--rounds", "1").address) as run:
        getattr(training.model, method)(training.batches).sum().backward()
        training.optimizer.step()
        average.update()
        layout = run.session.layout
    assert [spec.name for spec in (*layout.parameters, *layout.buffers)] == list(training.model.state_dict())
