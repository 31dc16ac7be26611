"""The base class of tasks: a model, an optimizer, a loss, a training set and a test set in one object.

Workers train with it, and evaluators test with it.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from loscar._torch.indexing import copy_to_device
from loscar.tasks.download import DataFile
from loscar_core.errors import ConfigError

Batch = tuple[Tensor, Tensor]
"""Inputs and targets; both have the batch as their first dimension."""

Transform = Callable[[Tensor, "torch.Generator | None"], Tensor]
"""Turns the stored inputs of a batch into the model's input; random transforms draw from the generator."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """A model's quality on the test data.

    Attributes:
        loss: mean of the task's criterion over all targets, without penalties; may be NaN or infinite.
        accuracy: share of correctly predicted targets, 0 to 1; None where the targets are no classes.
    """

    loss: float
    accuracy: float | None


class ArrayDataset:
    """Samples in memory, read by the batch.

    Args:
        inputs: (n, …), in any compact dtype: images stay uint8.
        targets: (n,) or (n, …).
        transform: applied by `take` to the inputs of a batch.
        has_random_transform: `transform` draws from its generator.
    """

    def __init__(
        self, inputs: Tensor, targets: Tensor, transform: Transform | None = None, *, has_random_transform: bool = False
    ) -> None:
        if not len(inputs) == len(targets) > 0:
            raise ValueError(f"a data set of {len(inputs)} inputs and {len(targets)} targets")
        self.inputs = inputs
        self.targets = targets
        self.transform = transform
        self.has_random_transform = has_random_transform

    def __len__(self) -> int:
        return len(self.inputs)

    def take(self, indices: Tensor, generator: torch.Generator | None = None) -> Batch:
        """The samples at `indices` (int64, shape (b,)) as one batch on the CPU."""
        inputs = self.inputs.index_select(0, indices)
        if self.transform is not None:
            inputs = self.transform(inputs, generator)
        return inputs, self.targets.index_select(0, indices)

    def iter_batches(self, size: int) -> Iterator[Batch]:
        """All samples in order, `size` at a time; the last chunk may be smaller."""
        for start in range(0, len(self), size):
            yield self.take(torch.arange(start, min(start + size, len(self))))


class Task(ABC):
    """Base of all tasks. A subclass gives `build_model` and calls `__init__` with its data.

    Args:
        name: its name in logs and summaries.
        train, test: its data.
        batch_size: samples per step.
        lr: the optimizer's learning rate.

    Attributes:
        files: the data files that `--download` fetches.
        momentum, weight_decay: of the default SGD optimizer.
        eval_batch_size: how many samples `evaluate` passes through the model at once.
    """

    files: ClassVar[tuple[DataFile, ...]] = ()
    momentum: float = 0.0
    weight_decay: float = 0.0
    eval_batch_size: int = 1000

    def __init__(self, name: str, train: ArrayDataset, test: ArrayDataset, *, batch_size: int, lr: float) -> None:
        self.name = name
        self.train = train
        self.test = test
        self.batch_size = batch_size
        self.lr = lr

    def configure(self, *, batch_size: int | None = None, lr: float | None = None) -> None:
        """Override hyper-parameters; None keeps the task's own. Raises ConfigError for values out of range."""
        if batch_size is not None:
            if batch_size < 1:
                raise ConfigError(f"task {self.name}: the batch size is {batch_size}, it must be at least 1")
            self.batch_size = batch_size
        if lr is not None:
            if not (math.isfinite(lr) and lr > 0):
                raise ConfigError(f"task {self.name}: the learning rate is {lr}, it must be positive and finite")
            self.lr = lr

    @abstractmethod
    def build_model(self) -> nn.Module:
        """A freshly initialised model on the CPU that draws only from torch's global CPU generator.

        Call `make_model` instead, which seeds that generator.
        """

    def make_model(self, seed: int) -> nn.Module:
        """The model, in training mode, whose initial values are a function of `seed` alone.

        torch's global generator is left as it was. Not safe while another thread draws from that generator.
        """
        with torch.random.fork_rng(devices=[]), torch.device("cpu"):
            # The generator's own method: torch.manual_seed would also reseed the accelerators.
            torch.default_generator.manual_seed(seed)
            return self.build_model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """SGD over the trainable parameters with the task's `lr`, `momentum` and `weight_decay`."""
        parameters = [p for p in model.parameters() if p.requires_grad]
        return torch.optim.SGD(parameters, lr=self.lr, momentum=self.momentum, weight_decay=self.weight_decay)

    def criterion(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Scalar mean loss. Default: cross entropy of logits (…, classes) against int64 targets (…)."""
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())

    def predictions(self, outputs: Tensor) -> Tensor:
        """The predictions that `evaluate` compares with the targets; same shape. Default: the largest logit's index.

        With this default, targets that are floating-point numbers are no classes, and there is no accuracy.
        """
        return outputs.argmax(dim=-1)

    def penalty(self, model: nn.Module) -> Tensor | None:
        """A differentiable scalar added to the training loss, or None (the default)."""
        return None

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The differentiable scalar to minimise: criterion plus penalty, on the model's device."""
        inputs, targets = _to_device_of(model, batch)
        value = self.criterion(model(inputs), targets)
        penalty = self.penalty(model)
        return value if penalty is None else value + penalty

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """Loss and accuracy over the whole test set, on the model's device, in evaluation mode.

        Every module's training flag is restored afterwards, also after an exception.
        """
        modes = [(module, module.training) for module in model.modules()]
        model.eval()
        total_loss, correct, count = 0.0, 0, 0
        classes = type(self).predictions is not Task.predictions or not self.test.targets.is_floating_point()
        try:
            for batch in self.test.iter_batches(self.eval_batch_size):
                inputs, targets = _to_device_of(model, batch)
                outputs = model(inputs)
                total_loss += float(self.criterion(outputs, targets)) * targets.numel()
                correct += int((self.predictions(outputs) == targets).sum()) if classes else 0
                count += targets.numel()
        finally:
            # One by one: model.train() would also switch on a layer that the user had frozen in eval mode.
            for module, mode in modes:
                module.training = mode
        return Evaluation(total_loss / count, correct / count if classes else None)

    def labels(self) -> NDArray[np.generic]:
        """One label per training sample, shape (len(train),), from which `partition` makes unequal shares.

        Default: the targets if there is one per sample, else zeros.
        """
        targets = self.train.targets
        return np.asarray(targets) if targets.ndim == 1 else np.zeros(len(self.train), np.int64)


def _to_device_of(model: nn.Module, batch: Batch) -> Batch:
    parameter = next(model.parameters(), None)
    if parameter is None:
        return batch
    inputs, targets = (copy_to_device(each, parameter.device) for each in batch)
    return inputs, targets
