"""Measures a run's duration across server processes, excluding the downtime between them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class RunClock:
    """The run time of earlier servers plus the time from this server's first round to the end of the run."""

    previous_elapsed_s: float = 0.0
    started_s: float | None = None
    ended_s: float | None = None

    def elapsed_s(self, now: float) -> float:
        """Return the run time in seconds, or -1 before round 1."""
        if self.started_s is None:
            return self.previous_elapsed_s if self.previous_elapsed_s > 0 else -1.0
        return self.previous_elapsed_s + (now if self.ended_s is None else self.ended_s) - self.started_s
