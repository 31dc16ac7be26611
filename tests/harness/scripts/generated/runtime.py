"""The data, layers and other classes that generated scripts import, and the record that each script leaves.

The first feature of an input row is its ID, which the layers pass on. The gradient of the cross entropy is negative
only at the label. The last layer can therefore record which rows were trained with which labels, without touching any
tensor of the script's loop, which could load a stand-in.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, IterableDataset, default_collate

EPOCHS = 2
BATCHES_PER_EPOCH = 48
NUM_BATCHES = EPOCHS * BATCHES_PER_EPOCH
BATCH_SIZE = 4
NUM_SAMPLES = BATCHES_PER_EPOCH * BATCH_SIZE - 1
MAX_LENGTH = 16
CLASSES = 3
FEATURES = 1 + CLASSES
WIDTH = 16
IGNORED = -100

MEETING_BATCH = 8
"""A worker waits for its peer after training this many batches, because the run is too short for a slow start."""

PASS_S = 0.015 if "PEER" in os.environ else 0.0
"""Emulated duration of a worker's forward pass, and of its backward pass."""

_ROWS = torch.randn(NUM_SAMPLES, MAX_LENGTH, FEATURES, generator=torch.Generator().manual_seed(0))
_ROWS[..., 0] = torch.arange(NUM_SAMPLES * MAX_LENGTH).view(NUM_SAMPLES, MAX_LENGTH)
_LABELS = _ROWS[..., 1:].argmax(-1)

# --- The record ---------------------------------------------------------------------------------------------

_record: dict[str, Any] = {"seen": [], "trained": [], "forward_passes": 0}


def see(*values: object) -> None:
    """Record values that must be the same on each worker as in the lone script."""
    _record["seen"].append(repr([value.tolist() if isinstance(value, Tensor) else value for value in values]))
    if str(len(_record["seen"]) - 1) == os.environ.get("LAST_MEETING"):
        release_peer()
        _meet_peer("ending")


def release_peer() -> None:
    """End the peer's wait at the first meeting, because this worker is about to wait for that peer."""
    Path("arrived").touch()


def _meet_peer(file_name: str) -> None:
    Path(file_name).touch()
    while not Path(os.environ["PEER"], file_name).exists():
        time.sleep(0.01)


def _watch_gradient(ids: Tensor, logits: Tensor) -> Tensor:
    """Return `logits`, whose batch will be recorded as trained if a backward pass gives them a nonzero gradient."""
    gradients: list[Tensor] = []

    def on_gradient(gradient: Tensor) -> None:
        gradients.append(gradient.detach())
        if torch.is_grad_enabled() or not gradient.any():  # The `autograd.grad` of a penalty trains nothing.
            return
        time.sleep(PASS_S)
        is_trained = gradients[0].any(-1)  # Later gradients include other losses than the cross entropy.
        batch = f"rows {ids[is_trained].long().tolist()} with labels {gradients[0][is_trained].argmin(-1).tolist()}"
        if [batch] != _record["trained"][-1:]:  # LBFGS and a second loss repeat the batch.
            _record["trained"].append(batch)
        if len(_record["trained"]) == MEETING_BATCH and "PEER" in os.environ:
            _meet_peer("arrived")

    if logits.requires_grad:
        _record["forward_passes"] += 1
        time.sleep(PASS_S)
        logits.register_hook(on_gradient)
    return logits


@torch.no_grad()
def save_record(model: Any) -> None:
    """Save the model as a script would, and write the record with the model's weights and accuracy."""
    torch.save(model.state_dict(), "model.pt")
    _record["model"] = {name: tensor.tolist() for name, tensor in torch.load("model.pt").items()}
    _record["accuracy"] = (model.predict(_ROWS).argmax(-1) == _LABELS).float().mean().item()
    Path("record.json").write_text(json.dumps(_record), encoding="utf-8")


# --- Data ---------------------------------------------------------------------------------------------------


def load_sample(index: int, length: int | None) -> tuple[Tensor, Tensor]:
    """Return inputs [length, FEATURES] and labels [length], or a single row and its label if `length` is None."""
    with open("loads", "ab") as counter:  # A file also counts the loads of a loader's processes.
        counter.write(b".")
    rows = 0 if length is None else slice(length)
    return _ROWS[index, rows].clone(), _LABELS[index, rows].clone()


def sample_index(sample: tuple[Tensor, Tensor]) -> int:
    return int(sample[0].flatten()[0]) // MAX_LENGTH


def pad(inputs: Sequence[Tensor], labels: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Stack rows or pad sequences. A condition here would make the workers load all batches of most scripts."""
    x = pad_sequence(inputs, batch_first=True)
    y = pad_sequence([label.view(-1) for label in labels], batch_first=True, padding_value=IGNORED)
    return x, y.view(x.shape[:-1])


class Samples(Dataset[Any]):
    def __init__(self, get_sample: Callable[[int], Any]) -> None:
        self.get_sample = get_sample

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int) -> Any:
        return self.get_sample(index)


class Stream(IterableDataset[Any]):
    def __init__(self, dataset: Samples) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __iter__(self) -> Iterator[Any]:
        return (self.dataset[index] for index in range(NUM_SAMPLES))


class _Epoch:
    def __len__(self) -> int:
        return BATCHES_PER_EPOCH


class UnevenBatches(_Epoch):
    """A batch sampler in which every ninth batch takes a sample from the batch before it."""

    def __iter__(self) -> Iterator[list[int]]:
        starts = [number * BATCH_SIZE - (number % 9 == 8) for number in range(BATCHES_PER_EPOCH)]
        return (list(range(start, stop)) for start, stop in pairwise([*starts, NUM_SAMPLES]))


class Slices(_Epoch):
    """Batches that no `DataLoader` has made."""

    def __init__(self, dataset: Samples, collate: Callable[..., Any] | None) -> None:
        self.dataset = dataset
        self.collate = collate or default_collate

    def __iter__(self) -> Iterator[Any]:
        for indices in torch.arange(NUM_SAMPLES).split(BATCH_SIZE):
            yield self.collate([self.dataset[index] for index in indices.tolist()])


class Prefetcher(_Epoch):
    """A wrapper that stays one batch ahead of the loop."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _ in pairwise(chain(self.loader, [None])))


class NamedPair(NamedTuple):
    x: Tensor
    y: Tensor


@dataclass
class DataPair:
    x: Tensor
    y: Tensor


class Holder:
    def __init__(self, **tensors: Tensor) -> None:
        vars(self).update(tensors)


class LabeledDict(dict[str, Tensor]):
    def with_labels(self, labels: Tensor) -> LabeledDict:
        self.labels = labels
        return self


class Image(Tensor):
    pass


# --- Models -------------------------------------------------------------------------------------------------


def criterion(logits: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.reshape(-1, CLASSES), labels.reshape(-1))


class Body(nn.Module):
    def __init__(self, *layers: nn.Module) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(CLASSES, WIDTH), *layers, nn.Tanh())

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.layers(x[..., 1:].reshape(-1, CLASSES))
        return torch.cat([x[..., :1], hidden.view(*x.shape[:-1], WIDTH)], -1)


class Head(nn.Linear):
    def forward(self, hidden: Tensor) -> Tensor:
        return _watch_gradient(hidden[..., 0].detach(), super().forward(hidden[..., 1:]))


class Network(nn.Module):
    def __init__(self, *layers: nn.Module) -> None:
        super().__init__()
        self.body = Body(*layers)
        self.head = Head(WIDTH, CLASSES)

    def predict(self, x: Tensor) -> Tensor:
        return self.head(self.body(x))


class Adapter(nn.Linear):
    """A module that is never called and is no part of the network, but replaces the `forward` of its first layer."""

    def __init__(self, network: Network) -> None:
        super().__init__(CLASSES, WIDTH)
        self.predict = network.predict
        layer = network.body.layers[0]
        forward = layer.forward
        layer.forward = lambda x: forward(x) + self.forward(x)


class BareTensors:
    """A linear model without any module."""

    def __init__(self) -> None:
        self.weight = torch.zeros(CLASSES, CLASSES, requires_grad=True)
        self.bias = torch.zeros(CLASSES, requires_grad=True)

    def parameters(self) -> list[Tensor]:
        return [self.weight, self.bias]

    def state_dict(self) -> dict[str, Tensor]:
        return vars(self)

    def predict(self, x: Tensor) -> Tensor:
        logits = x[..., 1:] @ self.weight + self.bias
        return _watch_gradient(x[..., 0], logits)


# --- Optimizers ---------------------------------------------------------------------------------------------


class EagerMomentum(torch.optim.Optimizer):
    """An optimizer that has its state before its first step, and counts no steps."""

    def __init__(self, parameters: list[Tensor], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})
        for parameter in parameters:
            self.state[parameter]["velocity"] = torch.zeros_like(parameter)

    def step(self, closure: Any = None) -> Any:
        loss = closure and closure()
        for parameter, state in self.state.items():
            if parameter.grad is not None:
                parameter.data -= self.param_groups[0]["lr"] * state["velocity"].lerp_(parameter.grad, 0.5)
        return loss


class OptimizerWrapper(torch.optim.Optimizer):
    """An optimizer that shares its groups and its state with another one, which takes the steps."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner
        self.state = inner.state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)
        self.param_groups = self.inner.param_groups
        self.state = self.inner.state

    def step(self, closure: Any = None) -> Any:
        return self.inner.step(closure)
