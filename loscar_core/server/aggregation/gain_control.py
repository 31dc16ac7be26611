"""Adapts the strength of the outer step to whether the workers continue or undo the global model's earlier updates.

A longer update helps while the model is still on its way. At a high learning rate, it only amplifies noise, which the
workers then have to undo. The server can tell these cases apart without knowing the model or the optimizer:

    c = cos(Δ, u)                                  Δ is an aggregate, and u a moving average of earlier updates
    λ ← clip(λ + κ min(c + ε, c_max), -1/2, 1)     for each sweep

The average u leaves out the latest steps, because an optimizer's momentum continues those in any case. The whitening's
largest gain b becomes b^λ, and a negative λ weakens the outer momentum instead. The idea is that of hypergradient
descent (Baydin et al., arXiv 1703.04782), and the constants were chosen by measurement.

The controller follows a fixed sample of the coordinates, so its cost does not grow with the model.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from loscar_core.protocol.global_model_replica import Floats

MAX_SAMPLES = 1 << 15

LAG_STEPS = 30
"""Number of the latest steps that u leaves out. A momentum of 0.9 has decayed to 4% by then."""

TREND_RATE = 0.1
"""Weight of an update in u."""

LEVEL_PER_COSINE, MAX_COSINE = 10.0, 0.015
"""The constants κ and c_max. The level needs seven sweeps to rise to 1, but may fall within one."""

MIN_LEVEL = -0.5


class ControlSettings(NamedTuple):
    """The first level, the tolerance ε, and the least fraction of the model that each cosine covers."""

    start_level: float
    tolerance: float
    window_sweeps: float


CAUTIOUS_SETTINGS = ControlSettings(start_level=0.0, tolerance=0.005, window_sweeps=0.45)
"""SGD at a high rate can overflow within a few sweeps, so an oscillation in either half of the model ends its gain."""

ADAM_SETTINGS = ControlSettings(start_level=1.0, tolerance=0.02, window_sweeps=0.95)
"""Adam's steps are bounded. With whole sweeps, u also lacks the previous update, whose rounding errors Δ corrects."""


class GainController:
    """Chooses how much the outer step may amplify the updates of a model with `num_parameters` coordinates.

    Attributes:
        level: The level λ, from `MIN_LEVEL` to 1.
    """

    def __init__(self, num_parameters: int) -> None:
        self._settings = CAUTIOUS_SETTINGS
        self.level = self._settings.start_level
        sample = np.random.default_rng(0).choice(num_parameters, min(num_parameters, MAX_SAMPLES), replace=False)
        self._coordinates = np.sort(sample)
        self._trend = np.zeros(sample.size, np.float32)
        self._steps = 0.0
        self._earlier_trends = deque([(self._steps, self._trend.copy())])  # The first one is u.
        self._products = np.zeros((2, 2))  # The inner products of Δ and u in the current window.
        self._window_sweeps = 0.0

    def set_optimizers(self, *, are_like_adam: bool) -> None:
        """Choose the settings for the workers' optimizers. Their first level applies only while u is empty."""
        self._settings = ADAM_SETTINGS if are_like_adam else CAUTIOUS_SETTINGS
        steps_in_trend, _ = self._earlier_trends[0]
        if not steps_in_trend:
            self.level = max(self.level, self._settings.start_level)

    @contextmanager
    def observe(self, update: Floats, start: int, num_steps: float) -> Iterator[None]:
        """Record an aggregate, and the update into which the enclosed code turns it in place.

        Args:
            update: The float32 values of consecutive coordinates, with shape (size,).
            start: The first of these coordinates.
            num_steps: Number of steps since they were last averaged, at least 1.
        """
        sampled = slice(*np.searchsorted(self._coordinates, [start, start + update.size]))
        positions = self._coordinates[sampled] - start
        vectors = np.array([update[positions], self._earlier_trends[0][1][sampled]], np.float64)
        self._products += vectors @ vectors.T
        yield
        self._trend[sampled] += TREND_RATE * (update[positions] - self._trend[sampled])

        sweeps = positions.size / self._coordinates.size
        self._steps += sweeps * num_steps
        self._window_sweeps += sweeps
        if self._window_sweeps >= self._settings.window_sweeps:
            self._end_window()

    def _end_window(self) -> None:
        lengths = math.sqrt(self._products[0, 0] * self._products[1, 1])
        cosine = float(self._products[0, 1]) / lengths if 0 < lengths < math.inf else 0.0
        change = LEVEL_PER_COSINE * min(cosine + self._settings.tolerance, MAX_COSINE) * self._window_sweeps
        self.level = min(1.0, max(MIN_LEVEL, self.level + change))
        self._products.fill(0)
        self._window_sweeps = 0.0

        self._earlier_trends.append((self._steps, self._trend.copy()))
        while self._earlier_trends[1][0] < self._steps - LAG_STEPS:
            self._earlier_trends.popleft()
