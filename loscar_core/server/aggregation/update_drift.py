"""Notices from the workers' updates that their data may differ, which costs the workers neither memory nor traffic.

Unequal speeds also make updates point in different directions. A high drift is therefore only a reason to look at the
gradients, as `drift.py` does.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.server.aggregation.drift import DriftMeter

NUM_PROBES, PROBE_SIZE = 16, 256
"""The meter follows this many evenly spaced ranges of this many coordinates."""

MAX_SAMPLED_WORKERS = 32

FIRST_WINDOW_STEPS, WINDOW_STEPS = 8, 16
"""Steps of the slowest worker in a window. In shorter windows, an optimizer's momentum would look like drift."""


class UpdateDriftMeter:
    """Sums a sample of each worker's updates over windows of at least one sweep, and compares these sums.

    Attributes:
        num_windows: Number of complete windows in which at least two workers have trained.
    """

    def __init__(self, num_parameters: int) -> None:
        self.num_windows = 0
        self._probe_size = min(PROBE_SIZE, num_parameters)
        num_probes = min(NUM_PROBES, num_parameters // self._probe_size)
        self._probe_starts = np.linspace(0, num_parameters - self._probe_size, num_probes).astype(int).tolist()
        self._meter = DriftMeter()
        self._sums: dict[int, Floats] = {}  # Of shape (probes, probe size), by peer.
        self._first_steps: dict[int, int] = {}  # Each peer's step count before its first update in the window.
        self._sweeps = 0.0

    @property
    def drift(self) -> float:
        """The latest result of a `DriftMeter`, or 0 before the first window."""
        return self._meter.drift or 0.0

    def add_update(self, peer: int, start: int, update: EncodedVector, previous_steps: int) -> None:
        """Add an update of the coordinates from `start` on, which holds a worker's steps after `previous_steps`."""
        if peer not in self._sums:
            if len(self._sums) == MAX_SAMPLED_WORKERS:
                return
            self._sums[peer] = np.zeros((len(self._probe_starts), self._probe_size), np.float32)
            self._first_steps[peer] = previous_steps
        for total, probe_start in zip(self._sums[peer], self._probe_starts, strict=True):
            low, high = max(start, probe_start), min(start + update.size, probe_start + self._probe_size)
            if low < high:
                update.add_to(total[low - probe_start : high - probe_start], start=low - start)

    def end_round(self, fraction: float, steps_by_peer: Mapping[int, int]) -> bool:
        """Record a round that has covered `fraction` of the model, and return whether it completes a window.

        Args:
            steps_by_peer: The step counts of the workers that are training.
        """
        self._sweeps += fraction
        steps = {peer: count - self._first_steps[peer] for peer, count in steps_by_peer.items() if peer in self._sums}
        min_steps = WINDOW_STEPS if self.num_windows else FIRST_WINDOW_STEPS
        if self._sweeps < 1 - 1e-9 or min(steps.values(), default=min_steps) < min_steps:
            return False
        vectors = {peer: self._sums[peer].reshape(-1) for peer in steps}
        self._sums.clear()
        self._first_steps.clear()
        self._sweeps = 0.0
        if len(vectors) < 2:
            return False
        self._meter.add_window(vectors)
        self.num_windows += 1
        return True
