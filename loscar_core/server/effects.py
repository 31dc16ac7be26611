"""The effects (actions and notifications) that the server's state machine returns for its I/O layer to carry out."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from loscar_core.errors import LoscarError
from loscar_core.protocol.messages import Goodbye, ServerMessage
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.server.membership.member_table import Departure


@dataclass(frozen=True, slots=True)
class SendToPeers:
    """Encode a message once and queue it on each of the given streams."""

    peers: tuple[int, ...]
    message: ServerMessage


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close a stream after its queued messages, with an error status or a goodbye message if one is given."""

    peer: int
    error: LoscarError | None = None
    goodbye: Goodbye | None = None


@dataclass(frozen=True, slots=True)
class StreamRejected:
    """Reports that a worker's stream was rejected with an error. A `CloseStream` for it follows."""

    peer: int
    error: LoscarError


@dataclass(frozen=True, slots=True)
class MemberJoined:
    name: str
    slot: int
    caller: CallerIdentity = CallerIdentity()


@dataclass(frozen=True, slots=True)
class RunStarted:
    """Reports that this server has opened its first round.

    Attributes:
        position: Term and round of the global model from which the run starts or resumes.
        members: Number of connected workers.
        elapsed_s: Run time on earlier servers, in seconds.
        residual_checksum: CRC-32 of the error-feedback residual that a checkpoint has supplied, or None.
    """

    position: Position
    members: int
    elapsed_s: float
    residual_checksum: int | None


@dataclass(frozen=True, slots=True)
class AsyncUpdateApplied:
    """Reports that a straggler's asynchronous update was added to the server's error-feedback residual.

    Later rounds move it from there into the global model.

    Attributes:
        position: Term and round of the global model.
        plan: Plan of the worker's asynchronous round.
        weights: Weights of the update, one entry per bucket.
        previous_digest: Hash of the worker's replica before that round.
    """

    position: Position
    plan: RoundPlan
    weights: tuple[BucketWeights, ...]
    incarnation: bytes
    previous_digest: int


@dataclass(frozen=True, slots=True)
class RoundCommitted:
    """A synchronous round was committed.

    Attributes:
        position: Term and round of the global model after the round.
        duration_s: Seconds from its opening to its commit.
        members: Number of members that it was opened for.
        weights: Weights of the contributions, one entry per bucket.
        included: Slots whose complete contribution is included.
        digest: Digest of the global model after the round.
        previous_digest: Digest of the global model before the round.
        bitmaps: Bitmap of the contributing slots, one per bucket.
        slots: The incarnation that held each slot.
    """

    position: Position
    plan: RoundPlan
    duration_s: float
    members: int
    weights: tuple[BucketWeights, ...]
    included: tuple[int, ...]
    digest: int
    previous_digest: int
    bitmaps: tuple[bytes, ...]
    slots: Mapping[int, bytes]


@dataclass(frozen=True, slots=True)
class RunFinished:
    """The run has ended, and its final model can be fetched."""

    reason: str


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line for the log."""

    text: str
    is_warning: bool = False
    is_debug: bool = False


ServerEffect = (
    SendToPeers
    | CloseStream
    | StreamRejected
    | MemberJoined
    | Departure
    | RunStarted
    | AsyncUpdateApplied
    | RoundCommitted
    | RunFinished
    | LogLine
)
