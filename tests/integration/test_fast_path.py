"""Tests that common loops take the fast path, and that a change between two audits is noticed as at a loop's start."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import loscar
from loscar._attach.attach import AttachContext
from loscar._hooks.declarations import Feature
from loscar._hooks.loader import LOADER_CONTROL
from loscar._hooks.tensors import STAND_INS
from loscar._sync.loop_reporter import LoopReporter
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.split_work.micro_batches import AUDIT_INTERVAL_STEPS
from tests.harness.processes.commands import Processes
from tests.harness.protocol.split_loop import assign_odd_steps
from tests.harness.scripts.generated.runtime import OptimizerWrapper

pytestmark = [pytest.mark.usefixtures("no_earlier_optimizers"), pytest.mark.timeout(150)]

NUM_STEPS, CHANGE_STEP = 128, 75
"""The change falls between two audits, on a step that the worker computes."""


class Script:
    """A plain loop, whose parts the tests replace."""

    def __init__(self) -> None:
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
        self.optimizer: Any = torch.optim.AdamW(self.model.parameters())
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer)
        self.fast_steps: list[int] = []
        self.step = 0

    def compute_loss(self, batch: Tensor) -> Any:
        return nn.functional.mse_loss(self.model(batch), batch[:, :1])

    def plain(self, batch: Tensor) -> None:
        self.compute_loss(batch).backward()
        self.optimizer.step()

    def accumulation(self, batch: Tensor) -> None:
        for half in (batch[:4], batch[4:]):
            (self.compute_loss(half) / 2).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()

    def mixed_precision(self, batch: Tensor) -> None:
        with torch.autocast("cpu"):
            loss = self.compute_loss(batch)
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def closure(self, batch: Tensor) -> None:
        self.optimizer.step(lambda: self.compute_loss(batch).backward())

    def asking(self, batch: Tensor) -> None:
        if loscar.should_compute():
            self.plain(batch)

    def evaluation(self, batch: Tensor) -> None:
        self.plain(batch)
        if self.step % 10 == 0:
            self.model.eval()
            with torch.no_grad():
                assert self.compute_loss(torch.ones(2, 4)).item() >= 0
            self.model.train()

    def train(self, run: AttachContext, take_step: Callable[[Script, Tensor], None], num_processes: int = 0) -> None:
        samples: Any = list(torch.randn(8 * NUM_STEPS, 4))
        for self.step, batch in enumerate(DataLoader(samples, 8, shuffle=True, num_workers=num_processes)):
            take_step(self, batch)
            self.optimizer.zero_grad()
            if run.loop is not None and run.loop.call_record.is_fast:
                self.fast_steps.append(self.step)


@pytest.fixture
def lone_run(processes: Processes) -> Iterator[AttachContext]:
    """The open block of a run with one worker."""
    with closing(loscar.attach(processes.server("--min-workers", "1", "--split-work").address).__enter__()) as run:
        yield run


@pytest.fixture
def run(lone_run: AttachContext, monkeypatch: pytest.MonkeyPatch) -> AttachContext:
    """The open block of a run in which this worker computes the odd steps."""
    assign_odd_steps(monkeypatch, NUM_STEPS)
    return lone_run


def change_to(take_step: Callable[[Script, Tensor], None]) -> Callable[[Script, Tensor], None]:
    """Return the step of a plain loop that is on the fast path when it changes to `take_step`."""

    def step(script: Script, batch: Tensor) -> None:
        assert script.step != CHANGE_STEP or CHANGE_STEP - 1 in script.fast_steps
        (Script.plain if script.step < CHANGE_STEP else take_step)(script, batch)

    return step


@pytest.mark.parametrize("name", ["plain", "accumulation", "mixed_precision", "closure", "asking", "evaluation"])
def test_common_loop_takes_the_fast_path_in_most_steps(name: str, run: AttachContext) -> None:
    script = Script()
    script.train(run, getattr(Script, name), num_processes=int(name == "evaluation"))
    assert len([step for step in script.fast_steps if step >= AUDIT_INTERVAL_STEPS]) >= 90  # Of 96.


@pytest.mark.parametrize("kind", ["two modules", "detached target"])
def test_two_calls_in_one_line_are_no_batch_that_the_loop_has_left_out(kind: str, run: AttachContext) -> None:
    both = nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2)])
    body, head = both
    optimizer = torch.optim.SGD(both.parameters(), 0.01)
    for step, x in enumerate(torch.ones(12, 3, 2), 1):
        output = head(body(x)) if kind == "two modules" else body(x + 1).detach() - body(x)
        output.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        assert run.loop.position.step == step


@pytest.mark.parametrize(
    ("feature", "cost"), [(STAND_INS, "repeats the others' forward passes"), (LOADER_CONTROL, "loads all batches")]
)
def test_missing_private_name_disables_only_its_feature(
    feature: Feature, cost: str, processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(vars(feature), "obstacle", "PyTorch lacks a name")
    assign_odd_steps(monkeypatch, NUM_STEPS)
    caplog.set_level(logging.DEBUG, "loscar.worker")
    with closing(loscar.attach(processes.server("--min-workers", "1", "--split-work").address).__enter__()) as run:
        Script().train(run, Script.plain)
        assert run.loop.position.num_skipped >= NUM_STEPS // 2 - 2
    assert f"every machine {cost}, because PyTorch lacks a name. " in caplog.text


def test_lone_worker_takes_the_fast_path(lone_run: AttachContext) -> None:
    script = Script()
    script.train(lone_run, Script.plain)
    assert script.fast_steps[-90:] == [step for step in range(NUM_STEPS) if step % AUDIT_INTERVAL_STEPS][-90:]


def test_step_counts_if_only_its_closure_is_computed(lone_run: AttachContext, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lightning accumulates in this way, so a step can follow skipped passes and still change the weights."""

    def take_step(script: Script, batch: Tensor) -> None:
        script.compute_loss(batch).backward()
        script.closure(batch)

    assign_odd_steps(monkeypatch, NUM_STEPS, per_step=2)
    script = Script()
    script.train(lone_run, take_step)
    assert CHANGE_STEP in script.fast_steps
    assert lone_run.worker.steps >= NUM_STEPS - 2


def test_stand_ins_of_the_fast_path_have_their_own_values_when_they_are_read(run: AttachContext) -> None:
    """The model copies its input, so each output shows which batch it belongs to."""
    model = nn.Embedding.from_pretrained(torch.arange(8.0 * NUM_STEPS).view(-1, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    kept = []
    for step, batch in enumerate(DataLoader(torch.arange(8 * NUM_STEPS), 8)):
        doubled = model(batch.clone()) * 2
        loss = doubled.mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step in (CHANGE_STEP + 1, CHANGE_STEP + 11):
            assert run.loop.call_record.is_fast
            assert loss.item() == 2 * (8 * (step - 1) + 3.5)  # A loss is that of the last computed step.
            kept.append(doubled)
    expected = [2.0 * (8 * step + index) for step in (CHANGE_STEP + 1, CHANGE_STEP + 11) for index in range(8)]
    assert torch.cat(kept).flatten().tolist() == expected


def test_forward_pass_after_the_last_step_ends_the_run(lone_run: AttachContext) -> None:
    """The same line has begun a training pass in every other iteration."""
    script, batch = Script(), torch.randn(8, 4)
    loss = script.compute_loss(batch)
    for _ in range(CHANGE_STEP):
        loss.backward()
        script.optimizer.step()
        loss = script.compute_loss(batch)
    assert lone_run.finished


def test_operation_that_begins_to_draw_leaves_the_scripts_generator_alone(run: AttachContext) -> None:
    """PyTorch draws nothing for a Poisson rate of 0, so neither the call nor its shapes show the change."""

    def take_step(script: Script, batch: Tensor) -> None:
        state = torch.get_rng_state()
        outputs = script.model(batch)
        torch.poisson(outputs.detach().abs() * torch.full((8, 1), float(script.step >= CHANGE_STEP)))
        outputs.sum().backward()
        script.optimizer.step()
        assert torch.equal(torch.get_rng_state(), state)

    Script().train(run, take_step)


def test_wrapped_optimizer_is_told_once_why_it_stays_on_the_general_path(
    lone_run: AttachContext, caplog: pytest.LogCaptureFixture
) -> None:
    script = Script()
    script.optimizer = OptimizerWrapper(script.optimizer)
    with caplog.at_level(logging.INFO, "loscar.worker"):
        script.train(lone_run, Script.plain)
    assert not script.fast_steps
    assert caplog.text.count("because the script's optimizer calls the `step` of another optimizer") == 1


@pytest.mark.parametrize(("through_data", "last_step"), [(False, CHANGE_STEP + 1), (True, CHANGE_STEP + 2)])
def test_late_weight_change_between_two_passes_is_refused(
    through_data: bool, last_step: int, run: AttachContext
) -> None:
    """New calls count as passes from their second step on. A write through `data` needs a computed step's audit."""

    def sharpness_aware(script: Script, batch: Tensor) -> None:
        weight = script.model[0].weight
        script.compute_loss(batch).backward()
        (weight.data if through_data else weight.detach()).add_(0.01)
        script.plain(batch)

    script = Script()
    with pytest.raises(ConfigError, match="changes the weights between two backward passes"):
        script.train(run, change_to(sharpness_aware))
    assert script.step == last_step


def test_parameter_added_on_the_fast_path_is_refused_before_its_step(lone_run: AttachContext) -> None:
    def take_step(script: Script, batch: Tensor) -> None:
        if script.step == CHANGE_STEP:
            script.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
        script.plain(batch)

    script = Script()
    with pytest.raises(ModelChangedError, match="frozen or missing when it joined"):
        script.train(lone_run, take_step)
    assert script.fast_steps[-1] == CHANGE_STEP - 1


def test_optimizers_that_begin_to_take_turns_are_refused(run: AttachContext) -> None:
    def take_turns(script: Script, batch: Tensor) -> None:
        script.compute_loss(batch).backward()
        optimizers[script.step % 2].step()

    script = Script()
    optimizers = script.optimizer, torch.optim.SGD(script.model.parameters())
    with pytest.raises(ConfigError, match="take turns"):
        script.train(run, change_to(take_turns))
    assert script.step == CHANGE_STEP + 1


@pytest.mark.parametrize("edit_step", [CHANGE_STEP, CHANGE_STEP + 1], ids=["computed", "skipped"])
def test_edit_of_the_weights_on_the_fast_path_is_reported_in_its_step(
    edit_step: int, run: AttachContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    def take_step(script: Script, batch: Tensor) -> None:
        if script.step == edit_step:
            script.model[3].weight.detach().mul_(0.5)
        script.plain(batch)

    script, edits = Script(), []
    monkeypatch.setattr(LoopReporter, "on_edit", lambda _, indices: edits.append((script.step, indices)))
    script.train(run, take_step)
    assert edit_step in script.fast_steps
    assert edits == [(edit_step, [4])]


def test_side_effect_that_begins_on_the_fast_path_ends_the_replay_at_the_next_audit(run: AttachContext) -> None:
    def keep_activation(module: nn.Module, _: object, output: Tensor) -> None:
        computed.add(script.step)
        if script.step >= CHANGE_STEP:
            module.activation = output.detach()

    script, computed = Script(), set()
    script.model[0].register_forward_hook(keep_activation)
    script.train(run, Script.plain)
    assert CHANGE_STEP - 1 not in computed
    assert set(range(CHANGE_STEP + AUDIT_INTERVAL_STEPS, NUM_STEPS)) <= computed
