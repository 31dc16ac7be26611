"""Decides at which tick a run that splits a script's work stops training.

The main worker's loop sets the end. In its absence another loop does, unless that has ended for a reason of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass

from loscar_core.split_work.micro_batches import MAX_TICK, TICKS_PER_STEP
from loscar_core.split_work.ranges import subtract_ranges, total_length
from loscar_core.split_work.scheduled_worker import ScheduledWorker

MAX_SPENT_SAVINGS = 0.5
"""Fraction of the time that a worker has saved for which the end of the run may wait for it."""

MIN_COMPLETED_FRACTION = 0.95
"""Only the main worker can end a run before this fraction of its expected steps, which may be an estimate."""


@dataclass(slots=True)
class LoopEnd:
    """The expected and the actual end of the script's loop.

    Attributes:
        expected_steps: The known or estimated number of the script's steps, or 0.
        worker: The worker whose loop has ended the run's training, or None.
        known_s: Server time at which that became known.
    """

    expected_steps: int = 0
    worker: ScheduledWorker | None = None
    known_s: float = math.inf

    @property
    def tick(self) -> int:
        """The tick at which the run's training ends, or 0 while the script's loop goes on."""
        return 0 if self.worker is None else self.worker.report.position

    def has_given_up(self, worker: ScheduledWorker) -> bool:
        """Return whether a loop has ended early for a reason of its own machine, such as a time limit."""
        is_early = worker.report.position < MIN_COMPLETED_FRACTION * self.expected_steps * TICKS_PER_STEP
        return worker.report.has_ended and is_early and self.worker is None

    def update(
        self,
        workers: Collection[ScheduledWorker],
        main: ScheduledWorker | None,
        is_lagging: Callable[[ScheduledWorker], bool],
        now: float,
    ) -> None:
        """Set the end if the main worker's loop has ended, or in its absence a loop that has taken the last step."""
        if self.tick:
            return
        self.known_s = now
        self.worker = None
        if main is not None and main.report.has_ended:
            self.worker = main
            return

        ended = (worker for worker in workers if worker.report.has_ended)
        furthest = max(ended, key=lambda worker: worker.report.position, default=None)
        if furthest is None or self.has_given_up(furthest):
            return
        is_complete = 0 < self.expected_steps * TICKS_PER_STEP <= furthest.report.position

        def may_go_further(worker: ScheduledWorker) -> bool:
            if worker is main:  # If it catches up, its script will pass its ticks even after the run's end.
                has_work = any(start < furthest.report.position for start, _ in worker.held)
                return worker.has_trained or has_work or not is_complete
            is_relevant = self.expected_steps > 0 or (worker.has_trained and not is_lagging(worker))
            return worker.report.position > furthest.report.position or (is_relevant and not is_complete)

        if not any(worker.is_running(now) and may_go_further(worker) for worker in workers):
            self.worker = furthest

    def count_ticks_left(self, worker: ScheduledWorker) -> int:
        """Return the number of ticks before the end that a worker has yet to train."""
        return total_length(subtract_ranges(worker.held, [(self.tick, MAX_TICK)]))

    def estimate_saved_s(self, worker: ScheduledWorker) -> float:
        """Return the seconds that the loop which has ended the run would have needed for a worker's micro-batches."""
        assert self.worker is not None
        trained = max(worker.num_trained, worker.own_steps) * TICKS_PER_STEP // worker.report.per_step
        return self.worker.compute_s_for(trained + self.count_ticks_left(worker))
