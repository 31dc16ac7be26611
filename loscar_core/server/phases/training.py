"""The stage of a server with a state: it brings the members there, holds rounds, and ends the run.

The path of a contribution: `received`, `_contribution`, `SyncAggregator.add_contribution`, `RoundAccumulator.add`; then, once a part waits for no
more members, `_close_parts`, `SyncAggregator.close_buckets`, `RoundAccumulator.close_bucket`; and once every part is answered, `_commit`.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from loscar_core.errors import DivergedError, LoscarError
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.messages import Contribution, Hello, LogMessage, Ready, ResyncRequest, WorkerMessage
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, resolve_selection
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.lost_progress import LostProgressTracker, describe_lost_progress
from loscar_core.server.membership.members import Member
from loscar_core.server.phases.handler import Phase, PhaseHandler, ServerState
from loscar_core.server.recovery.election import StateId
from loscar_core.server.recovery.unconfirmed_run import UnconfirmedRun
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.straggler_aggregator import (
    StragglerAggregator,
    find_straggler,
    straggler_unsupported_reason,
)
from loscar_core.server.rounds.straggler_table import StragglerTable
from loscar_core.server.rounds.sync_aggregator import RoundStatus, SyncAggregator
from loscar_core.server.run_clock import RunClock

MIN_LATE_WORKER_WAIT_S = 10.0
"""Round 1 waits at least so long for the last workers after most are ready."""

SLOW_WORKER_SPEED = 0.15
"""The log names workers whose speed is below this fraction of the fastest worker's."""

SPEED_CHECK_S = 10.0


class Training(PhaseHandler):
    """The phases with a state: syncing, running, finished.

    Args:
        state: the initial model, or a recovered state; kept, not copied, unless it is read-only.
        unconfirmed: tells whether the run may still give way to another one.
        config: of a recovered state; None for the initial model.
        elapsed_s: run time so far.
        residual, residual_lost_round: see `SyncAggregator`. Workers do not have the remainder.
    """

    aggregator: SyncAggregator

    def __init__(
        self,
        server: ServerState,
        state: Replica,
        unconfirmed: UnconfirmedRun,
        config: RunConfig | None = None,
        elapsed_s: float = 0.0,
        residual: Floats | None = None,
        residual_lost_round: int | None = None,
    ) -> None:
        super().__init__(server)
        server.enter_phase(Phase.SYNCING)
        state.vector, state.buffers = (np.require(v, requirements="W") for v in (state.vector, state.buffers))
        self.quorum = server.quorum
        self._to_welcome = (
            server.terms.start_term(state) or config is not None
        )  # members have to be told term and settings
        if config is None:
            state.position = Position(server.terms.current, 0)
        else:
            self._report_changed_limits(config)
            server.config = config.with_server_overrides(server.config)
        self.clock = RunClock(elapsed_s)
        self.aggregator = SyncAggregator(state, server.config, server.limits, server.members, server.quorum, residual)
        self.aggregator.residual_lost_round = (
            state.position.round if residual_lost_round is None else residual_lost_round
        )
        self.stragglers = StragglerTable(self.aggregator)
        self._feeds = CatchUpSender(self.aggregator, self.clock, server.now)
        self._provisional = unconfirmed
        self._mostly_ready_s: float | None = None  # server clock when most workers were ready for round 1
        self._said = ""  # what the final round waits for, as the log last said
        self._lost_progress = LostProgressTracker(self.aggregator)
        self._speed_check_s = server.now + SPEED_CHECK_S
        server.members.join_wait_start_s = server.now

    def _report_changed_limits(self, recovered: RunConfig) -> None:
        """Log the limits of the run's length that this server sets differently from the previous one."""
        for flag, limit in self.server.config.length_limits.items():
            if limit != (previous := recovered.length_limits[flag]):
                old, new = ("unlimited" if value is None else f"{value:.12g}" for value in (previous, limit))
                self.server.warn(f"{flag} changes from {old} to {new} for the rest of the run")

    def on_enter(self) -> None:
        """Bring the members to the state."""
        for member in list(self.members.by_peer.values()):
            if self._to_welcome:
                self.server.send_welcome(member)
            hello = member.hello.as_new_worker() if member.hello.predates(self.server.config) else member.hello
            try:
                self.server.effects += self._feeds.on_join(member, hello, self.now)
            except LoscarError as error:
                self.server.reject_peer(member.peer, error)

    def elapsed_s(self, now: float) -> float:
        return self.clock.elapsed_s(now)

    @property
    def num_pending_at_start(self) -> int:
        return sum(not m.ready for m in self.members.workers()) if self.server.phase is Phase.SYNCING else 0

    def num_pending_for(self, member: Member) -> int:
        current = self.aggregator.open_round
        if self.server.phase is Phase.SYNCING:
            return self.num_pending_at_start
        if current is not None and current.plan.kind is RoundKind.FINAL:
            return self.aggregator.num_incomplete + len(self.stragglers.unfinished)
        return super().num_pending_for(member)

    # --- members --------------------------------------------------------------------------------------------

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is Phase.FINISHED and self._has_final_round:
            if member.name in self.server.lost_progress:
                self._notify_of_lost_progress(member.name)
            elif self._lost_progress.has_missed_end(member):
                self._report_lost_progress({member.name: "it returned after the end"})
        hello = hello if self.stragglers.try_resume(member, hello) else member.hello
        self.server.effects += self._feeds.on_join(member, hello, self.now)

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        self.aggregator.on_member_left(member, self.now, permanently=permanently)
        if permanently:
            self.stragglers.remove(member)

    def on_drained(self, member: Member) -> None:
        if (
            member.chunk_size
            and member.needs_catch_up
            and member.straggler_aggregator is None
            and not self.aggregator.ended
        ):
            self._set_aside(member)  # the model does not get through while rounds go on
        self.server.effects += self._feeds.on_drained(member, self.now)

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        match message:
            case Contribution():
                return self._contribution(member, message)
            case Ready():
                return self._ready(member, message.position)
            case ResyncRequest():
                self.server.effects += self._feeds.on_resync_request(member, message.round, self.now)
                return True
        return False  # a state that is no longer wanted

    def _ready(self, member: Member, position: Position) -> bool:
        """A member has the state that it was sent. Ignored if that state was given up: it gets another one."""
        if member.snapshot_transfer is None and self.aggregator.aggregator_for(member).replica.has_reached(position):
            member.merged_round, member.snapshot_acked = position.round, True
        if member.straggler_aggregator is not None or member.snapshot_transfer is not None or not member.is_streaming:
            return False
        if not self.aggregator.replica.has_reached(position):
            return False
        member.become_ready()
        self.aggregator.on_member_returned(member)
        return True

    def has_straggler_state(self, hello: Hello) -> bool:
        return super().has_straggler_state(hello) or worker_id_of(hello.incarnation) in self.stragglers

    # --- another state of the run (R5) ----------------------------------------------------------------------

    def should_yield_to(self, hello: Hello) -> bool:
        server, provisional = self.server, self._provisional
        young = server.phase is Phase.RUNNING and server.now < provisional.confirmed_at_s
        if server.stop_reason is not None or not (young or server.phase is Phase.SYNCING):
            return False
        if not provisional.is_conflicting(hello, self.aggregator.replica):
            return False
        provisional.add_conflicting_replica(hello, self.members.workers(), server.now)
        return True

    def abandon(self) -> frozenset[StateId]:
        terms = self.server.terms
        terms.highest_seen = max(terms.highest_seen, terms.current)
        return self._provisional.abandoned_states(self.aggregator.replica)

    # --- the phases -----------------------------------------------------------------------------------------

    def advance(self) -> None:
        if self.server.phase is Phase.SYNCING:
            self._start()
        elif self.server.phase is Phase.RUNNING:
            self._close_parts()

    def _start(self) -> None:
        """SYNCING: open the first round if enough members have the state."""
        state, workers = self.aggregator.replica, self.members.workers()
        ready = [m for m in workers if m.ready]
        if workers and self.server.has_committed_state:
            if not self.quorum.try_take_over(state, workers):
                self._wait_for_more()
                return
            self.quorum.mark_reached()
            if not self.quorum.try_take_over(state, ready):
                return  # some members are still receiving the state
        if 2 * len(ready) > len(workers) and self._mostly_ready_s is None:
            self._mostly_ready_s = self.now
        late = len(workers) - len(ready)
        if not ready or not self.server.has_enough_workers() or (late and self.now < self._latest_start()):
            return
        if late:
            first = next(m.name for m in workers if not m.ready)
            self.server.log(f"not waiting for {first} any longer: {late} workers are not ready")
        self.clock.start(self.now)
        self.server.enter_phase(Phase.RUNNING)
        for member in workers:
            member.is_contributing = True  # the first round waits for all of them
        plan = self._next_plan()
        last, entries = state.position.round, state.inclusion.entries().items()
        taken_in = {i: entry.async_round for i, entry in entries if entry.async_round and entry.round == last}
        remainder, elapsed_s = self.aggregator.residual_lost_round < last, self.clock.previous_elapsed_s
        self.server.effects.append(fx.RunStarted(state.position, len(workers), elapsed_s, remainder, taken_in))
        self.aggregator.expect_previous_members(elapsed_s, self.now)
        self._open(plan)
        self._announce()
        self._note_size(state.vector.size)

    def _note_size(self, dimension: int) -> None:
        """Say so if rounds carry another share of the model than was asked for."""
        config, sent = self.server.config, self.aggregator.tuner.count
        asked, selection = config.requested_count(dimension), config.selection
        if asked is not None and selection is not SelectionKind.ALL and abs(sent - asked) > asked / 50:
            kind = resolve_selection(config, dimension, self.limits.sizes).value
            share, wanted = sent / dimension, asked / dimension
            self.server.log(f"a round carries {share:.3g} of the model: the selection {kind} cannot carry {wanted:.3g}")

    def _latest_start(self) -> float:
        """When the run starts without the workers that are not ready (R17); they take part later.

        Before round 1 a worker has as much time after it was sent the model as it could hold up a round. But if most
        are ready, those whose links are much slower get only as long again.
        """
        if self.server.has_committed_state:
            return self.members.join_wait_start_s + max(self.limits.start_delay_s, self.limits.worker_timeout_s)
        latest = self._feeds.last_sent_s + self.limits.round_timeout_s
        if self._mostly_ready_s is None or straggler_unsupported_reason(self.aggregator):
            return latest
        took_s = self._mostly_ready_s - self._feeds.created_s
        return min(latest, self._mostly_ready_s + max(MIN_LATE_WORKER_WAIT_S, took_s))

    # --- rounds ---------------------------------------------------------------------------------------------

    def _contribution(self, member: Member, message: Contribution) -> bool:
        """One message of a contribution. Returns whether the open round may go on with other members now."""
        begins = not member.is_contributing
        member.is_contributing, member.last_contribution_s = True, self.now
        if message.term < self.server.terms.current:
            return False  # too late: the worker sends this progress in a later round
        if not self.aggregator.add_contribution(member, message, self.now):
            return begins  # the next round can wait for it
        if (aside := self.stragglers.aggregator_for(member)) is not None:
            self._exchange(aside)
            if aside.ended:
                self._close_parts()  # the final round may have waited for it
            return False
        if not self.aggregator.is_bucket_blocked(message.bucket, self.now):
            self._close_parts(message.bucket)
        return False

    def _set_aside(self, member: Member) -> None:
        """Let the rounds go on without a member, if that is possible."""
        obstacle = straggler_unsupported_reason(self.aggregator)
        if obstacle is None and self.stragglers.demote(member, self.now):
            self.server.log(
                f"{member.name}: its link or its process is too slow for the rounds, so it takes part beside them"
            )
        elif not member.reported_as_delaying:
            member.reported_as_delaying = True
            obstacle = obstacle or "the server has no disk space for its replica (TMPDIR selects the disk)"
            self.server.log(
                f"worker {member.name} delays every round, and cannot be switched to asynchronous updates: {obstacle}"
            )

    def _bring_back(self, aside: StragglerAggregator) -> None:
        """A member aside takes part in the rounds again."""
        self.stragglers.promote(aside.member, self.now)
        self.server.effects += self._feeds.send_full_snapshot(aside.member, self.now)

    def _bring_all_back(self) -> None:
        """So do all that are here, and nobody else is aside any more."""
        for aside in self.stragglers.connected:
            self._bring_back(aside)
        self.stragglers.clear()

    def _exchange(self, aside: StragglerAggregator) -> None:
        """Answer a member that contributes beside the rounds, as soon as they can take in its progress."""
        if aside.open_round is None or not self.aggregator.accepts_async_updates:
            return
        server, member, current, previous = self.server, aside.member, aside.open_round, aside.replica.digest
        for message in aside.close_buckets(
            server.terms.current, self.elapsed_s(self.now), self.now, member.chunk_bytes
        ):
            server.send(member, message)
        if aside.open_round is not current:
            after = self.aggregator.replica.position
            weights = tuple(current.weights())
            server.effects.append(fx.AsyncUpdateApplied(after, current.plan, weights, member.incarnation, previous))
            if aside.ended:
                self._lost_progress.on_straggler_complete(member)
        if server.stop_reason is None and aside.can_be_promoted:
            server.log(f"{member.name}: it is quick enough for the rounds again")
            self._bring_back(aside)

    def _handle_faulty_workers(self) -> None:
        """Log the decisions of the divergence guard, and disconnect the workers that have diverged."""
        guard = self.aggregator.weighting.guard
        while guard.notices:
            self.server.log(guard.notices.pop(0))
        for name, quarantine in guard.quarantined.items():
            member = self.members.find_by_name(name)
            if member is not None and quarantine.has_diverged:
                text = f"worker {name} has diverged: its updates were far too large for {quarantine.steps} steps"
                self.server.reject_peer(member.peer, DivergedError(text))

    def _report_slow_workers(self) -> None:
        """Log once for each worker that does so little of the work that it cannot speed up the run."""
        rates = [(member, member.speed.steps_per_s) for member in self.members.workers() if not member.report.done]
        fastest = max((rate or 0.0 for _, rate in rates), default=0.0)
        for member, rate in rates:
            if rate is not None and rate < SLOW_WORKER_SPEED * fastest and not member.reported_as_slow:
                member.reported_as_slow = True
                adaptive = self.aggregator.weighting.aggregation is Aggregation.ADAPTIVE
                effect = "its updates get little weight" if adaptive else "with equal weights it slows down learning"
                self.server.log(
                    f"worker {member.name} takes {rate:.3g} steps/s and the fastest worker {fastest:.3g}; {effect}"
                )

    @property
    def _has_final_round(self) -> bool:
        """Whether the run is meant to end with the progress of all workers."""
        return self.server.config.final_round is FinalRound.DENSE

    def _report_lost_progress(self, reasons: dict[str, str]) -> None:
        """Record and log that the final model lacks the last progress of these workers, and notify them."""
        for name, reason in reasons.items():
            if name not in self.server.lost_progress and len(self.server.lost_progress) < self.limits.max_workers:
                self.server.lost_progress[name] = reason
                self.server.warn(describe_lost_progress(name, reason))
                self._notify_of_lost_progress(name)

    def _notify_of_lost_progress(self, name: str) -> None:
        if (member := self.members.find_by_name(name)) is not None:
            self.server.send(member, LogMessage(describe_lost_progress(name, self.server.lost_progress[name])))

    def _close_parts(self, part: int | None = None) -> None:
        """Answer the parts that need not wait any longer. If all are answered, commit and open the next round.

        Args:
            part: the only part that has changed since the last call, or None.
        """
        server, rounds = self.server, self.aggregator
        while (current := rounds.open_round) is not None:
            if rounds.pending_workers:
                part = None  # none was looked at while the round waited
            present = rounds.present_members()
            standing = rounds.update_round_status(present, self.now)
            if standing is not RoundStatus.NO_WORKERS:
                rounds.no_workers_since_s = None
            match standing:
                case RoundStatus.NO_WORKERS:
                    rounds.no_workers_since_s = (
                        self.now if rounds.no_workers_since_s is None else rounds.no_workers_since_s
                    )
                    back_at = self._bring_back_at()
                    if back_at is not None and (self.now >= back_at or server.stop_reason is not None):
                        self._bring_all_back()
                    over = server.stop_reason is not None and self._empty_until() is None
                    if over and self.quorum.may_continue(()):
                        self.finish(server.stop_reason or "")  # and tell those that are here and could not contribute
                    return
                case RoundStatus.WAIT:
                    text = f"the final round waits for {', '.join(rounds.display_names(rounds.pending_workers))}"
                    if text != self._said:
                        server.log(text)
                        self._said = text
                    return
                case RoundStatus.NO_QUORUM:
                    self._wait_for_more()
                    return
                case RoundStatus.RESTART:
                    self._open(current.plan, again=True)
                    self._announce()
                    continue
            self.quorum.mark_reached()
            if self.stragglers.blocks_final_round(self.now):
                return
            stopping = server.stop_reason is not None
            answers = rounds.close_buckets(present, self.now, server.chunk_bytes, part, stopping=stopping)
            server.effects += self._feeds.broadcast_chunks(answers)
            if not current.is_complete:
                return
            server.effects += self._feeds.send_withheld_chunks(current)
            self._commit(current)
            part = None

    def _bring_back_at(self) -> float | None:
        """When those aside take part in the rounds again, unless one of the others comes back within a lease."""
        since_s = self.aggregator.no_workers_since_s
        return None if since_s is None or not self.stragglers.connected else since_s + self.limits.worker_timeout_s

    def _empty_until(self) -> float | None:
        """Until when a run that is to end, and in which no member can contribute, waits for one: as long as workers may
        come back, or as one that is here could hold up a round. None if it does not."""
        rounds = self.aggregator
        if rounds.no_workers_since_s is None:
            return None
        until = max(rounds.disconnected.return_deadlines(self.now).values(), default=self.now)
        if self.members.by_peer:
            since_s = max(rounds.no_workers_since_s, self.members.join_wait_start_s)
            until = max(until, since_s + self.limits.round_timeout_s)
        return until if self.now < until else None

    def _wait_for_more(self) -> None:
        if self.quorum.mark_lost(self.now):
            self.server.log(
                "too few of the last round's members are here, and the run may be at another server: waiting for more. "
                "Workers that were started again count once a server answers at each of their addresses. To go on "
                f"without the others, start this server once with --without-majority {self.aggregator.replica.position}"
            )

    def _commit(self, current: RoundAccumulator) -> None:
        """Commit the open round (R1), tell the members, and open the next one."""
        server, rounds, state, plan = self.server, self.aggregator, self.aggregator.replica, current.plan
        previous_digest, roster = state.digest, self.members.roster
        rounds.commit(server.terms.current, self.now)
        self.quorum.on_commit(set.union(*(current.contributors(part.index) for part in current.buckets)))
        slow = find_straggler(rounds) if rounds.late_members or rounds.tuner.is_due(self.now) else None
        if plan.kind is RoundKind.FINAL:
            self._lost_progress.on_final_round(current)
        if (change := rounds.autotune(self.now)) is not None:
            server.log(change)
        next_plan, elapsed_s = self._next_plan(), self.elapsed_s(self.now)
        if next_plan.kind is RoundKind.END and self._has_final_round:
            self._report_lost_progress(self._lost_progress.on_end())  # Workers leave as soon as they know of the end.
        if slow is not None and next_plan.kind.is_regular:
            self._set_aside(slow)
            if slow.straggler_aggregator is not None and slow.straggler_aggregator.open_round is not None:
                server.send(
                    slow,
                    slow.straggler_aggregator.make_commit_message(slow.straggler_aggregator.open_round.plan, elapsed_s),
                )
                rounds.reset_tuner()
        server.effects.append(fx.Send(self.members.streaming_peers(), rounds.make_commit_message(next_plan, elapsed_s)))
        self._feeds.on_commit(current)
        server.effects.append(
            fx.RoundCommitted(
                state.position,
                plan,
                self.now - rounds.opened_s,
                current.members,
                tuple(current.weights()),
                tuple(sorted(current.complete_slots())),
                state.digest,
                previous_digest,
                tuple(current.bitmaps()),
                roster,
            )
        )
        self._handle_faulty_workers()
        if self.now >= self._speed_check_s:
            self._speed_check_s = self.now + SPEED_CHECK_S
            self._report_slow_workers()
        self._open(next_plan)
        for aside in self.stragglers.connected:
            self._exchange(aside)

    def _next_plan(self) -> RoundPlan:
        server, last = self.server, self.aggregator.replica.position.round
        duration_s, rounds = server.config.duration_s, server.config.rounds
        if server.stop_reason is None and duration_s is not None and self.elapsed_s(self.now) >= duration_s:
            server.stop_reason = "the duration is over"
        if server.stop_reason is None and rounds is not None and last >= rounds:
            server.stop_reason = "all rounds are done"
        return self.aggregator.next_plan(stopping=server.stop_reason is not None)

    def _open(self, plan: RoundPlan, *, again: bool = False) -> None:
        if plan.kind is RoundKind.END:
            self._end(self.server.stop_reason or "the run is over")
            return
        if (change := self.members.apply_roster_changes()) is not None:
            # To all members: those that do not follow yet are not sent the roster later.
            self.server.effects.append(fx.Send(tuple(self.members.by_peer), change))
        self.aggregator.start_round(plan, self.now, reopened=again)

    def _announce(self) -> None:
        """Announce a round whose plan was not in a commit."""
        for message in self.aggregator.open_round_messages(self.elapsed_s(self.now)):
            self.server.effects.append(fx.Send(self.members.streaming_peers(), message))

    # --- the end --------------------------------------------------------------------------------------------

    def all_workers_done(self) -> bool:
        all_done = self.server.phase is Phase.RUNNING and all(m.report.done for m in self.members.workers())
        return all_done and not self.aggregator.disconnected.return_deadlines(self.now)

    def finish(self, reason: str) -> None:
        self._end(reason)
        self._announce()

    def _end(self, why: str) -> None:
        """No round follows."""
        if self._has_final_round and self.server.phase is Phase.RUNNING:
            self._report_lost_progress(self._lost_progress.on_end())
        self.server.enter_phase(Phase.FINISHED)
        self.aggregator.end()
        self.clock.end(self.now)
        self.server.effects.append(fx.RunFinished(why))
        if self._has_final_round:
            self._bring_all_back()  # they take over the consensus too
            return
        self.stragglers.end()  # all keep their own models
        for aside in self.stragglers.connected:
            for last in aside.open_round_messages(self.elapsed_s(self.now)):
                self.server.send(aside.member, last)

    # --- time -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        self.stragglers.remove_expired(self.now)
        due = self.quorum.redirect_deadline()
        if self.server.phase is not Phase.FINISHED and due is not None and self.now >= due:
            self.quorum.on_redirected(self.now)
            self.server.redirect_workers("most of the others were lost: look for them elsewhere")

    def deadlines(self) -> Iterator[float | None]:
        yield from self.stragglers.disconnected_deadlines().values()
        if self.server.phase is Phase.FINISHED:
            return
        yield self.quorum.redirect_deadline()
        if self.server.phase is Phase.SYNCING:
            yield from self.server.future_deadlines(self.server.join_deadline(), self._latest_start())
            return
        yield (
            self.aggregator.hard_deadline_s
            if self.stragglers.blocks_final_round(self.now)
            else self.aggregator.next_deadline(self.now)
        )
        yield self._bring_back_at()
        if self.server.stop_reason is not None:
            yield from (*self.aggregator.pending_workers.values(), self._empty_until())
