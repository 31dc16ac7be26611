"""Measures a run's duration across server processes, excluding the times without a server or without workers."""

from __future__ import annotations


class RunClock:
    """A stopwatch that continues from `elapsed_s`, the run time on earlier servers in seconds."""

    def __init__(self, elapsed_s: float) -> None:
        self._elapsed_s = elapsed_s if elapsed_s > 0 else -1.0
        self._started_s: float | None = None

    def start(self, now: float) -> None:
        """Start the clock, unless it is running."""
        if self._started_s is None:
            self._elapsed_s = max(0.0, self._elapsed_s)
            self._started_s = now

    def stop(self, time_s: float) -> None:
        """Stop the clock as of server time `time_s`, which may have passed."""
        if self._started_s is not None:
            self._elapsed_s += max(0.0, time_s - self._started_s)
            self._started_s = None

    def elapsed_s(self, now: float) -> float:
        """Return the run time in seconds, or -1 before round 1."""
        return self._elapsed_s if self._started_s is None else self._elapsed_s + now - self._started_s
