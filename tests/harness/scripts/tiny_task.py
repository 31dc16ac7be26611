"""Tasks that start quickly, with synthetic data and an optimizer that does not import torch's compiler."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from loscar_lab.tasks.base import ArrayDataset, Task


class PlainSgd:
    """SGD without momentum or weight decay."""

    def __init__(self, parameters: list[nn.Parameter], lr: float) -> None:
        self._parameters = parameters
        self._lr = lr

    @torch.no_grad()
    def step(self) -> None:
        for p in self._parameters:
            if p.grad is not None:
                p -= self._lr * p.grad

    def zero_grad(self) -> None:
        for p in self._parameters:
            p.grad = None


class Tiny(Task):
    """Classification of 12-dimensional inputs into three classes."""

    hidden = 16
    normalised = False

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(1)
        inputs = torch.randn(400, 12, generator=generator)
        targets = inputs[:, :3].argmax(1)
        train = ArrayDataset(inputs[:300], targets[:300])
        super().__init__("tiny", train, ArrayDataset(inputs[300:], targets[300:]), batch_size=8, lr=0.1)

    def build_model(self) -> nn.Module:
        norm = [nn.BatchNorm1d(self.hidden)] if self.normalised else []
        return nn.Sequential(nn.Linear(12, self.hidden), *norm, nn.ReLU(), nn.Linear(self.hidden, 3))

    def make_optimizer(self, model: nn.Module) -> Any:
        return PlainSgd([p for p in model.parameters() if p.requires_grad], self.lr)


class Other(Tiny):
    """The same data with a different model shape."""

    hidden = 17


class Normalised(Tiny):
    """A variant with batch normalization, and therefore with buffers."""

    normalised = True


class Diverging(Tiny):
    """A variant that produces NaN in the first step, so that no large finite update reaches other workers."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return super().loss(model, batch) * float("nan")


def broken() -> Tiny:
    raise OSError("the factory's own trouble")


class Regression(Tiny):
    """A variant with continuous targets."""

    def __init__(self) -> None:
        super().__init__()
        for data in (self.train, self.test):
            data.targets = data.inputs[:, :3].sum(1, keepdim=True)

    def criterion(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs[:, :1], targets)
