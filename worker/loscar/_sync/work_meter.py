"""Measures how much a worker has trained, and how long its script would have needed for that without the run.

The training thread calls the meter. The I/O thread reads it for its heartbeats.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random
from statistics import fmean, median

from loscar_core.protocol.messages import Validation, WorkReport

MAX_SAMPLED_DURATIONS = 128
MIN_TIMED_BATCHES = 3
CORE_WAIT_INTERVAL_S = 0.25
OUTLIER_FACTOR = 3.0
"""An interval of more than this many times the median probably contains an evaluation or a checkpoint."""

UNMEASURED_OVERHEAD_S = 0.001
"""Time that the run adds to a computed pass without pausing the script's clock, as through colder caches."""

UNMEASURED_JOIN_S = 0.7
"""Time by which joining and leaving may take longer than the server assumes for the speedup."""


class _Durations:
    """A uniform random sample of the durations of one kind of interval (reservoir sampling)."""

    def __init__(self) -> None:
        self.count = 0
        self.num_timed = 0
        self._sample: list[float] = []
        self._random = Random(0)  # The script's own generator must stay equal on all machines.

    def add(self, duration_s: float) -> None:
        self.num_timed += 1
        if self.num_timed <= MAX_SAMPLED_DURATIONS:
            self._sample.append(duration_s)
        elif (index := int(self._random.random() * self.num_timed)) < MAX_SAMPLED_DURATIONS:
            self._sample[index] = duration_s

    @property
    def usual_s(self) -> float:
        sample = self._sample[:] or [0.0]
        limit_s = OUTLIER_FACTOR * median(sample)
        return fmean(duration_s for duration_s in sample if duration_s <= limit_s)


class WorkMeter:
    """Estimates a script's time alone as its busy time, plus the usual cost of each pass and update that it skipped.

    The busy time includes loading, evaluations and checkpoints, which a machine alone would need too.

    Args:
        busy_clock: Returns seconds, and stands still while the worker waits for the run or synchronizes with it.
        core_wait_clock: Returns the seconds for which the training thread has waited for a core. Nobody knows whether
            the script alone would have waited too, so they count as the estimate's error.
        pass_error_s: The further error for each computed pass.
        fixed_error_s: The further error for the whole run.

    Attributes:
        total_steps: An estimate of the script's number of steps, or 0.
        validation: The script's latest validation loss.
        position: The script's steps that have begun, if the run splits its work.
        is_interval_exact: Whether the device has no queued work at either end of the current interval.
    """

    def __init__(
        self,
        busy_clock: Callable[[], float],
        core_wait_clock: Callable[[], float] = float,
        *,
        pass_error_s: float = 0.0,
        fixed_error_s: float = 0.0,
    ) -> None:
        self.total_steps = 0
        self.validation: Validation | None = None
        self.position: int | None = None
        self.is_interval_exact = True
        self._clock = busy_clock
        self._core_wait_clock = core_wait_clock
        self._pass_error_s = pass_error_s
        self._fixed_error_s = fixed_error_s
        self._last_core_wait_s = 0.0
        self._core_wait_read_s = -math.inf
        self._computed_s = 0.0  # Since then.
        self._core_wait_s = 0.0  # In the computed passes and updates.
        script = Path(sys.argv[0] if sys.argv else "").name
        self._script = script if script.endswith(".py") and script != "__main__.py" else ""
        self._batches = 0
        self._amount = 0.0
        self._timed_amount = 0.0  # Of all passes in `_busy_s`, including skipped ones.
        self._num_timed_steps = 0
        self._busy_s = 0.0
        self._passes = {True: _Durations(), False: _Durations()}  # By whether they were computed.
        self._updates = {True: _Durations(), False: _Durations()}
        self._interval: tuple[float, _Durations, float] | None = None  # Its start, its kind and its amount of work.

    def on_step(self, samples: int) -> None:
        """Count a step of a run that does not split the work, with its number of samples, or 0 if that is unknown."""
        self._count_batch(samples)
        self._begin_interval(self._passes[True], samples or 1)

    def on_pass(self, step: int, per_step: int, *, is_own: bool) -> None:
        """Begin to compute or skip one of the `per_step` micro-batches of the script's `step`, counted from 0."""
        if is_own:
            self._count_batch(1 / per_step)
        self._num_timed_steps += self.position not in (None, step + 1)
        self.position = step + 1
        self._begin_interval(self._passes[is_own], 1 / per_step)

    def on_update(self, *, applies: bool) -> None:
        """Begin to apply or omit the optimizer's update. The interval lasts until the next pass."""
        if self._interval is not None:
            self._begin_interval(self._updates[applies], 0.0)

    def _count_batch(self, amount: float) -> None:
        self._batches += 1
        self._amount += amount

    def _begin_interval(self, kind: _Durations, amount: float) -> None:
        now_s = self._clock()
        if self._interval is not None:
            started_s, ended_kind, ended_amount = self._interval
            duration_s = max(0.0, now_s - started_s)
            ended_kind.count += 1
            if self.is_interval_exact:
                ended_kind.add(duration_s)
            self._busy_s += duration_s
            self._timed_amount += ended_amount
            self._computed_s += duration_s * (ended_kind in (self._passes[True], self._updates[True]))
        # Reading the waits takes system calls, so it happens only now and then.
        if now_s >= self._core_wait_read_s + CORE_WAIT_INTERVAL_S:
            self._sample_core_wait(now_s)
        self._interval = now_s, kind, amount

    def _sample_core_wait(self, now_s: float) -> None:
        """Add the part of the latest waits for a core that falls on computed passes and updates."""
        core_wait_s = self._core_wait_clock()
        fraction = max(0.0, core_wait_s - self._last_core_wait_s) / (now_s - self._core_wait_read_s)
        self._core_wait_s += min(1.0, fraction) * self._computed_s
        self._last_core_wait_s = core_wait_s
        self._core_wait_read_s = now_s
        self._computed_s = 0.0

    def make_report(self) -> WorkReport | None:
        if self._interval is None and self.validation is None:
            return None
        passes, updates = self._passes, self._updates
        alone_s = 0.0
        if passes[True].num_timed >= MIN_TIMED_BATCHES:
            # A loop that skips a whole step may not even call its optimizer.
            num_omitted = max(0, self._num_timed_steps - updates[True].count)
            total_s = self._busy_s + passes[False].count * (passes[True].usual_s - passes[False].usual_s)
            total_s += num_omitted * (updates[True].usual_s - updates[False].usual_s)
            alone_s = max(0.0, total_s) * (self._amount or self._batches) / self._timed_amount
        error_s = self._core_wait_s + self._batches * self._pass_error_s + self._fixed_error_s
        return WorkReport(
            self._batches, self._amount, alone_s, self.total_steps, self._script, self.validation, error_s
        )
