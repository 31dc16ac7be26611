"""The effects that `WorkerStateMachine` returns: messages to send, updates for the local model, and notifications.

The server's `Goodbye`, `GradientBlock`, `HeartbeatReply` and `MicroBatchAssignment` are passed on as effects.
K is the number of coordinates in an update.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import Goodbye, GradientBlock, HeartbeatReply, SnapshotRequest, WorkerMessage
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import Indexer, indexer_size
from loscar_core.split_work.micro_batches import MicroBatchAssignment


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send a message to the server."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class InitializeModel:
    """Load the global model into the local model before training, and before the engine receives another message.

    Attributes:
        vector: All parameters, float32; this is shared with the state machine. None if the model already has them.
        buffers: Values of the model's buffers, float32.
    """

    vector: Floats | None
    buffers: Floats


@dataclass(frozen=True, slots=True)
class RoundOpened:
    """A round is open, and the worker may capture its local values to send an update, unless it already has.

    Attributes:
        plan: The round's number, purpose, coordinate selection and wire dtype.
        indexer: Coordinates to capture, as K ascending int64 indices or a slice.
        contributed: Whether this worker has already contributed to the round.
        pause_s: Seconds from the opening of the round to the capture, if neither N nor Q is fixed.
    """

    plan: RoundPlan
    indexer: Indexer
    contributed: bool
    pause_s: float = 0.0

    @property
    def size(self) -> int:
        """Number of coordinates of the local model to copy for this round."""
        return indexer_size(self.indexer)


@dataclass(frozen=True, slots=True)
class AggregateUpdate:
    """Merge the aggregate of a committed round into the local model, using the run's method.

    Attributes:
        plan: Plan of the round.
        indices: Coordinates of the round, as K ascending int64 indices or a slice.
        replica: Global model at `indices` before the round, K float32, which the receiver may overwrite.
        new_replica: Global model at `indices` after the round, K float32, read-only. It may be a view of the global
            model, which is valid until the next message.
        aggregate: The K values that the round added to the global model.
        sent: This worker's contribution at `indices`, with 0 where the aggregate does not include it; None if the
            aggregate includes none of it.
        buffers: New values of the model's buffers, float32; None if the round did not change them.
        contributed: Whether this worker contributed to the round, even if the aggregate does not include it.
        fully_included: Whether the aggregate includes all of this worker's contribution.
        turn_buckets: The only buckets of parameters that the contribution covers; empty if it covers all.
    """

    plan: RoundPlan
    indices: Indexer
    replica: Floats
    new_replica: Floats
    aggregate: EncodedVector
    sent: EncodedVector | None
    buffers: Floats | None
    contributed: bool
    fully_included: bool
    turn_buckets: tuple[Bucket, ...] = ()


@dataclass(frozen=True, slots=True)
class CatchUpUpdate:
    """Move the local model by the same difference by which the global model moved while the worker missed rounds.

    The values may cover the entire model. Rounding them to the model's precision is left to the merge, because it would
    block the I/O thread for too long.

    Attributes:
        indices: A slice of K coordinates that contains all that changed.
        replica: Global model at `indices` before the catch-up, K float32.
        new_replica: Global model at `indices` after the catch-up, K float32.
        buffers: New values of the model's buffers, float32, or None.
        long_absence: Whether the worker missed more rounds than it takes to send every coordinate once.
    """

    indices: Indexer
    replica: Floats
    new_replica: Floats
    buffers: Floats | None
    long_absence: bool


@dataclass(frozen=True, slots=True)
class CorrectionUpdate:
    """Subtract from the local model a contribution that counts as included, although no aggregate has reported it.

    Attributes:
        indices: Coordinates to correct, as K ascending int64 indices or a slice.
        change: Values to add to the local model at `indices`, K float32.
    """

    indices: Indexer
    change: Floats


@dataclass(frozen=True, slots=True)
class ContributionsResolved:
    """The worker's updates up to `round` have no average to merge, so it may stop waiting and send another update."""

    round: int


ModelUpdate = AggregateUpdate | CatchUpUpdate | CorrectionUpdate | ContributionsResolved
"""An update that the training thread applies to the local model between two steps. The order must be kept."""


@dataclass(frozen=True, slots=True)
class InitialModelRequested:
    """The server wants this worker's model as the initial model, but a download has overwritten the stored copy.

    The caller must read the model again and send the result of `WorkerStateMachine.initial_model_chunks`.
    """

    request: SnapshotRequest


@dataclass(frozen=True, slots=True)
class RunEnded:
    """The run has ended, and no update follows those that were already emitted.

    Attributes:
        vector: Parameters of the final global model, float32, which the local model must take even if the worker missed
            the final round. None if the run ends without a dense final round, or a straggler keeps its own model.
        buffers: Buffers of the final global model, float32; None if `vector` is None.
    """

    vector: Floats | None
    buffers: Floats | None


@dataclass(frozen=True, slots=True)
class LogWarning:
    """Log a warning for the user, or an ordinary line if it `is_informational`."""

    text: str
    is_informational: bool = False
    is_from_server: bool = False


WorkerEffect = (
    LogWarning
    | SendMessage
    | InitializeModel
    | RoundOpened
    | ModelUpdate
    | InitialModelRequested
    | RunEnded
    | Goodbye
    | GradientBlock
    | HeartbeatReply
    | MicroBatchAssignment
)
