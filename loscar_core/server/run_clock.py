"""The clock of a run: counts the time under all its server processes, but not the time between them."""

from __future__ import annotations


class RunClock:
    """Counts run time, from the first round on this server to the run's end.

    Args:
        previous_elapsed_s: run time on earlier servers.

    Attributes:
        started_s: server clock at the opening of the first round here; None before.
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
        """Seconds of run time; -1 before round 1."""
        if self.started_s is None:
            return self.previous_elapsed_s if self.previous_elapsed_s > 0 else -1.0
        return self.previous_elapsed_s + (now if self._ended_s is None else self._ended_s) - self.started_s
