"""The clock of a run: counts the time under all its server processes, but not the time between them."""

from __future__ import annotations


class RunClock:
    """Counts run time, from the first round on this server to the run's end.

    Args:
        before_s: run time on earlier servers.

    Attributes:
        started_s: server clock at the opening of the first round here; None before.
    """

    def __init__(self, before_s: float = 0.0) -> None:
        self.before_s = before_s
        self.started_s: float | None = None
        self._ended_s: float | None = None

    def start(self, now: float) -> None:
        self.started_s = now

    def end(self, now: float) -> None:
        self._ended_s = now

    def elapsed_s(self, now: float) -> float:
        """Seconds of run time; -1 before round 1."""
        if self.started_s is None:
            return self.before_s if self.before_s > 0 else -1.0
        return self.before_s + (now if self._ended_s is None else self._ended_s) - self.started_s
