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

from loscar.devices import copy_to_device
from loscar_core.errors import ConfigError
from loscar_lab.tasks.download import DataFile

Batch = tuple[Tensor, Tensor]
"""A pair of inputs and targets, both with the batch as their first dimension.

Example:
    >>> batch: Batch = (torch.randn(8, 4), torch.randint(2, (8,)))
"""

Transform = Callable[[Tensor, "torch.Generator | None"], Tensor]
"""Converts a batch of stored inputs into model inputs. A random transform draws from the given generator."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The result of `Task.evaluate` on the test set.

    Attributes:
        loss: The mean of the task's criterion over all targets, without the penalty. It may be NaN or infinite.
        accuracy: The fraction of correctly predicted targets, from 0 to 1, or None for a regression task.

    Example:
        >>> from loscar_lab.tasks import load_task
        >>> task = load_task("digits")
        >>> evaluation = task.evaluate(task.make_model(seed=0))
        >>> evaluation.loss > 0 and 0 <= evaluation.accuracy <= 1
        True
    """

    loss: float
    accuracy: float | None


class ArrayDataset:
    """An in-memory dataset that is read one batch at a time.

    Args:
        inputs: Shape (n, ...), in any dtype. Images can stay uint8 if `transform` converts them.
        targets: Shape (n,) or (n, ...); int64 for the default criterion of `Task`.
        transform: Called as `transform(inputs, generator)` on each batch to produce the model's inputs.
        has_random_transform: Whether `transform` draws random numbers. Workers then pass it a seeded generator.

    Raises:
        ValueError: If the dataset is empty, or if `inputs` and `targets` differ in length.

    Example:
        >>> from loscar_lab.tasks import ArrayDataset
        >>> data = ArrayDataset(torch.randn(100, 4), torch.randint(2, (100,)))
        >>> inputs, targets = data.take(torch.tensor([0, 5, 7]))
        >>> inputs.shape
        torch.Size([3, 4])
    """

    def __init__(
        self, inputs: Tensor, targets: Tensor, transform: Transform | None = None, *, has_random_transform: bool = False
    ) -> None:
        if not len(inputs) == len(targets) > 0:
            raise ValueError(f"lengths must be equal and nonzero, got {len(inputs)} inputs and {len(targets)} targets")
        self.inputs = inputs
        self.targets = targets
        self.transform = transform
        self.has_random_transform = has_random_transform

    def __len__(self) -> int:
        return len(self.inputs)

    def take(self, indices: Tensor, generator: torch.Generator | None = None) -> Batch:
        """Return the samples at `indices` (int64, shape (b,)) as one CPU batch. `generator` goes to the transform."""
        inputs = self.inputs.index_select(0, indices)
        if self.transform is not None:
            inputs = self.transform(inputs, generator)
        return inputs, self.targets.index_select(0, indices)

    def iter_batches(self, size: int) -> Iterator[Batch]:
        """Yield all samples in order, in batches of `size`. The last batch may be smaller."""
        for start in range(0, len(self), size):
            yield self.take(torch.arange(start, min(start + size, len(self))))


class Task(ABC):
    """The base class of tasks, which bundle a model, an optimizer, a loss and data for `loscar join --task`.

    A subclass implements `build_model` and passes its data to `__init__`. The defaults are SGD and cross entropy.

    Args:
        name: The task's name in logs and summaries.
        train: The training set.
        test: The test set.
        batch_size: Number of samples per step.
        lr: The optimizer's learning rate.

    Attributes:
        files: The data files that `--download` fetches.
        momentum: Momentum of the default SGD optimizer.
        weight_decay: Weight decay of the default SGD optimizer.
        eval_batch_size: Number of samples that `evaluate` passes through the model at once.

    Example:
        >>> from loscar_lab.tasks import ArrayDataset, Task
        >>> class Signs(Task):
        ...     def __init__(self):
        ...         inputs = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
        ...         labels = (inputs[:, 0] > 0).long()
        ...         train, test = ArrayDataset(inputs[:80], labels[:80]), ArrayDataset(inputs[80:], labels[80:])
        ...         super().__init__("signs", train, test, batch_size=16, lr=0.1)
        ...     def build_model(self):
        ...         return torch.nn.Linear(4, 2)
        >>> task = Signs()
        >>> task.loss(task.make_model(seed=0), task.train.take(torch.arange(16))).shape
        torch.Size([])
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
        """Override the hyperparameters that are not None. Raises ConfigError if a value is out of range."""
        if batch_size is not None:
            if batch_size < 1:
                raise ConfigError(f"task {self.name}: the batch size must be at least 1, got {batch_size}")
            self.batch_size = batch_size
        if lr is not None:
            if not 0 < lr < math.inf:
                raise ConfigError(f"task {self.name}: the learning rate must be positive and finite, got {lr}")
            self.lr = lr

    @abstractmethod
    def build_model(self) -> nn.Module:
        """Create a new model on the CPU, using only PyTorch's global CPU generator for random numbers.

        Callers use `make_model`, which seeds that generator.
        """

    def make_model(self, seed: int) -> nn.Module:
        """Create the model in training mode, with initial values that depend only on `seed`.

        The state of PyTorch's global generator is preserved. No other thread may use that generator during the call.
        """
        with torch.random.fork_rng(devices=[]), torch.device("cpu"):
            # torch.manual_seed would also reseed the accelerators.
            torch.default_generator.manual_seed(seed)
            return self.build_model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Create the optimizer. The default is SGD with the task's `lr`, `momentum` and `weight_decay`."""
        parameters = [p for p in model.parameters() if p.requires_grad]
        return torch.optim.SGD(parameters, lr=self.lr, momentum=self.momentum, weight_decay=self.weight_decay)

    def criterion(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the scalar mean loss: by default, cross entropy of logits (..., classes) and int64 targets."""
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())

    def predictions(self, outputs: Tensor) -> Tensor:
        """Convert model outputs to predictions with the shape of the targets. The default is the largest logit's index.

        If this method is not overridden and the targets are floating-point numbers, `evaluate` reports no accuracy.
        """
        return outputs.argmax(dim=-1)

    def penalty(self, model: nn.Module) -> Tensor | None:
        """Return a differentiable scalar to add to the training loss, or None (the default)."""
        return None

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the training loss of a batch: the criterion plus the penalty, as a scalar on the model's device."""
        inputs, targets = _to_device_of(model, batch)
        value = self.criterion(model(inputs), targets)
        penalty = self.penalty(model)
        return value if penalty is None else value + penalty

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """Compute the loss and accuracy on the entire test set, in evaluation mode and on the model's device.

        Each submodule's training flag is restored afterwards, even after an exception.
        """
        modes = [(module, module.training) for module in model.modules()]
        model.eval()
        total_loss, correct, count = 0.0, 0, 0
        is_classification = type(self).predictions is not Task.predictions or not self.test.targets.is_floating_point()
        try:
            for batch in self.test.iter_batches(self.eval_batch_size):
                inputs, targets = _to_device_of(model, batch)
                outputs = model(inputs)
                total_loss += float(self.criterion(outputs, targets)) * targets.numel()
                correct += int((self.predictions(outputs) == targets).sum()) if is_classification else 0
                count += targets.numel()
        finally:
            # model.train() would also switch layers that the user keeps in evaluation mode.
            for module, mode in modes:
                module.training = mode
        return Evaluation(total_loss / count, correct / count if is_classification else None)

    def labels(self) -> NDArray[np.generic]:
        """Return one label per training sample, shape (len(train),), for non-IID partitions of the data.

        The default is the targets if each sample has a single target, and zeros otherwise.
        """
        targets = self.train.targets
        return np.asarray(targets) if targets.ndim == 1 else np.zeros(len(self.train), np.int64)


def _to_device_of(model: nn.Module, batch: Batch) -> Batch:
    parameter = next(model.parameters(), None)
    if parameter is None:
        return batch
    inputs, targets = (copy_to_device(tensor, parameter.device) for tensor in batch)
    return inputs, targets
