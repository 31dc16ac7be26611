"""Measures a run's duration across server processes, excluding the downtime between them."""

from __future__ import annotations


class RunClock:
    """The run time of earlier servers plus the time from this server's first round to the end of the run.

    Args:
        previous_elapsed_s: Run time on earlier servers, in seconds.

    Attributes:
        started_s: Server time at which this server opened its first round; None until then.
    """

    def __init__(self, previous_elapsed_s: float = 0.0) -> None:
        self.previous_elapsed_s = previous_elapsed_s
        self.started_s: float | None = None
        self._ended_s: float | None = None

    def start(self, now: float) -> None:
        self.started_s = now

    def end(self, now: float) -> None:
        self._ended_s = now

    def elapsed_s(self, now: float) -> float:
        """Return the run time in seconds, or -1 before round 1."""
        if self.started_s is None:
            return self.previous_elapsed_s if self.previous_elapsed_s > 0 else -1.0
        return self.previous_elapsed_s + (now if self._ended_s is None else self._ended_s) - self.started_s
