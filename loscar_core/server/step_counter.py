"""Tracks the run's step count, which the workers' learning rate schedules may follow."""

from __future__ import annotations

import math

STEP_COUNT_RATE_LIMIT_WINDOW_S = 32.0
"""Minimum number of seconds in which reports can raise the step count from 0 to `--max-steps`."""


class StepCounter:
    """The largest step count of the run in the members' local models, which are ahead of the global model.

    The server cannot verify a report. With `--max-steps` the count therefore rises at a limited rate, so that one false
    report cannot move all learning rate schedules to their end.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._changed_s = -math.inf

    def on_member_left(self, steps: int) -> None:
        """Forget the count if it came from a departing member with `steps`, whose unsent steps may never arrive."""
        if steps >= self.steps:
            self.steps = 0

    def on_report(self, steps: int, model_steps: int, max_steps: int | None, heartbeat_s: float, now: float) -> None:
        """Raise the count toward the reported `steps`. If `max_steps` is set, its rise above `model_steps` is slow."""
        self.steps = max(self.steps, model_steps)
        if max_steps is not None:
            interval_s = min(now - self._changed_s, heartbeat_s)
            steps = min(steps, self.steps + math.ceil(max_steps * interval_s / STEP_COUNT_RATE_LIMIT_WINDOW_S))
        if steps > self.steps:
            self.steps = steps
            self._changed_s = now
