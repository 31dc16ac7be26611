"""The inclusion table, which records each member's last contribution that is part of the global model.

After a connection breaks, a worker consults the table to decide whether its contribution in flight was applied or must
be sent again (R2).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from loscar_core.protocol.identity import INCARNATION_BYTES, worker_id_of

MAX_SLOTS = 1 << 20
"""Largest roster that is accepted."""
MIN_INCLUSION_TABLE_CAPACITY = 1024
"""Smallest limit of the inclusion table; the limit is twice the number of slots if that is more. Members that have been
absent longest are forgotten first."""
EVICTED_INCARNATION = bytes(INCARNATION_BYTES)
"""Not a member: its entry has the last round of all forgotten members."""


@dataclass(frozen=True, slots=True)
class InclusionEntry:
    """A member's entry in the inclusion table: its last contribution that is in.

    Attributes:
        round: the round that it was made to; if it was made aside, the last one before the run took it in.
        buckets: bitmap of its parts.
        async_round: if it was made aside, its round there; otherwise 0.
    """

    round: int = 0
    buckets: int = 0
    async_round: int = 0

    @property
    def sort_key(self) -> tuple[int, int]:
        """Larger for later contributions of the same worker."""
        return self.round, self.async_round


class InclusionTable:
    """For each incarnation: the last round that it was included in, and which parts.

    Rounds are recorded as the bitmaps of their answers and folded into entries when the table is read. So recording a
    round costs the same for 4 and for 400 members.
    """

    def __init__(self, entries: Mapping[bytes, InclusionEntry] | None = None) -> None:
        self._entries: dict[bytes, InclusionEntry] = dict(entries or {})
        self._pending: list[tuple[int, tuple[bytes, ...], Sequence[bytes | None]]] = []

    def record_round(self, round_: int, bitmaps: Sequence[bytes], roster: Sequence[bytes | None]) -> None:
        """Note a committed round.

        Args:
            round_: the round's number.
            bitmaps: for each part the members in its sum; bit s (least significant first) stands for slot s.
            roster: the incarnation in each slot in that round (R8). Kept by reference: replace the list, do not change
                it, when a slot changes hands.
        """
        same = tuple(bitmaps)
        if self._pending and self._pending[-1][1] == same and self._pending[-1][2] is roster:
            self._pending.pop()  # the same members: their entries would be replaced
        self._pending.append((round_, same, roster))
        if len(self._pending) >= 32:
            self._fold()

    def _fold(self) -> None:
        for round_, bitmaps, roster in self._pending:
            masks: dict[int, int] = {}
            for part, bitmap in enumerate(bitmaps):
                for slot in decode_bitmap(bitmap):
                    masks[slot] = masks.get(slot, 0) | (1 << part)
            shared = {mask: InclusionEntry(round_, mask) for mask in set(masks.values())}
            for slot, mask in masks.items():
                incarnation = roster[slot] if slot < len(roster) else None
                if incarnation is not None:
                    # Re-inserted at the end, so that the first entries are the longest absent.
                    self._entries.pop(incarnation, None)
                    self._entries[incarnation] = shared[mask]
        most = max(MIN_INCLUSION_TABLE_CAPACITY, 2 * len(self._pending[-1][2])) if self._pending else len(self._entries)
        self._pending.clear()
        if len(self._entries) > most:
            last = self._entries.pop(EVICTED_INCARNATION, InclusionEntry()).round
            while len(self._entries) >= most:
                last = max(last, self._entries.pop(next(iter(self._entries))).round)
            self._entries = {EVICTED_INCARNATION: InclusionEntry(last), **self._entries}

    def record_async(self, entries: Mapping[bytes, InclusionEntry]) -> None:
        """Note contributions that were made aside, and are in although no bitmap says so."""
        if entries:
            self._fold()
        for incarnation, entry in entries.items():
            self._entries.pop(incarnation, None)
            self._entries[incarnation] = entry

    def entry_for(self, incarnation: bytes) -> InclusionEntry:
        """A member's entry; round 0 when it was never included."""
        self._fold()
        return self._entries.get(incarnation, InclusionEntry())

    def entries_for_worker(self, incarnation: bytes) -> dict[bytes, InclusionEntry]:
        """The entries of a member's worker, by whichever of its incarnations."""
        self._fold()
        worker = worker_id_of(incarnation)
        return {i: entry for i, entry in self._entries.items() if worker_id_of(i) == worker}

    def latest_for_worker(self, incarnation: bytes) -> InclusionEntry:
        """The latest of these."""
        return max(
            self.entries_for_worker(incarnation).values(), key=lambda entry: entry.sort_key, default=InclusionEntry()
        )

    def knows_outcome(self, incarnation: bytes, round_: int) -> bool:
        """Whether the table can say if a member's contribution to a round is in: not if the member may be forgotten."""
        self._fold()
        return incarnation in self._entries or round_ > self.entry_for(EVICTED_INCARNATION).round

    def workers_last_included_in(self, round_: int) -> dict[bytes, bytes]:
        """The workers (see `worker_of`) whose last contribution was made to this round, and their incarnations."""
        self._fold()
        return {
            worker_id_of(i): i for i, entry in self._entries.items() if entry.round == round_ and not entry.async_round
        }

    def latest_by_worker(self) -> dict[bytes, InclusionEntry]:
        """Return the latest entry of each worker (see `worker_of`), whichever of its processes made it."""
        self._fold()
        by_age = sorted(self._entries.items(), key=lambda item: item[1].sort_key)
        return {worker_id_of(incarnation): entry for incarnation, entry in by_age if incarnation != EVICTED_INCARNATION}

    def entries(self) -> dict[bytes, InclusionEntry]:
        """A copy of the whole table."""
        self._fold()
        return dict(self._entries)

    def copy(self) -> InclusionTable:
        return InclusionTable(self.entries())


def decode_bitmap(bitmap: bytes) -> list[int]:
    """Positions of the set bits; bit 0 is the least significant bit of the first byte."""
    digits = f"{int.from_bytes(bitmap, 'little'):b}"
    return [position for position, digit in enumerate(reversed(digits)) if digit == "1"]


def encode_bitmap(positions: Iterable[int], size: int) -> bytes:
    """⌈size/8⌉ bytes with the given bits set; the inverse of `bits`."""
    number = 0
    for position in positions:
        number |= 1 << position
    return number.to_bytes((size + 7) // 8, "little")
