"""Positions, lineages and the inclusion table: with them two copies of a run's state can be compared.

A *position* (term, round) says how far a state has come. Every server process opens a new term (R4), so two servers
that both close round 12 differ. A *lineage* lists which term closed which rounds; it gives the last round that two
states share. The *inclusion table* has for each member the last round that contains its contribution, and which parts
of it. It decides whether a contribution in flight is in (R2).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedMessageError

INCARNATION_BYTES = 16
MAX_SLOTS = 1 << 20
"""Largest roster that is accepted."""
MIN_INCLUSION_TABLE_CAPACITY = 1024
"""Smallest limit of the inclusion table; the limit is twice the number of slots if that is more. Members that have been
absent longest are forgotten first."""
EVICTED_INCARNATION = bytes(INCARNATION_BYTES)
"""Not a member: its entry has the last round of all forgotten members."""
OWNED_INCARNATION_PREFIX = b"\xf0OWN"
"""Prefix of incarnations that only the worker with the right secret can use (R10)."""


def make_incarnation(secret: bytes, nonce: bytes) -> bytes:
    """A new incarnation of the worker with this secret.

    All members know all incarnations. Only the secret proves who owns one, also to a server that lost its state. All
    incarnations from one saved state belong to the same worker, see `worker_of`.

    Args:
        nonce: 4 random bytes, or 16 without a secret.
    """
    return OWNED_INCARNATION_PREFIX + hashlib.sha256(secret).digest()[:8] + nonce[:4] if secret else nonce


def worker_id_of(incarnation: bytes) -> bytes:
    """The part that all incarnations of one worker share."""
    return incarnation[:-4] if incarnation.startswith(OWNED_INCARNATION_PREFIX) else incarnation


def owns_incarnation(secret: bytes, incarnation: bytes) -> bool:
    """Whether the incarnation was made with this secret."""
    return incarnation.startswith(OWNED_INCARNATION_PREFIX) and incarnation == make_incarnation(
        secret, incarnation[-4:]
    )


def require_owner(secret: bytes, incarnation: bytes) -> None:
    """Raises MalformedMessageError if an incarnation needs a secret and this is not it."""
    if incarnation.startswith(OWNED_INCARNATION_PREFIX) and not owns_incarnation(secret, incarnation):
        raise MalformedMessageError("an incarnation that is another worker's")


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """How far a state has come: `round` rounds are committed, the last of them by server term `term`.

    Ordered by term first. (0, 0) is a worker that has never joined.
    """

    term: int = 0
    round: int = 0

    def __str__(self) -> str:
        return f"{self.term}:{self.round}"


def parse_position(text: str) -> Position:
    """`TERM:ROUND`. Raises ConfigError for anything else."""
    term, _, round_ = text.partition(":")
    if not (term.isdecimal() and round_.isdecimal()):
        raise ConfigError(f"{text!r} is not a position: write it as the server's log does, such as 2:1543")
    return Position(int(term), int(round_))


@dataclass(frozen=True, slots=True)
class TermHistory:
    """Which term closed which rounds: pairs (term, first round that it closed), both strictly growing.

    Terms that closed no round leave no entry.
    """

    term_starts: tuple[tuple[int, int], ...] = ()

    def __post_init__(self) -> None:
        for (e0, r0), (e1, r1) in zip(self.term_starts, self.term_starts[1:], strict=False):
            if e1 <= e0 or r1 <= r0:
                raise MalformedMessageError(f"lineage {self.term_starts} does not grow")

    def with_commit(self, position: Position) -> TermHistory:
        """The lineage after a round was committed at `position`."""
        if self.term_starts and self.term_starts[-1][0] == position.term:
            return self
        return TermHistory((*self.term_starts, (position.term, position.round)))

    def term_of(self, round_: int) -> int:
        """The term that closed a round; 0 for rounds before the first."""
        term = 0
        for e, first in self.term_starts:
            if first > round_:
                break
            term = e
        return term

    def truncated(self, round_: int) -> TermHistory:
        """The lineage of the same history at an earlier round."""
        return TermHistory(tuple(span for span in self.term_starts if span[1] <= round_))

    def last_common_round(self, round_: int, other: TermHistory, other_round: int) -> int:
        """The last round that is in both histories, which are at `round_` and `other_round`."""
        limit = min(round_, other_round)
        for first in sorted({f for _, f in (*self.term_starts, *other.term_starts)}):
            if first > limit:
                break
            if self.term_of(first) != other.term_of(first):
                return first - 1
        return limit


TERM_CONFIRMATION_S = 120.0
"""Run time after which a term is final. Before, all its rounds may be given up for another state of the run, and
workers can undo them."""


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
