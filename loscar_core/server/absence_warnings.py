"""Holds back warnings about disconnected workers until it is clear that they do not return."""

from __future__ import annotations

import math
from typing import NamedTuple


class _PendingWarning(NamedTuple):
    due_s: float
    text: str


class AbsenceWarnings:
    """Warnings that are due `timeout_s` after a worker process has disconnected, unless it has returned by then."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._pending: dict[bytes, _PendingWarning] = {}  # By incarnation.

    @property
    def next_deadline_s(self) -> float | None:
        return min((warning.due_s for warning in self._pending.values()), default=None)

    def add(self, incarnation: bytes, text: str, now: float) -> None:
        self._pending[incarnation] = _PendingWarning(now + self._timeout_s, text)

    def on_return(self, incarnation: bytes) -> None:
        self._pending.pop(incarnation, None)

    def pop_due(self, now: float = math.inf) -> list[str]:
        """Remove and return the warnings that are due at `now`, or all of them by default."""
        due = [incarnation for incarnation, warning in self._pending.items() if warning.due_s <= now]
        return [self._pending.pop(incarnation).text for incarnation in due]
