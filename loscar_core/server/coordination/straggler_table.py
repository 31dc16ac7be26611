"""Tracks the stragglers of a run, and moves members between the synchronous and the asynchronous rounds."""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from dataclasses import replace

import numpy as np

from loscar_core.protocol.messages import Hello, LeaveReason
from loscar_core.server import effects as fx
from loscar_core.server.coordination import link_verdict
from loscar_core.server.membership.member import Member, MemberState, OneTimeWarning
from loscar_core.server.membership.participation import Participation
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.barrier import RoundBarrier
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.run_clock import RunClock
from loscar_core.server.state import ServerState


class StragglerTable:
    """The stragglers, each with an aggregator that runs asynchronous rounds for it alone.

    Attributes:
        completed: Incarnations of the stragglers whose last update was applied in full.
    """

    def __init__(
        self, server: ServerState, sync_aggregator: SyncAggregator, catch_up: CatchUpSender, clock: RunClock
    ) -> None:
        self.completed: set[bytes] = set()
        self._server = server
        self._catch_up = catch_up
        self._clock = clock
        self._sync = sync_aggregator
        self._aggregators: dict[bytes, StragglerAggregator] = {}  # By incarnation, including disconnected stragglers.

    def __contains__(self, incarnation: bytes) -> bool:
        """Return whether the worker with this ID is a straggler, whether or not it is connected."""
        return incarnation in self._aggregators

    @property
    def connected(self) -> list[StragglerAggregator]:
        return [
            aggregator for aggregator in self._aggregators.values() if aggregator.member.state is MemberState.STRAGGLER
        ]

    def demote_to_straggler(self, member: Member, now: float) -> bool:
        """Switch a slow worker to asynchronous rounds. Return False if there is no space for its copy of the model."""
        sync = self._sync
        num_parameters, limits = sync.replica.vector.size, sync.limits
        fits_in_memory = len(self._aggregators) < sync.memory_policy.max_stragglers_in_memory
        storage = np.empty(num_parameters, np.float32) if fits_in_memory else limits.file_allocator(num_parameters)
        if storage is None:
            return False
        record, source, dtype = link_verdict.ensure_record(self._server, member.hello), sync.replica, None
        uses_top_k = record.participation is Participation.ASYNCHRONOUS_TOP_K
        if uses_top_k and link_verdict.can_start_from_initial_model(self._server, record):
            assert sync.store.initial is not None
            source = replace(sync.store.initial.to_replica(), steps=sync.replica.steps)
            dtype = link_verdict.choose_catch_up_dtype(self._server, member.name, record.speed)
        storage[:] = source.vector
        aggregator = StragglerAggregator(
            sync, member, now, source.copy(storage), uses_top_k=uses_top_k, catch_up_dtype=dtype
        )
        self._aggregators[member.incarnation] = aggregator
        member.become_straggler(aggregator)
        member.stats.num_demotions += 1
        sync.disconnected.remove(member)
        return True

    def review(self, member: Member) -> None:
        """Give a worker that is joining or catching up its asynchronous rounds, if it needs them."""
        if self._sync.open_round is None or member.straggler_aggregator is not None:
            return
        is_slow = link_verdict.review(self._server, self._sync, member).is_asynchronous
        # The open round may hold an update from this worker, which would then count twice.
        if is_slow and not (self._sync.is_final_round or self._sync.has_open_round_with(member.incarnation)):
            self.demote(member)

    def try_resume(self, member: Member, hello: Hello) -> bool:
        """Resume a reconnected straggler's asynchronous rounds and return True, or discard them if that fails."""
        aggregator = self._aggregators.get(member.incarnation)
        if aggregator is None or not aggregator.try_resume(member, hello):
            self._aggregators.pop(member.incarnation, None)
            return False
        member.become_straggler(aggregator)
        self._sync.disconnected.remove(member)
        return True

    def demote(self, member: Member) -> None:
        """Switch a slow worker to asynchronous updates, or log once why that is impossible."""
        record = link_verdict.ensure_record(self._server, member.hello)
        obstacle = self._sync.policy.reason_without_stragglers
        if obstacle is None and self.demote_to_straggler(member, self._server.now):
            uses_top_k = record.participation is Participation.ASYNCHRONOUS_TOP_K
            cause = "slow connection" if uses_top_k else f"latency {member.stats.recent_latency_s:.2g} s"
            self._server.log(f"worker {member.name} is a straggler ({cause}); switching it to asynchronous updates")
            return
        record.participation = Participation.SYNCHRONOUS
        if member.should_warn_once(OneTimeWarning.DELAYS_ROUNDS):
            obstacle = obstacle or "the server has no disk space for a copy of its model (TMPDIR selects the disk)"
            self._server.log(
                f"worker {member.name} delays every round, and cannot be switched to asynchronous updates: {obstacle}"
            )

    def promote_all(self) -> None:
        """Return all connected stragglers to the synchronous rounds, and forget the disconnected stragglers."""
        for straggler in self.connected:
            # Asynchronous rounds reuse the numbers of the run's rounds. A `Ready` that is still in flight could thus
            # admit the worker to the open round, which would then receive its asynchronous update.
            needs_new_stream = not straggler.member.replication.snapshot_acked
            self._promote(straggler)
            if needs_new_stream:
                self._server.dismiss(straggler.member, LeaveReason.STREAM_CLOSED, "returning to the synchronous rounds")
        self._aggregators.clear()

    def serve(self, straggler: StragglerAggregator) -> None:
        """Apply and answer what a straggler has sent, if the synchronous round can accept it now."""
        server, member = self._server, straggler.member
        # A checkpoint holds the residual after a round and some of the following updates. These must all come from
        # one server, or a reader of the event log could not tell which they were.
        position = self._sync.replica.position
        has_committed = position.round > 0 and position.term == server.term
        if straggler.open_round is None or not (has_committed and self._sync.accepts_async_updates):
            return
        accumulator, choice = straggler.open_round, None
        if accumulator.has_received_all_buckets(member.slot):  # The choice applies to the round that opens next.
            choice = link_verdict.review(server, self._sync, member)
            if choice.is_asynchronous:
                straggler.set_messages(uses_top_k=choice is Participation.ASYNCHRONOUS_TOP_K)
        previous_digest = straggler.replica.digest
        messages = straggler.aggregate_received_buckets(
            server.term, self._clock.elapsed_s(self._server.now), self._server.now
        )
        for message in messages:
            server.send(member, message)

        # If the last bucket has arrived, the straggler has committed its round and opened another.
        if straggler.open_round is not accumulator:
            weights = tuple(accumulator.weights())
            server.emit(fx.AsyncUpdateApplied(position, accumulator.plan, weights, member.incarnation, previous_digest))
            if straggler.ended:
                self.completed.add(member.incarnation)

        if choice is Participation.SYNCHRONOUS and server.ending.stop_reason is None:
            server.log(f"worker {member.name} is no longer a straggler; returning it to the synchronous rounds")
            self._promote(straggler)

    def promotion_time(self, barrier: RoundBarrier) -> float | None:
        """Return when the stragglers are recalled to the synchronous rounds because those have no workers, or None."""
        since_s, limits = barrier.no_workers_since_s, self._server.limits
        if since_s is None or not self.connected:
            return None
        # A return costs a snapshot, which on a slow link takes much longer than a restart of the other workers.
        are_slow = all(straggler.uses_top_k for straggler in self.connected)
        return since_s + (limits.slot_ttl_s if are_slow else limits.worker_timeout_s)

    def _promote(self, straggler: StragglerAggregator) -> None:
        """Return a straggler to the synchronous rounds, and send it the global model."""
        member, now = straggler.member, self._server.now
        self.remove(member)
        link_verdict.ensure_record(self._server, member.hello).participation = Participation.SYNCHRONOUS
        self._sync.disconnected.add(member.incarnation, member.name, self._sync.replica.position.round, now)
        member.become_joining()
        self._server.emit(*self._catch_up.catch_up(member, now))

    def find_slow_members(self) -> list[Member]:
        """Return the members that should leave the synchronous rounds after the latest commit."""
        server, sync, active = self._server, self._sync, self._server.members.active()
        candidates = [*sync.late_members]

        # The slowest member is reviewed at every tuning, and after each round once its link limits the rounds.
        slowest = max(active, key=lambda member: member.stats.recent_latency_s, default=None)
        for member in active:
            is_limited = member.stats.link_rate < math.inf or member.is_slowed_by_its_limit
            is_due = member is slowest and (is_limited or sync.planner.tuner.is_due(server.now))
            if is_due or link_verdict.participation_of(server, member) is not Participation.SYNCHRONOUS:
                candidates.append(member)
        return [member for member in candidates if link_verdict.review(server, sync, member).is_asynchronous]

    def demote_at_commit(self, member: Member) -> None:
        """Demote a member, and announce its first asynchronous round in place of the next synchronous one."""
        self.demote(member)
        straggler = member.straggler_aggregator
        if straggler is not None:
            assert straggler.open_round is not None
            elapsed_s = self._clock.elapsed_s(self._server.now)
            self._server.send(member, straggler.make_commit_message(straggler.open_round.plan, elapsed_s))
            self._sync.planner.reset_tuner()

    def remove(self, member: Member) -> None:
        """Discard the state of the worker's asynchronous rounds, if it is a straggler."""
        if member.straggler_aggregator is not None:
            del self._aggregators[member.incarnation]

    def disconnected_deadlines(self) -> dict[bytes, float]:
        """Return the server time until which each disconnected straggler may return, by incarnation."""
        return {
            incarnation: aggregator.member.last_seen_s + self._sync.limits.slot_ttl_s
            for incarnation, aggregator in self._aggregators.items()
            if aggregator.member.state is MemberState.GONE
        }

    def remove_expired(self, now: float) -> None:
        """Discard the state of the stragglers that have not reconnected in time."""
        for incarnation, until_s in self.disconnected_deadlines().items():
            if now >= until_s:
                del self._aggregators[incarnation]

    @property
    def unfinished(self) -> list[StragglerAggregator]:
        """The asynchronous rounds of the connected stragglers that still have updates to send before the run ends."""
        # A new straggler may have missed the last round, so earlier contributions count too.
        working = [aggregator for aggregator in self.connected if not self._sync.is_idle(aggregator.member)]
        return [
            aggregator
            for aggregator in working
            if (aggregator.member.is_contributing or aggregator.member.stats.rounds_contributed)
            and not aggregator.ended
            and aggregator.member.incarnation not in self._sync.abandoned
        ]

    def end_overdue_stragglers(self, now: float) -> None:
        """End the rounds of the stragglers that the final round has stopped waiting for."""
        barrier = self._sync.barrier
        if barrier is not None and barrier.is_final_round_without_aggregates and now >= barrier.hard_deadline_s:
            for aggregator in self.unfinished:
                aggregator.end()

    def find_quick_downloads(self, timeout_s: Callable[[Member], float]) -> set[bytes]:
        """Return the incarnations of the stragglers that could download the global model within their `timeout_s`."""
        members = (straggler.member for straggler in self.connected)
        return {m.incarnation for m in members if link_verdict.estimate_download_s(self._server, m) < timeout_s(m)}

    def end(self, *, delivers_model: bool, quick_downloads: Set[bytes]) -> None:
        """End the rounds of stragglers. With `delivers_model`, send them the final model, unless it takes too long."""
        if delivers_model:
            for straggler in self.connected:
                if not straggler.keeps_own_model or straggler.member.incarnation in quick_downloads:
                    self._promote(straggler)
            # The stragglers that return later get the model too.
            self._aggregators = {worker: each for worker, each in self._aggregators.items() if each.keeps_own_model}

        for straggler in self._aggregators.values():
            straggler.end()
        for straggler in self.connected:
            for message in straggler.make_end_messages(self._clock.elapsed_s(self._server.now)):
                self._server.send(straggler.member, message)
