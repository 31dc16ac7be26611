"""The server's record of one connected worker.

A member is one stream, identified by its name and incarnation. It has two states, each with a table of allowed
transitions: `MemberState` says how it participates in rounds, and `ReplicationState` says what the server sends to it.
An active member is always in the replication state `READY`.

Only this module changes these states.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from loscar_core.backports import StrEnum
from loscar_core.protocol.blocks import Blocks
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import (
    Heartbeat,
    Hello,
    PartialSnapshot,
    WorkerReport,
)
from loscar_core.protocol.timeline import MAX_TIMELINE_BYTES
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.worker_speed import WorkerSpeedEstimator
from loscar_core.server.config import ServerLimits

MIN_DEADLINE_S = 10.0
"""Lower bound of a member's deadline, so that a pause of a few seconds does not count as a failure."""

MAX_LATENCY_SAMPLES = 16
RECENT_LATENCY_SAMPLES = 3

MIN_LOOPBACK_RATE = 5e6
"""Bytes per second that even a busy machine reaches with its own server. A slower local worker is behind a tunnel."""

PROCESSING_S, PROCESSING_STEPS = 0.25, 2
"""Seconds and steps for which a worker may prepare a transfer. They say nothing about its link."""

MIN_TRANSFER_FRACTION = 0.25
"""Part of a round's latency that counts as its transfer at least, because a queue inflates the round-trip time."""

LIMITED_STRAGGLER_LATENCY_S = 5.0
"""Latency from which one update suffices to judge a worker with a bandwidth limit, which is then the likely cause."""


class MemberState(StrEnum):
    """The way in which a member participates in rounds."""

    JOINING = "joining"
    """No round has included the member since it joined or was reset."""
    ACTIVE = "active"
    """The open round waits for the member."""
    SUSPENDED = "suspended"
    """The member missed a round or is catching up. No round waits for it."""
    STRAGGLER = "straggler"
    """The member contributes to asynchronous rounds of its own."""
    GONE = "gone"
    """The member's stream has ended."""


MEMBER_TRANSITIONS: dict[MemberState, set[MemberState]] = {
    MemberState.JOINING: {MemberState.ACTIVE, MemberState.STRAGGLER, MemberState.GONE},
    MemberState.ACTIVE: {MemberState.SUSPENDED, MemberState.GONE},
    MemberState.SUSPENDED: {MemberState.ACTIVE, MemberState.STRAGGLER, MemberState.JOINING, MemberState.GONE},
    MemberState.STRAGGLER: {MemberState.JOINING, MemberState.GONE},
    MemberState.GONE: set(),
}


class ReplicationState(Enum):
    """What the server is sending to keep a worker's replica up to date."""

    PAUSED = auto()
    """Nothing. The worker is sent what it has missed once its send queue is empty."""
    SENDING_SNAPSHOT = auto()
    """Values of the global model, interleaved with the aggregates and commits of new rounds."""
    STREAMING = auto()
    """The aggregates and commits of new rounds. The member has yet to report that it is ready."""
    READY = auto()
    """The aggregates and commits of new rounds. The member has reported that it is ready, so rounds may include it."""


REPLICATION_TRANSITIONS: dict[ReplicationState, set[ReplicationState]] = {
    ReplicationState.PAUSED: {ReplicationState.SENDING_SNAPSHOT, ReplicationState.STREAMING},
    ReplicationState.SENDING_SNAPSHOT: {ReplicationState.STREAMING, ReplicationState.PAUSED},
    ReplicationState.STREAMING: {ReplicationState.READY, ReplicationState.SENDING_SNAPSHOT, ReplicationState.PAUSED},
    ReplicationState.READY: {ReplicationState.STREAMING},
}


class OneTimeWarning(Enum):
    """A log message that appears at most once per member."""

    DELAYS_ROUNDS = auto()
    INCOMPARABLE_DATA = auto()
    STOP_DENIED = auto()
    BATCHES = auto()
    SURPLUS = auto()


@dataclass(frozen=True, slots=True)
class CallerIdentity:
    """The origin of a stream or call, as the transport knows it.

    Attributes:
        address: The peer's host; empty in a simulation.
        join_url_name: The name of the URL with credentials by which the peer joined; empty if the server issues none.
        may_stop: Whether the peer may stop the run.
    """

    address: str = ""
    join_url_name: str = ""
    may_stop: bool = True

    def __str__(self) -> str:
        is_invited = self.join_url_name and not self.join_url_name.isdigit()  # The server numbers its own URLs.
        prefix = f"join URL {self.join_url_name}, " if is_invited else ""
        return f"{prefix}address {self.address}"


@dataclass(slots=True)
class SnapshotTransfer:
    """The progress of sending values of the global model to a member.

    Attributes:
        stale: The blocks that have yet to be queued.
        growth: Multiple of the member's snapshot chunk size that is queued at a time.
        last_sent_s: Server time at which the last batch was queued.
    """

    stale: Blocks
    growth: int = 1
    last_sent_s: float = -math.inf


@dataclass(slots=True)
class ReplicationProgress:
    """Tracks how up to date a worker's replica is, like a follower's progress in Raft.

    Attributes:
        state: The data that is being sent.
        transfer: The snapshot in progress. It is set exactly in the state `SENDING_SNAPSHOT`.
        sent_round: Last round whose commit was queued for the member; 0 if it needs a full snapshot.
        partial_snapshot: What the member holds of an interrupted catch-up.
        num_overtaken: Number of catch-ups that were interrupted because they fell behind, since it was last ready.
        backlog_rounds: Number of rounds committed since the outbox was last empty.
        backlog_bytes: Size of the aggregates of those rounds.
        resync_sent: Whether a resync request was served since the outbox was last empty.
        snapshot_acked: Whether the member acknowledged the latest catch-up. Until then, its heartbeats describe an
            older replica.
        load_deadline_s: Server time until which the member may be silent while it loads a snapshot.
    """

    state: ReplicationState = ReplicationState.PAUSED
    transfer: SnapshotTransfer | None = None
    sent_round: int = 0
    partial_snapshot: PartialSnapshot | None = None
    num_overtaken: int = 0
    backlog_rounds: int = 0
    backlog_bytes: int = 0
    resync_sent: bool = False
    snapshot_acked: bool = False
    load_deadline_s: float = -math.inf


@dataclass(slots=True)
class MemberStats:
    """Counters and measurements of one member. Times are on the server clock.

    Attributes:
        joined_s: Time at which the member joined.
        last_contribution_s: Time of its latest contribution message.
        last_transfer_s: Time at which it last delivered a bucket, or confirmed data from the server.
        rounds_contributed: Number of rounds that received its complete contribution.
        rounds_missed: Number of rounds that were committed without it although it was active.
        num_demotions: Number of times that it was switched to asynchronous updates for being slow.
        latency_s: Median time from the end of a round's sync interval to its complete contribution; 0 if unknown.
            With turns, it is the time that all buckets would take.
        recent_latency_s: Median of the last three latency samples, which ignores a single outlier.
        merged_round: Last round that the worker reported as merged into its local model.
        staleness: Number of committed rounds that it had not merged at its last heartbeat.
        report: Metrics from its last heartbeat.
        timeline: The latest encoded spans of its heartbeats.
        speed: Step time and round-trip time, estimated from all its heartbeats.
        local_steps: Local steps of its last contribution.
        overlap_steps: Overlap steps reported with its last contribution.
        contribution_bytes: Size of the values that have arrived of its latest contribution.
        num_turns: Its latest contribution covers one in this many buckets.
        round_rates: Bytes per second that its link had at least and at most, judged by each of its last rounds.
        has_fallen_behind: Whether it has missed its last round while its link was busy.
        initial_upload_rate: The upper bound while it sent the run's initial model; infinite if it has not.
    """

    joined_s: float = 0.0
    last_contribution_s: float = 0.0
    last_transfer_s: float = 0.0
    rounds_contributed: int = 0
    rounds_missed: int = 0
    num_demotions: int = 0
    latency_s: float = 0.0
    recent_latency_s: float = 0.0
    merged_round: int = 0
    staleness: int = 0
    report: WorkerReport = field(default_factory=WorkerReport)
    timeline: bytes = b""
    speed: WorkerSpeedEstimator = field(default_factory=WorkerSpeedEstimator)
    local_steps: int = 0
    overlap_steps: int = 0
    contribution_bytes: int = 0
    num_turns: int = 1
    has_fallen_behind: bool = False
    initial_upload_rate: float = math.inf
    round_rates: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=RECENT_LATENCY_SAMPLES))
    _latencies_s: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_LATENCY_SAMPLES))

    @property
    def num_latency_samples(self) -> int:
        return len(self._latencies_s)

    @property
    def link_rate(self) -> float:
        """Bytes per second that the link has at most; infinite if unknown. A single slow round does not lower it."""
        is_measured = len(self.round_rates) == RECENT_LATENCY_SAMPLES
        return max(high for _, high in self.round_rates) if is_measured else self.initial_upload_rate

    @property
    def min_link_rate(self) -> float:
        """Bytes per second that the link has had at least in each of the last rounds; 1 if unknown."""
        return max(1.0, min((low for low, _ in self.round_rates), default=0.0))

    def record_rate(self, num_bytes: int, duration_s: float, *, has_arrived: bool, is_conclusive: bool) -> None:
        """Record what a round of up to `num_bytes` has shown about the link. A conclusive one replaces the others."""
        transfer_s = max(duration_s - self.speed.rtt_s, MIN_TRANSFER_FRACTION * duration_s, 1e-3)
        bounds = has_arrived * self.contribution_bytes / transfer_s, self.estimate_rate(num_bytes, duration_s)
        self.round_rates.extend([bounds] * (RECENT_LATENCY_SAMPLES if is_conclusive else 1))
        self.has_fallen_behind = is_conclusive and not has_arrived

    def estimate_rate(self, num_bytes: int, duration_s: float) -> float:
        """Return the highest rate of the link at which requested bytes could have taken `duration_s` to arrive."""
        transfer_s = duration_s - self.speed.rtt_s - PROCESSING_S - PROCESSING_STEPS * (self.speed.step_s or 0.0)
        return num_bytes / transfer_s if transfer_s > 0 and num_bytes else math.inf

    def copy_from_previous_connection(self, previous: MemberStats) -> None:
        """Take over the history of the same worker's previous stream, since its link and speed are unchanged."""
        self.report = replace(self.report, done=previous.report.done)  # The end must still await its last update.
        self.last_transfer_s = previous.last_transfer_s
        self.rounds_contributed = previous.rounds_contributed
        self.num_demotions = previous.num_demotions
        self._latencies_s = previous._latencies_s
        self.round_rates = previous.round_rates
        self.initial_upload_rate = previous.initial_upload_rate
        self.latency_s = previous.latency_s
        self.recent_latency_s = previous.recent_latency_s

    def record_heartbeat(self, heartbeat: Heartbeat) -> None:
        self.merged_round = heartbeat.round
        self.report = heartbeat.report
        self.timeline = (self.timeline + heartbeat.report.timeline)[-MAX_TIMELINE_BYTES:]
        self.speed.on_report(heartbeat.report)

    def count_micro_batches(self, steps: int) -> float:
        """Return the usual number of micro-batches in so many of the worker's own steps."""
        report = self.report
        if not (report.work and report.steps):
            return steps
        return steps * max(1, report.work.batches / report.steps)  # The batch before the join has not been counted.

    def record_latency(self, seconds: float) -> None:
        self._latencies_s.append(seconds)
        self.latency_s = statistics.median(self._latencies_s)
        self.recent_latency_s = statistics.median(list(self._latencies_s)[-RECENT_LATENCY_SAMPLES:])


@dataclass(slots=True, eq=False)
class Member:
    """A connected worker.

    Attributes:
        peer: The transport's ID of the stream.
        hello: The stream's first message.
        slot: The worker's index in the run.
        last_seen_s: Server time at which its lease was last renewed.
        caller: Its address and permissions.
        state: The way in which it participates in rounds.
        replication: How up to date its replica is, and what is queued for it.
        stats: Its counters and measurements.
        straggler_aggregator: The aggregator of its asynchronous rounds; None unless it is a straggler.
        is_contributing: Whether it has contributed since it joined or last missed a round. New rounds leave out the
            other members (R9).
        stop_acked: Whether it has requested the end of the run, or repeated such a request.
        is_sending_final_update: Whether it has begun to contribute to a round that ends its training.
        is_draining: Whether it has stopped training, and sends its last steps before it leaves.
    """

    peer: int
    hello: Hello
    slot: int
    last_seen_s: float
    caller: CallerIdentity = CallerIdentity()
    state: MemberState = MemberState.JOINING
    replication: ReplicationProgress = field(default_factory=ReplicationProgress)
    stats: MemberStats = field(default_factory=MemberStats)
    straggler_aggregator: Aggregator | None = None
    is_contributing: bool = False
    stop_acked: bool = False
    is_sending_final_update: bool = False
    is_draining: bool = False
    name: str = field(init=False)
    incarnation: bytes = field(init=False)
    _logged: set[OneTimeWarning] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.name = self.hello.name
        self.incarnation = self.hello.incarnation
        self.stats.joined_s = self.last_seen_s
        self.replication.partial_snapshot = self.hello.partial_snapshot

    @property
    def is_first_and_local(self) -> bool:
        """Whether this is the first worker, on the server's machine. Tunnels make later workers look local too."""
        return self.slot == 0 and self.caller.address in ("127.0.0.1", "::1")

    @property
    def is_ready(self) -> bool:
        """Whether the worker has caught up, so that a synchronous round may include it."""
        return self.replication.state is ReplicationState.READY

    @property
    def is_streaming(self) -> bool:
        """Whether the member is sent the aggregates and commits of new rounds."""
        return self.replication.state is not ReplicationState.PAUSED

    @property
    def is_slowed_by_its_limit(self) -> bool:
        """Whether the worker has a bandwidth limit, and so long a latency that the server must react at once."""
        return self.hello.is_bandwidth_limited and self.stats.recent_latency_s >= LIMITED_STRAGGLER_LATENCY_S

    def deadline_s(self, limits: ServerLimits, size_ratio: float = 1.0) -> float:
        """Return how many seconds a round waits for this member once the workers are due to send their updates.

        Args:
            size_ratio: Size of the round relative to the rounds in which the latency was measured.
        """
        if self.stats.num_latency_samples < RECENT_LATENCY_SAMPLES:
            return limits.round_timeout_s
        scaled_s = limits.deadline_latency_factor * self.stats.latency_s * max(1.0, size_ratio)
        return min(limits.round_timeout_s, max(MIN_DEADLINE_S, scaled_s))

    # Participation

    def become_joining(self) -> None:
        """Treat the worker as newly joined, because the server has discarded the model state that it was following."""
        self._stop_streaming()
        self._set_state(MemberState.JOINING)
        self.straggler_aggregator = None

    def become_active(self) -> None:
        """Let the open round wait for this worker, which must be ready."""
        assert self.is_ready
        self._set_state(MemberState.ACTIVE)

    def become_suspended(self) -> None:
        """Exclude the worker from rounds until it reports again that it is ready."""
        if self.state is MemberState.ACTIVE:
            self._set_state(MemberState.SUSPENDED)
        if self.is_ready:
            self._set_replication(ReplicationState.STREAMING)

    def become_straggler(self, aggregator: Aggregator) -> None:
        """Move the worker to asynchronous rounds of its own, which `aggregator` runs."""
        self.become_suspended()
        self._set_state(MemberState.STRAGGLER)
        self.straggler_aggregator = aggregator

    def become_gone(self) -> None:
        self._set_state(MemberState.GONE)

    def on_contribution(self, now: float) -> None:
        """Record that a contribution message arrived, even if it is too late for its round."""
        self.is_contributing = True
        self.stats.last_contribution_s = now

    def on_initial_upload(self, num_bytes: int, duration_s: float) -> None:
        """Record what the upload of the run's initial model says about the worker's link."""
        rate = self.stats.estimate_rate(num_bytes, duration_s)
        if rate < MIN_LOOPBACK_RATE or not self.is_first_and_local:
            self.stats.initial_upload_rate = rate

    def on_round_missed(self, waited_s: float) -> None:
        """Suspend the member after a round waited `waited_s` seconds and was committed without it."""
        self.become_suspended()
        self.is_contributing = False
        self.stats.rounds_missed += 1
        # The wait is a lower bound of the latency. Without it, a worker that slowed down would miss every round.
        self.stats.record_latency(waited_s)

    def should_warn_once(self, notice: OneTimeWarning) -> bool:
        """Mark `notice` as logged for this member, and return True if it was not marked before."""
        is_new = notice not in self._logged
        self._logged.add(notice)
        return is_new

    # Replication

    def start_streaming(self, round_: int, transfer: SnapshotTransfer | None) -> None:
        """Send the worker the values in `transfer`, if it lacks any, and all rounds after `round_`."""
        self.become_suspended()
        self._set_replication(ReplicationState.STREAMING if transfer is None else ReplicationState.SENDING_SNAPSHOT)
        progress = self.replication
        progress.transfer = transfer
        progress.sent_round = round_
        progress.partial_snapshot = None
        progress.snapshot_acked = False
        progress.backlog_rounds = progress.backlog_bytes = 0

    def finish_snapshot(self) -> None:
        """Record that the last chunk of the global model's values was queued for the worker."""
        self._set_replication(ReplicationState.STREAMING)
        self.replication.transfer = None

    def become_ready(self) -> None:
        self._set_replication(ReplicationState.READY)
        self.replication.num_overtaken = 0

    def pause_streaming(self, replica: GlobalModelReplica) -> None:
        """Stop sending rounds to a worker that cannot keep up. It gets what it missed once its send queue is empty.

        Args:
            replica: The server's global model, whose position is recorded if a catch-up is interrupted.
        """
        progress = self.replication
        if progress.transfer is not None:
            progress.partial_snapshot = PartialSnapshot(replica.position, replica.digest, progress.transfer.stale)
            progress.sent_round = 0
            progress.num_overtaken += 1
        self._stop_streaming()

    def require_resync(self) -> None:
        """Stop sending rounds to the worker, and send it the whole global model once its send queue is empty."""
        self._stop_streaming()
        self.replication.sent_round = 0

    def _stop_streaming(self) -> None:
        self.become_suspended()
        self._set_replication(ReplicationState.PAUSED)
        self.replication.transfer = None

    def _set_state(self, state: MemberState) -> None:
        assert state is self.state or state in MEMBER_TRANSITIONS[self.state], f"from {self.state} to {state}"
        self.state = state

    def _set_replication(self, state: ReplicationState) -> None:
        previous = self.replication.state
        assert state is previous or state in REPLICATION_TRANSITIONS[previous], f"from {previous} to {state}"
        self.replication.state = state
