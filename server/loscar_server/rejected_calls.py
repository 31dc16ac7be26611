"""Counts rejected calls and streams for the run's status, in bounded memory."""

from __future__ import annotations

from dataclasses import replace

from loscar_core.errors import LoscarError
from loscar_core.server.status import RejectionStatus
from loscar_proto.convert.fields import sanitize_text

MAX_ENTRIES = 256
MAX_NAME_LENGTH = 200
MAX_DETAIL_LENGTH = 300


_Entry = tuple[RejectionStatus, float]
"""The rejections of one client with one class of error, and the time of the latest on the server's clock."""


class RejectionTable:
    """Rejection counts by host, worker name and error class.

    Clients choose their own names, so only the `MAX_ENTRIES` most recent entries are kept. Evicted entries are summed
    by error class, which keeps the totals correct.
    """

    def __init__(self) -> None:
        self._recent: dict[tuple[str, str, str], _Entry] = {}  # Ordered from oldest to newest.
        self._evicted_by_kind: dict[str, _Entry] = {}

    def record(self, address: str, name: str, error: LoscarError, now: float) -> bool:
        """Count a rejection, and return whether it created a new entry."""
        name = sanitize_text(name, MAX_NAME_LENGTH)
        kind = type(error).__name__
        count = 1 + _count(self._recent.pop((address, name, kind), None))
        detail = sanitize_text(str(error), MAX_DETAIL_LENGTH)
        rejection = RejectionStatus(address=address, name=name, kind=kind, count=count, detail=detail)
        self._recent[address, name, kind] = rejection, now
        if len(self._recent) > MAX_ENTRIES:
            oldest, rejected_s = self._recent.pop(next(iter(self._recent)))
            total = oldest.count + _count(self._evicted_by_kind.get(oldest.kind))
            self._evicted_by_kind[oldest.kind] = replace(oldest, address="", name="", count=total), rejected_s
        return count == 1

    def status(self, now: float) -> list[RejectionStatus]:
        """Return the recent entries, newest first, and the sums of evicted entries, with their ages at `now`."""
        entries = [*reversed(self._recent.values()), *self._evicted_by_kind.values()]
        return [replace(rejection, ago_s=now - rejected_s) for rejection, rejected_s in entries]


def _count(entry: _Entry | None) -> int:
    return 0 if entry is None else entry[0].count
