"""Estimates the speed of a worker's steps and the round trip of its link, from which the auto-tuner decides."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence

from loscar_core.protocol.messages import WorkerReport
from loscar_core.split_work.ranges import Range

STEP_TIME_WINDOW_STEPS = 8
MAX_RTT_SAMPLES = 16
STEP_RATE_WINDOW_REPORTS = 6
"""Number of heartbeats over which the step rate is measured: ten seconds by default."""


class WorkerSpeedEstimator:
    """Estimates a worker's speed from the reports in its heartbeats.

    Attributes:
        steps: The worker's optimizer steps so far.
        tables: The ranges of coordinates that belong to its embedding tables.
        trains_on_cpu: Whether its model is on the CPU or on an unknown device.
        step_s: Seconds per optimizer step, excluding waits; None if not known yet.
        overhead_s: Seconds of sync overhead in the training thread per contribution; 0 if not known yet.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.tables: Sequence[Range] = ()
        self.trains_on_cpu = True
        self.step_s: float | None = None
        self.overhead_s = 0.0
        self._window_start: WorkerReport | None = None
        self._rtt_samples_s: deque[float] = deque(maxlen=MAX_RTT_SAMPLES)
        self._reports: deque[WorkerReport] = deque(maxlen=STEP_RATE_WINDOW_REPORTS)

    @property
    def steps_per_s(self) -> float | None:
        """Optimizer steps per second of run time, including pauses; None before the second report of the run."""
        if len(self._reports) < 2:
            return None
        first, last = self._reports[0], self._reports[-1]
        return max(0, last.steps - first.steps) / (last.elapsed_s - first.elapsed_s)

    @property
    def rtt_s(self) -> float:
        """Shortest recent round-trip time, which excludes queueing behind contributions; 0 if not known yet."""
        return min(self._rtt_samples_s, default=0.0)

    @property
    def usual_rtt_s(self) -> float:
        """Median of the recent round-trip times, including their queueing; 0 if not known yet."""
        return statistics.median_low(self._rtt_samples_s or [0.0])

    def on_report(self, report: WorkerReport) -> None:
        """Update the estimates with a heartbeat's report."""
        self.steps = report.steps
        self.tables = report.tables or self.tables
        self.trains_on_cpu = report.device in ("cpu", "")
        previous_s = self._reports[-1].elapsed_s if self._reports else 0.0
        if report.elapsed_s > previous_s + 1e-3:
            self._reports.append(report)
        if report.rtt_s is not None:
            self._rtt_samples_s.append(report.rtt_s)

        # Reports hold totals, so estimates are differences to an earlier report. A restart resets the totals.
        start = self._window_start
        if start is None or report.steps < start.steps:
            self._window_start = report
            return

        # Until a window is full for the first time, a rough step time is better than none.
        steps, sent = report.steps - start.steps, report.sent - start.sent
        is_window_full = steps >= STEP_TIME_WINDOW_STEPS
        if steps and (is_window_full or self.step_s is None or start.steps < STEP_TIME_WINDOW_STEPS):
            self.step_s = max(0.0, (report.elapsed_s - start.elapsed_s) - (report.idle_s - start.idle_s)) / steps
        if is_window_full and sent > 0:
            self.overhead_s = max(0.0, report.overhead_s - start.overhead_s) / sent
        if is_window_full or (steps and not start.steps):  # The first step includes the start-up.
            self._window_start = report
