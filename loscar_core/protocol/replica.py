"""One copy of the run's state: the consensus on the server, the anchor in every worker.

Both sides commit rounds with the same float32 operations in the same order, so the copies are equal bit for bit. A
chain of digests proves it in O(K) per round: digest_r continues digest_{r−1} with the bytes of c[S_r] after the round
and of the statistics. If S_r does not follow from a seed, its bytes come first.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.checksum import crc32
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import InclusionTable, Lineage, Position
from loscar_core.protocol.messages import StateOffer
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, History, HistoryEntry, RoundPlan
from loscar_core.selection.selectors import Indices, SelectionKind, Where, as_indices

Floats = NDArray[np.float32]


def part_of(where: Where, here: slice) -> Where:
    """The coordinates at these positions."""
    return slice(where.start + here.start, where.start + here.stop) if isinstance(where, slice) else where[here]


def positions_within(where: Where, start: int, stop: int) -> slice:
    """The positions of a selection whose coordinates lie in [start, stop)."""
    if isinstance(where, slice):
        first, end = (min(max(at, where.start), where.stop) - where.start for at in (start, stop))
        return slice(first, end)
    return slice(*np.searchsorted(where, (start, stop)).tolist())


def checksum_of(vector: Floats, statistics: Floats) -> int:
    """CRC-32 of a whole state's bytes: the digest before the first round."""
    return crc32(as_bytes(statistics), crc32(as_bytes(vector)))


def lent(values: Floats) -> Floats:
    """A view that cannot be written to, for others: the owner will read the array again."""
    view = values.view()
    view.flags.writeable = False
    return view


def as_bytes(values: NDArray[Any]) -> memoryview:
    """An array's memory; of a copy where it is not contiguous."""
    # A view of no elements cannot be cast.
    return np.ascontiguousarray(values).data.cast("B") if values.size else memoryview(b"")


@dataclass
class Replica:
    """The state (position, lineage, c, inclusion table) with its digest.

    Attributes:
        vector: the parameters, d float32.
        statistics: the statistics, float32; empty when the model has none.
        position: rounds committed, and the term that closed the last of them.
        digest: see the module.
        lineage: which terms closed which rounds.
        inclusion: who is in.
        history: the last committed rounds.
        members: n of the last committed round.
        changing: only the first so many statistics have ever changed; None if that is not known.
    """

    vector: Floats
    statistics: Floats
    position: Position = Position()
    digest: int = 0
    lineage: Lineage = Lineage()
    inclusion: InclusionTable = field(default_factory=InclusionTable)
    history: History = field(default_factory=History)
    members: int = 0
    changing: int | None = None

    @classmethod
    def initial(cls, vector: Floats, statistics: Floats) -> Self:
        """The state before round 1; the arrays are kept, not copied."""
        return cls(vector, statistics, digest=checksum_of(vector, statistics), changing=0)

    @classmethod
    def offered(cls, offer: StateOffer, vector: Floats, statistics: Floats) -> Self:
        """The state that an offer describes; the arrays are kept, not copied."""
        table = InclusionTable(offer.inclusion)
        state = cls(vector, statistics, offer.position, offer.digest, offer.lineage, table, members=offer.members)
        for entry in offer.recent:
            state.history.append(entry)
        return state

    def offer(self, config: RunConfig, elapsed_s: float, recent: int) -> StateOffer:
        """The state without its arrays, with the `recent` last rounds."""
        inclusion, history = self.inclusion.entries(), self.history.last(recent)
        return StateOffer(
            self.position, self.digest, self.lineage, inclusion, history, self.members, config, max(0.0, elapsed_s)
        )

    def copy(self, vector: Floats | None = None) -> Replica:
        """A copy that shares nothing. `vector` is a copy of the parameters, if the caller has one already."""
        other = Replica(
            self.vector.copy() if vector is None else vector,
            self.statistics.copy(),
            self.position,
            self.digest,
            self.lineage,
            self.inclusion.copy(),
            members=self.members,
            changing=self.changing,
        )
        for entry in self.history.last(HISTORY_ROUNDS):
            other.history.append(entry)
        return other

    def gather(self, plan: RoundPlan, indices: Where, start: int, stop: int) -> Floats:
        """The vector's values at positions [start, stop) of a selection."""
        if isinstance(indices, slice):
            return self.vector[indices][start:stop]
        if plan.selection is SelectionKind.ALL:
            return self.vector[start:stop]
        return self.vector.take(indices[start:stop])

    def commit(
        self,
        term: int,
        plan: RoundPlan,
        indices: Where,
        values: Floats,
        statistics: Floats | None,
        digest: int,
        bitmaps: Sequence[bytes],
        roster: Sequence[bytes | None],
        members: int,
    ) -> None:
        """Take over a whole round (R1).

        Args:
            term: of the server that closed it.
            plan: its plan; `plan.round` must follow `position.round`.
            indices: its selection, K int64 or a range of coordinates (ignored for a dense round).
            values: the vector's new values on the selection, K float32.
            statistics: the new statistics, or None to keep them.
            digest: from `next_digest`.
            bitmaps: per part, the slots in its sum.
            roster: the incarnation in each slot.
            members: n.
        """
        if plan.round != self.position.round + 1:
            raise AssertionError(f"round {plan.round} committed on top of {self.position}")
        if plan.selection is SelectionKind.ALL:
            self.vector[:] = values
        else:
            self.vector[indices] = values
        if statistics is not None and statistics.size:
            self.statistics = statistics
        self.digest = digest
        self.position = Position(term, plan.round)
        self.lineage = self.lineage.closed(self.position)
        self.history.append(HistoryEntry(self.position, plan, digest))
        self.inclusion.record(plan.round, bitmaps, roster)
        self.members = members

    def digest_at(self, position: Position) -> int | None:
        """The digest at a position of this state's history, or None if that is not known."""
        return self.digest if position == self.position else self.history.digest_at(position)

    def has_passed(self, position: Position) -> bool:
        """Whether this state has been at a position, as far as numbers tell."""
        if position.round == 0:
            return self.position.round > 0 or self.position == position
        return position.round <= self.position.round and self.lineage.term_of(position.round) == position.term

    def goes_on_from(self, position: Position, digest: int) -> bool:
        """Whether this state is a point, or was at it. Where that is no longer remembered, only the term counts."""
        known = self.digest_at(position)
        if known is not None:
            return known == digest
        return position.round < self.position.round and self.lineage.term_of(position.round) == position.term

    def next_digest(self, plan: RoundPlan, where: Where, values: Floats, statistics: Floats | None) -> int:
        """The digest after a round that writes `values` to `where`."""
        digest = self.digest
        if plan.explicit:  # else the checksum of the selection covers them
            digest = crc32(as_bytes(as_indices(where).astype("<i8", copy=False)), digest)
        digest = crc32(as_bytes(values), digest)
        return digest if statistics is None else crc32(as_bytes(statistics), digest)

    def slice_by_value(self, indices: Indices | None, start: int, stop: int) -> Floats:
        """Values [start, stop) of (the vector on `indices`, or all of it) followed by the statistics."""
        size = self.vector.size if indices is None else indices.size
        pieces = []
        if start < size:
            end = min(stop, size)
            pieces.append(self.vector[start:end] if indices is None else self.vector.take(indices[start:end]))
        if stop > size:
            pieces.append(self.statistics[max(start, size) - size : stop - size])
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
