"""Tests of model changes after joining: which are allowed, and which would leave training unaveraged."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize, prune

from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ModelChangedError


class Model(nn.Module):
    """A model with an embedding that is tied to the head, layers with running statistics, and a frozen layer."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(6, 4)
        self.norm = nn.BatchNorm1d(4)
        self.plain = nn.BatchNorm1d(4, affine=False)
        self.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.head = nn.Linear(4, 6, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, inputs: Tensor) -> Tensor:
        hidden = self.norm(self.plain(self.embed(inputs)))
        for layer in self.layers:
            hidden = layer(hidden).tanh()
        output: Tensor = self.head(self.frozen(hidden))
        return output


def train(model: nn.Module) -> None:
    """Take one step on all parameters that are currently trainable."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model(torch.arange(6)).square().sum().backward()
    optimizer.step()


def train_with_checks(model: Model, view: FlatModel) -> None:
    """Take a few steps, with the checks that a session runs at each step."""
    for _ in range(3):
        view.change_detector.check()
        view.reattach_parameters()
        train(model)


def grow(model: Model) -> None:
    model.layers[0].weight = nn.Parameter(torch.randn(5, 4))


def replace_weight(model: Model) -> None:
    model.layers[0].weight = nn.Parameter(model.layers[0].weight.detach().clone())


def add_layer(model: Model) -> None:
    model.layers.append(nn.Linear(4, 4))


def remove_layer(model: Model) -> None:
    del model.layers[1]


def untie(model: Model) -> None:
    model.head.weight = nn.Parameter(model.embed.weight.detach().clone())


def tie(model: Model) -> None:
    model.layers[1].weight = model.layers[0].weight


def unfreeze(model: Model) -> None:
    model.frozen.weight.requires_grad_(True)


def truncate(model: Model) -> None:
    model.layers[0].weight.data = model.layers[0].weight.data[:2]


def move(model: Model) -> None:
    model.layers[1].bias.data = model.layers[1].bias.data.clone()


def load(model: Model) -> None:
    model.load_state_dict({n: t.clone() for n, t in model.state_dict().items()}, assign=True)


def replace_norm(model: Model) -> None:
    model.norm = nn.BatchNorm1d(4, affine=False)


def replace_plain_norm(model: Model) -> None:
    model.plain = nn.BatchNorm1d(4, affine=False)


REJECTED_CHANGES: dict[Callable[[Model], Any], str] = {
    grow: "layers.0.weight was replaced",
    replace_weight: "layers.0.weight was replaced",
    add_layer: "layers.2.weight was added",
    remove_layer: "layers.1.weight was removed",
    untie: "head.weight was added",
    tie: "layers.1.weight was replaced",
    unfreeze: "frozen.weight was frozen, and is trained now",
    truncate: "layers.0.weight was moved",
    load: "embed.weight was replaced",
    replace_norm: "norm.weight was removed",
    replace_plain_norm: "plain was replaced or removed",
}


@pytest.mark.parametrize("change", REJECTED_CHANGES)
def test_change_that_prevents_averaging_raises_with_the_tensor_name(change: Callable[[Model], Any]) -> None:
    model = Model()
    view = FlatModel(model)
    train_with_checks(model, view)
    change(model)
    with pytest.raises(ModelChangedError, match=REJECTED_CHANGES[change]):
        train_with_checks(model, view)


def toggle_requires_grad(model: Model) -> None:
    """Swap the frozen layers, as adversarial training does. The frozen layer gets gradients but no steps."""
    for layer in model.layers:
        layer.requires_grad_(False)
    model.frozen.requires_grad_(True)
    model(torch.arange(6)).sum().backward()


def update_moving_average(model: Model) -> None:
    """Move the frozen layer toward a trained layer without an optimizer."""
    with torch.no_grad():
        model.frozen.weight.lerp_(model.layers[0].weight, 0.1)


def add_frozen(model: Model) -> None:
    model.extra = nn.Linear(4, 4).requires_grad_(False)


def compile_model(model: Model) -> None:
    torch.compile(model, backend="eager")


@pytest.mark.parametrize(
    "change",
    [
        toggle_requires_grad,
        update_moving_average,
        add_frozen,
        pytest.param(compile_model, marks=pytest.mark.slow),
        move,
        lambda model: model.layers[0].requires_grad_(False),
        lambda model: prune.l1_unstructured(model.layers[0], "weight", 1),
        lambda model: model.register_buffer("mask", torch.ones(3)),
        lambda model: model.norm.register_buffer("running_mean", torch.ones(4)),
        lambda model: model.to("cpu", torch.float32).eval().zero_grad(),
        lambda model: model.load_state_dict(model.state_dict()),
        lambda model: setattr(model, "loss", nn.CrossEntropyLoss()),
    ],
)
def test_harmless_change_is_allowed(change: Callable[[Model], Any]) -> None:
    model = Model()
    view = FlatModel(model)
    for _ in range(3):
        change(model)
        view.change_detector.check()
    assert view.read_parameters().size == view.layout.num_parameters


def test_replacing_a_module_with_only_buffers_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The module may be a codebook that training changes, or just a loss with other class weights."""
    model = Model()
    model.loss = nn.CrossEntropyLoss(torch.ones(6))
    view = FlatModel(model)
    for _ in range(2):
        model.loss = nn.CrossEntropyLoss(torch.zeros(6))
        view.change_detector.check()
    assert [message.split()[0] for message in caplog.messages] == ["loss"]


def test_pruning_after_joining_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Each worker has its own mask, which is saved together with the global weights."""
    model = Model()
    view = FlatModel(model)
    prune.l1_unstructured(model.layers[0], "weight", 1)
    view.change_detector.check()
    prune.remove(model.layers[0], "weight")
    view.change_detector.check()
    assert [message.split()[0] for message in caplog.messages] == ["layers.0"]


class Half(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return weight / 2


def test_parametrization_before_joining_is_allowed() -> None:
    model = Model()
    parametrize.register_parametrization(model.layers[0], "weight", Half())
    view = FlatModel(model)
    for _ in range(3):
        train(model)
        view.change_detector.check()
