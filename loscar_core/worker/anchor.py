"""The anchor: a worker's copy of the consensus, and whether it is still equal to it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from enum import Enum

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.checksum import crc32
from loscar_core.errors import ReplicaDivergedError
from loscar_core.protocol.history import Position
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.inclusion import InclusionTable
from loscar_core.protocol.messages import Commit
from loscar_core.protocol.replica import Floats, Replica, as_bytes, positions_within, slice_indexer, state_checksum
from loscar_core.selection.selectors import Indexer, SelectionKind, as_indices
from loscar_core.worker.catch_up import IncomingSnapshot
from loscar_core.worker.roster import EMPTY_ROSTER, Roster
from loscar_core.worker.round import WorkerRound

CHECKSUM_BLOCK_SIZE = 1 << 20
"""Values that are copied at a time to compute the checksum of the previous state."""


class AnchorStatus(Enum):
    """Whether the anchor counts as equal to the consensus."""

    RECEIVING = "arriving"
    """It has given way to the run's first state that this worker receives, of which some values are missing."""
    IN_SYNC = "sound"
    RESYNCING = "refreshing"
    """After a round its digest differed from the server's. A whole state is on its way, or has to come with the next
    stream."""
    UNVERIFIED = "doubted"
    """That state has arrived, but no round has confirmed it yet. If the next digest differs too, the worker fails."""


@dataclass
class Anchor(Replica):
    """The consensus as of the last round that this worker has committed.

    Attributes:
        status: see `AnchorStatus`.
        roster: see there.
        local_slots: the slots of this worker, under any of its incarnations.
        previous_values: coordinates, and their values and statistics before the last round; None if they are not kept, as
            after a dense round, where they would be a second copy of the model.
    """

    status: AnchorStatus = AnchorStatus.IN_SYNC
    roster: Roster = EMPTY_ROSTER
    local_slots: tuple[int, ...] = ()
    previous_values: tuple[Indexer, Floats, Floats] | None = None
    _checksums: tuple[Position, int, tuple[int, int | None]] | None = field(default=None, repr=False)

    @classmethod
    def from_replica(cls, replica: Replica) -> Anchor:
        """Make an anchor of a state; its arrays and tables are kept, not copied."""
        return cls(**{each.name: getattr(replica, each.name) for each in fields(Replica)})

    @property
    def reported_digest(self) -> int:
        """The digest to tell a server. After a divergence a wrong one, so that the server sends a whole state."""
        return (
            self.digest ^ 0xFFFFFFFF if self.status in (AnchorStatus.RECEIVING, AnchorStatus.RESYNCING) else self.digest
        )

    def checksums(self) -> tuple[int, int | None]:
        """`state_checksum` this state, and of the state before the last round if that is known.

        Takes d operations, once per state. While there is no stream, any thread may call it.
        """
        if self._checksums is None or self._checksums[:2] != (self.position, self.digest):
            self._checksums = self.position, self.digest, self._compute_checksums()
        return self._checksums[2]

    def _compute_checksums(self) -> tuple[int, int | None]:
        if self.position.round == 0:
            return self.reported_digest, None
        now = state_checksum(self.vector, self.buffers)
        if self.previous_values is None:
            return now, None
        where, values, statistics = self.previous_values
        before = 0
        for start in range(0, self.vector.size, CHECKSUM_BLOCK_SIZE):
            piece = self.vector[start : start + CHECKSUM_BLOCK_SIZE].copy()
            here = positions_within(where, start, start + piece.size)
            piece[as_indices(slice_indexer(where, here)) - start] = values[here]
            before = crc32(as_bytes(piece), before)
        return now, crc32(as_bytes(statistics), before)

    # --- whose slots these are (R8) -------------------------------------------------------------------------

    def set_roster(self, roster: Roster, incarnation: bytes) -> None:
        """Set the incarnation in each slot, and so this worker's slots."""
        self.roster, self.local_slots = roster, roster.slots_by_worker.get(worker_id_of(incarnation), ())

    def included_bucket_mask(self, included: Sequence[bytes]) -> int:
        """Bitmap of the parts of a round that hold this worker's contribution.

        Args:
            included: per part, the slots in its sum.
        """
        mask = 0
        for slot in self.local_slots:
            byte, bit = divmod(slot, 8)
            for index, bitmap in enumerate(included):
                if byte < len(bitmap) and bitmap[byte] >> bit & 1:
                    mask |= 1 << index
        return mask

    # --- following the consensus ----------------------------------------------------------------------------

    def apply_round(
        self, term: int, current: WorkerRound, commit: Commit, array_pool: ArrayPool
    ) -> tuple[Floats, Floats] | None:
        """Apply a whole committed round (R1).

        Args:
            term: the server's term.
            current: the round, with its complete answer; its Δ̂ is overwritten.
            array_pool: provides the memory.

        Returns:
            The vector's values on the round's coordinates before and after it, K float32 each. None if the digest
            differs from the server's: then the anchor stays unchanged, and is not trusted any more.

        Raises:
            ReplicaDivergedError: that happened twice in a row.
        """
        plan, where, after = current.plan, current.indexer, current.delta
        before = self.gather(plan, where, 0, after.size)
        np.add(before, after, out=after)
        statistics = current.updated_buffers(self.buffers)
        digest = self.next_digest(plan, where, after, statistics)
        if digest != commit.digest:
            if self.status is AnchorStatus.UNVERIFIED:
                raise ReplicaDivergedError(
                    f"the replica left the digest chain again at round {commit.round}: "
                    f"{digest:08x} where the server has {commit.digest:08x}"
                )
            self.status = AnchorStatus.RESYNCING
            return None
        self.status = AnchorStatus.IN_SYNC
        self.previous_values = None  # first, since its memory is taken again
        if isinstance(where, slice):  # `before` is a view, and its values are about to be overwritten
            kept = array_pool.allocate(before.size)
            kept[:] = before
            before = kept
        self.previous_values = None if plan.selection is SelectionKind.ALL else (where, before, self.buffers)
        aside = plan.kind.is_async  # then the commit tells of this round, and otherwise of what came before it
        self.inclusion.record_async({} if aside else commit.async_applied)
        self.commit(term, plan, where, after, statistics, digest, current.included, self.roster, commit.members)
        self.inclusion.record_async(commit.async_applied if aside else {})
        return before, after

    def begin_receiving(self, vector: Floats) -> None:
        """Give way to a state whose values are arriving in this vector; the old values are not needed."""
        self.vector, self.status, self._checksums = vector, AnchorStatus.RECEIVING, None

    def apply_snapshot(self, snapshot: IncomingSnapshot) -> tuple[Floats, Floats]:
        """Apply a state that has arrived by value.

        Returns:
            The vector's values on the state's coordinates before and after, float32; empty if nothing was missing.
        """
        told, indices = snapshot.catch_up, snapshot.indices
        if self.status is AnchorStatus.RESYNCING and (indices is None or told.digest == self.reported_digest):
            self.status = AnchorStatus.UNVERIFIED
        size = self.vector.size if indices is None else indices.size
        after = snapshot.values[:size]
        if snapshot.values.size == 0:
            before = after
        elif indices is not None:
            before = self.vector.take(indices)
            self.vector[indices] = after
        elif snapshot.previous_vectors is None:  # they have arrived in the vector itself
            before, self.status = self.vector, AnchorStatus.IN_SYNC
        else:
            _, before = snapshot.previous_vectors
            self.vector[:] = after  # copied: later rounds may change the vector before the model has these values
        if snapshot.values.size:
            changed = snapshot.values[size:]
            self.buffers = np.concatenate([changed, self.buffers[changed.size :]])
        self.position, self.digest, self.term_history = told.position, told.digest, told.term_history
        self.inclusion = InclusionTable(told.inclusion)
        self.members = told.members
        self.previous_values = None
        self.history.clear()
        for entry in told.recent_rounds:
            self.history.append(entry)
        return before, after
