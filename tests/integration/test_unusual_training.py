"""Tests of scripts that step during the backward pass or train tensors outside modules."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer
from torch.utils.checkpoint import checkpoint

import loscar
from loscar._attach.model_discovery import find_model, watch_optimizers
from loscar._hooks.autograd import after_backward
from loscar._hooks.patches import Patches
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes


class Scaled(nn.Module):
    """A model whose backward pass needs a buffer after the gradients of the last layer are complete."""

    def __init__(self, *, reentrant: bool = False) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(3, 4), nn.Linear(4, 1)
        self.register_buffer("table", torch.linspace(0.5, 1.5, 4))
        self.reentrant = reentrant

    def forward(self, x: Tensor) -> Any:
        hidden = self.first(x) * self.table
        return checkpoint(self.last, hidden, use_reentrant=True) if self.reentrant else self.last(hidden)


@contextmanager
def step_in_backward(model: nn.Module) -> Iterator[list[Optimizer]]:
    optimizers: dict[Tensor, Optimizer] = {p: SGD([p], lr=0.01) for p in model.parameters()}

    def step(parameter: Tensor) -> None:
        optimizers[parameter].step()
        optimizers[parameter].zero_grad()

    with ExitStack() as hooks:  # The hooks would keep the optimizers alive, and they would join in later tests.
        for parameter in optimizers:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(step))
        yield list(optimizers.values())


@pytest.mark.slow
@pytest.mark.parametrize(("reentrant", "attached"), [(False, True), (True, True), (True, False)])
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_backward_pass_with_optimizer_steps_counts_once(processes: Processes, reentrant: bool, attached: bool) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "5")
    model = Scaled(reentrant=reentrant)
    with (
        step_in_backward(model) as [*_, optimizer],
        loscar.attach(server.address) if attached else loscar.join(server.address, model, optimizer=optimizer) as run,
    ):
        passes, final_models = 0, []
        while len(final_models) < 2:  # The loop takes one step after the end of the run.
            passes += not run.finished
            model(torch.randn(2, 3)).square().mean().backward()
            if run.finished:
                final_models.append(nn.utils.parameters_to_vector(model.parameters()))
        assert (run.session if attached else run).steps == passes
        assert torch.equal(*final_models)


@pytest.mark.slow
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_exit_on_finish_leaves_the_backward_pass_with_the_final_model(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = Scaled()
    with step_in_backward(model), loscar.attach(server.address, exit_on_finish=True):
        while True:
            model(torch.randn(2, 3)).square().mean().backward()
            final = nn.utils.parameters_to_vector(model.parameters())
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), final)


@pytest.mark.parametrize("reentrant", [False, True])
def test_postponed_action_runs_once_after_all_gradients(reentrant: bool) -> None:
    model = Scaled(reentrant=reentrant)
    calls: list[bool] = []

    def action() -> None:
        calls.append(all(p.grad is not None for p in model.parameters()))

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda _: after_backward(action))
    for _ in range(2):
        model.zero_grad()
        model(torch.randn(2, 3)).sum().backward()
    assert calls == [True, True]


def test_backward_raises_the_error_of_a_postponed_action() -> None:
    def fail() -> None:
        raise ConfigError("refused")

    weight = torch.ones(1, requires_grad=True)
    weight.register_post_accumulate_grad_hook(lambda _: after_backward(fail))
    with pytest.raises(ConfigError, match="refused"):
        weight.sum().backward()


def names_of(model: nn.Module) -> list[str]:
    layout = FlatModel(model).layout
    return [spec.name for spec in (*layout.parameters, *layout.buffers)]


def test_tensors_outside_modules_follow_the_model_in_the_order_of_their_optimizers() -> None:
    model, target = nn.Linear(3, 1), nn.Linear(3, 1)
    nn.init.zeros_(target.bias)  # Equal constants do not make a tensor a copy of this untrained parameter.
    first, second = torch.zeros(1, requires_grad=True), nn.Parameter(torch.zeros(1))
    with Patches() as patches:
        watch_optimizers(patches)
        optimizers = [SGD([first]), SGD([second]), SGD(model.parameters())]
    for order in (optimizers, optimizers[::-1]):
        found = find_model(order)
        assert list(map(id, found.parameters())) == list(map(id, (model.weight, model.bias, first, second)))
    assert names_of(found) == ["weight", "bias", "extra_tensors.0", "extra_tensors.1"]
    with pytest.raises(ConfigError, match="tensors that look alike"):
        find_model([SGD([first]), SGD([second])])


def test_models_that_look_alike_need_optimizers_whose_order_is_known() -> None:
    models = [nn.Linear(3, 3) for _ in range(3)]
    with pytest.raises(ConfigError, match="tensors that look alike"):
        find_model([SGD(model.parameters()) for model in models])
    with Patches() as patches:
        watch_optimizers(patches)
        first, second, third = (SGD(model.parameters()) for model in models)
    assert list(find_model([first, third, second]).children()) == models


def test_parallel_wrapper_of_a_trainers_model_joins_but_another_holder_does_not() -> None:
    wrapper = nn.DataParallel(nn.Linear(3, 3))
    holder = nn.ModuleList([wrapper])
    assert find_model([SGD(holder.parameters())], called={id(wrapper.module)}) is wrapper


def test_frozen_backbone_belongs_to_the_model_if_the_training_calls_only_its_head() -> None:
    model = nn.Sequential(nn.Linear(5, 3).requires_grad_(False), nn.Linear(3, 1))
    assert find_model([SGD(model[1].parameters())], called={id(model[1])}) is model


@pytest.mark.slow
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_tensor_outside_modules_receives_the_global_value(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--duration", "1h")
    donor = nn.ModuleDict({"extra_tensors": nn.ParameterList([torch.full((2,), 7.0)])})
    tensor = torch.zeros(2, requires_grad=True)
    session = loscar.join(server.address, donor, name="donor")
    with loscar.attach(server.address):
        SGD([tensor]).step()
        session.close()
    assert tensor.tolist() == [7.0, 7.0]


def flat_copy(model: nn.Module) -> list[Tensor]:
    return [nn.utils.parameters_to_vector(model.parameters()).detach().float().requires_grad_()]


def separate_copies(model: nn.Module) -> list[Tensor]:
    return [p.detach().float().clone() for p in model.parameters()]


@pytest.mark.parametrize("make_copy", [flat_copy, separate_copies])
def test_master_weights_are_rejected_with_the_cause(make_copy: Callable[[nn.Module], list[Tensor]]) -> None:
    model = nn.Sequential(nn.LayerNorm(20), nn.Linear(20, 2)).bfloat16()
    optimizer = SGD(make_copy(model))
    with pytest.raises(ConfigError, match="trains master weights"):
        find_model([optimizer])
    with pytest.raises(ConfigError, match="trains master weights"):
        loscar.join("127.0.0.1:1", model, optimizer=optimizer)


@pytest.mark.slow  # This test imports the compiler and Lightning.
@pytest.mark.filterwarnings("ignore")
def test_wrappers_do_not_change_tensor_names() -> None:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu", devices=1)
    wrappers: list[Any] = [fabric.setup, nn.DataParallel, torch.compile, checkpoint_wrapper]
    for wrap in wrappers:
        model = wrap(Scaled())
        assert names_of(find_model([SGD(model.parameters())])) == names_of(Scaled())
        assert names_of(nn.Sequential(model)) == names_of(nn.Sequential(Scaled()))
