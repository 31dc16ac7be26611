"""Measures the width of the minimum around a run's mean model (Inverse Mean Valley).

The DPPF paper (arXiv 2507.20424) relates the width of a minimum to generalization; this measure is reconstructed from
it. Let x_A be the mean of the workers' last local models x_i. For each worker, find the distance from x_A in the
direction of x_i at which the training loss is κ times the loss at x_A (κ = 2; by doubling, then bisection). The mean of
these distances is the valley width, and its inverse is the sharpness.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from typing_extensions import Self

from loscar._torch.flat_model import FlatModel
from loscar.tasks.base import Task
from loscar_cli.run_dir.saved_model import load_model
from loscar_core.errors import DataMissingError

LOSS_GROWTH_FACTOR = 2.0
MAX_LINE_SEARCH_DOUBLINGS = 40
RELATIVE_TOLERANCE = 1e-3
Vector = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class LossValleyWidth:
    """The width of the minimum around the mean model x_A. The fields are keys of `loscar evaluate --json`.

    Attributes:
        training_loss: Training loss at x_A.
        distances: ‖x_i − x_A‖ for each worker i.
        valleys: For each worker, the distance in its direction at which the loss reaches κ times `training_loss`.
            None if the loss never does, or if the worker's model equals x_A.
        mean_valley: Mean of the `valleys` that are not None. None if there are none.
        sharpness: Inverse of `mean_valley`.
    """

    training_loss: float
    mean_valley: float | None
    sharpness: float | None
    valleys: list[float | None]
    distances: list[float]


class LossLandscape:
    """The training loss as a function of the trainable parameters.

    Args:
        task: Supplies the training data and the criterion.
        model: A module of the task that holds the averaged buffers. Its parameters are overwritten.
        points: The flat float32 parameters of each worker. The attribute `average` is their mean.
    """

    def __init__(self, task: Task, model: nn.Module, points: Sequence[Vector]) -> None:
        self._task = task
        self._model = model
        self._flat_model = FlatModel(model)
        self.points = list(points)
        self.average: Vector = np.mean(np.stack(self.points, dtype=np.float64), axis=0).astype(np.float32)

    @classmethod
    def load(cls, task: Task, path: Path, workers: Sequence[Path]) -> Self:
        """Load the landscape of a finished run.

        Args:
            path: File of the global model, which supplies the buffers.
            workers: Files of the workers' last local models.

        Raises:
            DataMissingError: If a model is missing.
            ConfigError: If a model does not belong to `task`.
        """
        if not workers:
            raise DataMissingError("the run directory has no workers' models").with_hint(
                "write it with `loscar simulate --keep-models`"
            )
        model = task.make_model(0)
        points = []
        for worker in workers:
            load_model(worker, model)
            points.append(FlatModel(model).read_parameters())
        load_model(path, model)
        return cls(task, model, points)

    @torch.no_grad()
    def loss(self, parameters: Vector) -> float:
        """Return the mean training loss at `parameters`, without penalty terms. NaN is returned as infinity."""
        task, model = self._task, self._model
        self._flat_model.load_parameters(parameters)
        model.eval()
        total, count = 0.0, 0
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)  # Use the same random augmentation in every call.
            for inputs, targets in task.train.iter_batches(task.eval_batch_size):
                total += float(task.criterion(model(inputs), targets)) * targets.numel()
                count += targets.numel()
        return total / count if np.isfinite(total) else float("inf")

    def measure_valley_width(self) -> LossValleyWidth:
        """Measure how far from the mean the loss grows by `LOSS_GROWTH_FACTOR`, in each worker's direction."""
        center_loss = self.loss(self.average)
        directions = [p - self.average for p in self.points]
        distances = [float(np.linalg.norm(d)) for d in directions]
        widths = [
            self._distance_to_loss(d / np.float32(r), r, LOSS_GROWTH_FACTOR * center_loss) if r > 0 else None
            for d, r in zip(directions, distances, strict=True)
        ]
        known = [w for w in widths if w is not None]
        mean = sum(known) / len(known) if known else None
        return LossValleyWidth(center_loss, mean, 1 / mean if mean else None, widths, distances)

    def _distance_to_loss(self, direction: Vector, start: float, level: float) -> float | None:
        """Return the distance along a unit vector at which the loss reaches `level`, or None if it never does."""
        near, far = 0.0, start
        for _ in range(MAX_LINE_SEARCH_DOUBLINGS):
            if self.loss(self.average + np.float32(far) * direction) >= level:
                break
            near, far = far, 2 * far
        else:
            return None
        while far - near > RELATIVE_TOLERANCE * far:
            middle = (near + far) / 2
            if self.loss(self.average + np.float32(middle) * direction) >= level:
                far = middle
            else:
                near = middle
        return (near + far) / 2
