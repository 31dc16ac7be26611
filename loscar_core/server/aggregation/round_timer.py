"""Measures the duration of rounds for the auto-tuner, and decides when it has enough of them for a decision."""

from __future__ import annotations

import math
import statistics
from collections import deque

FIRST_TUNING_DELAY_S = 5.0
"""Time from the first commit to the first decision, so that the members have reported their speeds."""

TUNING_INTERVAL_S, TUNING_INTERVAL_ROUNDS = 2.0, 8
SLOW_TUNING_INTERVAL_S, SLOW_TUNING_INTERVAL_ROUNDS = 10.0, 3
"""A decision is due when both the time and the number of rounds of either pair have passed since the last one."""

FULL_ROUND_WAIT_STEPS, FIRST_FULL_ROUND_WAIT_S = 8, 60.0
"""How long after a decision the tuner of a large model times only *full* rounds, in which every worker has sent values.

The wait is in steps of the fastest worker, or in seconds while the duration of a step is unknown. It is limited because
a worker may stop training.

One step can span many rounds of such a model. A worker's contributions are empty from a change of the settings until
its next step, and a slower worker's are empty most of the time. Such rounds would make a slow link seem fast. Top-k
rounds always count as full.
"""

HYSTERESIS_FACTOR = 1.6
"""A setting is not changed while it is within this factor of its optimum."""


def is_within(ratio: float, factor: float) -> bool:
    return 1 / factor < ratio < factor


def is_tuning_due(num_rounds: int, waited_s: float) -> bool:
    """Return whether the tuner decides again after this many rounds and seconds since its previous decision."""
    if waited_s >= TUNING_INTERVAL_S and num_rounds >= TUNING_INTERVAL_ROUNDS:
        return True
    return waited_s >= SLOW_TUNING_INTERVAL_S and num_rounds >= SLOW_TUNING_INTERVAL_ROUNDS


class RoundTimer:
    """Measures the duration of regular rounds, and schedules the auto-tuner's decisions.

    Args:
        decides_early: Whether the first decision is due as soon as any later one.
        prefers_full_rounds: Whether `FULL_ROUND_WAIT_STEPS` applies.
    """

    def __init__(self, *, decides_early: bool, prefers_full_rounds: bool) -> None:
        self._first_delay_s = TUNING_INTERVAL_S if decides_early else FIRST_TUNING_DELAY_S
        self._prefers_full_rounds = prefers_full_rounds
        self._full_round_wait_s = FIRST_FULL_ROUND_WAIT_S
        self._durations_s: deque[float] = deque(maxlen=TUNING_INTERVAL_ROUNDS)  # Since the round size last changed.
        self._rounds_since_decision = 0
        self._last_decision_s = math.inf  # No decision is due before `start`.
        self._fixed_latency_s = 0.0
        self._previous_sample: tuple[int, float] | None = None  # (bytes, seconds) of a round before the last change.

    def start(self, now: float) -> None:
        """Start the wait for the first decision. Later calls do nothing."""
        if self._last_decision_s == math.inf:
            self._last_decision_s = now + self._first_delay_s - TUNING_INTERVAL_S

    def record(self, duration_s: float, now: float, *, is_full: bool) -> None:
        """Record the duration of a round with the current settings, excluding its pause."""
        if is_full or not self._prefers_full_rounds or now - self._last_decision_s >= self._full_round_wait_s:
            self._durations_s.append(duration_s)
            self._rounds_since_decision += 1

    def is_due(self, now: float) -> bool:
        return is_tuning_due(self._rounds_since_decision, now - self._last_decision_s)

    def on_decision(self, now: float, step_s: float | None) -> None:
        """Start the wait for the next decision. `step_s` is the duration of the fastest worker's step, if known."""
        self._last_decision_s = now
        self._rounds_since_decision = 0
        if step_s is not None:
            self._full_round_wait_s = FULL_ROUND_WAIT_STEPS * step_s

    def update_estimate(self, round_bytes: int) -> tuple[float, float]:
        """Return the median round time and the part of it that does not depend on the round's size, in seconds.

        The first call after a large enough change of the round size derives that part from the times at both sizes.
        """
        round_s = statistics.median(self._durations_s)
        if self._previous_sample is not None:
            previous_bytes, previous_s = self._previous_sample
            if not is_within(round_bytes / previous_bytes, HYSTERESIS_FACTOR):
                intercept_s = (round_s * previous_bytes - previous_s * round_bytes) / (previous_bytes - round_bytes)
                self._fixed_latency_s = min(round_s, max(0.0, intercept_s))
            self._previous_sample = None
        return round_s, self._fixed_latency_s

    def on_size_changed(self, previous_bytes: int, previous_s: float) -> None:
        """Discard the measured durations, and remember the size and the median time of the previous rounds."""
        self._previous_sample = previous_bytes, previous_s
        self.discard()

    def discard(self) -> None:
        """Discard the measured durations, because the settings have changed."""
        self._durations_s.clear()
        self._rounds_since_decision = 0
