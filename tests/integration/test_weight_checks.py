"""Tests of the checks that training keeps the merges, leaves frozen tensors alone, and ends with one model."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

import loscar
from loscar._hooks.patches import Patches
from loscar._torch.flat_model import FlatModel
from loscar._torch.merge_check import MergeCheck
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes

pytestmark = pytest.mark.timeout(100)

MakeOptimizer = Callable[[Iterable[Tensor]], Optimizer]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def take_step(optimizer: Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


# --- Merges -------------------------------------------------------------------------------------------------


class HiddenCopy(Optimizer):
    """Trains copies of the weights that are not in its state."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {})
        self.copies: dict[Tensor, Tensor] = {}

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.copy_(self.copies.setdefault(p, p.clone()).sub_(0.01 * p.grad))


class HiddenCopyWrapper(HiddenCopy):
    """Lets another optimizer step, and then overwrites the weights."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params)
        self.optimizer = SGD(self.param_groups[0]["params"])

    def step(self, closure: Any = None) -> None:
        self.optimizer.step()
        super().step()


class DualAveraging(Optimizer):
    """Computes the weights from the sum of all gradients.

    FTRL does so too (pytorch-optimizer 4.1.0, pytorch_optimizer/optimizer/ftrl.py).
    """

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.copy_(-0.01 * self.state[p].setdefault("sum", torch.zeros_like(p)).add_(p.grad))


def train_toward_other_values(make: MakeOptimizer, *, has_untrained_parameter: bool = False) -> Tensor:
    """Train toward 1 while merges pull toward -1 after every step, and return the result."""
    torch.manual_seed(0)
    model = nn.Linear(8, 8, bias=False)
    if has_untrained_parameter:
        model.untrained = nn.Parameter(torch.zeros(100))  # The largest parameter is examined first.
    flat, optimizer = FlatModel(model), make([model.weight])
    check = MergeCheck(flat)
    with Patches() as patches:
        patches.observe_steps(check)
        for steps in range(1, 200):
            take_step(optimizer, (model.weight - 1).square().sum() / 2)
            with check.observe_merges(steps):
                flat.update_values(flat.select(None), lambda live, *_: (live - 1) / 2)
    return model.weight.detach()


@pytest.mark.parametrize("make", [HiddenCopy, DualAveraging])
def test_optimizer_that_overwrites_merges_is_rejected(make: MakeOptimizer) -> None:
    with pytest.raises(ConfigError, match=r"overwrites weight at each step"):
        train_toward_other_values(make)


def test_parameter_that_is_in_no_optimizer_does_not_stall_the_check() -> None:
    with pytest.raises(ConfigError, match=r"overwrites weight at each step"):
        train_toward_other_values(HiddenCopy, has_untrained_parameter=True)


@pytest.mark.parametrize("rate", [0.01, 0.5, 1.0])
def test_gradients_that_take_every_merge_back_are_not_rejected_or_disturbed(rate: float) -> None:
    """In the steady state, each step is the exact opposite of the merge before it."""
    result = train_toward_other_values(lambda params: SGD(params, rate))
    torch.testing.assert_close(result, torch.full((8, 8), (rate - 1) / (rate + 1)))


@pytest.mark.parametrize("make", [pytest.param(HiddenCopy, marks=pytest.mark.slow), HiddenCopyWrapper])
def test_worker_whose_optimizer_hides_a_copy_stops_with_an_error(make: MakeOptimizer, processes: Processes) -> None:
    server = processes.server("--min-workers", "2", "--rounds", "200", "--linger", "0s")

    def work(make: MakeOptimizer, target: float) -> None:
        model = nn.Linear(16, 16, bias=False)
        optimizer = make(model.parameters())
        with loscar.join(server.address, model, name=f"w{target}", optimizer=optimizer) as session:
            try:
                while not session.finished:
                    take_step(optimizer, (model.weight - target).square().sum())
            finally:
                session.stop_run()

    with ThreadPoolExecutor(2) as pool:
        healthy = pool.submit(work, lambda params: SGD(params, 0.01), 1.0)
        with pytest.raises(ConfigError, match=f"{make.__name__} overwrites weight"):  # type: ignore[attr-defined]
            work(make, -1.0)
        healthy.result()


@pytest.mark.slow
def test_master_weights_are_rejected_although_join_was_given_no_optimizer(processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    model = nn.Linear(8, 8, bias=False).bfloat16()
    master = model.weight.detach().float().requires_grad_()
    optimizer = SGD([master], 0.01)
    with loscar.join(server.address, model) as session:
        take_step(optimizer, master.square().sum())
        model.weight.data.copy_(master.data)
        with pytest.raises(ConfigError, match="trains master weights"):
            session.step()


# --- Frozen tensors -----------------------------------------------------------------------------------------


class Adapted(nn.Module):
    """A frozen matrix with a low-rank adapter."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Parameter(torch.randn(32, 32), requires_grad=False)
        self.down, self.up = nn.Parameter(torch.randn(2, 32)), nn.Parameter(torch.randn(32, 2))

    def loss(self) -> Tensor:
        return (self.base + self.up @ self.down).square().mean()

    def merge(self, sign: float = 1.0) -> None:
        """Add the adapter to the base through `data`, as PEFT 0.22.0 does (`merge` in peft/tuners/lora/layer.py)."""
        self.base.data += sign * (self.up @ self.down).detach()


@pytest.mark.parametrize("ending", ["server", pytest.param("loop", marks=pytest.mark.slow)])
def test_frozen_tensor_that_changes_late_in_training_is_named(
    ending: str, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    """ReLoRA adds its adapter to the frozen weights at intervals (arXiv 2307.05695)."""
    server = processes.server("--min-workers", "1", "--max-steps", "40" if ending == "server" else "1000")
    model = Adapted()
    optimizer = Adam([model.down, model.up])
    with loscar.join(server.address, model, optimizer=optimizer) as session:
        while not session.finished and (ending == "server" or session.steps < 40):
            take_step(optimizer, model.loss())
            if session.steps == 39:
                model.merge()
    assert [message.split(",")[0] for message in warnings_in(caplog)] == [
        "the frozen tensor base has changed during training"
    ]


@pytest.mark.parametrize("name", ["base", "codes"])
@pytest.mark.parametrize("is_averaged", [False, True])
def test_worker_with_peers_is_refused_if_it_changes_a_tensor_that_is_not_averaged(
    name: str, is_averaged: bool, processes: Processes
) -> None:
    """The tensors are a large frozen weight and a non-persistent buffer."""
    address = processes.server("--min-workers", "2", "--max-steps", "40", "--local-steps", "1").address

    def train(worker: str) -> str:
        torch.manual_seed(0)
        model = Adapted()
        model.base.data.fill_(1.0)
        model.register_buffer("codes", torch.zeros(4), persistent=False)
        try:
            with loscar.join(address, model, name=worker, extra_buffers=[name] * is_averaged) as session:
                while not session.finished:
                    getattr(model, name).add_(worker == "changing")
                    session.step()
        except loscar.ModelChangedError as error:
            return error.hint
        return ""

    with ThreadPoolExecutor(2) as pool:
        changing, constant = pool.map(train, ["changing", "constant"])
    assert (f"--extra-buffers {name} " in changing, bool(changing), constant) == (not is_averaged, not is_averaged, "")


@pytest.mark.parametrize("max_steps", [40, pytest.param(1000, marks=pytest.mark.slow)])
def test_merging_an_adapter_to_evaluate_or_export_it_causes_no_warning(
    max_steps: int, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    server = processes.server("--min-workers", "1", "--max-steps", str(max_steps))
    model = Adapted()
    optimizer, average = Adam([model.down, model.up]), deepcopy(model)
    with loscar.join(server.address, model, optimizer=optimizer) as session:
        while not session.finished and session.steps < 60:
            take_step(optimizer, model.loss())
            average.up.data.lerp_(model.up.data, 0.1)
            model.merge()
            model.merge(-1.0)
        has_finished_in_loop = session.finished
        session.finish()
        model.merge()
        if has_finished_in_loop:
            model.load_state_dict(average.state_dict())
            model.half()
    assert warnings_in(caplog) == []


def test_adapter_that_a_script_has_merged_before_its_exit_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """`loscar join` reclaims the parameters of a script that exits before the run's end, and then finishes."""
    model = Adapted()
    flat = FlatModel(model)
    model.merge()
    flat.reclaim_parameters()
    flat.frozen_check.on_step(is_last=True)
    assert warnings_in(caplog) == []


# --- Final weights ------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_steps_after_closing_a_finished_session_are_ignored(processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    with loscar.join(server.address, nn.Linear(8, 4)) as session:
        session.step()
    for _ in range(20):
        session.step()
    assert session.steps == 1


@pytest.mark.slow
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_constraint_after_the_last_step_of_a_split_run_is_kept(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    server = processes.server("--min-workers", "1", "--steps", "40")
    model = nn.Linear(8, 4, bias=False)
    optimizer = SGD(model.parameters(), 0.1)
    with loscar.attach(server.address):
        for _ in range(40):
            (model(torch.eye(8)) - 1).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            model.weight.data = nn.functional.normalize(model.weight.data)
    torch.testing.assert_close(model.weight.norm(dim=1), torch.ones(4))
    assert not [message for message in warnings_in(caplog) if "undone" in message or "different" in message]
