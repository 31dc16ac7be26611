"""The messages between worker and server, as plain dataclasses.

`loscar_proto` converts them to and from protobuf, and proto/SPEC.md specifies them. Values stay encoded as bytes, so
that the server encodes an aggregate only once for all members.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from loscar_core.backports import StrEnum
from loscar_core.compression.dtypes import Payload, WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.blocks import Blocks, count_values, merge_blocks
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import HistoryEntry, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.split_work.micro_batches import MicroBatchAssignment, MicroBatchReceipt, MicroBatchReport
from loscar_core.split_work.ranges import Range
from loscar_core.split_work.rate_decisions import RateDecisions

INCARNATION_ID_BYTES = 16
"""Length of an incarnation, which is the ID of one worker process. A restarted worker has a new one."""

MAX_SLOTS = 1 << 20
"""Maximum number of slots in a run."""

PROTECTED_NAME_PREFIX = b"\xf0OWN"
"""Prefix of the incarnations whose name no other process can take while they are connected."""

_FLOAT32_BYTES = 4


def make_incarnation_id(nonce: bytes) -> bytes:
    """Return the 16-byte ID of a new worker process whose name is protected, from at least 12 random bytes."""
    return (PROTECTED_NAME_PREFIX + nonce)[:INCARNATION_ID_BYTES]


class LeaveReason(StrEnum):
    """Why a member left or was disconnected. The values also appear in logs, in the status and in metrics."""

    FINISHED = "finished"
    """The run has finished."""
    LEFT = "left"
    """The worker left deliberately."""
    RESTARTING = "restarting"
    """The worker received a termination signal, after which a service manager usually starts it again."""
    SUPERSEDED = "superseded"
    """A newer process took over the name, which the worker had not protected."""
    LEASE_EXPIRED = "lease-expired"
    """No message arrived within the worker timeout."""
    STREAM_CLOSED = "stream-closed"
    """The connection broke. The worker may reconnect."""
    REJECTED = "rejected"
    """The worker violated the protocol. The gRPC status has the details."""
    DIVERGED = "diverged"
    """The worker's replica failed the digest check twice in a row."""
    FAILED = "failed"
    """The worker reported a local error."""
    SERVER_STOPPED = "server-stopped"
    """The server is shutting down before the run's end."""


RECONNECT_REASONS = frozenset((LeaveReason.SERVER_STOPPED, LeaveReason.LEASE_EXPIRED, LeaveReason.STREAM_CLOSED))
"""The reasons after which a worker reconnects."""


class SnapshotKind(IntEnum):
    """The purpose of a model transfer between a worker and the server. The numbers are the values on the wire."""

    INITIAL_MODEL = 0
    """Worker to server: the model that the run starts from."""
    CATCH_UP = 1
    """Server to worker: the blocks of the global model that the worker lacks."""
    REPLICA = 2
    """Worker to server: the worker's replica of the global model, from which a restarted server recovers."""


MAX_CHUNK_VALUES = 1 << 20
"""Maximum number of values in one compressed snapshot chunk."""

NUM_RECENT_ROUNDS = MAX_FINAL_ROUNDS
"""Number of history entries in a `Hello`, `SnapshotHeader` or `CatchUp`; enough to cover all final rounds."""


# --- worker to server ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PartialSnapshot:
    """Describes the blocks that a worker holds of an interrupted catch-up.

    Attributes:
        position: Term and round of the global model that these blocks belong to.
        digest: Checksum of that model.
        stale: The blocks that the worker does not hold.
    """

    position: Position
    digest: int
    stale: Blocks


@dataclass(frozen=True, slots=True)
class Hello:
    """The worker's first message on every stream. It identifies the worker and its replica (its global model copy).

    Attributes:
        protocol_version: The worker's `PROTOCOL_VERSION`.
        run_id: 16-byte ID of the run to join, or empty to join any run.
        incarnation: 16-byte ID of this worker process.
        slot: The requested slot, or None for the lowest free one.
        vector_checksum: CRC-32 of the replica's parameters followed by its buffers.
        term: Term of the last welcome that the worker has received; 0 for a new worker.
        position: Term and round of the replica; (0, 0) for a new worker.
        digest: Chained checksum of the replica.
        recent_rounds: The last rounds that the worker committed, oldest first.
        any_run: Whether the worker may join a run other than `run_id`, because it holds no round of that run.
        partial_snapshot: The snapshot transfer that was interrupted when the last stream broke, if any.
        shard: The shard that the worker expects this server to be.
        config: The run's configuration as the worker knows it; None if it has no replica.
        is_bandwidth_limited: Whether the user has limited the worker's bandwidth.
        trains_all_batches: Whether the worker's loop cannot skip batches, so that a run that it begins splits no work.
        measures_link: Whether the worker can measure its link and wait for a verdict before it joins.
        link: An earlier measurement of the link, with which the worker may join at once if it suffices.
        num_contributions: The `number` of the worker's latest contribution, or 0.
        steps: The run's step count in the replica.
    """

    protocol_version: int
    run_id: bytes
    name: str
    incarnation: bytes
    slot: int | None
    layout: Layout
    vector_checksum: int
    term: int = 0
    position: Position = Position()
    digest: int = 0
    recent_rounds: tuple[HistoryEntry, ...] = ()
    any_run: bool = False
    partial_snapshot: PartialSnapshot | None = None
    shard: Shard = Shard()
    config: RunConfig | None = None
    is_bandwidth_limited: bool = False
    trains_all_batches: bool = False
    measures_link: bool = False
    link: LinkSpeed | None = None
    num_contributions: int = 0
    steps: int = 0

    @property
    def has_model_state(self) -> bool:
        """Whether the worker has a copy of the run's global model, even if that is only the initial model."""
        return self.position.term > 0 and self.digest != 0

    @property
    def has_diverged(self) -> bool:
        """Whether the worker knows that its replica differs from the global model, which it marks in its digest."""
        return bool(self.recent_rounds) and self.recent_rounds[-1].digest != self.digest

    def is_from_another_start(self, config: RunConfig) -> bool:
        """Return whether the worker's replica has rounds of a run that shares only its name with that of `config`."""
        return self.position.round > 0 and self.config is not None and self.config.start_id != config.start_id

    def without_state(self) -> Hello:
        """Return this hello as if the worker had no replica, but still knew the run's term."""
        return replace(self, position=Position(self.position.term), digest=0, recent_rounds=())

    def as_new_worker(self) -> Hello:
        """Return this hello as if the worker had never joined the run."""
        return replace(self.without_state(), position=Position(), term=0, steps=0)


LOSS_WINDOW_STEPS = 16
"""Number of steps over which the loss in a `Contribution` is averaged."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """One bucket of a worker's update for a round.

    The counts of steps and samples are set only in bucket 0.

    Attributes:
        number: Count of the worker's contributions, including this one. A `CatchUp` refers to the update by it.
        round: Number of the round.
        bucket: Index of the bucket, a range of the round's values that is averaged as a unit.
        values: The encoded changes, with their indices in a top-k round, or float32 for buffers.
        checksum: `RoundPlan.checksum` as the worker computed it.
        local_steps: Optimizer steps since the worker's previous contribution.
        overlap_steps: Optimizer steps between the previous contribution and its merge.
        total_steps: The worker's step count when it copied the values.
        update_steps: Steps that the update contains, that is, since a round last included these coordinates.
        samples_per_step: Samples or tokens in one of the worker's recent steps; 0 if unknown.
        run_steps: The run's step count once this update is included.
        missed_steps: Steps by which the other workers have advanced the global model while this one trained alone.
        loss: Mean training loss of the worker's last `LOSS_WINDOW_STEPS` steps, or None if unknown.
        num_edits: How often the worker's training loop has changed the weights on purpose, outside of its steps.
        has_unknown_momentum: Whether the worker cannot adapt an optimizer to the steps that it omits.
        first_loss: The first loss of the worker's process, or None if unknown.
        is_leaving: Whether the worker takes no more steps, and no final round will collect a deferred update.
        has_averaged_momentum: Whether the worker's optimizers average their gradients, as Adam does.
        is_quarantined: Whether a server has discarded the worker's recent updates, so that its successor does so too.
        wire_dtype: Dtype of the parameters in `values`, or None for `RoundPlan.wire_dtype`.
        num_turns: The worker has sent one in this many buckets of parameters; 0 if it has sent all.
    """

    number: int
    round: int
    bucket: int
    values: Payload
    checksum: int
    local_steps: int = 0
    overlap_steps: int = 0
    total_steps: int = 0
    update_steps: int = 0
    samples_per_step: int = 0
    run_steps: int = 0
    missed_steps: int = 0
    loss: float | None = None
    num_edits: int = 0
    has_unknown_momentum: bool = False
    first_loss: float | None = None
    is_leaving: bool = False
    has_averaged_momentum: bool = False
    is_quarantined: bool = False
    wire_dtype: WireDtype | None = None
    num_turns: int = 0


@dataclass(frozen=True, slots=True)
class Validation:
    """A validation loss that a script has measured at the run's `step`, on the final or else on an earlier model."""

    loss: float
    step: int
    is_final: bool = False

    @property
    def order(self) -> tuple[bool, int]:
        """A key that is larger for a later model."""
        return self.is_final, self.step


@dataclass(frozen=True, slots=True)
class WorkReport:
    """What a worker's process has trained, for display only.

    Attributes:
        batches: Number of computed micro-batches if the run splits a script's work, and otherwise of steps.
        amount: Their size: in the script's steps if the run splits its work, and otherwise in samples; 0 if unknown.
        alone_s: Seconds that the script would need for that amount without the run; 0 if unknown.
        alone_error_s: Seconds by which `alone_s` may be wrong, for example because the worker has waited for a core.
        total_steps: An estimate of the number of steps in the script's loop, or 0.
        script: Name of the script's file, or an empty string.
        validation: The latest validation loss.
    """

    batches: int = 0
    amount: float = 0.0
    alone_s: float = 0.0
    total_steps: int = 0
    script: str = ""
    validation: Validation | None = None
    alone_error_s: float = 0.0


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """The metrics that a worker sends with each heartbeat. Counters are cumulative.

    Attributes:
        steps: Number of optimizer steps.
        loss: Smoothed training loss, or None if none was reported yet.
        idle_s: Seconds that the training thread has waited for rounds.
        elapsed_s: Run time in seconds on the worker's clock.
        sent: Number of contributions sent.
        included: Number of contributions that their rounds included.
        deferred: Number of contributions that missed their rounds, so that their changes are sent later.
        bytes_up: Bytes of values and indices sent.
        bytes_down: Bytes of values and indices received.
        rtt_s: Round-trip time of the last heartbeat, or None before the first reply.
        done: Whether the worker has stopped training and is waiting for the run to end.
        overhead_s: Seconds that the training thread has spent on synchronization, excluding waits.
        device: Device that holds the model, for display: "cpu" or the name of a GPU. Empty if unknown.
        batch_fingerprint: A 64-bit hash of the worker's first batches, or 0 if it is unknown.
        step_offset: The run's step count in the worker's local model, minus `steps`.
        work: What the worker has trained, if it measures that.
        compute_s: Seconds that the training thread has spent on its own batches and the rest of the script.
        skip_s: Seconds that the training thread has spent on passing the batches of other workers.
        timeline: The spans recorded since the previous heartbeat, encoded by `loscar_core.protocol.timeline`.
        constrained: The ranges of the server's coordinates that the training loop keeps editing between its steps.
        tables: The ranges of the server's coordinates that belong to embedding tables.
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
    device: str = ""
    batch_fingerprint: int = 0
    step_offset: int = 0
    work: WorkReport | None = None
    compute_s: float = 0.0
    skip_s: float = 0.0
    timeline: bytes = b""
    constrained: tuple[Range, ...] = ()
    tables: tuple[Range, ...] = ()

    @property
    def run_steps(self) -> int:
        """The run's step count in the worker's local model."""
        return max(0, self.steps + self.step_offset)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Renews the worker's lease, and measures the round-trip time.

    Attributes:
        timestamp_ns: Time on the worker's monotonic clock, which the reply echoes.
        round: Last round that the worker has merged into its model.
        report: The worker's metrics.
        micro_batches: The state of the worker's loop, if the run splits a script's work.
        rate_decisions: The learning rates that the main worker of such a run has chosen after its evaluations.
    """

    timestamp_ns: int
    round: int
    report: WorkerReport = field(default_factory=WorkerReport)
    micro_batches: MicroBatchReport | None = None
    rate_decisions: RateDecisions | None = None


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """One chunk of a model snapshot (its parameters followed by its buffers), sent in either direction.

    Attributes:
        kind: What the snapshot contains.
        offset: Position of the chunk's first value in the snapshot.
        total: Number of values in the snapshot.
        values: Little-endian float32 values, or their compressed form from `pack_lossless`.
        deflated_size: Size of the deflated prefix of compressed values; 0 if the values are not compressed.
    """

    kind: SnapshotKind
    offset: int
    total: int
    values: Payload
    deflated_size: int = 0

    @property
    def decoded_values(self) -> NDArray[np.float32]:
        """The values as a read-only float32 array. Raises MalformedMessageError if they are empty or invalid."""
        values = (
            unpack_lossless(self.values, self.deflated_size, MAX_CHUNK_VALUES) if self.deflated_size else self.values
        )
        if not values or len(values) % 4:
            raise MalformedMessageError(f"a snapshot chunk must have a positive multiple of 4 bytes, got {len(values)}")
        return np.frombuffer(values, "<f4")

    def compressed(self) -> SnapshotChunk:
        """Return this chunk with losslessly compressed values."""
        values, deflated = pack_lossless(self.values)
        return replace(self, values=values, deflated_size=deflated)

    def slice(self, start: int, stop: int | None = None) -> SnapshotChunk:
        """Return the values [start, stop) of this uncompressed chunk as a chunk that shares its memory."""
        values = memoryview(self.values)[4 * start : None if stop is None else 4 * stop]
        return replace(self, offset=self.offset + start, values=values)


@dataclass(frozen=True, slots=True)
class Ready:
    """Reports that the worker has the global model at `position`, so it can join rounds."""

    position: Position


@dataclass(frozen=True, slots=True)
class ResyncRequest:
    """Asks for the entire global model, because the worker's copy has the wrong checksum after `round`."""

    round: int


@dataclass(frozen=True, slots=True)
class StopRun:
    """Asks the server to end the run after the open round.

    The server forwards an accepted request to its members. They repeat it to every server that they connect to, so that
    it survives a server crash.

    Attributes:
        reason: Reason for stopping, shown in logs and in the status.
        relayed: Whether a server has already accepted the request, so that the worker only passes it on.
    """

    reason: str
    relayed: bool = False


@dataclass(frozen=True, slots=True)
class Leave:
    """Announces that the worker is leaving the run, with a reason code and a line for the server's log."""

    reason: LeaveReason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The metadata of a worker's replica, sent before the copy itself to a recovering server.

    Attributes:
        position: Term and number of the model's last round.
        digest: Chained checksum of the model.
        recent_rounds: The last committed rounds, oldest first.
        members: Number of members of the last committed round.
        config: Configuration of the run.
        elapsed_s: Run time in seconds.
        steps: The run's step count in the model.
    """

    position: Position
    digest: int
    recent_rounds: tuple[HistoryEntry, ...]
    members: int
    config: RunConfig
    elapsed_s: float
    steps: int = 0


@dataclass(frozen=True, slots=True)
class GradientBlock:
    """A block of a worker's mean gradient, or of the server's average of these, in a run with drift correction.

    Attributes:
        block: Index of the block in `make_gradient_blocks`.
        values: The values in `GRADIENT_DTYPE`. The server's are empty if the block needs no correction.
    """

    block: int
    values: Payload


WorkerMessage = (
    Hello
    | GradientBlock
    | Contribution
    | Heartbeat
    | SnapshotChunk
    | Ready
    | ResyncRequest
    | StopRun
    | Leave
    | SnapshotHeader
)


# --- server to worker ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Welcome:
    """The server's reply to a `Hello` that it accepts.

    Attributes:
        run_id: ID of the run, 16 bytes.
        term: Term of this server process.
        slot: The index assigned to the worker in the run.
        config: Configuration of the run.
        heartbeat_s: Seconds between two heartbeats.
        lease_s: Seconds without a message after which the server drops the worker.
        elapsed_s: Run time in seconds; negative before round 1 opens.
        pending_workers: Number of workers that the start of the run still waits for; 0 once it has started.
        recovering: Whether the server is still recovering its state from the workers. If so, another welcome follows.
        steps: The run's step count, including the steps that the members have not sent yet.
        stop_denied: Whether the worker's join URL lacks the permission to stop the run.
        server_id: A random number that identifies this server process. Two servers may have chosen the same term.
    """

    run_id: bytes
    term: int
    slot: int
    config: RunConfig
    heartbeat_s: float
    lease_s: float
    elapsed_s: float
    pending_workers: int = 0
    recovering: bool = False
    steps: int = 0
    stop_denied: bool = False
    server_id: int = 0


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """Asks a worker to upload its initial model, or its replica preceded by a `SnapshotHeader`.

    Attributes:
        kind: What to upload.
        offset: Number of values that the server has from an interrupted upload.
    """

    kind: SnapshotKind
    offset: int = 0


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Announces what brings a worker's replica up to date: first replayed rounds, then the stale blocks.

    Rounds that are committed meanwhile are sent as usual.

    Attributes:
        position: Term and round of the server's replica.
        digest: Chained checksum of the server's replica.
        recent_rounds: The server's last committed rounds, oldest first.
        members: Number of members of the last committed round.
        steps: The run's step count in the server's replica.
        last_included: The `number` of the worker's last contribution that counts as included in this state.
        excluded_buckets: Bitmap of the buckets of that contribution that the state does not include.
        resumes: Whether the catch-up builds on the worker's interrupted catch-up, rather than on its replica.
        num_replayed: Number of rounds, the last of `recent_rounds`, whose `AggregateChunk` messages follow.
        stale: The blocks whose values follow in `SnapshotChunk` messages.
    """

    position: Position
    digest: int
    recent_rounds: tuple[HistoryEntry, ...]
    members: int
    steps: int = 0
    last_included: int = 0
    excluded_buckets: bytes = b""
    resumes: bool = False
    num_replayed: int = 0
    stale: Blocks = ()

    def replaces(self, num_values: int) -> bool:
        """Return whether the catch-up sends all `num_values` parameters and buffers, so that it needs no replica."""
        return count_values(merge_blocks(self.stale, num_values)) == num_values

    @property
    def is_empty(self) -> bool:
        """Whether the worker's replica already has the values of the global model."""
        return not (self.resumes or self.num_replayed or self.stale)


@dataclass(frozen=True, slots=True)
class OpenRound:
    """Announces the open round to a member that did not receive the previous `Commit`.

    Attributes:
        plan: Plan of the open round.
        elapsed_s: Run time in seconds.
        pause_ms: Milliseconds from the opening of a round until the workers contribute.
        slot: The bit of `AggregateChunk.included` that stands for the recipient in this round; None if the round was
            opened without it. The slot in `Welcome` may have had another holder then, and applies from the next round.
    """

    plan: RoundPlan
    elapsed_s: float
    pause_ms: int = 0
    slot: int | None = None


@dataclass(frozen=True, slots=True)
class AggregateChunk:
    """One bucket of a round's aggregate: the update of the global model, or the new values of the buffers.

    Attributes:
        round: Number of the round.
        bucket: Index of the bucket, a range of the round's values that is averaged as a unit.
        values: Encoded values. They are empty for unchanged buffers, and for a bucket that a snapshot will cover.
        included: Bitmap of the workers whose contributions the bucket includes.
    """

    round: int
    bucket: int
    values: Payload
    included: bytes = b""


@dataclass(frozen=True, slots=True)
class Commit:
    """Commits a round after all of its aggregates were sent, and opens the next one.

    Attributes:
        round: Number of the committed round.
        members: Number of members that the round was opened for.
        digest: Digest of the global model after the round.
        plan: Plan of the next round.
        elapsed_ms: Run time in milliseconds.
        pause_ms: Milliseconds until workers without fixed local steps contribute to the next round.
        sync_round: For a straggler, the last committed synchronous round; otherwise 0.
        steps: The run's step count in the global model after the round.
        wants_gradients: Whether workers should send `GradientBlock` messages, because their data may differ.
    """

    round: int
    members: int
    digest: int
    plan: RoundPlan
    elapsed_ms: int
    pause_ms: int = 0
    sync_round: int = 0
    steps: int = 0
    wants_gradients: bool = False


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The server's reply to a `Heartbeat`.

    Attributes:
        timestamp_ns: The heartbeat's timestamp, unchanged.
        pending_workers: Number of workers that the start or the final round still waits for. For a worker that has
            stopped training, the number of workers that still train.
        steps: The run's step count, including the steps that the members have not sent yet.
        round: For a straggler, the last committed synchronous round; otherwise 0.
        micro_batches: The receipt for the heartbeat's `micro_batches`, if it had them.
        is_discarded: Whether the divergence guard discards the worker's updates, so that its steps do not count.
        min_step_s: Seconds that each step should take at least, so that the worker's loop lasts as long as the run.
        data_are_alike: Whether the server has found the workers' data alike, so that local models are near the run's.
        upload_dtype: A wider dtype than the plans ask for, for which the worker's link has room, or None.
    """

    timestamp_ns: int
    pending_workers: int = 0
    steps: int = 0
    round: int = 0
    micro_batches: MicroBatchReceipt | None = None
    is_discarded: bool = False
    min_step_s: float = 0.0
    data_are_alike: bool = False
    upload_dtype: WireDtype | None = None


@dataclass(frozen=True, slots=True)
class LogMessage:
    """A line for the worker's log about something that only the server knows. It is a warning by default."""

    text: str
    is_informational: bool = False


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The server's last message on a stream.

    Attributes:
        reason: Reason code, which determines whether the worker reconnects.
        detail: One line of explanation for the user.
    """

    reason: LeaveReason
    detail: str = ""


ServerMessage = (
    Welcome
    | SnapshotRequest
    | CatchUp
    | OpenRound
    | AggregateChunk
    | Commit
    | HeartbeatReply
    | MicroBatchAssignment
    | StopRun
    | LogMessage
    | Goodbye
    | SnapshotChunk
    | GradientBlock
)


def pack_lossless(values: Payload) -> tuple[bytes, int]:
    """Compress little-endian float32 values.

    The most significant byte of a weight holds the sign and most of the exponent, and Huffman coding shrinks it to
    about a third. That saves a sixth of a model's size. Low bytes that are zero in all values, as in weights converted
    from bfloat16, are omitted.

    Returns:
        The compressed bytes, and the size of their deflated prefix. The prefix holds the most significant byte of each
            value. The other three byte planes follow uncompressed, except for trailing planes that are all zero.
    """
    planes = np.frombuffer(values, np.uint8).reshape(-1, _FLOAT32_BYTES).T[::-1]
    deflate = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS, zlib.DEF_MEM_LEVEL, zlib.Z_HUFFMAN_ONLY)
    highest = deflate.compress(planes[0].tobytes()) + deflate.flush()
    used_bits = int(np.bitwise_or.reduce(np.frombuffer(values, "<u4"))).to_bytes(_FLOAT32_BYTES, "big")
    num_raw_planes = len(used_bits[1:].rstrip(b"\0"))
    return b"".join((highest, *(plane.tobytes() for plane in planes[1 : num_raw_planes + 1]))), len(highest)


def unpack_lossless(packed: Payload, deflated_size: int, max_values: int) -> bytes:
    """Decompress the result of `pack_lossless` into little-endian float32 bytes.

    Args:
        packed: The compressed bytes.
        deflated_size: Size of their deflated prefix.
        max_values: Maximum accepted number of values.

    Raises:
        MalformedMessageError: If the data is invalid or holds more than `max_values` values.
    """
    inflate = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        highest = inflate.decompress(packed[:deflated_size], max_values + 1)
    except zlib.error as error:
        raise MalformedMessageError(f"packed values: {error}") from None
    count, raw_size = len(highest), len(packed) - deflated_size
    has_whole_planes = 0 < count <= max_values and raw_size % count == 0 and raw_size < _FLOAT32_BYTES * count
    if not inflate.eof or inflate.unused_data or not has_whole_planes:
        raise MalformedMessageError(f"{len(packed)} bytes of packed values, of which {deflated_size} make {count}")
    planes = np.zeros((count, _FLOAT32_BYTES), np.uint8)
    planes[:, -1] = np.frombuffer(highest, np.uint8)
    for i in range(raw_size // count):
        planes[:, -2 - i] = np.frombuffer(packed, np.uint8, count, deflated_size + i * count)
    return planes.tobytes()
