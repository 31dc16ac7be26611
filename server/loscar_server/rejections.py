"""A table of refusals by address, name and kind of error; its size is bounded."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import LoscarError
from loscar_core.server.status import RejectionStatus

MAX_ENTRIES = 256
MAX_NAME_LENGTH = 200
MAX_DETAIL_LENGTH = 300


@dataclass(slots=True)
class Rejection:
    """One peer's refusals of one kind.

    Attributes:
        address: the caller's host; empty in the sums over entries that are no longer listed.
        name: the worker's name, if it gave one.
        kind: the error's class.
        count: how often.
        detail: the last reason.
        last_rejected_s: when that was, on the server clock.
    """

    address: str
    name: str
    kind: str
    count: int = 0
    detail: str = ""
    last_rejected_s: float = 0.0


class RejectionTable:
    """Refusals by address, name and kind.

    Callers choose their names, so only the latest `MAX_ENTRIES` are listed. Older ones are summed by kind, so that the
    totals stay right.
    """

    def __init__(self) -> None:
        self._listed: dict[tuple[str, str, str], Rejection] = {}  # oldest first
        self._others: dict[str, Rejection] = {}

    def record(self, address: str, name: str, error: LoscarError, now: float) -> bool:
        """Count a refusal; returns whether it makes a new entry."""
        key = address, _line(name, MAX_NAME_LENGTH), type(error).__name__
        entry = self._listed.pop(key, None)
        first = entry is None
        if entry is None:
            entry = Rejection(*key)
        self._listed[key] = entry
        self._add(entry, 1, _line(str(error), MAX_DETAIL_LENGTH), now)
        if len(self._listed) > MAX_ENTRIES:
            oldest = self._listed.pop(next(iter(self._listed)))
            others = self._others.setdefault(oldest.kind, Rejection("", "", oldest.kind))
            self._add(others, oldest.count, oldest.detail, oldest.last_rejected_s)
        return first

    def entries(self) -> list[Rejection]:
        """The listed ones, latest first, then the sums over the others."""
        return [*reversed(self._listed.values()), *self._others.values()]

    def status(self, now: float) -> list[RejectionStatus]:
        """The entries as the run's status shows them; `now` is on the server clock."""
        return [
            RejectionStatus(
                address=r.address,
                name=r.name,
                kind=r.kind,
                count=r.count,
                detail=r.detail,
                ago_s=now - r.last_rejected_s,
            )
            for r in self.entries()
        ]

    def count_by_kind(self) -> dict[str, int]:
        """The number of refusals for each kind of error."""
        totals: dict[str, int] = {}
        for entry in self.entries():
            totals[entry.kind] = totals.get(entry.kind, 0) + entry.count
        return totals

    @staticmethod
    def _add(entry: Rejection, count: int, detail: str, at_s: float) -> None:
        entry.count += count
        entry.detail = detail
        entry.last_rejected_s = at_s


def _line(text: str, limit: int) -> str:
    return "".join(c if c.isprintable() else "?" for c in text[:limit])
