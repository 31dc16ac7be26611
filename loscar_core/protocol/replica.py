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
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.inclusion import InclusionTable
from loscar_core.protocol.messages import SnapshotHeader
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, HistoryEntry, RoundHistory, RoundPlan
from loscar_core.selection.selectors import Indexer, Indices, SelectionKind, as_indices

Floats = NDArray[np.float32]


def slice_indexer(indexer: Indexer, positions: slice) -> Indexer:
    """The coordinates at these positions."""
    return (
        slice(indexer.start + positions.start, indexer.start + positions.stop)
        if isinstance(indexer, slice)
        else indexer[positions]
    )


def positions_within(indexer: Indexer, start: int, stop: int) -> slice:
    """The positions of a selection whose coordinates lie in [start, stop)."""
    if isinstance(indexer, slice):
        first, end = (min(max(at, indexer.start), indexer.stop) - indexer.start for at in (start, stop))
        return slice(first, end)
    return slice(*np.searchsorted(indexer, (start, stop)).tolist())


def state_checksum(vector: Floats, buffers: Floats) -> int:
    """CRC-32 of a whole state's bytes: the digest before the first round."""
    return crc32(as_bytes(buffers), crc32(as_bytes(vector)))


def read_only_view(values: Floats) -> Floats:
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
        buffers: the statistics, float32; empty when the model has none.
        position: rounds committed, and the term that closed the last of them.
        digest: see the module.
        term_history: which terms closed which rounds.
        inclusion: who is in.
        history: the last committed rounds.
        members: n of the last committed round.
        mutable_buffer_size: only the first so many statistics have ever changed; None if that is not known.
    """

    vector: Floats
    buffers: Floats
    position: Position = Position()
    digest: int = 0
    term_history: TermHistory = TermHistory()
    inclusion: InclusionTable = field(default_factory=InclusionTable)
    history: RoundHistory = field(default_factory=RoundHistory)
    members: int = 0
    mutable_buffer_size: int | None = None

    @classmethod
    def initial(cls, vector: Floats, buffers: Floats) -> Self:
        """The state before round 1; the arrays are kept, not copied."""
        return cls(vector, buffers, digest=state_checksum(vector, buffers), mutable_buffer_size=0)

    @classmethod
    def from_snapshot(cls, header: SnapshotHeader, vector: Floats, buffers: Floats) -> Self:
        """The state that an offer describes; the arrays are kept, not copied."""
        table = InclusionTable(header.inclusion)
        state = cls(vector, buffers, header.position, header.digest, header.term_history, table, members=header.members)
        for entry in header.recent_rounds:
            state.history.append(entry)
        return state

    def snapshot_header(self, config: RunConfig, elapsed_s: float, num_recent_rounds: int) -> SnapshotHeader:
        """The state without its arrays, with the `recent` last rounds."""
        inclusion, history = self.inclusion.entries(), self.history.last(num_recent_rounds)
        return SnapshotHeader(
            self.position, self.digest, self.term_history, inclusion, history, self.members, config, max(0.0, elapsed_s)
        )

    def copy(self, vector: Floats | None = None) -> Replica:
        """A copy that shares nothing. `vector` is a copy of the parameters, if the caller has one already."""
        other = Replica(
            self.vector.copy() if vector is None else vector,
            self.buffers.copy(),
            self.position,
            self.digest,
            self.term_history,
            self.inclusion.copy(),
            members=self.members,
            mutable_buffer_size=self.mutable_buffer_size,
        )
        for entry in self.history.last(HISTORY_ROUNDS):
            other.history.append(entry)
        return other

    def gather(self, plan: RoundPlan, indices: Indexer, start: int, stop: int) -> Floats:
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
        indices: Indexer,
        values: Floats,
        buffers: Floats | None,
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
            buffers: the new statistics, or None to keep them.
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
        if buffers is not None and buffers.size:
            self.buffers = buffers
        self.digest = digest
        self.position = Position(term, plan.round)
        self.term_history = self.term_history.with_commit(self.position)
        self.history.append(HistoryEntry(self.position, plan, digest))
        self.inclusion.record_round(plan.round, bitmaps, roster)
        self.members = members

    def digest_at(self, position: Position) -> int | None:
        """The digest at a position of this state's history, or None if that is not known."""
        return self.digest if position == self.position else self.history.digest_at(position)

    def has_reached(self, position: Position) -> bool:
        """Whether this state has been at a position, as far as numbers tell."""
        if position.round == 0:
            return self.position.round > 0 or self.position == position
        return position.round <= self.position.round and self.term_history.term_of(position.round) == position.term

    def descends_from(self, position: Position, digest: int) -> bool:
        """Whether this state is a point, or was at it. Where that is no longer remembered, only the term counts."""
        known = self.digest_at(position)
        if known is not None:
            return known == digest
        return position.round < self.position.round and self.term_history.term_of(position.round) == position.term

    def next_digest(self, plan: RoundPlan, indexer: Indexer, values: Floats, buffers: Floats | None) -> int:
        """The digest after a round that writes `values` to `where`."""
        digest = self.digest
        if plan.is_top_k:  # else the checksum of the selection covers them
            digest = crc32(as_bytes(as_indices(indexer).astype("<i8", copy=False)), digest)
        digest = crc32(as_bytes(values), digest)
        return digest if buffers is None else crc32(as_bytes(buffers), digest)

    def snapshot_values(self, indices: Indices | None, start: int, stop: int) -> Floats:
        """Values [start, stop) of (the vector on `indices`, or all of it) followed by the statistics."""
        size = self.vector.size if indices is None else indices.size
        pieces = []
        if start < size:
            end = min(stop, size)
            pieces.append(self.vector[start:end] if indices is None else self.vector.take(indices[start:end]))
        if stop > size:
            pieces.append(self.buffers[max(start, size) - size : stop - size])
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
