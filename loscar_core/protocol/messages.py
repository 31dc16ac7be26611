"""The messages between worker and server, as plain dataclasses.

`loscar_proto` maps them to protobuf and back. Values are bytes, as encoded by `loscar_core.compression.dtypes`: an answer is
encoded once for all members. `docs/protocol.md` explains the fields.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import Payload
from loscar_core.compression.lossless import pack, unpack
from loscar_core.data.ranges import DataAssignment
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.allreduce import AllReduceChunk as AllReduceChunk
from loscar_core.protocol.allreduce import AllReduceResult as AllReduceResult
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.layout import Layout, Shard
from loscar_core.protocol.memory_policy import MAX_FULL_SYNC_ROUNDS
from loscar_core.protocol.round_plan import HistoryEntry, RoundPlan


class Reason(StrEnum):
    """Why a member left or was sent away; also in logs, status and metrics."""

    FINISHED = "finished"
    """The run is over."""
    LEFT = "left"
    """The worker said goodbye."""
    SUPERSEDED = "superseded"
    """A newer process went on from the same saved state."""
    LEASE_EXPIRED = "lease-expired"
    """No message came for the length of a lease."""
    STREAM_CLOSED = "stream-closed"
    """The connection broke; the member may come back."""
    REJECTED = "rejected"
    """It broke a rule; the status says which."""
    DIVERGED = "diverged"
    """Its replica left the digest chain twice in a row."""
    FAILED = "failed"
    """The worker reported an error of its own."""
    SERVER_STOPPED = "server-stopped"
    """The server is shutting down before the run's end."""
    STEPPED_DOWN = "stepped-down"
    """The server met a later term than its own, or another state of its run."""
    NO_QUORUM = "no-quorum"
    """Most members are missing: the worker looks for the run at its other addresses (R9)."""


RECONNECT_REASONS = frozenset(
    (Reason.SERVER_STOPPED, Reason.STEPPED_DOWN, Reason.NO_QUORUM, Reason.LEASE_EXPIRED, Reason.STREAM_CLOSED)
)
"""After one of these a worker comes back, here or at another server."""


class SnapshotKind(IntEnum):
    """Which vector a chunk belongs to; the numbers are those on the wire."""

    INITIAL_MODEL = 0
    """Worker to server: the vector that the run starts from."""
    CATCH_UP = 1
    """Server to worker: consensus values on the coordinates that were missed."""
    ANCHOR = 2
    """Worker to server: its anchor, for a server that lost its state."""


MAX_CHUNK_VALUES = 1 << 20
"""In one message of a vector."""

NUM_RECENT_ROUNDS = MAX_FULL_SYNC_ROUNDS
"""Committed rounds that a hello, a state offer and a catch-up name with their digests: enough to know which ranges of
the model were sent last."""


# --- worker to server ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PartialSnapshot:
    """The part of a whole state that a worker received before its stream broke.

    Attributes:
        position, digest: of that state, with the rounds that were committed meanwhile.
        filled: number of parameters, from the first on.
    """

    position: Position
    digest: int
    filled: int


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of every stream.

    Attributes:
        protocol_version: `config.PROTOCOL_VERSION` of the worker.
        run_id: 16 bytes, or empty to join any run.
        name: the worker's name.
        incarnation: 16 bytes, new with every process.
        slot: the wanted slot, or None for the smallest free one.
        layout: the worker's model.
        vector_checksum: CRC-32 of the anchor: the parameters' float32 bytes, then the statistics'.
        previous_checksum: of the anchor before its last round, or None if unknown.
        term: the highest term that it has ever met; 0 for a fresh worker.
        members: n of the last round that it committed.
        position: of the anchor; (0, 0) for a fresh worker.
        digest: the anchor's digest.
        term_history: which terms closed the rounds below `position`.
        recent_rounds: the last rounds that it committed, oldest first.
        other_servers: Whether the worker knows several addresses, so that the run may continue elsewhere (R9).
        further_address: Whether this server is not the worker's first address. No run starts on such a server.
        any_run: Whether the worker may join a run other than `run_id`, because it holds no round of that run.
        partial_snapshot: of a state that was being sent to it when the last stream broke.
        shard: the shard that it expects here.
        secret: for `history.make_incarnation`. Without one, any process can take over its incarnation and name.
        config: the run's configuration, as the worker knows it; None without a state.
        elapsed_s: run time, as it knows it.
        inclusion: its own entries of the inclusion table, under all its incarnations.
        probed_position: where the run is at the worker's other addresses, (0, 0) if it is at none of them; None if some did not
            answer, or if the worker has not looked since its process began (R18).
    """

    protocol_version: int
    run_id: bytes
    name: str
    incarnation: bytes
    slot: int | None
    layout: Layout
    vector_checksum: int
    term: int = 0
    members: int = 0
    position: Position = Position()
    digest: int = 0
    term_history: TermHistory = TermHistory()
    recent_rounds: tuple[HistoryEntry, ...] = ()
    other_servers: bool = False
    further_address: bool = False
    any_run: bool = False
    partial_snapshot: PartialSnapshot | None = None
    shard: Shard = Shard()
    secret: bytes = b""
    previous_checksum: int | None = None
    config: RunConfig | None = None
    elapsed_s: float = 0.0
    inclusion: dict[bytes, InclusionEntry] = field(default_factory=dict)
    probed_position: Position | None = None

    @property
    def has_state(self) -> bool:
        """Whether the worker has a state of the run, if only its initial model."""
        return self.position.term > 0 and self.digest != 0

    def predates(self, config: RunConfig) -> bool:
        """Return whether the worker's state is from before the run's last rollback or extension."""
        return self.config is not None and self.config.generation < config.generation

    def without_state(self) -> Hello:
        """The same worker if it had met the run, but held no state of it."""
        return replace(
            self,
            position=Position(self.position.term),
            members=0,
            digest=0,
            term_history=TermHistory(),
            recent_rounds=(),
        )

    def as_new_worker(self) -> Hello:
        """The same worker if it had never met the run."""
        return replace(self.without_state(), position=Position(), term=0)


@dataclass(frozen=True, slots=True)
class Contribution:
    """A slice of one part of a worker's δ̂ (or of its statistics).

    Attributes:
        term: of the server that it is sent to; an earlier one is ignored.
        round: the round that it belongs to.
        bucket: the part's index.
        offset: first position of the slice within the part.
        values: encoded values; float32 for statistics.
        checksum: of the selection, see `RoundPlan.checksum`.
        local_steps: optimizer steps taken since the last snapshot; with the first slice of part 0 only.
        overlap_steps: steps between the previous snapshot and its merge; likewise.
        indices, base, total: see `loscar_core.protocol.topk_chunks`; not used with a seeded selection.
        total_steps: the worker's step count when the values were copied; with the first slice of part 0 only.
        update_steps: steps that the values contain, that is, since a round last included these coordinates; likewise.
    """

    term: int
    round: int
    bucket: int
    offset: int
    values: Payload
    checksum: int
    local_steps: int = 0
    overlap_steps: int = 0
    indices: bytes = b""
    base: int = 0
    total: int = 0
    total_steps: int = 0
    update_steps: int = 0


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """A worker's figures, in heartbeats; all counted from its start.

    Attributes:
        steps: optimizer steps.
        loss: smoothed training loss, or None before the first.
        idle_s: seconds in which the training thread waited for the service.
        elapsed_s: seconds since t = 0 as the worker saw it.
        sent, included, deferred: contributions by outcome.
        bytes_up, bytes_down: payload bytes (values, and indices that travel with them) sent and received.
        rtt_s: of the last heartbeat, or None before the first answer.
        done: it takes no more steps and waits for the run's end.
        overhead_s: seconds that the training thread spent on the service, without waits.
    """

    steps: int = 0
    loss: float | None = None
    idle_s: float = 0.0
    elapsed_s: float = 0.0
    sent: int = 0
    included: int = 0
    deferred: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    rtt_s: float | None = None
    done: bool = False
    overhead_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Renews the lease and measures the round trip.

    Attributes:
        timestamp_ns: the sender's monotonic clock, returned as it is.
        round: the last round whose averages the worker has merged.
        report: the worker's figures.
        data: its shares of the data sets.
    """

    timestamp_ns: int
    round: int
    report: WorkerReport = field(default_factory=WorkerReport)
    data: tuple[DataAssignment, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """A slice of a vector by value, float32; either way.

    Attributes:
        kind: which vector.
        offset: first value of the slice: parameters (or the missed coordinates), then statistics.
        total: length of the whole vector.
        values: float32 little endian; see `codec.planes` for packed ones.
        deflated_size: length of their deflated part if they are packed, else 0. Only who said that it reads them gets such.
    """

    kind: SnapshotKind
    offset: int
    total: int
    values: Payload
    deflated_size: int = 0

    @property
    def decoded_values(self) -> NDArray[np.float32]:
        """The values, at least one. Raises MalformedMessageError."""
        values = unpack(self.values, self.deflated_size, MAX_CHUNK_VALUES) if self.deflated_size else self.values
        if not values or len(values) % 4:
            raise MalformedMessageError(f"a vector chunk of {len(values)} bytes")
        return np.frombuffer(values, "<f4")

    def compressed(self) -> SnapshotChunk:
        """The same with packed values."""
        values, deflated = pack(self.values)
        return replace(self, values=values, deflated_size=deflated)


@dataclass(frozen=True, slots=True)
class Ready:
    """The worker has the consensus at `position`. Rounds may count it from now on."""

    position: Position


@dataclass(frozen=True, slots=True)
class ResyncRequest:
    """The worker's anchor has another digest: send the whole consensus again."""

    round: int


@dataclass(frozen=True, slots=True)
class StopRun:
    """Ask the server to end the run after the open round (R16). A server that was asked tells its members, which repeat
    it to this one and to the next ones.

    Attributes:
        reason: the reason, for logs and status.
        relayed: whether a server has accepted the request already, so that the worker only passes it on.
    """

    reason: str
    relayed: bool = False


@dataclass(frozen=True, slots=True)
class Leave:
    """The worker leaves."""

    reason: Reason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """A worker's copy of the run's state, without the vector. Sent on request, before the anchor.

    Attributes:
        position, digest, term_history: of the anchor that follows.
        inclusion: the inclusion table as of `position`.
        recent_rounds: the last committed rounds, oldest first.
        members: n of the last of them.
        config: the run's configuration.
        elapsed_s: run time so far.
    """

    position: Position
    digest: int
    term_history: TermHistory
    inclusion: dict[bytes, InclusionEntry]
    recent_rounds: tuple[HistoryEntry, ...]
    members: int
    config: RunConfig
    elapsed_s: float


WorkerMessage = (
    Hello
    | Contribution
    | Heartbeat
    | SnapshotChunk
    | Ready
    | ResyncRequest
    | StopRun
    | Leave
    | SnapshotHeader
    | AllReduceChunk
)


# --- server to worker ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Welcome:
    """Answer to a hello that was accepted.

    Attributes:
        run_id: 16 bytes.
        term: of this server process.
        slot: the worker's.
        config: the run's.
        heartbeat_s, lease_s: interval of heartbeats, and longest silence.
        roster: for each slot the incarnation that holds it, or empty.
        elapsed_s: run time so far; negative before t = 0.
        pending_workers: members that the start still waits for; 0 once the run is on.
        recovering: the server has no state yet and collects claims; another welcome follows.
        steps: as in `HeartbeatReply`.
        stop_denied: whether the worker's ticket may not stop the run.
    """

    run_id: bytes
    term: int
    slot: int
    config: RunConfig
    heartbeat_s: float
    lease_s: float
    roster: tuple[bytes, ...]
    elapsed_s: float
    pending_workers: int = 0
    recovering: bool = False
    steps: int = 0
    stop_denied: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """Ask a worker for a vector: the initial model, or (with its state) the anchor."""

    kind: SnapshotKind


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Brings a worker to the server's state; values follow.

    Attributes:
        position, digest, term_history: of that state. Rounds that are committed meanwhile come as ordinary answers.
        base_round: the last round that both sides share.
        plans: of the missed rounds, whose selections follow. Empty without `full`: nothing is missing.
        full: the whole vector follows.
        inclusion: the whole inclusion table as of `position`.
        recent_rounds: the server's last committed rounds, oldest first.
        members: n of the last of them.
        resume_offset: with `full`: the worker keeps so many values of an interrupted transfer. Those of them that `plans`
            selected follow first, then the rest.
        buffers: without `full`: how many of the statistics follow; the others are as the worker has them.
        residual_lost_round: the last round whose remainder e is lost, since a server went on from a worker's anchor; 0 if
            none is. What was taken in from aside until then is in the consensus only where a round up to this one
            carried it.
    """

    position: Position
    digest: int
    term_history: TermHistory
    base_round: int
    plans: tuple[RoundPlan, ...]
    full: bool
    inclusion: dict[bytes, InclusionEntry]
    recent_rounds: tuple[HistoryEntry, ...]
    members: int
    resume_offset: int = 0
    buffers: int = 0
    residual_lost_round: int = 0


@dataclass(frozen=True, slots=True)
class OpenRound:
    """The plan of the open round, for members that did not get it with a commit; `pause_ms` as there."""

    plan: RoundPlan
    elapsed_s: float
    pause_ms: int = 0


@dataclass(frozen=True, slots=True)
class SlotAssignment:
    """A slot changed hands: its bit in later rounds belongs to this incarnation (empty: to none)."""

    slot: int
    incarnation: bytes


@dataclass(frozen=True, slots=True)
class RosterChange:
    """All slots that changed hands since the round before; comes before the answers of the next one (R8)."""

    slots: tuple[SlotAssignment, ...]


@dataclass(frozen=True, slots=True)
class AggregateChunk:
    """A slice of one part's average Δ̂ (or of the statistics' mean).

    Attributes:
        round, bucket, offset: as in `Contribution`.
        values: encoded values; none for unchanged statistics, and for a part that a snapshot will cover.
        included: with the first slice: the slots in the sum, one bit each.
        indices, base, total: see `loscar_core.protocol.topk_chunks`; not used with a seeded selection.
    """

    round: int
    bucket: int
    offset: int
    values: Payload
    included: bytes = b""
    indices: bytes = b""
    base: int = 0
    total: int = 0


@dataclass(frozen=True, slots=True)
class Commit:
    """All parts of a round are answered: the worker takes them over (R1).

    Attributes:
        round: the committed round.
        members: the number of members that the round was opened for.
        digest: of the consensus after the round.
        plan: the next round's.
        elapsed_ms: run time so far in ms.
        pause_ms: with automatic pace: time from the next round's opening to the contributions.
        async_applied: entries of the inclusion table that no answer tells: of contributions made aside that the run has
            taken in.
    """

    round: int
    members: int
    digest: int
    plan: RoundPlan
    elapsed_ms: int
    pause_ms: int = 0
    async_applied: dict[bytes, InclusionEntry] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """Returns a heartbeat's stamp.

    Attributes:
        timestamp_ns: as it came.
        pending_workers: number of workers that the start or the final round still waits for; for a worker that is `done`, that
            still train.
        steps: the most optimizer steps that a worker has taken so far.
        round: for a worker aside, the last round of the run; otherwise 0.
        data: an answer to each share in the heartbeat.
    """

    timestamp_ns: int
    pending_workers: int = 0
    steps: int = 0
    round: int = 0
    data: tuple[DataAssignment, ...] = ()


@dataclass(frozen=True, slots=True)
class LogMessage:
    """A warning for the worker's log about something that only the server knows."""

    text: str


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The server ends the stream.

    Attributes:
        reason: code.
        detail: one line for the user.
    """

    reason: Reason
    detail: str = ""


ServerMessage = (
    Welcome
    | SnapshotRequest
    | CatchUp
    | OpenRound
    | RosterChange
    | AggregateChunk
    | Commit
    | HeartbeatReply
    | StopRun
    | LogMessage
    | Goodbye
    | SnapshotChunk
    | AllReduceResult
)
