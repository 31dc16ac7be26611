"""The anchor: a worker's copy of the consensus, and whether it is still equal to it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from enum import Enum

import numpy as np

from loscar_core.array_pool import Buffers
from loscar_core.compression.checksum import crc32
from loscar_core.errors import ReplicaDivergedError
from loscar_core.protocol.history import InclusionTable, Position, worker_of
from loscar_core.protocol.messages import Commit
from loscar_core.protocol.replica import Floats, Replica, as_bytes, checksum_of, part_of, positions_within
from loscar_core.selection.selectors import SelectionKind, Where, as_indices
from loscar_core.worker.catch_up import ArrivingState
from loscar_core.worker.roster import NOBODY, Roster
from loscar_core.worker.round import WorkerRound

PASS_VALUES = 1 << 20
"""Values that are copied at a time to compute the checksum of the previous state."""


class Trust(Enum):
    """Whether the anchor counts as equal to the consensus."""

    ARRIVING = "arriving"
    """It has given way to the run's first state that this worker receives, of which some values are missing."""
    SOUND = "sound"
    REFRESHING = "refreshing"
    """After a round its digest differed from the server's. A whole state is on its way, or has to come with the next
    stream."""
    DOUBTED = "doubted"
    """That state has arrived, but no round has confirmed it yet. If the next digest differs too, the worker fails."""


@dataclass
class Anchor(Replica):
    """The consensus as of the last round that this worker has committed.

    Attributes:
        trust: see `Trust`.
        roster: see there.
        own_slots: the slots of this worker, under any of its incarnations.
        replaced: coordinates, and their values and statistics before the last round; None if they are not kept, as
            after a dense round, where they would be a second copy of the model.
    """

    trust: Trust = Trust.SOUND
    roster: Roster = NOBODY
    own_slots: tuple[int, ...] = ()
    replaced: tuple[Where, Floats, Floats] | None = None
    _checksums: tuple[Position, int, tuple[int, int | None]] | None = field(default=None, repr=False)

    @classmethod
    def of(cls, replica: Replica) -> Anchor:
        """Make an anchor of a state; its arrays and tables are kept, not copied."""
        return cls(**{each.name: getattr(replica, each.name) for each in fields(Replica)})

    @property
    def claimed_digest(self) -> int:
        """The digest to tell a server. After a divergence a wrong one, so that the server sends a whole state."""
        return self.digest ^ 0xFFFFFFFF if self.trust in (Trust.ARRIVING, Trust.REFRESHING) else self.digest

    def checksums(self) -> tuple[int, int | None]:
        """`checksum_of` this state, and of the state before the last round if that is known.

        Takes d operations, once per state. While there is no stream, any thread may call it.
        """
        if self._checksums is None or self._checksums[:2] != (self.position, self.digest):
            self._checksums = self.position, self.digest, self._compute_checksums()
        return self._checksums[2]

    def _compute_checksums(self) -> tuple[int, int | None]:
        if self.position.round == 0:
            return self.claimed_digest, None
        now = checksum_of(self.vector, self.statistics)
        if self.replaced is None:
            return now, None
        where, values, statistics = self.replaced
        before = 0
        for start in range(0, self.vector.size, PASS_VALUES):
            piece = self.vector[start : start + PASS_VALUES].copy()
            here = positions_within(where, start, start + piece.size)
            piece[as_indices(part_of(where, here)) - start] = values[here]
            before = crc32(as_bytes(piece), before)
        return now, crc32(as_bytes(statistics), before)

    # --- whose slots these are (R8) -------------------------------------------------------------------------

    def set_roster(self, roster: Roster, incarnation: bytes) -> None:
        """Set the incarnation in each slot, and so this worker's slots."""
        self.roster, self.own_slots = roster, roster.slots.get(worker_of(incarnation), ())

    def own_parts(self, included: Sequence[bytes]) -> int:
        """Bitmap of the parts of a round that hold this worker's contribution.

        Args:
            included: per part, the slots in its sum.
        """
        mask = 0
        for slot in self.own_slots:
            byte, bit = divmod(slot, 8)
            for index, bitmap in enumerate(included):
                if byte < len(bitmap) and bitmap[byte] >> bit & 1:
                    mask |= 1 << index
        return mask

    # --- following the consensus ----------------------------------------------------------------------------

    def take_round(
        self, term: int, current: WorkerRound, commit: Commit, buffers: Buffers
    ) -> tuple[Floats, Floats] | None:
        """Apply a whole committed round (R1).

        Args:
            term: the server's term.
            current: the round, with its complete answer; its Δ̂ is overwritten.
            buffers: provides the memory.

        Returns:
            The vector's values on the round's coordinates before and after it, K float32 each. None if the digest
            differs from the server's: then the anchor stays unchanged, and is not trusted any more.

        Raises:
            ReplicaDivergedError: that happened twice in a row.
        """
        plan, where, after = current.plan, current.where, current.delta
        before = self.gather(plan, where, 0, after.size)
        np.add(before, after, out=after)
        statistics = current.statistics_after(self.statistics)
        digest = self.next_digest(plan, where, after, statistics)
        if digest != commit.digest:
            if self.trust is Trust.DOUBTED:
                raise ReplicaDivergedError(
                    f"the replica left the digest chain again at round {commit.round}: "
                    f"{digest:08x} where the server has {commit.digest:08x}"
                )
            self.trust = Trust.REFRESHING
            return None
        self.trust = Trust.SOUND
        self.replaced = None  # first, since its memory is taken again
        if isinstance(where, slice):  # `before` is a view, and its values are about to be overwritten
            kept = buffers.take(before.size)
            kept[:] = before
            before = kept
        self.replaced = None if plan.selection is SelectionKind.ALL else (where, before, self.statistics)
        aside = plan.kind.aside  # then the commit tells of this round, and otherwise of what came before it
        self.inclusion.include({} if aside else commit.taken_in)
        self.commit(term, plan, where, after, statistics, digest, current.included, self.roster, commit.members)
        self.inclusion.include(commit.taken_in if aside else {})
        return before, after

    def become(self, vector: Floats) -> None:
        """Give way to a state whose values are arriving in this vector; the old values are not needed."""
        self.vector, self.trust, self._checksums = vector, Trust.ARRIVING, None

    def take_state(self, state: ArrivingState) -> tuple[Floats, Floats]:
        """Apply a state that has arrived by value.

        Returns:
            The vector's values on the state's coordinates before and after, float32; empty if nothing was missing.
        """
        told, indices = state.told, state.indices
        if self.trust is Trust.REFRESHING and (indices is None or told.digest == self.claimed_digest):
            self.trust = Trust.DOUBTED
        size = self.vector.size if indices is None else indices.size
        after = state.values[:size]
        if state.values.size == 0:
            before = after
        elif indices is not None:
            before = self.vector.take(indices)
            self.vector[indices] = after
        elif state.former is None:  # they have arrived in the vector itself
            before, self.trust = self.vector, Trust.SOUND
        else:
            _, before = state.former
            self.vector[:] = after  # copied: later rounds may change the vector before the model has these values
        if state.values.size:
            changed = state.values[size:]
            self.statistics = np.concatenate([changed, self.statistics[changed.size :]])
        self.position, self.digest, self.lineage = told.position, told.digest, told.lineage
        self.inclusion = InclusionTable(told.inclusion)
        self.members = told.members
        self.replaced = None
        self.history.clear()
        for entry in told.recent:
            self.history.append(entry)
        return before, after
