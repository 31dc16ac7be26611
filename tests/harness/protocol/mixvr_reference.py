"""Local MixVR (arXiv 2606.01128) written directly from its equations, without rounds, buffers or the optimizer."""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from loscar_core.methods.mixvr import MixVr
from loscar_lab.tasks.base import Task
from loscar_lab.tasks.partition import BatchIterator, partition


def mixvr_iterates(task: Task, options: MixVr, n: int, synchronizations: int, seed: int) -> list[NDArray[np.float64]]:
    """Return the initial model and the mean query point after each synchronization of `n` workers."""
    num_averaged = math.ceil(options.sync_fraction * options.budget)
    is_fixed = options.schedule.value == "fixed"
    model = task.make_model(seed)
    streams = [
        BatchIterator(task.train, partition(task.labels(), "iid", n, i, seed), task.batch_size, seed=seed, slot=i)
        for i in range(n)
    ]

    def gradient(x: Tensor, batches: list[tuple[Tensor, Tensor]]) -> Tensor:
        vector_to_parameters(x.float(), model.parameters())
        loss = torch.stack([task.loss(model, batch) for batch in batches]).mean()
        return torch.cat([g.reshape(-1) for g in torch.autograd.grad(loss, list(model.parameters()))]).double()

    def move(t: int, x: Tensor, w: Tensor, d: Tensor) -> tuple[Tensor, Tensor]:
        gamma = options.gamma if is_fixed else 2 / (t + 2)
        w = w - task.lr * (1 if is_fixed else t) * d
        return gamma * w + (1 - gamma) * x, w

    def estimate(t: int, d: Tensor, old: Tensor, new: Tensor, batches: list[tuple[Tensor, Tensor]]) -> Tensor:
        return gradient(new, batches) + (1 - (options.beta if is_fixed else 1 / t)) * (d - gradient(old, batches))

    def mean(vectors: list[Tensor]) -> Tensor:
        return torch.stack(vectors).mean(0)

    def large_batch(i: int) -> list[tuple[Tensor, Tensor]]:
        return [next(streams[i]) for _ in range(num_averaged)]

    x_mean = w_mean = parameters_to_vector(model.parameters()).detach().double()
    d_mean = mean([gradient(x_mean, large_batch(i)) for i in range(n)])
    iterates, t = [x_mean.numpy()], 1
    for _ in range(synchronizations):
        x, w, d = [x_mean] * n, [w_mean] * n, [d_mean] * n
        for _ in range(options.budget - num_averaged):
            for i in range(n):
                new, w[i] = move(t, x[i], w[i], d[i])
                d[i] = estimate(t + 1, d[i], x[i], new, [next(streams[i])])
                x[i] = new
            t += 1
        moved = [move(t, x[i], w[i], d[i]) for i in range(n)]
        x_mean, w_mean = mean([new for new, _ in moved]), mean([new_w for _, new_w in moved])
        t += 1
        d_mean = mean([estimate(t, d[i], x[i], x_mean, large_batch(i)) for i in range(n)])
        iterates.append(x_mean.numpy())
    return iterates
