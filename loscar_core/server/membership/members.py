"""The members of a run as the server sees them: identities, slots, states, leases and deadlines.

    joining ──ready──▶ active ──misses a round──▶ suspended ──ready──▶ active
       └──────────────────┴── leaves, falls silent, is superseded ──────┴──▶ gone

Rounds wait only for active members. One whose link would hold them up is *aside*, see `loscar_core.server.rounds.straggler_aggregator`. A
member is one stream; its identity is (name, incarnation), see R10.
"""

from __future__ import annotations

import math
import statistics
from collections import OrderedDict, deque
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import count

from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError, SupersededError
from loscar_core.protocol.identity import (
    INCARNATION_BYTES,
    OWNED_INCARNATION_PREFIX,
    owns_incarnation,
    require_owner,
    worker_id_of,
)
from loscar_core.protocol.inclusion import EVICTED_INCARNATION
from loscar_core.protocol.messages import Hello, PartialSnapshot, Reason, RosterChange, SlotAssignment, WorkerReport
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.autotune import SpeedEstimator
from loscar_core.server.config import ServerLimits

MIN_DEADLINE_S = 10.0
"""Shortest deadline of a member, so that a pause of a few seconds does not count as a failure."""

MAX_WORKER_NAME_LENGTH = 200
MAX_LATENCY_SAMPLES = 16
MAX_REMEMBERED_SUPERSEDED = 4096
MAX_REMEMBERED_NAME_CONFLICTS = 4096
SPARE_SLOTS = 16


class MemberState(StrEnum):
    JOINING = "joining"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    STRAGGLER = "straggler"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class Caller:
    """The origin of a stream or call, as the transport knows it.

    Attributes:
        address: The peer's host; empty in a simulation.
        join_url_name: The name of its ticket; empty if the server issues none.
        may_stop: Whether it may stop the run.
    """

    address: str = ""
    join_url_name: str = ""
    may_stop: bool = True

    def __str__(self) -> str:
        return (
            f"ticket {self.join_url_name}, address {self.address}" if self.join_url_name else f"address {self.address}"
        )


@dataclass(slots=True)
class SnapshotTransfer:
    """Consensus values that are being sent to a member.

    Attributes:
        indices: the coordinates, or None for all.
        total: number of all values, with the statistics.
        chunk_size: values in one message.
        offset: values already handed to the transport.
        growth: how many times as much as one message was handed to it last.
        last_sent_s: when that was, on the server's clock.
    """

    indices: Indices | None
    total: int
    chunk_size: int
    offset: int = 0
    growth: int = 1
    last_sent_s: float = -math.inf


@dataclass(slots=True, eq=False)
class Member:
    """One member and its stream. Only the methods `become_…` change what it is sent and whether rounds wait for it.

    Attributes:
        peer: the transport's number for the stream.
        hello: its first message.
        slot: its place in the sums.
        last_seen_s, joined_s: server clock at its last message, and when it joined.
        caller: its address, ticket and permissions.
        state: see the module.
        straggler_aggregator: its own, if it is aside; None for the common one.
        is_streaming: it is sent the answers of the rounds, or of its own.
        snapshot_transfer: consensus values that it still has to be sent; it follows meanwhile.
        ready: it follows and holds all it was sent, so rounds may wait for it.
        sent_round: the last round whose commit was queued for it; 0 if it has to be sent everything.
        partial_snapshot: the part of a whole state that it has received, if that stream was interrupted.
        chunk_size: values in a message of such a stream, fewer after it could not keep up; 0 for the usual number.
        backlog_rounds, backlog_bytes: rounds committed since its outbox was last empty, and the size of their answers.
        resync_sent: it has asked for everything, and was sent it, since its outbox was last empty.
        is_contributing: it has contributed since it joined, or since it last missed a round (R11).
        last_contribution_s: server clock when it last sent a part of a contribution.
        rounds_contributed, rounds_missed: number of rounds with its contribution, and of those that were closed without it while it
            was active.
        latency_s: median of its last cycles, from the end of a round's pause to its whole contribution; 0 without any.
        recent_latency_s: the same of the last three: a single long one does not change it, two do.
        snapshot_acked: it has said that it has the last state that it was sent by value. Before that, its heartbeats are about
            another one.
        load_deadline_s: server clock until which it may be silent, since it loads a very large model that it was sent.
        merged_round, report: from its last heartbeat.
        speed: from all of them.
        staleness: rounds that it had not merged at its last heartbeat.
        local_steps, overlap_steps: from its last contribution.
        reported_as_slow, reported_as_delaying: the log has said that it takes few steps, or that rounds wait for it.
        reported_stop_denied: the log has said that it may not stop the run.
        stop_acked: it has asked for the run's end, or repeated that it was asked for (R16).
        chunk_bytes: the largest message that suits its link.
        num_demotions: how often it was put aside.
    """

    peer: int
    hello: Hello
    slot: int
    last_seen_s: float
    joined_s: float
    caller: Caller = Caller()
    state: MemberState = MemberState.JOINING
    straggler_aggregator: Aggregator | None = None
    is_streaming: bool = False
    snapshot_transfer: SnapshotTransfer | None = None
    ready: bool = False
    sent_round: int = 0
    partial_snapshot: PartialSnapshot | None = None
    chunk_size: int = 0
    backlog_rounds: int = 0
    backlog_bytes: int = 0
    resync_sent: bool = False
    is_contributing: bool = False
    last_contribution_s: float = 0.0
    rounds_contributed: int = 0
    rounds_missed: int = 0
    latency_s: float = 0.0
    recent_latency_s: float = 0.0
    _cycles_s: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_LATENCY_SAMPLES))
    snapshot_acked: bool = False
    load_deadline_s: float = -math.inf
    merged_round: int = 0
    staleness: int = 0
    report: WorkerReport = field(default_factory=WorkerReport)
    speed: SpeedEstimator = field(default_factory=SpeedEstimator)
    local_steps: int = 0
    overlap_steps: int = 0
    reported_as_slow: bool = False
    reported_as_delaying: bool = False
    reported_stop_denied: bool = False
    stop_acked: bool = False
    chunk_bytes: int = Sizes().message_bytes
    num_demotions: int = 0

    @property
    def name(self) -> str:
        return self.hello.name

    @property
    def incarnation(self) -> bytes:
        return self.hello.incarnation

    @property
    def worker_id(self) -> bytes:
        return worker_id_of(self.hello.incarnation)

    @property
    def needs_catch_up(self) -> bool:
        """Whether the answers were stopped, since it could not keep up."""
        return not self.is_streaming and self.snapshot_transfer is None

    # --- transitions ----------------------------------------------------------------------------------------

    def become_joining(self) -> None:
        """The server has given up the state that this member was brought to."""
        self.state, self.straggler_aggregator = MemberState.JOINING, None
        self.ready = self.is_streaming = False
        self.snapshot_transfer = None

    def become_straggler(self, aggregator: Aggregator) -> None:
        """It exchanges its progress beside the rounds, from the next one on."""
        self.become_suspended()
        self.state, self.straggler_aggregator = MemberState.STRAGGLER, aggregator

    def start_streaming(self, round_: int, transfer: SnapshotTransfer | None) -> None:
        """It is sent the answers of all rounds after this one, and before them the values that it lacks.

        Args:
            transfer: the values that it lacks, or None.
        """
        self.become_suspended()
        self.is_streaming, self.snapshot_transfer, self.sent_round = True, transfer, round_
        self.partial_snapshot, self.snapshot_acked = None, False
        self.backlog_rounds = self.backlog_bytes = 0

    def finish_snapshot(self) -> None:
        """It was sent all missing values."""
        self.snapshot_transfer = None

    def become_ready(self) -> None:
        """It holds all it was sent: the next round may wait for it."""
        assert self.is_streaming
        assert self.snapshot_transfer is None
        self.ready, self.chunk_size = True, 0

    def become_active(self) -> None:
        """The open round waits for it."""
        self.state = MemberState.ACTIVE

    def become_suspended(self) -> None:
        """No round waits for it until it is ready again."""
        self.ready = False
        if self.state is MemberState.ACTIVE:
            self.state = MemberState.SUSPENDED

    def pause_streaming(self, state: Replica, min_chunk_size: int) -> None:
        """It cannot keep up with the answers: it will be sent values instead, once its outbox is empty.

        Args:
            min_chunk_size: fewest values in one of their messages.
        """
        self.become_suspended()
        self.is_streaming = False
        if self.snapshot_transfer is not None:
            # Even the vector itself was too slow: with smaller messages, fewer commits come between two of them.
            self.chunk_size = max(min_chunk_size, self.snapshot_transfer.chunk_size // 4)
            self.partial_snapshot = PartialSnapshot(
                state.position, state.digest, min(self.snapshot_transfer.offset, state.vector.size)
            )
            self.snapshot_transfer, self.sent_round = None, 0

    def require_resync(self) -> None:
        """Its replica is wrong although it was just sent everything: repeat that once its outbox is empty."""
        self.become_suspended()
        self.is_streaming, self.snapshot_transfer, self.sent_round = False, None, 0

    def become_gone(self) -> None:
        self.state = MemberState.GONE

    # --- deadlines ------------------------------------------------------------------------------------------

    def inherit_stats(self, previous: Member) -> None:
        """It is the same worker on another stream: its link and its process are as they were."""
        self.rounds_contributed, self.num_demotions, self._cycles_s = (
            previous.rounds_contributed,
            previous.num_demotions,
            previous._cycles_s,
        )
        self.latency_s, self.recent_latency_s = previous.latency_s, previous.recent_latency_s

    @property
    def num_latency_samples(self) -> int:
        """How many of its cycles are known; contributions without values have none."""
        return len(self._cycles_s)

    def record_latency(self, seconds: float) -> None:
        """Record the length of a cycle, or how long the present one has lasted."""
        self._cycles_s.append(seconds)
        self.latency_s = statistics.median(self._cycles_s)
        self.recent_latency_s = statistics.median(list(self._cycles_s)[-3:])

    def deadline_s(self, limits: ServerLimits, size_ratio: float = 1.0) -> float:
        """How long after its opening a round waits for this member.

        Args:
            size_ratio: size of the round in units of a usual one, at least 1.
        """
        if len(self._cycles_s) < 3:
            return limits.round_timeout_s
        own = limits.deadline_latency_factor * self.latency_s * max(1.0, size_ratio)
        return min(limits.round_timeout_s, max(MIN_DEADLINE_S, own))


@dataclass(frozen=True, slots=True)
class Departure:
    """A member that has left, with time and reason; for status and logs."""

    name: str
    slot: int
    reason: Reason
    detail: str
    left_at_s: float
    incarnation: bytes


class MemberTable:
    """The members, by stream, name and slot, and the memory of those that have left.

    Attributes:
        by_peer: the members by stream.
        roster: the incarnation that holds each slot. If a slot changes hands, the list is replaced, not changed.
        departures, departure_counts: the last ones, and the number of all by reason.
        join_wait_start_s: server clock when the present wait for more members began: one joined, or a state arrived.
        last_departure_s: server clock when the last member left, or at the beginning.
    """

    def __init__(self, limits: ServerLimits, now: float) -> None:
        self._limits = limits
        self.by_peer: dict[int, Member] = {}
        self._by_silence: OrderedDict[int, Member] = OrderedDict()  # the same, the longest silent first
        self._by_name: dict[str, Member] = {}  # the same
        self._by_slot: dict[int, Member] = {}  # the same
        self._numbered: dict[str, Member] = {}  # those whose name ends with a number, as from `resolve_name`
        self._workers: list[Member] | None = None  # the same, by slot; None after a change
        self.roster: list[bytes | None] = []
        self.departures: deque[Departure] = deque(maxlen=256)
        self.departure_counts: dict[Reason, int] = {}
        self.join_wait_start_s = self.last_departure_s = now
        self._new_holders: dict[int, bytes] = {}  # slots that change hands at the opening of the next round
        self._reserved: dict[int, tuple[str, float]] = {}  # slot -> (name, until), the longest absent first
        self._most = 0  # largest number of members at a time
        self._gone: dict[bytes, Member] = {}  # by worker, the longest absent first
        self._superseded: deque[bytes] = deque(maxlen=MAX_REMEMBERED_SUPERSEDED)
        self._kept_waiting: dict[bytes, float] = {}  # incarnations whose name was taken -> their first attempt

    def __len__(self) -> int:
        return len(self.by_peer)

    def workers(self) -> list[Member]:
        """The members by slot; not to be changed."""
        if self._workers is None:
            self._workers = sorted(self.by_peer.values(), key=lambda m: m.slot)
        return self._workers

    def active(self) -> list[Member]:
        """Active members, by slot."""
        return [m for m in self.workers() if m.state is MemberState.ACTIVE]

    def streaming_peers(self) -> tuple[int, ...]:
        """Streams of the members that are sent the answers of the rounds."""
        return tuple(m.peer for m in self.by_peer.values() if m.is_streaming and m.straggler_aggregator is None)

    def num_absent(self, now: float) -> int:
        """The number of workers that have left and whose slots are still kept for them."""
        names = {name for name, until in self._reserved.values() if until > now}
        return sum(name not in self._by_name for name in names)

    def find_by_name(self, name: str) -> Member | None:
        return self._by_name.get(name)

    # --- joining --------------------------------------------------------------------------------------------

    def resolve_name(self, hello: Hello, now: float) -> str:
        """The name that a worker gets. A name belongs to the process that has it (R10).

        Another process gets it with the same secret, or once the present holder is gone. Otherwise it gets another
        name, after waiting for the length of a lease, since the holder may be its own predecessor whose end was not
        noticed.

        Raises:
            RejectedError: it has to wait.
        """
        alike = [m for name, m in self._numbered.items() if name.rpartition("~")[0] == hello.name]
        present = self.find_by_name(hello.name)
        for member in [*alike, *([] if present is None else [present])]:
            if member.incarnation == hello.incarnation or owns_incarnation(hello.secret, member.incarnation):
                return member.name
        if present is None or not present.incarnation.startswith(OWNED_INCARNATION_PREFIX):
            return hello.name
        since = self._kept_waiting.setdefault(hello.incarnation, now)
        while len(self._kept_waiting) > MAX_REMEMBERED_NAME_CONFLICTS:
            del self._kept_waiting[next(iter(self._kept_waiting))]
        left_s = since + self._limits.worker_timeout_s - now
        if hello.term == 0 and left_s > 0:
            raise RejectedError(
                f"the name {hello.name!r} belongs to a worker that was heard {now - present.last_seen_s:.0f} s ago: unless "
                f"that falls silent within {left_s:.0f} s, this one gets another"
            )
        taken = {m.name for m in alike}
        return next(name for name in (f"{hello.name}~{i}" for i in count(2)) if name not in taken)

    def admit(self, hello: Hello, now: float) -> Hello:
        """Check whether a hello can become a member. A returning worker may get another slot than it asks for.

        Returns:
            The hello with the name that the worker has here.

        Raises:
            MalformedMessageError: the incarnation has a wrong length, or belongs to another worker; the position has no term.
            SupersededError: a newer process has taken over its saved state.
            RejectedError: the server is full, or the name or the wanted slot belongs to another worker.
            ConfigError: there is no such slot, name or incarnation.
        """
        if len(hello.incarnation) != INCARNATION_BYTES:
            raise MalformedMessageError(f"an incarnation of {len(hello.incarnation)} bytes")
        require_owner(hello.secret, hello.incarnation)
        if hello.position.round > 0 and hello.position.term == 0:
            raise MalformedMessageError(f"a position of round {hello.position.round} without a term")
        if not 0 < len(hello.name) <= MAX_WORKER_NAME_LENGTH or not hello.name.isprintable():
            raise ConfigError(f"a worker's name must be 1 to {MAX_WORKER_NAME_LENGTH} printable characters")
        hello = replace(hello, name=self.resolve_name(hello, now))
        if hello.incarnation == EVICTED_INCARNATION:
            raise ConfigError("an incarnation of zeros belongs to no worker")
        if hello.incarnation in self._superseded:
            raise SupersededError(f"a newer worker named {hello.name!r} has taken over")
        present = self.find_by_name(hello.name)
        if len(self) - (present is not None) >= self._limits.max_workers:
            raise RejectedError(f"the server is full: {self._limits.max_workers} members")
        if hello.slot is not None:
            if not 0 <= hello.slot < self._limits.max_workers:
                raise ConfigError(f"slot {hello.slot} is outside 0..{self._limits.max_workers - 1}")
            self._expire(now)
            holder = self._holder(hello.slot, hello.name)
            # Further shards assign the same slots as shard 0, even if a slot is still reserved for its last holder.
            if holder is not None and hello.term == 0 and hello.shard.index == 0:
                raise RejectedError(f"slot {hello.slot} belongs to {holder!r}")
        return hello

    def _holder(self, slot: int, name: str) -> str | None:
        present = self._by_slot.get(slot)
        if present is not None and present.name != name:
            return present.name
        reserved = self._reserved.get(slot)
        return reserved[0] if reserved is not None and reserved[0] != name else None

    def add(self, peer: int, hello: Hello, now: float, caller: Caller = Caller()) -> Member:
        """Add a member. `admit` must have accepted it, and an older incarnation must have been removed."""
        self._expire(now)
        slot = self._slot_for(hello)
        self._reserved.pop(slot, None)
        self._take_slot(slot, hello.incarnation)
        member = Member(
            peer, hello, slot, last_seen_s=now, joined_s=now, caller=caller, partial_snapshot=hello.partial_snapshot
        )
        if (before := self._gone.pop(worker_id_of(member.incarnation), None)) is not None:
            member.inherit_stats(before)
        self.by_peer[peer] = self._by_silence[peer] = self._by_name[member.name] = self._by_slot[slot] = member
        if "~" in member.name:
            self._numbered[member.name] = member
        self._workers = None
        self._most = max(self._most, len(self.by_peer))
        self.join_wait_start_s = now
        return member

    def _slot_for(self, hello: Hello) -> int:
        if hello.slot is not None and self._holder(hello.slot, hello.name) is None:
            return hello.slot
        own = [slot for slot, (name, _) in self._reserved.items() if name == hello.name]
        if own:
            return min(own)
        taken = self._by_slot.keys() | self._reserved.keys()
        return next(s for s in range(len(taken) + 1) if s not in taken)

    def _take_slot(self, slot: int, incarnation: bytes) -> None:
        """Assign a slot from the next round on, since the open round's bitmaps refer to the former holder (R8)."""
        self._new_holders.pop(slot, None)
        if slot >= len(self.roster) or self.roster[slot] != incarnation:
            self._new_holders[slot] = incarnation

    def apply_roster_changes(self) -> RosterChange | None:
        """A round opens: assign slots to their new holders. Returns the change for all members, or None."""
        if not self._new_holders:
            return None
        self.roster = self.roster + [None] * (max(self._new_holders) + 1 - len(self.roster))
        for slot, incarnation in self._new_holders.items():
            self.roster[slot] = incarnation
        change = RosterChange(tuple(SlotAssignment(*taken) for taken in self._new_holders.items()))
        self._new_holders = {}
        return change

    def _expire(self, now: float) -> None:
        for slot in [s for s, (_, until) in self._reserved.items() if until <= now]:
            del self._reserved[slot]

    # --- leaving --------------------------------------------------------------------------------------------

    def remove(self, member: Member, reason: Reason, detail: str, now: float) -> Departure:
        """Remove a member; its slot stays reserved for its name for a while."""
        del self.by_peer[member.peer], self._by_silence[member.peer], self._by_name[member.name]
        del self._by_slot[member.slot]
        self._numbered.pop(member.name, None)
        self._workers = None
        member.become_gone()
        self.last_departure_s = now
        if reason is Reason.SUPERSEDED:
            self._superseded.append(member.incarnation)
        self._reserved[member.slot] = (member.name, now + self._limits.slot_ttl_s)
        # The number of reserved slots is limited, since bitmaps and rosters grow with it.
        while len(self._reserved) > self._most + SPARE_SLOTS:
            del self._reserved[next(iter(self._reserved))]
        self._gone[worker_id_of(member.incarnation)] = member
        while len(self._gone) > self._most + SPARE_SLOTS:
            del self._gone[next(iter(self._gone))]
        departure = Departure(member.name, member.slot, reason, detail, now, member.incarnation)
        self.departures.append(departure)
        self.departure_counts[reason] = self.departure_counts.get(reason, 0) + 1
        return departure

    def renew_lease(self, member: Member, now: float) -> None:
        """A message has come from a member."""
        member.last_seen_s = now
        self._by_silence.move_to_end(member.peer)

    def check_leases(self, now: float) -> list[Member]:
        """Members whose lease has run out. It is renewed for those that load a very large model."""
        for member in self.by_peer.values():
            if (
                not member.snapshot_acked
                and member.last_seen_s + self._limits.worker_timeout_s <= now < member.load_deadline_s
            ):
                self.renew_lease(member, now)
        return [m for m in self.by_peer.values() if now >= m.last_seen_s + self._limits.worker_timeout_s]

    def next_lease_expiry(self) -> float | None:
        """When the next lease runs out if no message comes."""
        longest = next(iter(self._by_silence.values()), None)
        return None if longest is None else longest.last_seen_s + self._limits.worker_timeout_s
