"""The inclusion table, which records each member's last contribution that is part of the global model.

After a connection breaks, a worker consults the table to decide whether its contribution in flight was applied or must
be sent again (rule R2 in proto/SPEC.md).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

INCARNATION_ID_BYTES = 16
"""Length of an incarnation, which is the ID of one worker process. A restarted worker has a new one."""
MAX_SLOTS = 1 << 20
"""Maximum number of slots in a roster."""
MIN_INCLUSION_TABLE_CAPACITY = 1024
"""The table holds this many entries, or twice the number of slots if that is more. The oldest are evicted first."""
EVICTED_ENTRIES_KEY = bytes(INCARNATION_ID_BYTES)
"""Key of a special entry that holds the latest round of any evicted entry."""


@dataclass(frozen=True, slots=True)
class InclusionEntry:
    """A member's last contribution that is part of the global model.

    Attributes:
        round: Round of the contribution. For a straggler's update, the last round committed before it was applied.
        buckets: Bitmap of the contribution's buckets that were included.
        async_round: For a straggler's update, the number of its asynchronous round; otherwise 0.
    """

    round: int = 0
    buckets: int = 0
    async_round: int = 0

    @property
    def sort_key(self) -> tuple[int, int]:
        """Key that orders the entries of one worker from its earliest to its latest contribution."""
        return self.round, self.async_round


class _PendingRound(NamedTuple):
    round: int
    bitmaps: tuple[bytes, ...]
    roster: Sequence[bytes | None]


class InclusionTable:
    """Maps each incarnation to its last contribution that is part of the global model.

    Rounds are recorded as bitmaps and converted to entries lazily, so recording a round takes the same time for any
    number of members.
    """

    def __init__(self, entries: Mapping[bytes, InclusionEntry] | None = None) -> None:
        self._entries: dict[bytes, InclusionEntry] = dict(entries or {})
        self._pending: list[_PendingRound] = []

    def record_round(self, round_: int, bitmaps: Sequence[bytes], roster: Sequence[bytes | None]) -> None:
        """Record which workers' updates a committed round averaged.

        Args:
            bitmaps: One bitmap per bucket; bit i is set if slot i contributed.
            roster: The incarnation in each slot during that round. It is not copied, so the caller must replace the
                list, not modify it, when a slot is reassigned.
        """
        frozen_bitmaps = tuple(bitmaps)
        if self._pending and self._pending[-1].bitmaps == frozen_bitmaps and self._pending[-1].roster is roster:
            self._pending.pop()  # This round overwrites all entries of the previous one.
        self._pending.append(_PendingRound(round_, frozen_bitmaps, roster))
        if len(self._pending) >= 32:
            self._apply_pending()

    def _apply_pending(self) -> None:
        """Convert the recorded bitmaps into entries, and evict the oldest entries if the table is over capacity."""
        if not self._pending:
            return

        # A round lists the workers of each bucket, whereas the table lists the buckets of each worker.
        for round_, bitmaps, roster in self._pending:
            masks: dict[int, int] = {}
            for bucket, bitmap in enumerate(bitmaps):
                for slot in decode_bitmap(bitmap):
                    masks[slot] = masks.get(slot, 0) | (1 << bucket)
            entry_by_mask = {mask: InclusionEntry(round_, mask) for mask in set(masks.values())}
            for slot, mask in masks.items():
                incarnation = roster[slot] if slot < len(roster) else None
                if incarnation is not None:
                    # Reinsert the entry, so that the dict stays ordered from oldest to newest.
                    self._entries.pop(incarnation, None)
                    self._entries[incarnation] = entry_by_mask[mask]

        # A special entry keeps the newest evicted round. Up to that round, a missing entry proves nothing.
        capacity = max(MIN_INCLUSION_TABLE_CAPACITY, 2 * len(self._pending[-1].roster))
        self._pending.clear()
        if len(self._entries) > capacity:
            evicted_round = self._entries.pop(EVICTED_ENTRIES_KEY, InclusionEntry()).round
            while len(self._entries) >= capacity:
                evicted_round = max(evicted_round, self._entries.pop(next(iter(self._entries))).round)
            self._entries = {EVICTED_ENTRIES_KEY: InclusionEntry(evicted_round), **self._entries}

    def record_async(self, entries: Mapping[bytes, InclusionEntry]) -> None:
        """Record stragglers' asynchronous updates, by incarnation. They are applied outside the regular rounds."""
        if entries:
            self._apply_pending()
        for incarnation, entry in entries.items():
            self._entries.pop(incarnation, None)
            self._entries[incarnation] = entry

    def entry_for(self, incarnation: bytes) -> InclusionEntry:
        """Return the entry of `incarnation`, or an entry with round 0 if unknown."""
        self._apply_pending()
        return self._entries.get(incarnation, InclusionEntry())

    def knows_if_included(self, incarnation: bytes, round_: int) -> bool:
        """Return whether the table can tell if `round_` averaged an update of the worker process `incarnation`.

        It cannot if the entry of that process may have been evicted.
        """
        self._apply_pending()
        return incarnation in self._entries or round_ > self.entry_for(EVICTED_ENTRIES_KEY).round

    def worker_entries(self) -> dict[bytes, InclusionEntry]:
        """Return a copy of the workers' entries, by incarnation, without the special entry for evicted workers."""
        entries = self.entries()
        entries.pop(EVICTED_ENTRIES_KEY, None)
        return entries

    def entries(self) -> dict[bytes, InclusionEntry]:
        """Return a copy of all entries, by incarnation."""
        self._apply_pending()
        return dict(self._entries)

    def copy(self) -> InclusionTable:
        return InclusionTable(self.entries())


def decode_bitmap(bitmap: bytes) -> list[int]:
    """Return the positions of the set bits, ascending. Bit 0 is the least significant bit of the first byte."""
    digits = f"{int.from_bytes(bitmap, 'little'):b}"
    return [position for position, digit in enumerate(reversed(digits)) if digit == "1"]


def encode_bitmap(positions: Iterable[int], size: int) -> bytes:
    """Return a bitmap of ⌈size/8⌉ bytes in which the given bits are set. This is the inverse of `decode_bitmap`."""
    number = 0
    for position in positions:
        number |= 1 << position
    return number.to_bytes((size + 7) // 8, "little")
