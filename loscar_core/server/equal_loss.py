"""Estimates how much of a split run's throughput remains as a speedup to an equal loss, and what limits it.

One machine reaches the run's loss with a fraction of the script's steps, the *useful fraction*. The batches of the
worker with the largest share count fully. Those of the others are worth less if there are many of them, if they take
many steps between two averages, or if they arrive in top-k messages. With k for the inverse of the largest share, and
H for the steps of a worker between two averages, a batch of the others is worth

    w = 1 / (1 + (k / k₀)² + (k - 1) H / H₀)

and a constant fraction of that in a top-k message. benchmarks/learning/estimated_speedup.py fits the three constants,
and measures the error on other scripts.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from loscar_core.backports import StrEnum

MAX_UNLIMITED_FRACTION = 0.9
"""A run with this fraction of its workers' total speed has no limit, because the rest is within the error."""

TRANSFERS_OUTSIDE_OF_TRAINING = 3.0
"""Time for the final exchange and a first download, in averages. Both have wider dtypes than the other rounds."""


class Limit(StrEnum):
    """The main reason why a run gains less than the total speed of its workers."""

    LINK = "link"
    SERVER = "server"
    SCRIPT = "script"


class Calibration(NamedTuple):
    """The constants k₀ and H₀, and the factor on the worth of a batch in a top-k message."""

    workers: float
    steps: float
    top_k_worth: float


CALIBRATION = Calibration(workers=11, steps=300, top_k_worth=0.5)


class Averaging(NamedTuple):
    """How a run has averaged its workers' training.

    Attributes:
        largest_share: The largest fraction of the batches that one worker has computed, in (0, 1].
        steps_per_average: Mean number of a worker's optimizer steps between two averages of a weight.
        top_k_fraction: Fraction of the batches that have arrived in top-k messages.
    """

    largest_share: float
    steps_per_average: float = 0.0
    top_k_fraction: float = 0.0

    def estimate_useful_fraction(self, calibration: Calibration = CALIBRATION) -> float:
        """Return the fraction of its steps with which the script alone would end at the run's loss.

        Example:
            >>> Averaging(largest_share=1.0, steps_per_average=256).estimate_useful_fraction()
            1.0
        """
        num_workers = 1 / self.largest_share
        drift = (num_workers - 1) * self.steps_per_average / calibration.steps
        worth = 1 / (1 + (num_workers / calibration.workers) ** 2 + drift)
        others = 1 - self.largest_share
        return self.largest_share + worth * (others - (1 - calibration.top_k_worth) * min(others, self.top_k_fraction))

    def find_limit(self, throughput: float, num_steps: int, *, is_server_busy: bool) -> Limit | None:
        """Return the cause that costs the most speed, or None if the run has nearly its workers' total speed.

        Args:
            throughput: The run's work per second, relative to the fastest worker alone.
            num_steps: The optimizer steps of the worker with the largest share, at least 1.
            is_server_busy: Whether the server's CPU has set the pace of the rounds.
        """
        useful_fraction = self.estimate_useful_fraction()
        efficiency = throughput * self.largest_share * useful_fraction
        if efficiency >= MAX_UNLIMITED_FRACTION:
            return None

        # Instant averages would remove these two factors. What remains is the script's: the work that the machines
        # cannot share, and the lower worth of a batch if many machines compute at once.
        from_drift = useful_fraction / Averaging(self.largest_share).estimate_useful_fraction()
        from_transfers = 1 / (1 + TRANSFERS_OUTSIDE_OF_TRAINING * self.steps_per_average / num_steps)
        from_averaging = from_drift * from_transfers
        if from_averaging >= efficiency / from_averaging:
            return Limit.SCRIPT
        return Limit.SERVER if is_server_busy else Limit.LINK


class UpdateLog:
    """Sums up the updates that one server has received in regular rounds. Each counts by the training that it holds."""

    def __init__(self) -> None:
        self._first_s = math.inf
        self._latest_s = -math.inf
        self._work = 0.0
        self._top_k_work = 0.0
        self._steps_times_work = 0.0

    def record(self, num_steps: float, model_fraction: float, now: float, *, is_top_k: bool) -> None:
        """Record an update for this fraction of the model, whose previous average was `num_steps` steps ago."""
        work = num_steps * model_fraction
        self._work += work
        self._top_k_work += work * is_top_k
        self._steps_times_work += num_steps * work
        self._first_s = min(self._first_s, now)
        self._latest_s = now

    @property
    def duration_s(self) -> float:
        """Seconds from the first update to the latest one."""
        return max(0.0, self._latest_s - self._first_s)

    @property
    def steps_per_average(self) -> float | None:
        """Mean number of steps between two averages, or None before the first update with a step."""
        return self._steps_times_work / self._work if self._work else None

    @property
    def top_k_fraction(self) -> float:
        """Fraction of the steps that have arrived in top-k messages."""
        return self._top_k_work / self._work if self._work else 0.0
