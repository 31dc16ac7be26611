"""A replica of the run's state: the global model and its metadata, held by the server and by each worker.

All replicas commit rounds with the same float32 operations in the same order, so they are bitwise equal. A chained
CRC-32, the digest, verifies this at a cost proportional to the round's size. Each round extends the previous digest
with the new values of its coordinates, and with the buffers if they changed. In a large round, it covers sums of the
values' bit patterns, which take a fraction of the time of a CRC.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
from typing_extensions import Self

from loscar_core.compression.checksum import crc32
from loscar_core.compression.codecs import Floats as Floats
from loscar_core.compression.codecs import as_bytes as as_bytes
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import SnapshotHeader
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import HistoryEntry, RoundHistory, RoundPlan
from loscar_core.selection.selectors import Indexer

MAX_UNSUMMED_DIGEST_VALUES = 1 << 16
"""Size of the largest round whose values enter the digest individually."""

DIGEST_BLOCK_SIZE = 1 << 10
"""Number of values of a larger round that enter the digest as one sum."""


def slice_indexer(indexer: Indexer, positions: slice) -> Indexer:
    """Return the coordinates at the given positions of a selection, like `indexer[positions]` for an array."""
    if isinstance(indexer, slice):
        return slice(indexer.start + positions.start, indexer.start + positions.stop)
    return indexer[positions]


def selection_offsets_within(indexer: Indexer, start: int, stop: int) -> slice:
    """Return the positions in a selection of the coordinates that lie in [start, stop)."""
    if isinstance(indexer, slice):
        first, end = (min(max(bound, indexer.start), indexer.stop) - indexer.start for bound in (start, stop))
        return slice(first, end)
    return slice(*np.searchsorted(indexer, (start, stop)).tolist())


def state_checksum(vector: Floats, buffers: Floats) -> int:
    """Return the CRC-32 of the parameters followed by the buffers. This is the digest before the first round."""
    return crc32(as_bytes(buffers), crc32(as_bytes(vector)))


def read_only_view(values: Floats) -> Floats:
    view: Floats = values.view()
    view.flags.writeable = False
    return view


@dataclass
class GlobalModelReplica:
    """The global model after some round, with the metadata that is replicated along with it.

    Attributes:
        vector: The parameters, float32 of shape (num_parameters,).
        buffers: The buffers as a flat float32 vector; empty if the model has none.
        position: Number of committed rounds, and the term of the last one.
        digest: Chained checksum of the initial model and all committed rounds.
        history: Plans and digests of the latest rounds.
        members: Number of members that the last committed round was opened for.
        mutable_buffer_size: Length of the prefix of `buffers` outside of which no value ever changed; None if unknown.
        steps: The run's step count: the length of the longest sequence of optimizer steps that the model contains.
    """

    vector: Floats
    buffers: Floats
    position: Position = Position()
    digest: int = 0
    history: RoundHistory = field(default_factory=RoundHistory)
    members: int = 0
    mutable_buffer_size: int | None = None
    steps: int = 0

    @classmethod
    def initial(cls, vector: Floats, buffers: Floats) -> Self:
        """Create a replica as it is before round 1. The arrays are not copied."""
        return cls(vector, buffers, digest=state_checksum(vector, buffers), mutable_buffer_size=0)

    @classmethod
    def from_snapshot(cls, header: SnapshotHeader, vector: Floats, buffers: Floats) -> Self:
        """Create a replica from transferred metadata, parameters and buffers, sharing the arrays."""
        history = RoundHistory(header.recent_rounds)
        return cls(vector, buffers, header.position, header.digest, history, header.members, steps=header.steps)

    def snapshot_header(self, config: RunConfig, elapsed_s: float, num_recent_rounds: int) -> SnapshotHeader:
        """Return the metadata that is sent along with this model, including its last `num_recent_rounds` rounds."""
        history = self.history.last(num_recent_rounds)
        return SnapshotHeader(
            self.position, self.digest, history, self.members, config, max(0.0, elapsed_s), self.steps
        )

    def copy(self, vector: Floats | None = None) -> GlobalModelReplica:
        """Return a deep copy. If the caller has already copied the parameters, it passes that array as `vector`."""
        return replace(
            self,
            vector=self.vector.copy() if vector is None else vector,
            buffers=self.buffers.copy(),
            history=RoundHistory(self.history.entries),
        )

    def gather(self, indexer: Indexer) -> Floats:
        """Return the parameters at the coordinates `indexer`: a view for a slice, and otherwise a copy."""
        return self.vector[indexer] if isinstance(indexer, slice) else self.vector.take(indexer)

    def commit(
        self,
        term: int,
        plan: RoundPlan,
        indices: Indexer,
        values: Floats,
        buffers: Floats | None,
        digest: int,
        members: int,
    ) -> None:
        """Write the result of a complete round into this replica.

        Args:
            plan: Plan of the round, which must directly follow `position.round`.
            indices: The round's coordinates.
            values: New float32 values of those coordinates.
            buffers: New buffer vector, which is not copied, or None if the buffers are unchanged.
            digest: Result of `next_digest` for this round.
        """
        if plan.round != self.position.round + 1:
            raise AssertionError(f"round {plan.round} committed on top of {self.position}")
        self.vector[indices] = values
        if buffers is not None:
            self.buffers = buffers
        self.digest = digest
        self.position = Position(term, plan.round)
        self.history.entries.append(HistoryEntry(self.position, plan, digest))
        self.members = members

    def digest_at_position(self, position: Position) -> int | None:
        """Return the checksum that this model had at `position`, or None if it is not recorded."""
        if position == self.position:
            return self.digest
        return next((entry.digest for entry in reversed(self.history.entries) if entry.position == position), None)

    def has_reached_position(self, position: Position) -> bool:
        """Return whether this model is at `position` or has recently passed it, ignoring checksums."""
        if position.round == 0:
            return self.position.round > 0 or self.position == position
        return self.digest_at_position(position) is not None

    def next_digest(self, values: Floats, buffers: Floats | None) -> int:
        """Return the model's chained checksum after a round writes `values` at its coordinates.

        `buffers` are the model's new buffers, or None if the round leaves them unchanged.
        """
        digest = self.digest
        if values.size > MAX_UNSUMMED_DIGEST_VALUES:
            end = values.size - values.size % DIGEST_BLOCK_SIZE
            blocks = values[:end].view(np.uint32).reshape(-1, DIGEST_BLOCK_SIZE)
            digest = crc32(as_bytes(np.add.reduce(blocks, axis=1, dtype=np.uint32)), digest)
            values = values[end:]
        digest = crc32(as_bytes(values), digest)
        return digest if buffers is None else crc32(as_bytes(buffers), digest)

    def snapshot_values(self, start: int, stop: int) -> Floats:
        """Return the values [start, stop) of the parameters followed by the buffers. The result may be a view."""
        size = self.vector.size
        if stop <= size:
            return self.vector[start:stop]
        return np.concatenate([self.vector[start:], self.buffers[max(0, start - size) : stop - size]])
