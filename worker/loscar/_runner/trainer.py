"""Trains a task: one optimizer step at a time, with the optimizer that the run's method needs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from loscar.optim.mixvr import MixVR
from loscar.tasks.base import Task
from loscar.tasks.partition import BatchIterator
from loscar_core.methods import Method
from loscar_core.methods.mixvr import MixVr


class Trainer:
    """Takes a task's optimizer steps.

    Attributes:
        batches: its data.
        optimizer: the task's own, or the method's.
        mixvr: the same if the method is Local MixVR, whose averages are due between two steps; else None.
    """

    def __init__(self, task: Task, model: nn.Module, method: Method, batches: BatchIterator) -> None:
        self._task = task
        self._model = model
        self.batches = batches
        self.mixvr: MixVR | None = None
        if isinstance(method, MixVr):
            self.mixvr = MixVR(model, lr=task.lr, method=method, minibatch=self._loss)
        self.optimizer: torch.optim.Optimizer = self.mixvr or task.make_optimizer(model)

    def step(self) -> Tensor:
        """Take one step; returns its loss, which a GPU may still be computing."""
        if self.mixvr is not None:
            return self.mixvr.take_step(self._loss())
        loss = self._loss()()
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def _loss(self) -> Callable[[], Tensor]:
        """Draw the next samples; returns a function that computes their loss."""
        return partial(self._task.loss, self._model, next(self.batches))
