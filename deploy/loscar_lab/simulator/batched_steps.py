"""Computes the optimizer steps of many simulated workers together.

A small model's step is nearly all overhead. Here the models are rows of one matrix, and each operation serves all of
them. The result is that of separate steps within rounding, and the same bits each time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from loscar._runner.trainer import Trainer
from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task
from loscar.tasks.base import Batch

BLOCK = 1 << 22
"""Coordinates that are trained at a time, so that they stay in the processor's cache."""

Due = tuple[FlatModel, Trainer, int]
"""A worker's model, its trainer, and the number of steps to take, at least 1."""


class _Loss(nn.Module):
    """A task's loss as a module, so that penalties see the replaced parameters, too."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self._task = task

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self._task.loss(self.model, (inputs, targets))


class StepsTogether:
    """Takes steps of SGD for many models of one task.

    Args:
        task: the workers' task.
        view: one of their models; it stays as it is.
        model: its module.
    """

    def __init__(self, task: Task, view: FlatModel, model: nn.Module) -> None:
        self._task = task
        self._segments = [f"model.{segment.name}" for segment in view.layout.parameters]
        self._shapes = [segment.shape for segment in view.layout.parameters]
        self._dimension = view.layout.num_parameters
        self._starts = [start for _, start in view.storage_offsets]
        loss = _Loss(task, model)
        self._velocities: WeakKeyDictionary[Trainer, Tensor] = WeakKeyDictionary()  # with momentum, like the storage
        self._losses = vmap(lambda parameters, *batch: functional_call(loss, parameters, batch))

    @classmethod
    def of(cls, task: Task, view: FlatModel, model: nn.Module, trainer: Trainer) -> StepsTogether | None:
        """None if this task's steps have to be taken one by one: its samples or its model are random, the model has
        buffers or several dtypes, or the optimizer is not SGD, perhaps with momentum."""
        optimizer = trainer.optimizer
        if type(optimizer) is not torch.optim.SGD or len(optimizer.param_groups) > 1:
            return None
        if any(optimizer.param_groups[0][option] for option in ("dampening", "nesterov", "maximize")):
            return None
        if task.train.has_random_transform or len(view.storages) > 1 or any(True for _ in model.buffers()):
            return None
        made = cls(task, view, model)
        try:
            models, none = view.storages[0].clone()[None], torch.zeros(1, dtype=torch.int64)
            made._step(models, torch.zeros_like(models), made._take([none]), optimizer.param_groups[0])
        except RuntimeError:  # the model draws random numbers, or looks at values
            return None
        return made

    def take(self, due: Sequence[Due]) -> list[list[float]]:
        """Take the steps that are due; returns each worker's losses."""
        alike: dict[object, list[int]] = defaultdict(list)
        for i, (_, trainer, _) in enumerate(due):
            alike[trainer.batches.batch_size_key].append(i)
        losses: list[list[float]] = [[] for _ in due]
        size = max(1, BLOCK // self._dimension)
        for group in alike.values():
            group.sort(key=lambda i: -due[i][2])
            for start in range(0, len(group), size):
                block = group[start : start + size]
                for i, found in zip(block, self._take_block([due[i] for i in block]), strict=True):
                    losses[i] = found
        return losses

    def _take_block(self, due: Sequence[Due]) -> list[list[float]]:
        """The same for workers whose batches have equal sizes, those with the most steps first."""
        models = torch.stack([view.storages[0] for view, _, _ in due])
        batches = [trainer.batches for _, trainer, _ in due]
        whole = [share for each in batches if (share := each.full_batch_indices) is not None]
        group = due[0][1].optimizer.param_groups[0]
        velocities = models  # without momentum nobody reads them
        if group["momentum"]:
            still = torch.zeros_like(models[0])
            velocities = torch.stack([self._velocities.get(trainer, still) for _, trainer, _ in due])
        most = due[0][2]
        # A share that is one batch gives the same samples at each step; their order makes no difference but rounding.
        same = self._take(whole) if whole else None
        losses = torch.zeros(most, len(due))
        active = len(due)
        for step in range(most):
            while due[active - 1][2] <= step:
                active -= 1
            if same is None:
                batch = self._take([each.next_indices() for each in batches[:active]])
            else:
                batch = same[0][:active], same[1][:active]
            losses[step, :active] = self._step(models[:active], velocities[:active], batch, group)
        for (view, trainer, _), model, velocity in zip(due, models, velocities, strict=True):
            view.storages[0].copy_(model)
            if group["momentum"]:
                self._velocities[trainer] = velocity.clone()  # a view would keep those of the whole block
        return [row[:steps] for row, (_, _, steps) in zip(losses.T.tolist(), due, strict=True)]

    def _take(self, indices: Sequence[Tensor]) -> Batch:
        """The samples of n batches of b as tensors (n, b, …)."""
        inputs, targets = self._task.train.take(torch.cat(tuple(indices)))
        shape = len(indices), len(indices[0])
        return inputs.view(*shape, *inputs.shape[1:]), targets.view(*shape, *targets.shape[1:])

    def _parts(self, storages: Tensor) -> list[Tensor]:
        """The parameters in n storages, each (n, …)."""
        return [
            storages[:, start : start + shape.numel()].view(-1, *shape)
            for start, shape in zip(self._starts, map(torch.Size, self._shapes), strict=True)
        ]

    def _step(self, models: Tensor, velocities: Tensor, batch: Batch, group: Mapping[str, Any]) -> Tensor:
        """One step of all models, n storages, with the optimizer's settings; returns their losses, (n,)."""
        parts = [part.requires_grad_() for part in self._parts(models)]
        losses: Tensor = self._losses(dict(zip(self._segments, parts, strict=True)), *batch)
        gradients = torch.autograd.grad(losses.sum(), parts)
        with torch.no_grad():
            for part, gradient, velocity in zip(parts, gradients, self._parts(velocities), strict=True):
                change = gradient.add(part, alpha=group["weight_decay"]) if group["weight_decay"] else gradient
                if group["momentum"]:
                    change = velocity.mul_(group["momentum"]).add_(change)
                part.sub_(change, alpha=group["lr"])
        return losses.detach()
