"""Counts rejected calls and streams for the run's status, in bounded memory."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import LoscarError
from loscar_core.server.status import RejectionStatus
from loscar_proto.convert.fields import sanitize_text

MAX_ENTRIES = 256
MAX_NAME_LENGTH = 200
MAX_DETAIL_LENGTH = 300


@dataclass(slots=True)
class Rejection:
    """The rejections of one client with one class of error.

    Attributes:
        address: Host of the client; empty in an entry that sums up evicted entries.
        name: Name of the worker, if it sent one.
        kind: Name of the error class.
        detail: Message of the latest error.
        last_rejected_s: Time of the latest rejection on the server's clock.
    """

    address: str
    name: str
    kind: str
    count: int = 0
    detail: str = ""
    last_rejected_s: float = 0.0


class RejectionTable:
    """Rejection counts by host, worker name and error class.

    Clients choose their own names, so only the `MAX_ENTRIES` most recent entries are kept. Evicted entries are summed
    by error class, which keeps the totals correct.
    """

    def __init__(self) -> None:
        self._recent: dict[tuple[str, str, str], Rejection] = {}  # Ordered from oldest to newest.
        self._evicted_by_kind: dict[str, Rejection] = {}

    def record(self, address: str, name: str, error: LoscarError, now: float) -> bool:
        """Count a rejection, and return whether it created a new entry."""
        key = address, sanitize_text(name, MAX_NAME_LENGTH), type(error).__name__
        entry = self._recent.pop(key, None)
        is_new = entry is None
        if entry is None:
            entry = Rejection(*key)
        self._recent[key] = entry
        self._add(entry, 1, sanitize_text(str(error), MAX_DETAIL_LENGTH), now)
        if len(self._recent) > MAX_ENTRIES:
            oldest = self._recent.pop(next(iter(self._recent)))
            total = self._evicted_by_kind.setdefault(oldest.kind, Rejection("", "", oldest.kind))
            self._add(total, oldest.count, oldest.detail, oldest.last_rejected_s)
        return is_new

    def entries(self) -> list[Rejection]:
        """Return the recent entries, newest first, followed by the sums of evicted entries."""
        return [*reversed(self._recent.values()), *self._evicted_by_kind.values()]

    def status(self, now: float) -> list[RejectionStatus]:
        """Return the entries as they appear in the run's status, with ages relative to the server time `now`."""
        return [
            RejectionStatus(
                address=entry.address,
                name=entry.name,
                kind=entry.kind,
                count=entry.count,
                detail=entry.detail,
                ago_s=now - entry.last_rejected_s,
            )
            for entry in self.entries()
        ]

    def count_by_kind(self) -> dict[str, int]:
        """Return the number of rejections for each error class."""
        totals: dict[str, int] = {}
        for entry in self.entries():
            totals[entry.kind] = totals.get(entry.kind, 0) + entry.count
        return totals

    @staticmethod
    def _add(entry: Rejection, count: int, detail: str, at_s: float) -> None:
        entry.count += count
        entry.detail = detail
        entry.last_rejected_s = at_s
