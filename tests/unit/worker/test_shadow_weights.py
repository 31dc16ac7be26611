"""Optimizers that keep copies of the weights do not undo what the run has averaged."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from processes import Processes
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, AdamW, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

import loscar
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError


class WithoutOptions(Optimizer):
    def __init__(self, params: Any) -> None:
        super().__init__(params, {})


class Drawn(WithoutOptions):
    """Keeps a second set of weights and draws the model to it, as Schedule-Free does."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            z = self.state[p].setdefault("z", p.clone())
            z -= 0.01 * p.grad
            p.lerp_(z, 0.1)


class Late(WithoutOptions):
    """Begins to draw the model to slow weights after some steps, as Lookahead does."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            state = self.state[p]
            state["count"] = state.get("count", 0) + 1
            if state["count"] >= 3:
                slow = state.setdefault("slow", p.clone())
                slow.lerp_(p, 0.5)
                p.copy_(slow)


class Masters(WithoutOptions):
    """Trains float32 masters of narrower weights."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.float())
            master -= 0.01 * p.grad.float()
            p.copy_(master)


def model_of(dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 5), nn.Linear(5, 3)).to(dtype)


@pytest.fixture
def views() -> Iterator[Callable[[nn.Module], FlatModel]]:
    made: list[FlatModel] = []

    def make(model: nn.Module) -> FlatModel:
        made.append(FlatModel(model))
        made[-1].shadow_weights.register_hooks()
        return made[-1]

    yield make
    for view in made:
        view.unflatten()


def steps(model: nn.Module, optimizer: Optimizer, count: int) -> None:
    """With gradients of 0."""
    for _ in range(count):
        for p in model.parameters():
            p.grad = torch.zeros_like(p)
        optimizer.step()


def merge(view: FlatModel, change: float) -> None:
    view.update_values(view.select(None), lambda live, *_: live + change)


@pytest.mark.parametrize("before", [1, 5])
@pytest.mark.parametrize("optimizer", [Drawn, Late, SGD, AdamW])
def test_an_average_stays(
    views: Callable[[nn.Module], FlatModel], optimizer: Callable[[Any], Optimizer], before: int
) -> None:
    model = model_of()
    view, trained = views(model), optimizer(model.parameters())
    steps(model, trained, before)
    values = torch.from_numpy(view.read_parameters())
    for _ in range(3):
        merge(view, 0.1)
    steps(model, trained, 100)
    left = (torch.from_numpy(view.read_parameters()) - values).mean() / 0.3
    assert left > 0.98  # AdamW's weights decay


def test_small_averages_of_narrow_weights_add_up_in_their_masters(views: Callable[[nn.Module], FlatModel]) -> None:
    model = model_of(torch.bfloat16)
    view, trained = views(model), Masters(model.parameters())
    steps(model, trained, 1)
    before = torch.from_numpy(view.read_parameters())
    for _ in range(100):
        merge(view, 1e-4)
        steps(model, trained, 1)
    assert (torch.from_numpy(view.read_parameters()) - before).mean() == pytest.approx(0.01, rel=0.05)


def test_with_the_runs_model_all_workers_have_the_same_copies(views: Callable[[nn.Module], FlatModel]) -> None:
    model = model_of()
    view, trained = views(model), Drawn(model.parameters())
    steps(model, trained, 1)
    merge(view, 0.1)
    trained.state[model[0].weight]["z"] += 1.0  # type: ignore[index]
    own = [trained.state[p]["z"].clone() for p in model.parameters()]

    def copies() -> list[Tensor]:
        return [trained.state[p]["z"] for p in model.parameters()]

    with view.swap_values(view.read_parameters() * 2, view.read_buffers()):
        assert all(map(torch.equal, copies(), model.parameters()))
    assert all(map(torch.equal, copies(), own))
    view.load_parameters(view.read_parameters())
    assert all(map(torch.equal, copies(), model.parameters()))


def test_each_of_several_optimizers_is_followed(views: Callable[[nn.Module], FlatModel]) -> None:
    """Also one that begins to keep copies after the first averages."""
    model = model_of()
    view, parts = views(model), list(model.children())
    optimizers = [SGD(parts[0].parameters()), Late(parts[1].parameters())]
    for _ in range(5):
        merge(view, 0.1)
        for trained in optimizers:
            steps(model, trained, 1)
    before = torch.from_numpy(view.read_parameters())
    merge(view, 0.1)
    for trained in optimizers:
        steps(model, trained, 50)
    torch.testing.assert_close(torch.from_numpy(view.read_parameters()), before + 0.1)


def test_fused_steps_go_on_with_a_model_in_another_memory_format(views: Callable[[nn.Module], FlatModel]) -> None:
    """PyTorch does not look whether parameters, gradients and states have the same strides."""
    ends = []
    for joins in (False, True):
        torch.manual_seed(0)
        model = nn.Conv2d(3, 4, 5).to(memory_format=torch.channels_last)
        optimizer = AdamW(model.parameters(), lr=0.1, fused=True)
        for step in range(4):
            model(torch.randn(2, 3, 5, 5)).square().sum().backward()
            if joins and step == 2:
                views(model)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
        ends.append(model.weight.detach().clone())
    torch.testing.assert_close(*ends)


def test_another_models_optimizer_is_left_alone(views: Callable[[nn.Module], FlatModel]) -> None:
    model, other = model_of(), model_of()
    view, trained = views(model), Drawn(other.parameters())
    steps(other, trained, 1)
    z = [trained.state[p]["z"].clone() for p in other.parameters()]
    merge(view, 0.1)
    assert all(torch.equal(trained.state[p]["z"], own) for p, own in zip(other.parameters(), z, strict=True))


def test_another_models_steps_leave_gradients_alone(views: Callable[[nn.Module], FlatModel]) -> None:
    """They may be taken in another thread while this one computes them: memory that was free already was written."""
    model, other = model_of(), model_of()
    model[0].weight.grad = torch.ones(7, 5).t()
    views(model)
    before = model[0].weight.grad
    steps(other, SGD(other.parameters(), 0.1), 1)
    assert model[0].weight.grad is before


def test_models_come_and_go_while_others_train(views: Callable[[nn.Module], FlatModel]) -> None:
    """An earlier run's may be collected at any moment, and another thread may join."""
    model, earlier = model_of(), [FlatModel(model_of())]
    views(model)
    earlier[0].shadow_weights.register_hooks()

    def meanwhile(*_: object) -> None:
        earlier.clear()
        gc.collect()
        views(model_of())

    hook = register_optimizer_step_post_hook(meanwhile)
    try:
        steps(model, SGD(model.parameters()), 2)
    finally:
        hook.remove()


class FTRL(SGD):
    """By name."""


def test_optimizers_that_lose_averages_are_refused(views: Callable[[nn.Module], FlatModel]) -> None:
    model = model_of()
    views(model)
    with pytest.raises(ConfigError, match="FTRL recomputes the weights"):
        steps(model, FTRL(model.parameters()), 1)
    loss = lambda: torch.zeros((), requires_grad=True)  # noqa: E731
    with pytest.raises(ConfigError, match="LBFGS"):
        LBFGS(model.parameters()).step(loss)
    LBFGS(model.parameters(), line_search_fn="strong_wolfe").step(loss)


def test_workers_end_with_one_model_and_equal_copies(processes: Processes) -> None:
    """As after `optimizer.eval()` of Schedule-Free, which computes the weights from both."""
    server = processes.server("--min-workers", "2", "--max-steps", "200", "--linger", "0s")

    def work(number: int) -> tuple[Tensor, Tensor]:
        model = model_of()
        trained, draw = Drawn(model.parameters()), torch.Generator().manual_seed(number)
        with loscar.join(server.address, model, name=f"w{number}") as session:
            while not session.finished:
                trained.zero_grad()
                inputs = torch.randn(4, 7, generator=draw)
                (model(inputs) - number).square().mean().backward()
                trained.step()
                session.step()
        vector = nn.utils.parameters_to_vector(model.parameters()).detach()
        return vector, torch.cat([trained.state[p]["z"].flatten() for p in model.parameters()])

    with ThreadPoolExecutor(2) as pool:
        (first, z), (second, other) = pool.map(work, range(2))
    assert torch.equal(first, second)
    assert torch.equal(z, first)
    assert torch.equal(other, second)
