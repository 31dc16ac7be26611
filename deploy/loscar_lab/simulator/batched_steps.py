"""Computes the optimizer steps of many simulated workers in one batch.

A step of a small model is almost entirely overhead. This module stacks the workers' models into one matrix and uses
`vmap`, so that each operation serves all workers. The result is deterministic, and equals that of separate steps up to
rounding.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from loscar._runner.trainer import Trainer
from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task
from loscar.tasks.base import Batch

MAX_BLOCK_SIZE = 1 << 22
"""Total number of parameters that are trained at a time, so that they stay in the CPU cache."""


class StepRequest(NamedTuple):
    """A request to take `num_steps` (at least 1) optimizer steps with one worker's model."""

    flat_model: FlatModel
    trainer: Trainer
    num_steps: int


class _Loss(nn.Module):
    """A module that computes a task's loss, so that `functional_call` also replaces the parameters in penalty terms."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self._task = task

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self._task.loss(self.model, (inputs, targets))


class BatchedSgd:
    """Takes SGD steps for many models of one task at once.

    Args:
        task: The workers' task.
        flat_model: Flat view of `model`, which defines at which offset each parameter is stored.
        model: A module of the task. Its parameters are not changed.
    """

    def __init__(self, task: Task, flat_model: FlatModel, model: nn.Module) -> None:
        self._task = task
        self._names = [f"model.{spec.name}" for spec in flat_model.layout.parameters]
        self._shapes = [torch.Size(spec.shape) for spec in flat_model.layout.parameters]
        self._num_parameters = flat_model.layout.num_parameters
        self._offsets = [offset for _, offset in flat_model.storage_offsets]
        self._momentum_buffers: WeakKeyDictionary[Trainer, Tensor] = WeakKeyDictionary()
        loss = _Loss(task, model)
        self._batched_loss = vmap(lambda parameters, *batch: functional_call(loss, parameters, batch))

    @classmethod
    def try_create(cls, task: Task, flat_model: FlatModel, model: nn.Module, trainer: Trainer) -> BatchedSgd | None:
        """Return a `BatchedSgd` for the task, or None if its steps cannot be batched.

        Batching requires plain SGD (momentum and weight decay are allowed), deterministic samples, and a deterministic
        model that has one dtype and no buffers.
        """
        optimizer = trainer.optimizer
        if type(optimizer) is not torch.optim.SGD or len(optimizer.param_groups) > 1:
            return None
        param_group = optimizer.param_groups[0]
        if any(param_group[option] for option in ("dampening", "nesterov", "maximize")):
            return None
        if task.train.has_random_transform or len(flat_model.storages) > 1 or list(model.buffers()):
            return None
        sgd = cls(task, flat_model, model)
        models = flat_model.storages[0].clone()[None]
        try:
            batch = sgd._load_batches([torch.zeros(1, dtype=torch.int64)])
            sgd._step(models, torch.zeros_like(models), batch, param_group)
        except RuntimeError:  # vmap supports neither random numbers nor data-dependent control flow.
            return None
        return sgd

    def run_steps(self, requests: Sequence[StepRequest]) -> list[list[float]]:
        """Take the requested steps in place, and return the losses of each request's steps."""
        by_batch_size: dict[object, list[int]] = defaultdict(list)
        for index, request in enumerate(requests):
            by_batch_size[request.trainer.batches.batch_size_key].append(index)
        losses: list[list[float]] = [[] for _ in requests]
        models_per_block = max(1, MAX_BLOCK_SIZE // self._num_parameters)
        for indices in by_batch_size.values():
            indices.sort(key=lambda i: -requests[i].num_steps)
            for start in range(0, len(indices), models_per_block):
                block = indices[start : start + models_per_block]
                for index, step_losses in zip(block, self._run_block([requests[i] for i in block]), strict=True):
                    losses[index] = step_losses
        return losses

    def _run_block(self, requests: Sequence[StepRequest]) -> list[list[float]]:
        """Take the steps of requests that have equal batch sizes and are sorted by descending `num_steps`."""
        models = torch.stack([request.flat_model.storages[0] for request in requests])
        iterators = [request.trainer.batches for request in requests]
        param_group = requests[0].trainer.optimizer.param_groups[0]
        momenta = models  # A placeholder: without momentum, `_step` does not use it.
        if param_group["momentum"]:
            zeros = torch.zeros_like(models[0])
            momenta = torch.stack([self._momentum_buffers.get(request.trainer, zeros) for request in requests])
        # A partition that fits into one batch yields the same samples at every step, so load them only once.
        full_indices = [indices for iterator in iterators if (indices := iterator.full_batch_indices) is not None]
        full_batch = self._load_batches(full_indices) if full_indices else None
        max_steps = requests[0].num_steps
        losses = torch.zeros(max_steps, len(requests))
        active = len(requests)
        for step in range(max_steps):
            while requests[active - 1].num_steps <= step:
                active -= 1
            if full_batch is None:
                batch = self._load_batches([iterator.next_indices() for iterator in iterators[:active]])
            else:
                batch = full_batch[0][:active], full_batch[1][:active]
            losses[step, :active] = self._step(models[:active], momenta[:active], batch, param_group)
        for request, model, momentum in zip(requests, models, momenta, strict=True):
            request.flat_model.storages[0].copy_(model)
            if param_group["momentum"]:
                self._momentum_buffers[request.trainer] = momentum.clone()  # A view would keep the block alive.
        return [row[: request.num_steps] for row, request in zip(losses.T.tolist(), requests, strict=True)]

    def _load_batches(self, indices: Sequence[Tensor]) -> Batch:
        """Return the inputs and targets of n batches of b sample indices each, with shapes (n, b, …)."""
        inputs, targets = self._task.train.take(torch.cat(tuple(indices)))
        shape = len(indices), len(indices[0])
        return inputs.view(*shape, *inputs.shape[1:]), targets.view(*shape, *targets.shape[1:])

    def _split_parameters(self, storages: Tensor) -> list[Tensor]:
        """Return a view of shape (n, …) for each parameter in n stacked flat models."""
        return [
            storages[:, offset : offset + shape.numel()].view(-1, *shape)
            for offset, shape in zip(self._offsets, self._shapes, strict=True)
        ]

    def _step(self, models: Tensor, momenta: Tensor, batch: Batch, param_group: Mapping[str, Any]) -> Tensor:
        """Take one SGD step in place for n stacked flat models, and return their losses with shape (n,)."""
        parameters = [parameter.requires_grad_() for parameter in self._split_parameters(models)]
        losses: Tensor = self._batched_loss(dict(zip(self._names, parameters, strict=True)), *batch)
        gradients = torch.autograd.grad(losses.sum(), parameters)
        weight_decay = param_group["weight_decay"]
        with torch.no_grad():
            for parameter, gradient, buffer in zip(parameters, gradients, self._split_parameters(momenta), strict=True):
                update = gradient.add(parameter, alpha=weight_decay) if weight_decay else gradient
                if param_group["momentum"]:
                    update = buffer.mul_(param_group["momentum"]).add_(update)
                parameter.sub_(update, alpha=param_group["lr"])
        return losses.detach()
