"""Trains a task: one optimizer step at a time, with the optimizer that the run's method needs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from loscar.devices import GPU_DEVICE_TYPES
from loscar.optim.mixvr import MixVR
from loscar_core.errors import ConfigError
from loscar_core.methods import Method
from loscar_core.methods.mixvr import MixVr
from loscar_lab.tasks.base import Task
from loscar_lab.tasks.partition import BatchIterator


def choose_device(text: str) -> torch.device:
    """Return the device for a --device value. Raises ConfigError if this machine does not have it."""
    if text == "auto":
        available = (gpu for gpu in GPU_DEVICE_TYPES if hasattr(torch, gpu) and getattr(torch, gpu).is_available())
        return torch.device(next(available, "cpu"))
    try:
        device = torch.device(text)
        torch.zeros(1, device=device).item()  # works only if the device exists
    except (RuntimeError, AssertionError) as error:
        raise ConfigError(f"--device {text}: {str(error).splitlines()[0]:.200}") from None
    return device


class Trainer:
    """Takes optimizer steps on a task's model.

    Attributes:
        batches: The training batches.
        optimizer: The task's optimizer, or `MixVR` if the run's method requires it.
        mixvr: The optimizer if it is `MixVR`, else None. The caller must call its `synchronize` before each step.
    """

    def __init__(self, task: Task, model: nn.Module, method: Method, batches: BatchIterator) -> None:
        self._task = task
        self._model = model
        self.batches = batches
        self.mixvr: MixVR | None = None
        if isinstance(method, MixVr):
            self.mixvr = MixVR(model, lr=task.lr, minibatch=self._next_loss_closure)
        self.optimizer: torch.optim.Optimizer = self.mixvr or task.make_optimizer(model)

    def step(self) -> Tensor:
        """Take one step and return its loss, without waiting for a GPU."""
        if self.mixvr is not None:
            loss: Tensor = self.mixvr.step(self._next_loss_closure())
            return loss
        loss = self._next_loss_closure()()
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def _next_loss_closure(self) -> Callable[[], Tensor]:
        """Draw the next batch, and return a function that computes its loss."""
        return partial(self._task.loss, self._model, next(self.batches))
