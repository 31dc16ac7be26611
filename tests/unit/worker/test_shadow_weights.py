"""Tests that optimizers with shadow weights do not undo merged averages."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, AdamW, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

import loscar
from loscar._hooks.patches import Patches
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes


class WithoutOptions(Optimizer):
    def __init__(self, params: Any) -> None:
        super().__init__(params, {})


class ScheduleFreeLike(WithoutOptions):
    """Keeps a second set of weights and pulls the model toward it, as Schedule-Free does."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            z = self.state[p].setdefault("z", p.clone())
            z -= 0.01 * p.grad
            p.lerp_(z, 0.1)


class LookaheadLike(WithoutOptions):
    """Starts to pull the model toward slow weights after a few steps, as Lookahead does."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            state["count"] = state.get("count", 0) + 1
            if state["count"] >= 3:
                slow = state.setdefault("slow", p.clone())
                slow.lerp_(p, 0.5)
                p.copy_(slow)


class MasterWeights(WithoutOptions):
    """Trains float32 master copies of low-precision weights."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.float())
            master -= 0.01 * p.grad.float()
            p.copy_(master)


class NestedState(WithoutOptions):
    """Overwrites each parameter with a copy in `state[p][0]`.

    heavyball 3.2.1 keeps all state in such nested dictionaries (`state_` in heavyball/utils.py), and its MSAMLaProp
    computes the weights from the copy `z` there (`update_by_msam` in heavyball/chainable.py).
    """

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p].setdefault(0, {"z": [p.clone()]})["z"][0])


class SharedState(WithoutOptions):
    """Overwrites each parameter with a copy in `state["reference"][p]`.

    TRAC keeps its reference weights that way (pytorch-optimizer 4.1.0, pytorch_optimizer/optimizer/trac.py).
    """

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        state: dict[Any, Any] = self.state
        for p in self.param_groups[0]["params"]:
            p.copy_(state["reference"].setdefault(p, p.clone()))


def make_model(dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 5), nn.Linear(5, 3)).to(dtype)


@pytest.fixture
def flatten() -> Iterator[Callable[[nn.Module], FlatModel]]:
    flat_models: list[FlatModel] = []
    patches = Patches()

    def make(model: nn.Module) -> FlatModel:
        flat_models.append(FlatModel(model))
        patches.observe_steps(flat_models[-1].shadow_weights)
        return flat_models[-1]

    yield make
    patches.close()
    for view in flat_models:
        view.unflatten()


def take_steps(model: nn.Module, optimizer: Optimizer, count: int) -> None:
    """Take `count` steps with zero gradients."""
    for _ in range(count):
        for p in model.parameters():
            p.grad = torch.zeros_like(p)
        optimizer.step()


def merge(view: FlatModel, change: float) -> None:
    view.update_values(view.select(None), lambda live, *_: live + change)


@pytest.mark.parametrize("before", [1, 5])
@pytest.mark.parametrize("optimizer_class", [ScheduleFreeLike, LookaheadLike, NestedState, SharedState, SGD, AdamW])
def test_optimizer_steps_keep_a_merged_average(
    flatten: Callable[[nn.Module], FlatModel], optimizer_class: Callable[[Any], Optimizer], before: int
) -> None:
    model = make_model()
    view, optimizer = flatten(model), optimizer_class(model.parameters())
    take_steps(model, optimizer, before)
    values = torch.from_numpy(view.read_parameters())
    for _ in range(3):
        merge(view, 0.1)
    take_steps(model, optimizer, 100)
    retained = (torch.from_numpy(view.read_parameters()) - values).mean() / 0.3
    assert retained > 0.98  # AdamW's weight decay removes a little.


def test_small_averages_of_low_precision_weights_accumulate_in_master_weights(
    flatten: Callable[[nn.Module], FlatModel],
) -> None:
    model = make_model(torch.bfloat16)
    view, optimizer = flatten(model), MasterWeights(model.parameters())
    take_steps(model, optimizer, 1)
    before = torch.from_numpy(view.read_parameters())
    for _ in range(100):
        merge(view, 1e-4)
        take_steps(model, optimizer, 1)
    assert (torch.from_numpy(view.read_parameters()) - before).mean() == pytest.approx(0.01, rel=0.05)


def test_step_count_near_a_scalar_parameter_is_no_copy_of_it(flatten: Callable[[nn.Module], FlatModel]) -> None:
    model = nn.ParameterDict({"logit_scale": torch.tensor(2.66)})
    view, optimizer = flatten(model), AdamW(model.parameters())
    take_steps(model, optimizer, 3)
    merge(view, 0.5)
    assert optimizer.state[model["logit_scale"]]["step"] == 3


def test_loading_the_global_model_also_sets_the_shadow_weights(flatten: Callable[[nn.Module], FlatModel]) -> None:
    model = make_model()
    view, optimizer = flatten(model), ScheduleFreeLike(model.parameters())
    take_steps(model, optimizer, 1)
    merge(view, 0.1)
    optimizer.state[model[0].weight]["z"] += 1.0  # type: ignore[index]
    local = [optimizer.state[p]["z"].clone() for p in model.parameters()]

    def shadow_weights() -> list[Tensor]:
        return [optimizer.state[p]["z"] for p in model.parameters()]

    with view.swap_values(view.read_parameters() * 2, view.read_buffers()):
        assert all(map(torch.equal, shadow_weights(), model.parameters()))
    assert all(map(torch.equal, shadow_weights(), local))
    view.load_parameters(view.read_parameters())
    assert all(map(torch.equal, shadow_weights(), model.parameters()))


def test_shadow_weights_of_several_optimizers_are_updated(flatten: Callable[[nn.Module], FlatModel]) -> None:
    """This includes an optimizer that creates its shadow weights after the first merges."""
    model = make_model()
    view, layers = flatten(model), list(model.children())
    optimizers = [SGD(layers[0].parameters()), LookaheadLike(layers[1].parameters())]
    for _ in range(5):
        merge(view, 0.1)
        for optimizer in optimizers:
            take_steps(model, optimizer, 1)
    before = torch.from_numpy(view.read_parameters())
    merge(view, 0.1)
    for optimizer in optimizers:
        take_steps(model, optimizer, 50)
    torch.testing.assert_close(torch.from_numpy(view.read_parameters()), before + 0.1)


def test_fused_steps_stay_correct_when_a_channels_last_model_is_flattened(
    flatten: Callable[[nn.Module], FlatModel],
) -> None:
    """PyTorch does not check that parameters, gradients and optimizer states have the same strides."""
    results = []
    for joins in (False, True):
        torch.manual_seed(0)
        model = nn.Conv2d(3, 4, 5).to(memory_format=torch.channels_last)
        optimizer = AdamW(model.parameters(), lr=0.1, fused=True)
        for step in range(4):
            model(torch.randn(2, 3, 5, 5)).square().sum().backward()
            if joins and step == 2:
                flatten(model)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
        results.append(model.weight.detach().clone())
    torch.testing.assert_close(*results)


def test_another_models_optimizer_is_left_alone(flatten: Callable[[nn.Module], FlatModel]) -> None:
    model, other = make_model(), make_model()
    view, optimizer = flatten(model), ScheduleFreeLike(other.parameters())
    take_steps(other, optimizer, 1)
    z = [optimizer.state[p]["z"].clone() for p in other.parameters()]
    merge(view, 0.1)
    assert all(torch.equal(optimizer.state[p]["z"], local) for p, local in zip(other.parameters(), z, strict=True))


def test_another_models_steps_leave_gradients_alone(flatten: Callable[[nn.Module], FlatModel]) -> None:
    """Another thread may step while this one computes gradients. Replacing them then would write to freed memory."""
    model, other = make_model(), make_model()
    model[0].weight.grad = torch.ones(7, 5).t()
    flatten(model)
    before = model[0].weight.grad
    take_steps(other, SGD(other.parameters(), 0.1), 1)
    assert model[0].weight.grad is before


def test_models_can_be_added_and_collected_during_a_step(flatten: Callable[[nn.Module], FlatModel]) -> None:
    """The model of an earlier run may be collected at any moment, and another thread may join a run."""
    model, earlier = make_model(), [Patches()]
    flatten(model)
    earlier[0].observe_steps(FlatModel(make_model()).shadow_weights)

    def replace_models(*_: object) -> None:
        earlier.clear()
        gc.collect()
        flatten(make_model())

    hook = register_optimizer_step_post_hook(replace_models)
    try:
        take_steps(model, SGD(model.parameters()), 2)
    finally:
        hook.remove()


def test_lbfgs_without_line_search_is_rejected(flatten: Callable[[nn.Module], FlatModel]) -> None:
    model = make_model()
    flatten(model)
    loss = lambda: torch.zeros((), requires_grad=True)  # noqa: E731
    with pytest.raises(ConfigError, match="LBFGS"):
        LBFGS(model.parameters()).step(loss)
    LBFGS(model.parameters(), line_search_fn="strong_wolfe").step(loss)


def test_workers_end_with_the_same_model_and_shadow_weights(processes: Processes) -> None:
    """Schedule-Free's `optimizer.eval()` computes the weights from both."""
    server = processes.server("--min-workers", "2", "--max-steps", "200", "--linger", "0s")

    def work(number: int) -> tuple[Tensor, Tensor]:
        model = make_model()
        optimizer, generator = ScheduleFreeLike(model.parameters()), torch.Generator().manual_seed(number)
        with loscar.join(server.address, model, name=f"w{number}") as session:
            while not session.finished:
                optimizer.zero_grad()
                inputs = torch.randn(4, 7, generator=generator)
                (model(inputs) - number).square().mean().backward()
                optimizer.step()
                session.step()
        vector = nn.utils.parameters_to_vector(model.parameters()).detach()
        return vector, torch.cat([optimizer.state[p]["z"].flatten() for p in model.parameters()])

    with ThreadPoolExecutor(2) as pool:
        (first, z), (second, other) = pool.map(work, range(2))
    assert torch.equal(first, second)
    assert torch.equal(z, first)
    assert torch.equal(other, second)


def test_quantized_optimizer_state_is_not_taken_for_a_copy_of_the_weights() -> None:
    """The moments of torchao 0.18.0 look like float32, but cannot be subtracted (torchao/optim/subclass_8bit.py)."""

    class Quantized(torch.Tensor):
        def __sub__(self, other: object) -> torch.Tensor:
            raise NotImplementedError

    model = FlatModel(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters)
    optimizer.state.update({p: {"exp_avg": p.detach().clone().as_subclass(Quantized)} for p in model.parameters})
    with Patches() as patches:
        patches.observe_steps(model.shadow_weights)
        optimizer.step()
        model.round_to_float32()
    assert not model.shadow_weights.tensors
