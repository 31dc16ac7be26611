"""The position of a replica, by which a restarted server finds the latest state of a run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """How far a replica is: it has committed `round` rounds, the last of them in server term `term`.

    Every server process begins a new term, and positions are ordered by term first, as in Raft. A worker that has never
    joined is at (0, 0).
    """

    term: int = 0
    round: int = 0

    def __str__(self) -> str:
        return f"{self.term}:{self.round}"
