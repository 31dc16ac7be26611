"""The server's table of connected workers, with their names, slots and leases, and a log of those that have left."""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, replace
from itertools import count

from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError, SupersededError
from loscar_core.protocol.messages import (
    INCARNATION_ID_BYTES,
    PROTECTED_NAME_PREFIX,
    Hello,
    LeaveReason,
)
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import CallerIdentity, Member, MemberState, MemberStats

MAX_WORKER_NAME_LENGTH = 200
MAX_REMEMBERED_REPLACED_WORKERS = 4096
MAX_REMEMBERED_NAME_CONFLICTS = 4096
SPARE_WORKER_SLOTS = 16


@dataclass(frozen=True, slots=True)
class Departure:
    """The record of a member that has left, for the status and the logs.

    Attributes:
        is_unfinished: Whether the worker has drained or failed before its last step, so that it may be started again.
    """

    name: str
    slot: int
    reason: LeaveReason
    detail: str
    left_at_s: float
    is_unfinished: bool


class DepartureLog:
    """The history of the streams that have ended.

    Attributes:
        recent: The latest departures, oldest first.
        counts: Number of departures by reason.
        last_s: Server time of the latest departure, or of the server's start.
    """

    def __init__(self, now: float) -> None:
        self.recent: deque[Departure] = deque(maxlen=256)
        self.counts: dict[LeaveReason, int] = {}
        self.last_s = now
        self.stats: dict[bytes, MemberStats] = {}  # By incarnation, oldest departure first.
        self.superseded: deque[bytes] = deque(maxlen=MAX_REMEMBERED_REPLACED_WORKERS)

    def restarting_names(self, since_s: float, *, includes_unfinished: bool) -> set[str]:
        """Return the names of the workers whose last departure was for a restart, and after the time `since_s`."""
        latest = {departure.name: departure for departure in self.recent if departure.left_at_s > since_s}
        return {
            name
            for name, departure in latest.items()
            if departure.reason is LeaveReason.RESTARTING or (includes_unfinished and departure.is_unfinished)
        }

    def add(self, member: Member, reason: LeaveReason, detail: str, now: float, capacity: int) -> Departure:
        """Record a departure, and keep the statistics of up to `capacity` workers in case they return."""
        self.last_s = now
        if reason is LeaveReason.SUPERSEDED:
            self.superseded.append(member.incarnation)
        self.stats[member.incarnation] = member.stats
        while len(self.stats) > capacity:
            del self.stats[next(iter(self.stats))]
        has_stopped = reason is LeaveReason.FAILED or (reason is LeaveReason.LEFT and member.is_draining)
        is_unfinished = has_stopped and not member.stats.report.done
        departure = Departure(member.name, member.slot, reason, detail, now, is_unfinished)
        self.recent.append(departure)
        self.counts[reason] = self.counts.get(reason, 0) + 1
        return departure


class NameRegistry:
    """Assigns a unique name to each member."""

    def __init__(self) -> None:
        self.by_name: dict[str, Member] = {}
        self.by_incarnation: dict[bytes, Member] = {}
        self._conflict_since_s: dict[bytes, float] = {}  # First attempt of each incarnation whose name was taken.

    def add(self, member: Member) -> None:
        self.by_name[member.name] = self.by_incarnation[member.incarnation] = member

    def remove(self, member: Member) -> None:
        del self.by_name[member.name], self.by_incarnation[member.incarnation]

    def resolve(self, hello: Hello, lease_s: float, now: float) -> str:
        """Return the name that a joining worker gets.

        A worker that reconnects keeps its name. If another worker holds and protects the name, the joining worker
        gets a numbered name such as `name~2`. A new process first waits for one lease, because the holder may be its
        own predecessor, whose exit the server has not noticed yet.

        Raises:
            RejectedError: If the worker has to wait and try again.
        """
        if (same_worker := self.by_incarnation.get(hello.incarnation)) is not None:
            return same_worker.name
        holder = self.by_name.get(hello.name)
        if holder is None or not holder.incarnation.startswith(PROTECTED_NAME_PREFIX):
            return hello.name
        since_s = self._conflict_since_s.setdefault(hello.incarnation, now)
        while len(self._conflict_since_s) > MAX_REMEMBERED_NAME_CONFLICTS:
            del self._conflict_since_s[next(iter(self._conflict_since_s))]
        remaining_s = since_s + lease_s - now
        if hello.term == 0 and remaining_s > 0:
            raise RejectedError(
                f"the name {hello.name!r} belongs to a worker that was last seen {now - holder.last_seen_s:.0f} s ago; "
                f"if that worker is still connected in {remaining_s:.0f} s, this worker gets another name"
            )
        candidates = (f"{hello.name}~{number}" for number in count(2))
        return next(name for name in candidates if name not in self.by_name)


class WorkerSlotTable:
    """Assigns each worker a slot (its index in the run), and reserves the slot of a departed worker for its return."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}  # The name of the member in each occupied slot.
        self._reserved: dict[int, tuple[str, float]] = {}  # Slot -> (name, expiry time), oldest departure first.

    def other_worker_in_slot(self, slot: int, name: str) -> str | None:
        """Return the name of a worker other than `name` that holds or has reserved `slot`, if any."""
        reserved_for, _ = self._reserved.get(slot, (name, 0.0))
        holder = self._names.get(slot, reserved_for)
        return None if holder == name else holder

    def reserved_names(self, now: float) -> set[str]:
        return {name for name, expiry_s in self._reserved.values() if expiry_s > now}

    def assign(self, hello: Hello) -> int:
        """Give a worker the slot that it requests, or else its reserved slot, or the lowest free slot."""
        slot = self._choose(hello)
        self._reserved.pop(slot, None)
        self._names[slot] = hello.name
        return slot

    def release(self, slot: int, expiry_s: float, capacity: int) -> None:
        """Free `slot`, but reserve it for its last holder until `expiry_s`.

        At most `capacity` slots stay reserved, since each enlarges the rounds' bitmaps of contributors.
        """
        self._reserved[slot] = (self._names.pop(slot), expiry_s)
        while len(self._reserved) > capacity:
            del self._reserved[next(iter(self._reserved))]

    def expire_reservations(self, now: float) -> None:
        self._reserved = {slot: (name, until_s) for slot, (name, until_s) in self._reserved.items() if until_s > now}

    def _choose(self, hello: Hello) -> int:
        if hello.slot is not None and self.other_worker_in_slot(hello.slot, hello.name) is None:
            return hello.slot
        if reserved := [slot for slot, (name, _) in self._reserved.items() if name == hello.name]:
            return min(reserved)
        taken = self._names.keys() | self._reserved.keys()
        return next(slot for slot in range(len(taken) + 1) if slot not in taken)


class MemberTable:
    """The connected workers.

    Attributes:
        by_peer: The members by stream ID.
        join_wait_start_s: Server time of the latest join, or at which the server got the global model, if later.
        first_loss_s: Server time at which a worker was first absent after all expected workers had joined, or None.
    """

    def __init__(self, limits: ServerLimits, now: float) -> None:
        self._limits = limits
        self.by_peer: dict[int, Member] = {}
        self.slots = WorkerSlotTable()
        self.departures = DepartureLog(now)
        self.join_wait_start_s = now
        self.first_loss_s: float | None = None
        self.names = NameRegistry()
        self._by_last_seen: OrderedDict[int, Member] = OrderedDict()  # The member that was silent longest is first.
        self._sorted_by_slot: list[Member] | None = None  # A cache, which every join and departure resets.
        self._peak_size = 0

    def __len__(self) -> int:
        return len(self.by_peer)

    def workers(self) -> list[Member]:
        """Return all connected workers, in slot order. The caller must not modify the list."""
        if self._sorted_by_slot is None:
            self._sorted_by_slot = sorted(self.by_peer.values(), key=lambda member: member.slot)
        return self._sorted_by_slot

    def active(self) -> list[Member]:
        """Return the workers that take part in the open round, in slot order."""
        return [member for member in self.workers() if member.state is MemberState.ACTIVE]

    def available(self) -> list[Member]:
        """Return the ready workers, for a new round.

        Workers that have sent no update since they joined or missed a round are left out, unless no other remains.
        """
        ready = [member for member in self.workers() if member.is_ready]
        return [member for member in ready if member.is_contributing] or ready

    def streaming_peers(self) -> tuple[int, ...]:
        """Return the IDs of the streams that receive the aggregates and commits of the synchronous rounds."""
        return tuple(peer for peer, m in self.by_peer.items() if m.is_streaming and m.straggler_aggregator is None)

    # Joining and leaving

    def admit(self, hello: Hello, now: float, *, insists_on_slot: bool) -> Hello:
        """Check that a worker may join, and return its hello with the name that it gets.

        Args:
            insists_on_slot: Whether to reject the worker if its requested slot is taken. Otherwise it gets another.

        Raises:
            MalformedMessageError: If the incarnation is invalid, or a round has no term.
            SupersededError: If a newer process has replaced this one.
            RejectedError: If the server is full, or the name or the requested slot belongs to another worker.
            ConfigError: If the name or the slot is not an allowed value.
        """
        if len(hello.incarnation) != INCARNATION_ID_BYTES:
            raise MalformedMessageError(
                f"incarnation must be {INCARNATION_ID_BYTES} bytes, got {len(hello.incarnation)}"
            )
        if hello.position.round > 0 and hello.position.term == 0:
            raise MalformedMessageError(f"the hello reports round {hello.position.round} without a term")
        if not 0 < len(hello.name) <= MAX_WORKER_NAME_LENGTH or not hello.name.isprintable():
            raise ConfigError(f"a worker's name must be 1 to {MAX_WORKER_NAME_LENGTH} printable characters")

        # Check the worker's identity.
        hello = replace(hello, name=self.names.resolve(hello, self._limits.worker_timeout_s, now))
        if hello.incarnation in self.departures.superseded:
            raise SupersededError(f"a newer worker named {hello.name!r} has taken over")

        # A worker that replaces a member of the same name needs no additional place.
        replaces_member = self.names.by_name.get(hello.name) is not None
        if len(self) - replaces_member >= self._limits.max_workers:
            raise RejectedError(f"the server is full: {self._limits.max_workers} members")

        if hello.slot is not None:
            if not 0 <= hello.slot < self._limits.max_workers:
                raise ConfigError(f"--slot {hello.slot} is outside 0..{self._limits.max_workers - 1}")
            self.slots.expire_reservations(now)
            holder = self.slots.other_worker_in_slot(hello.slot, hello.name)
            if holder is not None and insists_on_slot:
                raise RejectedError(f"--slot {hello.slot} belongs to {holder!r}")
        return hello

    def add(self, peer: int, hello: Hello, now: float, caller: CallerIdentity = CallerIdentity()) -> Member:
        """Add a worker that `admit` has accepted. Any member of the same name must have been removed."""
        self.slots.expire_reservations(now)
        previous = self.departures.stats.pop(hello.incarnation, None)
        member = Member(peer, hello, self.slots.assign(hello), last_seen_s=now, caller=caller)
        if previous is not None:
            member.stats.copy_from_previous_connection(previous)
        self.by_peer[peer] = self._by_last_seen[peer] = member
        self.names.add(member)
        self._sorted_by_slot = None
        self._peak_size = max(self._peak_size, len(self))
        self.join_wait_start_s = now
        self._track_first_loss(now)
        return member

    def remove(self, member: Member, reason: LeaveReason, detail: str, now: float) -> Departure:
        """Remove a worker, and reserve its slot for a limited time in case it returns."""
        del self.by_peer[member.peer], self._by_last_seen[member.peer]
        self.names.remove(member)
        self._sorted_by_slot = None
        member.become_gone()
        capacity = self._peak_size + SPARE_WORKER_SLOTS
        self.slots.release(member.slot, now + self._limits.slot_ttl_s, capacity)
        self._track_first_loss(now)
        return self.departures.add(member, reason, detail, now, capacity)

    def _track_first_loss(self, now: float) -> None:
        if not self.by_peer:
            self.first_loss_s = None
        elif self.first_loss_s is None:
            num_absent = len(self.slots.reserved_names(now) - self.names.by_name.keys())
            if num_absent and len(self) + num_absent >= (self._limits.min_workers or 0):
                self.first_loss_s = now

    # Leases

    def renew_lease(self, member: Member, now: float) -> None:
        member.last_seen_s = now
        self._by_last_seen.move_to_end(member.peer)

    def renew_leases_while_loading_model(self, now: float) -> None:
        """Renew the expired leases of workers that are allowed to be silent while they load the global model."""
        for member in self.expired(now):
            if not member.replication.snapshot_acked and now < member.replication.load_deadline_s:
                self.renew_lease(member, now)

    def expired(self, now: float) -> list[Member]:
        return [member for member in self.by_peer.values() if now >= member.last_seen_s + self._limits.worker_timeout_s]

    def next_lease_expiry(self) -> float | None:
        """Return the server time at which the next lease expires, or None if there are no members."""
        oldest = next(iter(self._by_last_seen.values()), None)
        return None if oldest is None else oldest.last_seen_s + self._limits.worker_timeout_s
