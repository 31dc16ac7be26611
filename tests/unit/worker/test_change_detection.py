"""What may be done to a model after joining, and what would end in training that is never averaged."""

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
    """An embedding that is also the head, a layer with running statistics, and a frozen one."""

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
    """A step of all that can be trained now."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model(torch.arange(6)).square().sum().backward()
    optimizer.step()


def go_on(model: Model, view: FlatModel) -> None:
    """Some steps, with the looks that a session takes at each."""
    for _ in range(3):
        view.change_detector.check()
        view.reattach_parameters()
        train(model)


def grow(model: Model) -> None:
    model.layers[0].weight = nn.Parameter(torch.randn(5, 4))


def renew(model: Model) -> None:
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


def cut(model: Model) -> None:
    model.layers[0].weight.data = model.layers[0].weight.data[:2]


def move(model: Model) -> None:
    model.layers[1].bias.data = model.layers[1].bias.data.clone()


def load(model: Model) -> None:
    model.load_state_dict({n: t.clone() for n, t in model.state_dict().items()}, assign=True)


def renew_norm(model: Model) -> None:
    model.norm = nn.BatchNorm1d(4, affine=False)


def renew_plain_norm(model: Model) -> None:
    model.plain = nn.BatchNorm1d(4, affine=False)


LOST: dict[Callable[[Model], Any], str] = {
    grow: "layers.0.weight was replaced",
    renew: "layers.0.weight was replaced",
    add_layer: "layers.2.weight was added",
    remove_layer: "layers.1.weight was removed",
    untie: "head.weight was added",
    tie: "layers.1.weight was replaced",
    unfreeze: "frozen.weight was frozen, and is trained now",
    cut: "layers.0.weight was moved",
    load: "embed.weight was replaced",
    renew_norm: "norm.weight was removed",
    renew_plain_norm: "plain was replaced or removed",
}


@pytest.mark.parametrize("change", LOST)
def test_what_would_be_trained_alone_is_named(change: Callable[[Model], Any]) -> None:
    model = Model()
    view = FlatModel(model)
    go_on(model, view)
    change(model)
    with pytest.raises(ModelChangedError, match=LOST[change]):
        go_on(model, view)


def switch_on_and_off(model: Model) -> None:
    """As two networks that are trained against each other; the frozen one gets gradients, and no steps."""
    for layer in model.layers:
        layer.requires_grad_(False)
    model.frozen.requires_grad_(True)
    model(torch.arange(6)).sum().backward()


def follow(model: Model) -> None:
    """A frozen copy that follows the trained layer by itself."""
    with torch.no_grad():
        model.frozen.weight.lerp_(model.layers[0].weight, 0.1)


def add_frozen(model: Model) -> None:
    model.extra = nn.Linear(4, 4).requires_grad_(False)


def compile_it(model: Model) -> None:
    torch.compile(model, backend="eager")


@pytest.mark.parametrize(
    "change",
    [
        switch_on_and_off,
        follow,
        add_frozen,
        pytest.param(compile_it, marks=pytest.mark.slow),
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
def test_what_loses_no_training_is_allowed(change: Callable[[Model], Any]) -> None:
    model = Model()
    view = FlatModel(model)
    for _ in range(3):
        change(model)
        view.change_detector.check()
    assert view.read_parameters().size == view.layout.num_parameters


def test_who_replaces_a_layer_of_buffers_is_told(caplog: pytest.LogCaptureFixture) -> None:
    """It may be a codebook that training changes, or a loss with other weights."""
    model = Model()
    model.loss = nn.CrossEntropyLoss(torch.ones(6))
    view = FlatModel(model)
    for _ in range(2):
        model.loss = nn.CrossEntropyLoss(torch.zeros(6))
        view.change_detector.check()
    assert [record.args for record in caplog.records] == [("loss",)]


def test_who_prunes_after_joining_is_told(caplog: pytest.LogCaptureFixture) -> None:
    """Each worker has a mask of its own, which is saved with the run's weights."""
    model = Model()
    view = FlatModel(model)
    prune.l1_unstructured(model.layers[0], "weight", 1)
    view.change_detector.check()
    prune.remove(model.layers[0], "weight")
    view.change_detector.check()
    assert [record.args for record in caplog.records] == [("layers.0",)]


class Half(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return weight / 2


def test_a_parametrization_before_joining() -> None:
    model = Model()
    parametrize.register_parametrization(model.layers[0], "weight", Half())
    view = FlatModel(model)
    for _ in range(3):
        train(model)
        view.change_detector.check()
