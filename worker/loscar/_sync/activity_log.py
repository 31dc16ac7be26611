"""Divides the training thread's time among its activities, and samples them for the dashboard's timeline.

The totals cover the whole training. The timeline covers only the first spans of each period, so that its traffic does
not grow with the rate of steps. The training thread writes the log, and the I/O thread calls `observe_run_time` and
`pop_timeline`. They share only deques, and so need no lock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from loscar_core.protocol.timeline import MAX_TIMELINE_SPANS, TIMELINE_PERIOD_S, Activity, encode_span

MAX_SPANS_PER_PERIOD = MAX_TIMELINE_SPANS - 8
"""Leaves room for the updates that are still in flight when the recording pauses."""
MIN_SPAN_S = 0.0005
"""On the timeline, a shorter span becomes part of the next one."""
MAX_CLOCK_SAMPLES = 8


class ActivityLog:
    """Measures a worker's activities by `clock`, from `start` to `stop`.

    Attributes:
        current: The activity that is credited with the time since the last switch.
        totals_s: Seconds of each activity of the training thread, up to the last switch.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.current = Activity.COMPUTING
        self.totals_s = dict.fromkeys(Activity, 0.0)
        self._clock = clock
        self._counted_until_s = math.inf  # Infinite unless the worker trains.
        self._span_start_s = 0.0
        self._spans: deque[tuple[Activity, float, float]] = deque(maxlen=MAX_TIMELINE_SPANS)
        self._num_spans = 0  # In this period.
        self._paused_s = math.inf  # When this period reached its number of spans.
        self._period = -math.inf
        self._period_end_s = -math.inf
        self._origin_s = 0.0  # The clock's reading at run time 0.
        self._origins_s: deque[float] = deque(maxlen=MAX_CLOCK_SAMPLES)
        self._observed_run_time_s = -1.0

    def start(self) -> None:
        self._counted_until_s = self._span_start_s = self._clock()

    def stop(self) -> None:
        self.end_span()
        self._counted_until_s = math.inf

    def switch(self, activity: Activity) -> None:
        """Begin `activity`, unless it is the current one."""
        if activity is not self.current:
            self._count(self.current, self._clock())
            self.current = activity

    def end_span(self) -> None:
        """Count the time up to now, and continue the current activity in a new span."""
        self._count(self.current, self._clock())

    def insert(self, activity: Activity, duration_s: float) -> None:
        """Credit `activity` with the last `duration_s` seconds, in which it has interrupted the current activity."""
        now_s = self._clock()
        self._count(self.current, now_s - duration_s)
        self._count(activity, now_s)

    def add_span(self, activity: Activity, start_s: float, end_s: float) -> None:
        """Put the span between two readings of the clock on the timeline, unless the period already has enough."""
        if end_s >= self._period_end_s:
            self._begin_period(end_s)
        if start_s < self._paused_s:
            self._spans.append((activity, start_s - self._origin_s, end_s - self._origin_s))
            self._num_spans += 1
            if self._num_spans == MAX_SPANS_PER_PERIOD:
                self._paused_s = end_s

    def observe_run_time(self, run_time_s: float) -> None:
        """Follow the server's clock, which stands still in an outage, given the latest run time that it has sent."""
        if run_time_s != self._observed_run_time_s:
            self._observed_run_time_s = run_time_s
            self._origins_s.append(self._clock() - run_time_s)

    def pop_timeline(self) -> bytes:
        """Encode and forget the spans since the previous call."""
        return b"".join(encode_span(*self._spans.popleft()) for _ in range(len(self._spans)))

    def _count(self, activity: Activity, until_s: float) -> None:
        if until_s <= self._counted_until_s:
            return
        self.totals_s[activity] += until_s - self._counted_until_s
        self._counted_until_s = until_s
        if until_s - self._span_start_s >= MIN_SPAN_S:
            self.add_span(activity, self._span_start_s, until_s)
            self._span_start_s = until_s

    def _begin_period(self, now_s: float) -> None:
        # The message with the least delay gives the best estimate of the server's clock.
        self._origin_s = min(self._origins_s.copy(), default=0.0)
        period = (now_s - self._origin_s) // TIMELINE_PERIOD_S
        self._period_end_s = self._origin_s + (period + 1) * TIMELINE_PERIOD_S
        if period != self._period:  # By the new estimate, the old period may not be over yet.
            self._period = period
            self._num_spans = 0
            self._paused_s = math.inf
