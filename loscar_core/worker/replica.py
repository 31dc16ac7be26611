"""A worker's replica of the global model, against which the worker measures its local progress."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.checksum import crc32
from loscar_core.errors import ReplicaDivergedError
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica, as_bytes, state_checksum
from loscar_core.protocol.messages import Commit
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundHistory
from loscar_core.worker.catch_up import IncomingSnapshot
from loscar_core.worker.current_round import WorkerRound


class ReplicaStatus(Enum):
    """Whether this worker's replica can be trusted to equal the global model."""

    RECEIVING = "receiving"
    """The worker's first snapshot of the run is being written into the replica and is still incomplete."""
    IN_SYNC = "in_sync"
    """No divergence from the global model is known."""
    RESYNCING = "resyncing"
    """The digest differed from the server's after a round, and the worker is waiting for a full snapshot."""
    UNVERIFIED = "unverified"
    """The full snapshot has arrived, but no round has confirmed it yet. Another digest mismatch is fatal."""


@dataclass(frozen=True, slots=True)
class UnreadParameters:
    """A new worker's parameters, which are copied only if the run starts from them. Most are replaced by a download.

    Attributes:
        checksum: CRC-32 of the parameters as flat float32.
        read: Returns the parameters as a new flat float32 array. The model must not change until the worker has joined.
    """

    checksum: int
    read: Callable[[], Floats]


@dataclass
class WorkerReplica(GlobalModelReplica):
    """The global model as of the last round that this worker has committed.

    Attributes:
        status: Whether the replica can be trusted to equal the global model.
        unread: The worker's own parameters while `vector` is only a placeholder for them; otherwise None.
    """

    status: ReplicaStatus = ReplicaStatus.IN_SYNC
    unread: UnreadParameters | None = None
    _checksum: tuple[Position, int, int] | None = field(default=None, repr=False)

    @classmethod
    def from_unread(cls, parameters: UnreadParameters, num_parameters: int, buffers: Floats) -> WorkerReplica:
        """Create the worker's replica as it is before round 1, without reading the parameters."""
        # `np.zeros` would occupy memory if the C library reused the heap that flattening the model has just freed.
        placeholder = np.broadcast_to(np.float32(0), num_parameters)
        digest = crc32(as_bytes(buffers), parameters.checksum)
        return cls(placeholder, buffers, digest=digest, mutable_buffer_size=0, unread=parameters)

    def read_own_parameters(self) -> None:
        """Copy the worker's own parameters into `vector`, unless it already holds values."""
        if self.unread is not None:
            self.replace_vector(self.unread.read())

    @property
    def reported_digest(self) -> int:
        """The model checksum to send to a server. It is deliberately wrong if the worker needs the entire model."""
        if self.status in (ReplicaStatus.RECEIVING, ReplicaStatus.RESYNCING):
            return self.digest ^ 0xFFFFFFFF
        return self.digest

    def checksum(self) -> int:
        """Return the CRC-32 of the parameters followed by the buffers.

        The first call for a state reads the entire model. Any thread may call this while the worker is disconnected.
        """
        if self.position.round == 0:
            return self.reported_digest
        if self._checksum is None or self._checksum[:2] != (self.position, self.digest):
            self._checksum = self.position, self.digest, state_checksum(self.vector, self.buffers)
        return self._checksum[2]

    def apply_round(
        self, term: int, open_round: WorkerRound, commit: Commit, array_pool: ArrayPool
    ) -> tuple[Floats, Floats] | None:
        """Add a round's averaged update to this replica, if the result has the server's checksum.

        Returns:
            The values at the round's K coordinates before and after the round, float32. None if the digest differs from
            the server's; the values then stay unchanged and the status becomes RESYNCING. If the coordinates are a
            range, the values after the round are a view of `vector`.

        Raises:
            ReplicaDivergedError: If the digest differs again in the first round after a resync.
        """
        plan = open_round.plan
        indexer = open_round.indexer
        after = self.gather(indexer)
        before = array_pool.copy(after)
        open_round.aggregate.add_to(after)
        buffers = open_round.updated_buffers(self.buffers)
        digest = self.next_digest(after, buffers)
        if digest != commit.digest:
            after[:] = before  # It may be a view of the replica.
            if self.status is ReplicaStatus.UNVERIFIED:
                raise ReplicaDivergedError(
                    f"the worker's copy of the global model differs again in round {commit.round}: "
                    f"its checksum is {digest:08x}, the server's is {commit.digest:08x}"
                )
            self.status = ReplicaStatus.RESYNCING
            return None
        self.status = ReplicaStatus.IN_SYNC
        self.commit(term, plan, indexer, after, buffers, digest, commit.members)
        self.steps = commit.steps
        return before, after

    def replace_vector(self, vector: Floats, status: ReplicaStatus = ReplicaStatus.IN_SYNC) -> None:
        """Adopt `vector` without copying it. It holds the worker's own parameters, or receives the first download."""
        self.vector = vector
        self.unread = None
        self.status = status

    def apply_snapshot(self, snapshot: IncomingSnapshot) -> tuple[Floats, Floats]:
        """Replace this replica, or the part that changed, by the values downloaded from the server.

        Returns:
            The values at `snapshot.changed` before and after, float32. Both are empty if no value changed.
        """
        catch_up = snapshot.catch_up
        if self.status is ReplicaStatus.RESYNCING and (snapshot.is_full or catch_up.digest == self.reported_digest):
            self.status = ReplicaStatus.UNVERIFIED
        after = snapshot.parameters[snapshot.changed]
        if snapshot.previous is None:  # The values were received directly into the vector.
            before = after
            self.status = ReplicaStatus.IN_SYNC
        else:
            before = snapshot.previous[snapshot.changed]
            # Copy, because later rounds may change the vector before the model merges `after`.
            self.vector[snapshot.changed] = after
        self.buffers = snapshot.buffers.copy()
        self.position = catch_up.position
        self.digest = catch_up.digest
        self.members = catch_up.members
        self.steps = catch_up.steps
        self.history = RoundHistory(catch_up.recent_rounds)
        return before, after
