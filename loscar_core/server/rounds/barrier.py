"""Decides which workers a synchronous round waits for, and for how long.

A bucket of the round closes (is averaged) when every active participant has either sent it or passed its deadline, and
enough participants have sent it. The final round of a run also waits for stragglers and for disconnected workers that
may return, since no later round could include their training.

`RoundBarrier.decide` changes nothing. The caller passes its result to `RoundBarrier.record_decision` and then
carries it out.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter

from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.disconnected_workers import DisconnectedWorkers
from loscar_core.server.membership.member import Member, MemberState
from loscar_core.server.membership.member_table import MemberTable

IDLE_WORKER_GRACE_S = 2.0
"""Seconds that the final round waits for an idle worker, whose contribution would have no weight."""


@dataclass(frozen=True, slots=True)
class AggregateBuckets:
    """The decision to close `buckets` now. The list may be empty.

    The other buckets still wait for the workers in `awaited`, which is sorted with the slowest last.
    """

    buckets: Sequence[int] = ()
    awaited: Sequence[Member] = ()


@dataclass(frozen=True, slots=True)
class RestartRound:
    """The decision to reopen the round with the workers that are available now, including the `returned` ones."""

    returned: Sequence[Member] = ()


@dataclass(frozen=True, slots=True)
class WaitForWorkers:
    """The decision to delay the final round for absent workers, each until its time in `deadlines` (by ID)."""

    deadlines: Mapping[bytes, float]


@dataclass(frozen=True, slots=True)
class WaitForStragglers:
    """The decision to delay the run's last round until the stragglers have sent their last updates."""


@dataclass(frozen=True, slots=True)
class NoWorkers:
    """The decision to delay the round, because no worker is able to contribute."""


Decision = AggregateBuckets | RestartRound | WaitForWorkers | WaitForStragglers | NoWorkers


@dataclass(frozen=True, slots=True)
class RoundTiming:
    """The inputs of a round's deadlines.

    Attributes:
        first_opened_s: Server time at which the round was first opened. A restart does not change it.
        pause_end_s: Server time at which the sync interval ends and the workers contribute.
        size_ratio: Size of the round relative to the rounds in which the members' latencies were measured.
    """

    first_opened_s: float
    pause_end_s: float
    size_ratio: float = 1.0


class RoundBarrier:
    """Decides which workers the open synchronous round waits for, and when their updates can be averaged.

    Args:
        is_idle: Returns whether a member's contribution would have no weight.
        abandoned: Incarnations of the workers for which the round does not wait. It is also an attribute.
    """

    def __init__(
        self,
        round_: RoundAccumulator,
        timing: RoundTiming,
        limits: ServerLimits,
        members: MemberTable,
        disconnected: DisconnectedWorkers,
        is_idle: Callable[[Member], bool],
        abandoned: Collection[bytes] = (),
    ) -> None:
        self.timing = timing
        self._round = round_
        self._limits = limits
        self._members = members
        self._disconnected = disconnected
        self._is_idle = is_idle
        self.abandoned = abandoned
        self.pending_workers: Mapping[bytes, float] = {}  # Deadlines of the last decision, if it was `WaitForWorkers`.
        self.no_workers_since_s: float | None = None  # Start of the current series of `NoWorkers` decisions.
        self._final_bucket_s = -math.inf  # When a final round last received a bucket.
        # These caches avoid a scan of thousands of members for every message.
        self._awaited: list[Member] = []
        self._blocked_until_s = -math.inf
        self._timeouts: list[tuple[float, Member]] | None = None  # Latest first; None if it must be recomputed.

    @property
    def hard_deadline_s(self) -> float:
        """Server time until which a single worker can delay the round, however often the round restarts.

        A final round can take long on a slow line, so its timeout begins again with each bucket that arrives.
        """
        return max(self.timing.first_opened_s, self._final_bucket_s) + self._limits.round_timeout_s

    @property
    def num_awaited_workers(self) -> int:
        """Number of participants with an incomplete contribution, plus the other workers that the round waits for."""
        num_outside = len(self.pending_workers.keys() - self._participant_ids()) if self.pending_workers else 0
        return self._round.num_incomplete + num_outside

    @property
    def is_final_round_without_aggregates(self) -> bool:
        """Whether this round ends the run and has averaged nothing yet, so that it can still include late updates."""
        return self._is_final and not self._round.has_aggregated_buckets

    def active_participants(self) -> list[Member]:
        """Return the members for which the round was opened and that are still active."""
        return [member for member in self._members.active() if self._is_participant(member)]

    def decide(
        self, now: float, *, bucket: int | None = None, stopping: bool = False, stragglers_pending: bool = False
    ) -> Decision:
        """Return whether to close buckets, restart the round or keep waiting.

        Args:
            bucket: The only bucket that has changed since the last decision, or None to check all remaining buckets.
            stopping: Whether the run is ending.
            stragglers_pending: Whether a connected straggler has not sent its last update yet.
        """
        active = self.active_participants()
        if not active:
            if not self._members.available():
                return NoWorkers()
            if self._round.is_empty:
                return RestartRound()
        if self._is_final and (decision := self._decide_on_absent_workers(now)) is not None:
            return decision
        if stragglers_pending and self.may_wait_for_stragglers(now):
            return WaitForStragglers()
        # No bucket was checked while the round waited for absent workers.
        buckets = self._round.unaggregated_buckets() if bucket is None or self.pending_workers else [bucket]
        return self._decide_on_buckets(buckets, active, now, stopping=stopping)

    def may_wait_for_stragglers(self, now: float) -> bool:
        """Return whether this round ends the run and can still wait for a straggler's last update."""
        return self.is_final_round_without_aggregates and now < self.hard_deadline_s

    def is_waiting_for_contributions(self, now: float) -> bool:
        """Return True if the bucket that arrived last still lacks contributions, so `decide` can be skipped."""
        return now < self._blocked_until_s or bool(self._awaited)

    def next_deadline(self, now: float) -> float | None:
        """Return the next server time at which a participant with an incomplete contribution times out, or None."""
        if self._timeouts is not None:
            cached_s = next((time_s for time_s, member in reversed(self._timeouts) if self._is_expected(member)), None)
            if cached_s is None or cached_s > now:
                return cached_s
        return min((time_s for time_s, _ in self._future_timeouts(now)), default=None)

    def no_workers_deadline(self, now: float) -> float | None:
        """Return until when a stopping run waits for any member to become able to contribute, or None if it does not.

        The run waits while disconnected workers may return, and one round timeout for members that are catching up.
        """
        if self.no_workers_since_s is None:
            return None
        deadline_s = max(self._disconnected.reconnect_deadlines(now).values(), default=now)
        if self._members.by_peer:
            since_s = max(self.no_workers_since_s, self._members.join_wait_start_s)
            deadline_s = max(deadline_s, since_s + self._limits.round_timeout_s)
        return deadline_s if now < deadline_s else None

    # Events

    def record_decision(self, decision: Decision, now: float) -> None:
        """Remember the decision that the caller is about to carry out."""
        self.pending_workers = decision.deadlines if isinstance(decision, WaitForWorkers) else {}
        self._blocked_until_s = max(self.pending_workers.values(), default=-math.inf)
        if not isinstance(decision, NoWorkers):
            self.no_workers_since_s = None
        elif self.no_workers_since_s is None:
            self.no_workers_since_s = now
        if isinstance(decision, AggregateBuckets) and decision.awaited:
            self._awaited = list(decision.awaited)

    def refresh_deadline(self, now: float) -> None:
        """Recompute the cache behind `next_deadline` if its next timeout has passed."""
        self._prune_timeouts()
        if self._timeouts is None or (self._timeouts and self._timeouts[-1][0] <= now):
            self._timeouts = sorted(self._future_timeouts(now), key=itemgetter(0), reverse=True)

    def on_bucket_received(self, sender: Member, bucket: int, now: float) -> None:
        """Update the cached deadlines and awaited workers after `sender` has delivered a bucket."""
        self._prune_timeouts()
        if self._is_final:
            self._final_bucket_s = now
        if sender.state is not MemberState.ACTIVE:
            self._blocked_until_s = -math.inf  # The final round may have been waiting only for this member.
        if sender.straggler_aggregator is not None or now < self._blocked_until_s:
            return
        while self._awaited:
            member = self._awaited[-1]
            is_missing = member.state is MemberState.ACTIVE and not self._round.has_received_bucket(member.slot, bucket)
            if is_missing and self._is_participant(member) and now < self._deadline_of(member):
                return
            self._awaited.pop()

    def discard_timeouts(self) -> None:
        """Discard the cached timeouts, because the round now waits for other participants."""
        self._timeouts = None

    # Steps of a decision

    @property
    def _is_final(self) -> bool:
        return self._round.plan.kind is RoundKind.FINAL

    def _is_participant(self, member: Member) -> bool:
        return self._round.slots.get(member.slot) == member.incarnation

    def _participant_ids(self) -> set[bytes]:
        return set(self._round.slots.values())

    def _decide_on_absent_workers(self, now: float) -> RestartRound | WaitForWorkers | None:
        """Return whether the run's last round restarts or waits for absent workers, or None if it can proceed."""
        members = self._members.workers()
        # These workers have nothing more to send, whether or not they are connected.
        done = {self._round.slots[slot] for slot in self._round.fully_contributed_slots()}
        done.update(self.abandoned)
        for member in members:
            if self._is_idle(member) or member.incarnation in self.abandoned:
                done |= {member.incarnation, *self._disconnected.matching_incarnations(member)}
        deadlines = self._absent_worker_deadlines(done, now)

        if self._round.has_aggregated_buckets:
            # The round cannot restart anymore, so only its participants can still contribute.
            participants = self._participant_ids()
            deadlines = {
                incarnation: until_s for incarnation, until_s in deadlines.items() if incarnation in participants
            }
        elif not any(member.incarnation in deadlines for member in members):
            # A restart makes every worker send again, so it happens once, after all returning workers have caught up.
            outside = [member for member in members if member.is_ready and not self._is_participant(member)]
            if returned := [member for member in outside if self._disconnected.matching_incarnations(member) - done]:
                return RestartRound(returned)

        return WaitForWorkers(deadlines) if deadlines else None

    def _absent_worker_deadlines(self, done: set[bytes], now: float) -> dict[bytes, float]:
        """Return until when to wait for each worker that may reconnect or is catching up, except the IDs in `done`."""
        deadlines = {
            incarnation: min(self.hard_deadline_s, until_s)
            for incarnation, until_s in self._disconnected.reconnect_deadlines(now).items()
            if incarnation not in done
        }
        for member in self._members.workers():
            former_ids = self._disconnected.matching_incarnations(member)
            for incarnation in former_ids:
                deadlines.pop(incarnation, None)
            was_suspended = member.state is MemberState.SUSPENDED and self._is_participant(member)
            has_unsent_progress = (was_suspended and member.incarnation not in done) or former_ids - done
            if has_unsent_progress and not member.is_ready:
                deadlines[member.incarnation] = self.hard_deadline_s
        return {incarnation: until_s for incarnation, until_s in deadlines.items() if now < until_s}

    def _decide_on_buckets(
        self, buckets: Sequence[int], active: list[Member], now: float, *, stopping: bool
    ) -> AggregateBuckets:
        within_deadline = {member.slot: member for member in active if now < self._deadline_of(member)}
        closable: list[int] = []
        awaited_slots: set[int] = set()
        for bucket in buckets:
            contributors = self._round.contributors(bucket)
            if missing_slots := within_deadline.keys() - contributors:
                awaited_slots = missing_slots
            elif self._has_enough(contributors, active, now, stopping=stopping):
                closable.append(bucket)
        awaited = [within_deadline[slot] for slot in awaited_slots]
        return AggregateBuckets(closable, sorted(awaited, key=lambda member: (member.stats.latency_s, member.slot)))

    def _has_enough(self, contributors: set[int], active: list[Member], now: float, *, stopping: bool) -> bool:
        """Return whether enough workers have sent a bucket to close it without the others.

        The `contributors` must be at least half of the active workers, or as many as can still be expected. A bucket
        without any contribution passes only if other workers are waiting for a round, or the run is ending.
        """
        if 2 * len(contributors) >= len(active):
            return True
        num_expected = sum(member.slot not in contributors and now < self._give_up_time(member) for member in active)
        others_wait = any(m.is_ready and m.state is not MemberState.ACTIVE for m in self._members.workers())
        return len(contributors) >= num_expected and (bool(contributors) or others_wait or stopping)

    def _deadline_of(self, member: Member) -> float:
        """Return the server time after which buckets may close without `member`."""
        if member.incarnation in self.abandoned:
            return -math.inf
        if not self._is_final:
            return self.timing.pause_end_s + member.deadline_s(self._limits, self.timing.size_ratio)
        timeout_s = self._limits.round_timeout_s
        if self._is_idle(member):
            return self.timing.pause_end_s + min(IDLE_WORKER_GRACE_S, timeout_s)
        # Progress that misses the final round is lost, so this round waits as long as the member's transfers advance.
        return max(self.timing.pause_end_s, member.stats.last_transfer_s) + timeout_s

    def _give_up_time(self, member: Member) -> float:
        """Return the server time after which a late member is no longer expected, unless it sends something."""
        deadline_s = self._deadline_of(member)
        if member.incarnation in self.abandoned or (self._is_final and self._is_idle(member)):
            return deadline_s
        return max(deadline_s, member.stats.last_contribution_s) + self._limits.round_timeout_s

    def _future_timeouts(self, now: float) -> list[tuple[float, Member]]:
        """Return the future times at which a worker with a missing update becomes late or is no longer expected."""
        complete = self._round.fully_contributed_slots()
        return [
            (time_s, member)
            for member in self.active_participants()
            if member.slot not in complete
            for time_s in (self._deadline_of(member), self._give_up_time(member))
            if time_s > now
        ]

    def _is_expected(self, member: Member) -> bool:
        return member.state is MemberState.ACTIVE and not self._round.has_received_all_buckets(member.slot)

    def _prune_timeouts(self) -> None:
        while self._timeouts and not self._is_expected(self._timeouts[-1][1]):
            self._timeouts.pop()
