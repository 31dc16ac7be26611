"""The Inverse Mean Valley of DPPF (arXiv 2507.20424), which measures the sharpness of a run's minimum.

From the mean x_A of the workers' models, go in the direction of each worker until the training loss has grown by the
factor κ = 2. The measure is minus the mean of these distances, so a sharper minimum has a higher value.

Rescaling a layer before a normalization changes distances, but not the loss. The paper therefore scales each layer to
norm 1. This module measures a layer's part of a distance relative to that layer's norm in x_A, which is equivalent for
such layers and keeps the function of all others. It finds the distance by bisection instead of steps of 0.1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import copy, deepcopy
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from loscar_lab.tasks.base import ArrayDataset, Task

LOSS_GROWTH_FACTOR = 2.0
FIRST_DISTANCE, MAX_DISTANCE = 0.1, 1e6
RELATIVE_TOLERANCE = 1e-3


@torch.no_grad()
def measure_sharpness(task: Task, model: nn.Module, workers: Sequence[nn.Module]) -> dict[str, Any]:
    """Measure the minimum around the mean of the `workers`' parameters, with the buffers of `model`.

    Returns:
        The `training_loss` at the mean, the distance for each worker as `valleys`, and the `inverse_mean_valley`. A
        distance is None if the loss never doubles, or if the worker is at the mean.
    """
    task, model = copy(task), deepcopy(model)
    transform = (task.test if task.train.has_random_transform else task.train).transform
    task.test = ArrayDataset(task.train.inputs, task.train.targets, transform)
    points = torch.stack([parameters_to_vector(worker.parameters()) for worker in workers])
    mean = points.double().mean(0).to(points.dtype)

    def loss_at(direction: Tensor, distance: float) -> float:
        vector_to_parameters(mean + distance * direction, model.parameters())
        return task.evaluate(model).loss

    center_loss = loss_at(mean, 0.0)
    layers = filter(None, (list(module.parameters(recurse=False)) for module in model.modules()))
    layer_norms = {p: float(parameters_to_vector(layer).norm()) or 1.0 for layer in layers for p in layer}
    scales = parameters_to_vector(torch.full_like(p, layer_norms[p]) for p in model.parameters())
    valleys = []
    for offset in points - mean:
        loss = partial(loss_at, offset / (offset / scales).norm())
        valleys.append(_find_distance(loss, LOSS_GROWTH_FACTOR * center_loss) if offset.any() else None)
    known = [valley for valley in valleys if valley is not None]
    return {"training_loss": center_loss, "valleys": valleys, "inverse_mean_valley": -fmean(known) if known else None}


def _find_distance(loss_at: Callable[[float], float], level: float) -> float | None:
    """Return the distance at which the loss reaches `level` or NaN, or None if it never does."""
    near, far = 0.0, math.inf
    while near < MAX_DISTANCE and level > 0:
        middle = min((near + far) / 2, 2 * near + FIRST_DISTANCE)
        if far - near <= RELATIVE_TOLERANCE * middle:
            return middle
        near, far = (middle, far) if loss_at(middle) < level else (near, middle)
    return None
