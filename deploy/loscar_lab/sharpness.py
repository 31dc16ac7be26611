"""Measures the width of the minimum around a run's mean model (Inverse Mean Valley), and plots the loss around it.

The DPPF paper (arXiv 2507.20424) relates the width of a minimum to generalization; this measure is reconstructed from
it. Let x_A be the mean of the workers' last local models x_i. For each worker, find the distance from x_A in the
direction of x_i at which the training loss is κ times the loss at x_A (κ = 2; by doubling, then bisection). The mean of
these distances is the valley width, and its inverse is the sharpness.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.numpy import load_file
from torch import nn
from typing_extensions import Self

from loscar._torch.flat_model import FlatModel
from loscar.tasks.base import Task
from loscar_cli.extras import require_package
from loscar_cli.run_dir.saved_model import load_model
from loscar_core.errors import ConfigError, DataMissingError

DEFAULT_LOSS_GROWTH_FACTOR = 2.0
MAX_LINE_SEARCH_DOUBLINGS = 40
RELATIVE_TOLERANCE = 1e-3
GRID_SIZE = 25
Vector = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class LossValleyWidth:
    """The width of the minimum around the mean model x_A.

    Attributes:
        training_loss: Training loss at x_A.
        distances: ‖x_i − x_A‖ for each worker i.
        widths: For each worker, the distance in its direction at which the loss reaches κ times `training_loss`.
            None if the loss never does, or if the worker's model equals x_A.
        mean_width: Mean of the widths that are not None. None if there are none.
        sharpness: Inverse of `mean_width`.
    """

    training_loss: float
    distances: list[float]
    widths: list[float | None]
    mean_width: float | None
    sharpness: float | None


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
            task: The run's task.
            path: File of the global model, which supplies the buffers.
            workers: Files of the workers' last local models.

        Raises:
            DataMissingError: If a model is missing.
            ConfigError: If a model does not belong to `task`.
        """
        if not workers:
            raise DataMissingError("the run directory has no workers' models").with_hint("run with --keep-models")
        model = task.make_model(0)
        names = [spec.name for spec in FlatModel(model).layout.parameters]
        load_model(path, model)
        points = []
        for worker in workers:
            tensors = load_file(worker)
            if any(name not in tensors for name in names):
                raise ConfigError(f"{worker} is not a model of this task")
            points.append(np.concatenate([tensors[name].reshape(-1) for name in names]).astype(np.float32))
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

    def measure_valley_width(self, kappa: float = DEFAULT_LOSS_GROWTH_FACTOR) -> LossValleyWidth:
        """Measure how far from the mean the loss grows by the factor `kappa`, in each worker's direction."""
        center_loss = self.loss(self.average)
        directions = [p - self.average for p in self.points]
        distances = [float(np.linalg.norm(d)) for d in directions]
        widths = [
            self._distance_to_loss(d / np.float32(r), r, kappa * center_loss) if r > 0 else None
            for d, r in zip(directions, distances, strict=True)
        ]
        known = [w for w in widths if w is not None]
        mean = sum(known) / len(known) if known else None
        return LossValleyWidth(center_loss, distances, widths, mean, 1 / mean if mean else None)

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

    def compute_loss_surface(self, first: int, second: int) -> LossSurface:
        """Compute the loss on a grid in the plane through the mean and the workers `first` and `second`.

        Raises:
            ConfigError: If the indices are invalid or equal, or if the three points are collinear.
        """
        if not (0 <= first < len(self.points) and 0 <= second < len(self.points)) or first == second:
            raise ConfigError(
                f"--surface {first},{second} must name two of the {len(self.points)} workers, counted from 0"
            )
        to_first, to_second = (self.points[i] - self.average for i in (first, second))
        x_axis = to_first / np.float32(max(float(np.linalg.norm(to_first)), 1e-30))
        y_axis = to_second - np.float32(float(x_axis @ to_second)) * x_axis
        height = float(np.linalg.norm(y_axis))
        if height < 1e-6 * max(float(np.linalg.norm(to_second)), 1e-30):
            raise ConfigError("the average and the two workers are on a line: there is no plane through them")
        y_axis = y_axis / np.float32(height)
        points = np.array([(0.0, 0.0), *((float(x_axis @ v), float(y_axis @ v)) for v in (to_first, to_second))])
        low, high = points.min(axis=0), points.max(axis=0)
        margin = 0.6 * float((high - low).max())
        xs, ys = (np.linspace(low[i] - margin, high[i] + margin, GRID_SIZE) for i in (0, 1))
        losses = np.array(
            [[self.loss((self.average + x * x_axis + y * y_axis).astype(np.float32)) for x in xs] for y in ys]
        )
        return LossSurface(xs, ys, losses, points, (first, second))


@dataclass(frozen=True, slots=True)
class LossSurface:
    """The training loss on a plane in parameter space.

    Attributes:
        xs, ys: Coordinates of the grid.
        losses: Loss at each grid point, with shape (len(ys), len(xs)).
        points: Plane coordinates of the mean and of the two workers, with shape (3, 2).
        workers: Indices of the two workers.
    """

    xs: NDArray[np.float64]
    ys: NDArray[np.float64]
    losses: NDArray[np.float64]
    points: NDArray[np.float64]
    workers: tuple[int, int]


def plot_surface(surface: LossSurface, path: Path) -> None:
    """Write a contour plot of `surface`. The suffix of `path` selects the file format.

    Raises:
        ConfigError: If matplotlib is not installed.
        OSError: If the file cannot be written.
    """
    from loscar_lab.report.plots import BLACK, DPI

    require_package("matplotlib", "lab")
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 5.2), dpi=DPI, layout="constrained")
    axes = figure.add_subplot()
    finite = surface.losses[np.isfinite(surface.losses)]
    # Use quantiles as levels, because most of the plane has a far higher loss than the valley.
    levels = np.unique(np.quantile(finite, np.linspace(0, 1, 13)))
    filled = axes.contourf(surface.xs, surface.ys, surface.losses, levels=levels, cmap="cividis_r")
    axes.contour(surface.xs, surface.ys, surface.losses, levels=levels, colors="white", linewidths=0.4)
    figure.colorbar(filled, ax=axes, label="training loss", format="%.3g")
    names = ("average", *(f"worker {i}" for i in surface.workers))
    for (x, y), name, marker in zip(surface.points, names, ("*", "o", "s"), strict=True):
        axes.plot(x, y, marker, color="white", markeredgecolor=BLACK, markersize=13 if marker == "*" else 9)
        axes.annotate(
            name,
            (x, y),
            textcoords="offset points",
            xytext=(9, 7),
            bbox={"boxstyle": "round,pad=0.2", "facecolor": "white", "edgecolor": "none", "alpha": 0.8},
        )
    axes.set_xlabel("parameter distance toward the first worker")
    axes.set_ylabel("parameter distance, orthogonal direction")
    axes.set_aspect("equal")
    figure.savefig(path)


def valley_to_json(valley: LossValleyWidth) -> dict[str, Any]:
    """Return the fields that `loscar evaluate --sharpness --json` prints."""
    return {
        "training_loss": valley.training_loss,
        "mean_valley": valley.mean_width,
        "sharpness": valley.sharpness,
        "valleys": valley.widths,
        "distances": valley.distances,
    }
