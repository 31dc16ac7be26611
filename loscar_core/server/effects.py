"""The effects of the server's state machine: what the transport has to do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from loscar_core.errors import LoscarError
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import Goodbye, ServerMessage
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.membership.members import Caller, Departure


@dataclass(frozen=True, slots=True)
class Send:
    """Queue one message for these streams; encode it once."""

    peers: tuple[int, ...]
    message: ServerMessage


@dataclass(frozen=True, slots=True)
class Close:
    """End a stream once its queue is sent; with an error's status if there is one."""

    peer: int
    error: LoscarError | None = None
    goodbye: Goodbye | None = None


@dataclass(frozen=True, slots=True)
class Rejected:
    """A stream broke a rule; the `Close` that ends it follows."""

    peer: int
    error: LoscarError


@dataclass(frozen=True, slots=True)
class MemberJoined:
    name: str
    slot: int
    caller: Caller = Caller()


@dataclass(frozen=True, slots=True)
class MemberLeft:
    departure: Departure


@dataclass(frozen=True, slots=True)
class RunStarted:
    """Round 1, or the first round after a recovery, is open.

    Attributes:
        elapsed_s: run time.
        has_residual: whether the state came with what its rounds still had to carry, as in a checkpoint.
        async_applied: what this holds since the state's last round: by incarnation, its last round aside.
    """

    position: Position
    members: int
    elapsed_s: float
    has_residual: bool
    async_applied: Mapping[bytes, int]


@dataclass(frozen=True, slots=True)
class AsyncUpdateApplied:
    """The next rounds will carry a contribution that was made aside.

    Attributes:
        position: of the consensus.
        plan: of its round, which was of this member alone.
        weights: of the contribution, per part.
        incarnation: the member's.
        previous_digest: of the member's state before that round.
    """

    position: Position
    plan: RoundPlan
    weights: tuple[BucketWeights, ...]
    incarnation: bytes
    previous_digest: int


@dataclass(frozen=True, slots=True)
class RoundCommitted:
    """A round was committed.

    Attributes:
        duration_s: from its opening to its commit.
        members: the number of members that it was opened for.
        weights: of the contributions, per part.
        included: slots whose whole contribution is in.
        digest, previous_digest: of the consensus after the round and before it.
        bitmaps: per part, the slots in its sum.
        roster: the incarnation that held each slot.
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
    roster: Sequence[bytes | None]


@dataclass(frozen=True, slots=True)
class RunFinished:
    """No round follows; the final model can be fetched."""

    reason: str


@dataclass(frozen=True, slots=True)
class SteppedDown:
    """There is a later term (R4): this process must not answer workers any more."""

    detail: str


@dataclass(frozen=True, slots=True)
class Notice:
    """One line for the log."""

    text: str
    is_warning: bool = False


ServerEffect = (
    Send
    | Close
    | Rejected
    | MemberJoined
    | MemberLeft
    | RunStarted
    | AsyncUpdateApplied
    | RoundCommitted
    | RunFinished
    | SteppedDown
    | Notice
)
