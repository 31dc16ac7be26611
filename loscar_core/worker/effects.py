"""The effects of a worker engine: messages to send, and updates for the model."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from loscar_core.data.ranges import DataAssignment
from loscar_core.protocol.messages import Goodbye, WorkerMessage
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import Indexer, Indices, as_indices, indexer_size
from loscar_core.worker.contribution_log import ContributionRecord

BFloat16Bits = NDArray[np.uint16]
"""Values as bfloat16: the upper half of their float32 bits."""


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send a message to the server."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class InitializeModel:
    """Before training: the model takes the anchor's parameters and statistics, before the engine gets another message.

    Attributes:
        vector: the anchor's own, d float32; None if the model has these values already.
        buffers: float32.
    """

    vector: Floats | None
    buffers: Floats


@dataclass(frozen=True, slots=True)
class RoundOpened:
    """A round is open: a snapshot may be taken, unless there was one for it before.

    Attributes:
        plan: of the round.
        indexer: its coordinates, K int64 ascending or a range; with an explicit selection all coordinates.
        contributed: whether this worker's contribution exists already.
        pause_s: with automatic pace: seconds from its opening to the snapshot.
    """

    plan: RoundPlan
    indexer: Indexer
    contributed: bool
    pause_s: float = 0.0

    @property
    def indices(self) -> Indices:
        """The coordinates, K int64 ascending; a new array if they are a range."""
        return as_indices(self.indexer)

    @property
    def size(self) -> int:
        """The number of coordinates."""
        return indexer_size(self.indexer)


@dataclass(frozen=True, slots=True)
class AggregateUpdate:
    """A round was committed: the run's method merges its average.

    Attributes:
        plan: of the round.
        indices: its coordinates, K int64 ascending, or a range; None for all of them.
        anchor, new_anchor: the anchor's values there before and after the round, K float32. The latter is rounded for
            tensors of a narrower dtype. The former is read-only, and left to `LowPrecisionRounder.rounded`, which needs no second copy
            where a merge goes part by part.
        sent: the part of this worker's contribution that is in the average, K float32, read-only; None if nothing is.
        buffers: their means, float32; None if the model has none.
        contributed: whether this worker has contributed to the round, included in the average or not.
        fully_included: whether all parts of its contribution are in the average.
        covered_indexer: with an explicit selection, if `whole`: the coordinates whose progress was sent.
        record: if all of the contribution is in the average and its values were not kept, it has them instead of
            `sent`, which is empty then.
    """

    plan: RoundPlan
    indices: Indexer | None
    anchor: Floats
    new_anchor: Floats
    sent: Floats | None
    buffers: Floats | None
    contributed: bool
    fully_included: bool
    covered_indexer: Indexer | None = None
    record: ContributionRecord | None = None


@dataclass(frozen=True, slots=True)
class CatchUpUpdate:
    """The anchor was moved to a later state: the model moves by the same difference.

    Attributes:
        indices, anchor, new_anchor, buffers: as in `AggregateUpdate`, but neither is rounded. They may be whole models, so
            that is left to the merge: the connection must not stand still for so long.
        long_absence: whether more rounds were missed than it takes to send every coordinate once.
    """

    indices: Indexer | None
    anchor: Floats
    new_anchor: Floats
    buffers: Floats | None
    long_absence: bool


@dataclass(frozen=True, slots=True)
class CorrectionUpdate:
    """A correction of the model, because a state includes other contributions of this worker than expected (R2, R3).

    Attributes:
        indices: coordinates, K int64 ascending, or a range; None for all.
        change: to be added to the model there, K float32.
    """

    indices: Indexer | None
    change: Floats


@dataclass(frozen=True, slots=True)
class RoundResolved:
    """The outcome of the snapshots up to a round is known, without an average to merge; another one may be taken."""

    round: int


@dataclass(frozen=True, slots=True)
class ResetUpdate:
    """The consensus may include this worker's progress already: the model takes the anchor's values.

    Attributes:
        indices, anchor: as in `AggregateUpdate`.
        buffers: after a rollback the run's buffers, float32, which the model takes as well; otherwise None.
    """

    indices: Indexer | None
    anchor: Floats
    buffers: Floats | None = None


ModelUpdate = AggregateUpdate | CatchUpUpdate | CorrectionUpdate | RoundResolved | ResetUpdate
"""The updates that the live model applies between two steps, in order."""


@dataclass(frozen=True, slots=True)
class InitialModelRequested:
    """The run begins with this worker's model, and the engine's copy has been replaced: call `initial_model`."""


@dataclass(frozen=True, slots=True)
class RunEnded:
    """No round follows the updates emitted so far.

    Attributes:
        vector, buffers: the consensus, if the model has to become it at the run's end (also after a missed final
            round); otherwise None.
    """

    vector: Floats | None
    buffers: Floats | None


@dataclass(frozen=True, slots=True)
class GoodbyeReceived:
    """The server ended the stream."""

    goodbye: Goodbye


@dataclass(frozen=True, slots=True)
class HeartbeatAcked:
    """The server has answered a heartbeat; the stamp is that of the heartbeat, and `data` the answer to its shares."""

    timestamp_ns: int
    data: tuple[DataAssignment, ...] = ()


@dataclass(frozen=True, slots=True)
class LogWarning:
    """Log a warning for the user."""

    text: str


WorkerEffect = (
    LogWarning
    | SendMessage
    | InitializeModel
    | RoundOpened
    | ModelUpdate
    | InitialModelRequested
    | RunEnded
    | GoodbyeReceived
    | HeartbeatAcked
)
