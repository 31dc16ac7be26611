"""Estimates the traffic per day of a run, which matters on metered lines and in clouds that bill for it."""

from __future__ import annotations

from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.units import format_bytes, format_rate

DAY_S = 86_400.0
MIN_SAMPLE_S = 2.0
"""Total duration of the rounds on which an estimate is based."""

REPORT_CHANGE_FACTOR = 1.5
"""A new estimate is logged if it differs from the last one by this factor, as it does after auto-tuning."""


class TrafficEstimator:
    """Extrapolates the size and duration of recent rounds to a day."""

    def __init__(self) -> None:
        self._plan: RoundPlan | None = None
        self._bytes = 0
        self._sample_s = 0.0
        self._total_s = 0.0
        self._reported_bytes_per_s = 0.0
        self._next_report_s = 0.0

    def on_commit(self, plan: RoundPlan, num_bytes: int, duration_s: float, num_workers: int) -> str | None:
        """Record a committed round, and return a line for the log if the estimate is new or has changed.

        Args:
            num_bytes: Size of the round's aggregate. A contribution has about the same size.
            duration_s: Seconds from the opening of the round to its commit.
        """
        if not plan.kind.is_regular:
            return None
        if self._plan is None or not plan.equals_except_round(self._plan):
            self._plan = plan
            self._bytes = 0
            self._sample_s = 0.0
        self._bytes += num_bytes
        self._sample_s += duration_s
        self._total_s += duration_s
        if self._sample_s < MIN_SAMPLE_S:
            return None
        self._plan = None
        bytes_per_s = self._bytes / self._sample_s
        total = num_workers * bytes_per_s
        low, high = sorted((total, self._reported_bytes_per_s))
        if high <= REPORT_CHANGE_FACTOR * low or self._total_s < self._next_report_s:
            return None
        self._reported_bytes_per_s = total
        self._next_report_s = 2 * self._total_s  # A fluctuating rate must not flood the log.
        return (
            f"expected traffic per day, in each direction: {format_bytes(bytes_per_s * DAY_S)} per worker "
            f"({format_rate(bytes_per_s)}) and up to {format_bytes(total * DAY_S)} at the server; "
            "--max-bandwidth limits it"
        )
