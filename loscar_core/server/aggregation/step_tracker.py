"""Measures how much work each worker has done recently, from the step counts in its contributions.

Time is measured in sweeps (passes over all parameters): a round that covers a tenth of the model advances the clock by
0.1. The workers' weights therefore depend only on the messages and not on their arrival times, and runs with a fixed
sync schedule stay reproducible.

All workers are compared over a window of the same length. It spans one sweep, which is the work that a contribution
contains. If rounds are so frequent that a sweep has few steps, the window is longer, because otherwise a worker that
happened to finish a step would appear to be much faster than one that did not.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

MIN_WINDOW_STEPS = 16
"""The window contains at least this many steps of the fastest worker."""

RESERVED_SWEEPS = 2.0
"""After a missed round, a worker's weight stays reserved for one sweep, and again for the sweep in which it returns."""

MATCHED_WORK_EXPONENT = 3
"""If the others did the fraction f of a late update's work meanwhile, f to this power is dropped. Dropping f itself
gives a higher loss, because the worker has already removed the others' direction from its update on catching up."""

_CLOCK, _STEPS = itemgetter(0), itemgetter(1)


class LateUpdate(NamedTuple):
    """An update of `steps` steps that was scaled down, because the others took `missed_steps` steps meanwhile."""

    name: str
    steps: int
    dropped_steps: int
    missed_steps: int


@dataclass(slots=True)
class WorkerStepHistory:
    """Recent step counts of one worker process. The clock counts sweeps.

    Attributes:
        history: (clock, total steps) at its contributions, oldest first.
        update_steps: Steps in its last contribution.
        last_sent: (total steps, update steps) in its last contribution with values; None if there was none.
        max_steps: Highest step count in any of its contributions and heartbeats.
        stepped_at: Clock at which `max_steps` last grew.
        seen_at: Clock at its last contribution or heartbeat.
        sweeps_since_step: Sweeps that its contributions have covered since `max_steps` last grew.
        late_scale: Factor for its updates until the clock reaches `late_until`.
        late_steps: Steps in these updates beyond the work that the others did meanwhile. They count as recent.
        has_deferred_update: Whether it has sent only empty contributions since the guard has deferred an update.
        positions: (own steps, the run's steps) at its recent contributions with new steps, oldest first.
        has_unknown_momentum, has_averaged_momentum: The values of these fields in its last contribution.
    """

    incarnation: bytes
    history: list[tuple[float, int]] = field(default_factory=list)
    update_steps: int = 0
    last_sent: tuple[int, int] | None = None
    max_steps: int = 0
    stepped_at: float = 0.0
    seen_at: float = 0.0
    sweeps_since_step: float = 0.0
    late_scale: float = 1.0
    late_steps: float = 0.0
    late_until: float = 0.0
    has_deferred_update: bool = False
    positions: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=MIN_WINDOW_STEPS))
    has_unknown_momentum: bool = False
    has_averaged_momentum: bool = False

    @property
    def total_steps(self) -> int:
        """Step count in the last contribution."""
        return self.history[-1][1]

    @property
    def deferred_steps(self) -> int:
        """Steps that the global model lacks if the divergence guard has not accepted the worker's last update."""
        total_steps, update_steps = self.last_sent or (0, 0)
        return update_steps + self.max_steps - total_steps

    def record_position(self, total_steps: int, run_steps: int) -> None:
        if run_steps and (not self.positions or total_steps > self.positions[-1][0]):
            self.positions.append((total_steps, run_steps))

    def observe(self, total_steps: int, clock: float) -> None:
        self.seen_at = clock
        if total_steps > self.max_steps:
            self.max_steps = total_steps
            self.stepped_at = clock
            self.sweeps_since_step = 0.0

    def sweeps_for(self, steps: int) -> float:
        """Return how many sweeps the last `steps` steps took, or infinity if unknown."""
        start = self.total_steps - steps
        index = bisect_right(self.history, start, key=_STEPS)
        if index == 0:
            return math.inf
        (before, steps_before), (after, steps_after) = self.history[index - 1 : index + 1]
        return self.history[-1][0] - before - (after - before) * (start - steps_before) / (steps_after - steps_before)

    def steps_in_window(self, window: float) -> float:
        """Return the worker's optimizer steps in the `window` sweeps before its last update."""
        start = self.history[-1][0] - window
        index = bisect_right(self.history, start, key=_CLOCK)
        if index == 0:
            return self.total_steps - self.history[0][1]
        (before, steps_before), (after, steps_after) = self.history[index - 1 : index + 1]
        return self.total_steps - steps_before - (steps_after - steps_before) * (start - before) / (after - before)


class WorkerStepTracker:
    """Recent work of all workers, by name. A new server starts empty and learns from the first contributions.

    Attributes:
        work_per_step: A number that is proportional to the samples in one of a worker's steps, where it is known.
    """

    def __init__(self) -> None:
        self.records: dict[str, WorkerStepHistory] = {}
        self.work_per_step: dict[str, float] = {}
        self.late_updates: list[LateUpdate] = []  # The caller reports and removes them.
        self._clock = 0.0  # At the end of the open round.
        self._collected_until = 0.0  # At the end of the last committed regular round.
        self._is_final = False
        self._round_fraction = 0.0
        self._window_start = -1.0
        self._fastest_rate = 0.0  # Steps per sweep, as of the previous round.

    @property
    def _window(self) -> float:
        return self._clock - self._window_start

    def on_round_opened(self, fraction: float, names: Collection[str], *, is_final: bool) -> None:
        """Advance the clock by the `fraction` of the model that a new round covers. Forget workers not in `names`."""
        # The final rounds cover the model in their own order, so a worker must not become idle between two of them.
        if not (is_final and self._is_final):
            self._collected_until = self._clock
        self._is_final = is_final
        self._clock += fraction
        self._round_fraction = fraction
        self.records = {name: self.records[name] for name in names if name in self.records}
        self.work_per_step = {name: self.work_per_step[name] for name in names if name in self.work_per_step}
        shortest = min((record.sweeps_for(MIN_WINDOW_STEPS) for record in self.records.values()), default=math.inf)
        self._window_start = max(self._window_start, self._clock - max(1.0, shortest))
        fastest = max((record.steps_in_window(self._window) for record in self.records.values()), default=0.0)
        self._fastest_rate = fastest / self._window

    def on_contribution(
        self,
        name: str,
        incarnation: bytes,
        *,
        total_steps: int,
        update_steps: int,
        missed_steps: int,
        is_straggler: bool,
        was_deferred: bool = False,
    ) -> None:
        """Record the step counts in the first message of a contribution.

        Args:
            was_deferred: Whether the divergence guard has deferred the worker's previous update.
        """
        record = self.records.get(name)
        if record is None or record.incarnation != incarnation:
            # The contribution normally spans one sweep. If it has more steps than that allows, the worker was away.
            sweeps = max(1.0, update_steps / self._fastest_rate) if self._fastest_rate else 1.0
            first = self._clock - sweeps, max(0, total_steps - update_steps)
            record = self.records[name] = WorkerStepHistory(incarnation, [first], stepped_at=self._clock)

        # Find out whether the worker has been absent, in which case its update is stale.
        history = record.history
        gap = self._clock - history[-1][0]
        reserved = self._round_fraction + RESERVED_SWEEPS
        # The gap hides an absence if the worker is new to this server, or has since sent an empty contribution.
        is_late = gap > reserved or missed_steps > reserved * self._fastest_rate + MIN_WINDOW_STEPS
        # A trial may end in a round to which the worker has sent nothing, so that the deferred update is yet to come.
        was_deferred |= record.has_deferred_update
        record.has_deferred_update = was_deferred and not update_steps
        if was_deferred:  # That is no absence, but the update still contains what an earlier absence has left.
            if record.late_until > history[-1][0]:
                record.late_until = self._clock + 1
        elif is_late and self._clock > reserved and update_steps and not is_straggler:
            self._scale_late_update(name, update_steps, missed_steps)

        # Record the count, and forget the entries that are too old to matter.
        total_steps = max(total_steps, record.total_steps)
        if gap == 0 or (len(history) > 1 and history[-2][1] == total_steps):
            history.pop()
        history.append((self._clock, total_steps))
        del history[: max(0, bisect_right(history, self._clock - 2 * self._window, key=_CLOCK) - 1)]
        record.update_steps = update_steps
        record.observe(total_steps, self._clock)

    def usual_update_steps(self, name: str) -> float:
        """Return the steps in a worker's latest update, but no more than a recent sweep has had of any worker."""
        return min(self.records[name].update_steps, self._fastest_rate) if name in self.records else 0

    def _scale_late_update(self, name: str, steps: int, missed_steps: int) -> None:
        """Reduce a worker's updates for one sweep by the work that the others did during its absence.

        Their updates had the full weight meanwhile, except for the reserved sweeps, so that much is already applied.
        """
        record = self.records[name]
        other_steps = missed_steps + self._round_fraction * self._fastest_rate  # Including the open round.
        applied_steps = other_steps - (self._round_fraction + RESERVED_SWEEPS) * self._fastest_rate
        step_size = self.step_size(name)
        other_size = max((self.step_size(other) for other in self.records if other != name), default=step_size)
        matched_steps = min(steps, other_steps * other_size / step_size)
        applied_fraction = applied_steps / other_steps if applied_steps > 0 else 0.0
        dropped_fraction = applied_fraction * (matched_steps / steps) ** MATCHED_WORK_EXPONENT
        record.late_scale = 1 - dropped_fraction
        record.late_steps = steps - matched_steps
        record.late_until = self._clock + 1
        if (dropped_steps := round(dropped_fraction * steps)) > 0:
            self.late_updates.append(LateUpdate(name, steps, dropped_steps, missed_steps))

    def on_heartbeat(self, name: str, total_steps: int) -> None:
        """Record a heartbeat. Heartbeats show that a worker is idle, but they never affect its speed."""
        record = self.records.get(name)
        if record is not None:
            record.observe(total_steps, self._clock)

    def recent_steps(self, name: str) -> float | None:
        """Return the worker's optimizer steps in a recent period of equal length for all workers; None if unknown."""
        record = self.records.get(name)
        if record is None:
            return None
        return max(record.steps_in_window(self._window), record.late_steps if self.is_late(name) else 0.0)

    def fastest_stride(self) -> float:
        """Return how many of a script's steps have recently passed for each step of the fastest worker, at least 1.

        Unlike the assignments of micro-batches, the contributions from which this follows reach every shard.
        """
        strides = []
        for name, record in self.records.items():
            if len(record.positions) > 1 and not self.is_idle(name):
                (own_first, run_first), *_, (own_last, run_last) = record.positions
                strides.append((run_last - run_first) / (own_last - own_first))
        return max(1.0, min(strides, default=1.0))

    def step_size(self, name: str) -> float:
        """Return the work in one of the worker's steps. If it is unknown, assume the smallest that is known."""
        return self.work_per_step.get(name) or min(self.work_per_step.values(), default=1.0)

    def recent_work(self, name: str) -> float | None:
        """Return `recent_steps` times the work in each of them; None if the steps are unknown."""
        steps = self.recent_steps(name)
        return None if steps is None else steps * self.step_size(name)

    def is_late(self, name: str) -> bool:
        """Return whether the worker's updates contain the training of an absence."""
        record = self.records.get(name)
        return record is not None and self._clock < record.late_until

    def stale_update_discount(self, name: str) -> float:
        """Return the factor in (0, 1] by which the worker's update is reduced because it is late."""
        return self.records[name].late_scale if self.is_late(name) else 1.0

    def is_idle(self, name: str) -> bool:
        """Return whether the worker took no step during the whole recent period over which speeds are compared."""
        record = self.records.get(name)
        return record is not None and min(record.seen_at, self._collected_until) - record.stepped_at >= self._window
