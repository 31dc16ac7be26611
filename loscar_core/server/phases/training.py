"""Handles events once the server has the global model: brings workers up to date, runs the rounds and ends the run.

A contribution passes through `_on_contribution` and `SyncAggregator.add_contribution` into the round's accumulator.
`_advance_rounds` then asks the `RoundBarrier` which buckets can close, and `_commit` follows when all are closed.

`RunStart` decides when the rounds begin, `RunEnding` when they end, and `StragglerTable` who trains beside them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.errors import LoscarError, MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica, as_bytes
from loscar_core.protocol.messages import (
    Contribution,
    GradientBlock,
    Hello,
    Ready,
    ResyncRequest,
    WorkerMessage,
)
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.round_planner import Pace
from loscar_core.server.coordination import link_verdict
from loscar_core.server.coordination.different_data import DifferentData
from loscar_core.server.coordination.discarded_updates import handle_faulty_workers, report_dropped_steps
from loscar_core.server.coordination.run_start import RunStart
from loscar_core.server.coordination.stopped_workers import StoppedWorkers
from loscar_core.server.coordination.straggler_table import StragglerTable
from loscar_core.server.ending.run_ending import RunEnding
from loscar_core.server.membership.member import Member
from loscar_core.server.phases.base import PhaseHandler
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.barrier import AggregateBuckets, NoWorkers, RestartRound, RoundBarrier, WaitForWorkers
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.run_clock import RunClock
from loscar_core.server.state import ServerPhase, ServerState

MAX_VALUES_PER_EVENT = 1 << 18
"""Number of values after which the server stops aggregating buckets until the next tick, to answer heartbeats.

Buckets normally close one by one as they arrive, but all of them can close at once when a worker is late or leaves.
"""


class Training(PhaseHandler):
    """Handles the server's events once it has the global model: sends it to the workers, and runs the rounds.

    Args:
        replica: The initial or recovered global model. Its arrays are copied only if they are read-only.
        config: The configuration of a recovered run; None for a new run.
        elapsed_s: Run time on earlier servers, in seconds.
        residual: The error-feedback residual of a checkpoint, if it has one.
        is_from_worker: Whether the run was recovered from a worker's replica.
    """

    aggregator: SyncAggregator

    def __init__(
        self,
        server: ServerState,
        replica: GlobalModelReplica,
        config: RunConfig | None = None,
        elapsed_s: float = 0.0,
        residual: Floats | None = None,
        *,
        is_from_worker: bool = False,
    ) -> None:
        super().__init__(server)
        term = max(server.highest_seen_term, replica.position.term) + 1
        if config is None:
            run_config = server.config
            replica.position = Position(term, 0)
        else:
            run_config = config.with_server_overrides(server.config)
        run_config = server.with_named_main_worker(run_config)
        replica.vector = np.require(replica.vector, requirements="W")
        replica.buffers = np.require(replica.buffers, requirements="W")
        self.clock = RunClock(elapsed_s)
        assert server.layout is not None
        self.aggregator = SyncAggregator(
            replica, server.layout, run_config, server.limits, server.members, residual, is_from_worker=is_from_worker
        )
        self._first_round = replica.position.round + 1
        self._residual_checksum = None if residual is None else crc32(as_bytes(residual))
        self._catch_up = CatchUpSender(self.aggregator, self.clock, server.now)
        self.stragglers = StragglerTable(server, self.aggregator, self._catch_up, self.clock)
        self._start = RunStart(server, self.aggregator, self._catch_up)
        self._ending = RunEnding(server, self.aggregator, self.stragglers.completed)
        self._different_data = DifferentData(server, self.aggregator)
        self._has_postponed_buckets = False
        self._stopped_workers = StoppedWorkers(server)

        # The server changes last, so that an error above leaves it in a phase that fits its handler.
        server.term = term
        if config is not None:
            self._start.report_changed_limits(config)
        server.config = run_config
        server.members.join_wait_start_s = server.now
        server.enter_phase(ServerPhase.SYNCING)

    def on_enter(self) -> None:
        """Send each connected worker the final term and configuration, and what it lacks of the global model."""
        for member in list(self.members.by_peer.values()):
            try:
                self.server.check_same_start(member.hello)
                if member.hello.term > 0 and link_verdict.must_wait(self.server, member.hello):
                    raise link_verdict.ask_for_measurement(self.server, member.hello)
                self.server.send_welcome(member)
                self._add_member(member, member.hello)
            except LoscarError as error:
                self.server.reject_peer(member.peer, error)

    def _add_member(self, member: Member, hello: Hello) -> None:
        """Begin the catch-up of a worker. Warn if it returns with more than one round that the restart has lost."""
        aggregator, last_round = self.aggregator, member.hello.position.round
        if member.incarnation not in aggregator.inclusion.entries and last_round > self._first_round:
            rounds = f"rounds {self._first_round} to {last_round}"
            self.server.warn(f"the run continues without {rounds}, which worker {member.name} held")

        connected = self.members.names.by_incarnation
        aggregator.inclusion.add_worker(
            hello, lambda other: other in connected or aggregator.has_open_round_with(other)
        )
        member.is_contributing = aggregator.inclusion.entries[member.incarnation].number > 0
        link_verdict.ensure_record(self.server, hello).vector_checksum = None  # From now on, its model changes.
        self.server.emit(*self._catch_up.on_join(member, hello, self.now))

    def elapsed_s(self, now: float) -> float:
        return self.clock.elapsed_s(now)

    def num_workers_awaited_by(self, member: Member) -> int:
        barrier = self.aggregator.barrier
        if barrier is not None and self.aggregator.is_final_round:
            return barrier.num_awaited_workers + len(self.stragglers.unfinished)
        return super().num_workers_awaited_by(member)

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        self._ending.on_member_joined(member)
        hello = hello if self.stragglers.try_resume(member, hello) else member.hello
        self.stragglers.review(member)
        if member.hello.position.term > 0 and member.straggler_aggregator is None:
            # However long the worker was away, it has progress for which the final round must wait.
            self.aggregator.disconnected.add(member.incarnation, member.name, member.hello.position.round, self.now)
        self._add_member(member, hello)

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        self.aggregator.on_member_left(member, self.now, permanently=permanently)
        if permanently:
            self.stragglers.remove(member)
        if not self._has_training_worker():
            has_timed_out = self.now >= member.last_seen_s + self.limits.worker_timeout_s
            self.clock.stop(member.last_seen_s if has_timed_out else self.now)

    def _has_training_worker(self) -> bool:
        """Return whether a connected worker can train, as opposed to waiting for its first download of the model."""
        return any(
            member.is_ready or member.hello.has_model_state or member.stats.last_contribution_s > 0
            for member in self.members.by_peer.values()
        )

    def on_outbox_empty(self, member: Member) -> None:
        if member.replication.num_overtaken and not member.is_streaming:  # Its snapshot has fallen behind the rounds.
            self.stragglers.review(member)
        self.server.emit(*self._catch_up.on_outbox_empty(member, self.now))

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        match message:
            case Contribution():
                return self._on_contribution(member, message)
            case Ready():
                return self._on_ready(member, message.position)
            case ResyncRequest():
                self.server.emit(*self._catch_up.on_resync_request(member, message.round, self.now))
                return True
            case GradientBlock():
                self._different_data.on_gradient_block(member, message)
        return False  # A snapshot may no longer be needed.

    def _on_ready(self, member: Member, position: Position) -> bool:
        """Handle a member's report that it has caught up, and return whether it is now available for rounds.

        A report about a model state that the server has abandoned is ignored, since the member is being sent a new one.
        """
        if position.term == 0:
            raise MalformedMessageError("ready message without a position: send that of the last catch-up or commit")
        is_downloading = member.replication.transfer is not None
        if is_downloading or not self.aggregator.aggregator_for(member).replica.has_reached_position(position):
            return False
        member.stats.merged_round = position.round
        member.replication.snapshot_acked = True
        if member.straggler_aggregator is not None or not member.is_streaming:
            return False
        member.become_ready()
        self.aggregator.on_member_returned(member)
        return True

    def is_straggler_replica(self, hello: Hello) -> bool:
        return super().is_straggler_replica(hello) or hello.incarnation in self.stragglers

    def advance(self) -> None:
        if self.server.phase is ServerPhase.SYNCING and self._start.poll():
            self._open_first_round()
        elif self.server.phase is ServerPhase.RUNNING:
            if self._has_training_worker():
                self.clock.start(self.now)
            self._ending.abandon_late_workers()
            self._end_pause_if_needed()
            self._advance_rounds()
            self.stragglers.end_overdue_stragglers(self.now)

    def _end_pause_if_needed(self) -> None:
        """Cut the long pause of a lone worker short if the run ends or the worker gets company."""
        aggregator, pace = self.aggregator, self.aggregator.planner.pace
        if pace is Pace.TUNED or self.now >= aggregator.pause_end_s or aggregator.is_final_round:
            return
        if self.server.ending.stop_reason is not None or aggregator.choose_pace() is not pace:
            aggregator.end_pause(self.now)
            self._announce()

    def _open_first_round(self) -> None:
        self.clock.start(self.now)
        self.server.enter_phase(ServerPhase.RUNNING)
        for member in self.members.workers():
            member.is_contributing = True  # The first round includes every ready member.

        plan = self._next_plan()
        position, elapsed_s = self.aggregator.replica.position, self.elapsed_s(self.now)
        self.server.emit(fx.RunStarted(position, len(self.members), elapsed_s, self._residual_checksum))
        self._open(plan)
        self._announce()
        self._start.log_settings()

    def _on_contribution(self, member: Member, message: Contribution) -> bool:
        """Handle one contribution message, and return whether it made its sender available for a round."""
        starts_contributing = not member.is_contributing
        member.on_contribution(self.now)
        member.is_draining |= message.is_leaving
        if not self.aggregator.add_contribution(member, message, self.now):
            return starts_contributing  # The member is now available for a round.
        self._different_data.on_contribution(member, message)
        if isinstance(straggler := member.straggler_aggregator, StragglerAggregator):
            self.stragglers.serve(straggler)
            if straggler.ended:
                self._advance_rounds()  # The final round may have been waiting for this straggler.
            return False
        if (barrier := self.aggregator.barrier) is not None and not barrier.is_waiting_for_contributions(self.now):
            self._advance_rounds(message.bucket)
        return False

    def _advance_rounds(self, bucket: int | None = None) -> None:
        """Average, commit and open rounds until a round has to wait for workers.

        Args:
            bucket: The only bucket that has received data since the last call, or None to check all buckets.
        """
        if bucket is None:
            self._has_postponed_buckets = False
        while (barrier := self.aggregator.barrier) is not None:
            accumulator = self.aggregator.open_round
            assert accumulator is not None
            stopping = self.server.ending.stop_reason is not None
            stragglers_pending = bool(self.stragglers.unfinished)
            decision = barrier.decide(self.now, bucket=bucket, stopping=stopping, stragglers_pending=stragglers_pending)
            barrier.record_decision(decision, self.now)
            match decision:
                case AggregateBuckets(buckets):
                    self._reduce(accumulator, buckets)
                case RestartRound(returned):
                    self._restart(accumulator.plan, returned)
                case WaitForWorkers(deadlines):
                    self._ending.log_wait(deadlines)
                case NoWorkers():
                    self._on_no_workers(barrier)
            if self.aggregator.barrier is barrier:
                barrier.refresh_deadline(self.now)
                return
            bucket = None

    def _reduce(self, accumulator: RoundAccumulator, buckets: Collection[int]) -> None:
        """Close `buckets` and broadcast their aggregates. Commit the round if it is complete."""
        self.stragglers.end_overdue_stragglers(self.now)
        chunks, num_values = [], 0
        for bucket in buckets:
            if num_values >= MAX_VALUES_PER_EVENT:
                self._has_postponed_buckets = True
                break
            chunks.append(accumulator.aggregate_bucket(bucket))
            num_values += accumulator.buckets[bucket].size
        self.server.emit(*self._catch_up.broadcast_chunks(chunks))
        if accumulator.is_complete:
            self.server.emit(*self._catch_up.send_deferred_aggregates(accumulator))
            self._commit(accumulator)

    def _restart(self, plan: RoundPlan, returned: Collection[Member]) -> None:
        for member in returned:
            member.is_contributing = True  # A restarted process has had no round to contribute to yet.
        self._open(plan, reopened=True)
        self._announce()

    def _on_no_workers(self, barrier: RoundBarrier) -> None:
        """Handle a round without workers: recall the stragglers, if there are any.

        A run that is stopping finishes once no worker can be expected anymore.
        """
        stop_reason = self.server.ending.stop_reason
        promotion_s = self.stragglers.promotion_time(barrier)
        if promotion_s is not None and (self.now >= promotion_s or stop_reason is not None):
            self.stragglers.promote_all()
        if stop_reason is not None and barrier.no_workers_deadline(self.now) is None:
            self.finish(stop_reason)

    def _commit(self, accumulator: RoundAccumulator) -> None:
        """Commit the open round, notify the members, and open the next round."""
        server, aggregator = self.server, self.aggregator
        replica = aggregator.replica
        plan = accumulator.plan
        previous_digest = replica.digest
        aggregator.commit(server.term, self.now)

        # Learn from the round who is slow or absent, and how large the next rounds should be.
        slow_members = self.stragglers.find_slow_members()
        self._ending.on_commit(accumulator)
        report_dropped_steps(server, aggregator)
        self._different_data.on_commit(plan)
        if not server.config.split_work:
            self._stopped_workers.on_commit(replica.steps, aggregator.weighting.work.is_idle)
        if (change := aggregator.autotune(self.now)) is not None:
            server.emit(fx.LogLine(change, is_debug=True))

        # One message announces both the commit and the next round.
        next_plan = self._next_plan()
        elapsed_s = self.elapsed_s(self.now)
        if next_plan.kind is RoundKind.END:
            self._ending.report_outcome()  # Workers leave as soon as they know of the end.
        if next_plan.kind.is_regular:
            for member in slow_members:
                self.stragglers.demote_at_commit(member)
        server.broadcast(aggregator.make_commit_message(next_plan, elapsed_s))
        self._catch_up.on_commit(accumulator)
        duration_s = self.now - aggregator.opened_s
        server.emit(
            fx.RoundCommitted(
                position=replica.position,
                plan=plan,
                duration_s=duration_s,
                members=accumulator.members,
                weights=tuple(accumulator.weights()),
                included=tuple(sorted(accumulator.fully_contributed_slots())),
                digest=replica.digest,
                previous_digest=previous_digest,
                bitmaps=tuple(accumulator.contributor_bitmaps()),
                slots=accumulator.slots,
            )
        )
        handle_faulty_workers(server, aggregator)

        # The updates of stragglers have had to wait while the round was being averaged.
        self._open(next_plan)
        for straggler in self.stragglers.connected:
            self.stragglers.serve(straggler)

    def _next_plan(self) -> RoundPlan:
        server, duration_s = self.server, self.server.config.duration_s
        self._ending.stop_at_limits(self.elapsed_s(self.now))
        remaining_s = math.inf if duration_s is None else duration_s - self.elapsed_s(self.now)
        return self.aggregator.next_plan(stopping=server.ending.stop_reason is not None, remaining_s=remaining_s)

    def _open(self, plan: RoundPlan, *, reopened: bool = False) -> None:
        if plan.kind is RoundKind.END:
            self._end(self.server.ending.stop_reason or "the run is over")
            return
        self.aggregator.start_round(plan, self.now, reopened=reopened)

    def _announce(self) -> None:
        """Send the members the open round's plan. This is needed when no preceding commit message has carried it."""
        for peer in self.members.streaming_peers():
            member = self.members.by_peer[peer]
            for message in self.aggregator.messages_announcing_open_round(member.incarnation, self.elapsed_s(self.now)):
                self.server.send(member, message)

    def find_reason_to_end(self) -> str | None:
        return self._ending.find_reason_to_end()

    def delivery_timeout_s(self, member: Member) -> float:
        return self._ending.split_deadlines.delivery_timeout_s(member)

    def finish(self, reason: str) -> None:
        self._end(reason)
        self._announce()

    def _end(self, reason: str) -> None:
        if self.server.phase is ServerPhase.RUNNING:
            self._ending.report_outcome()
        quick_downloads = self.stragglers.find_quick_downloads(self._ending.split_deadlines.download_budget_s)
        self.server.enter_phase(ServerPhase.FINISHED)
        self.aggregator.end()
        self.clock.stop(self.now)
        self.server.emit(fx.RunFinished(reason))
        self.stragglers.end(delivers_model=self._ending.has_final_round, quick_downloads=quick_downloads)

    def tick(self) -> None:
        self.stragglers.remove_expired(self.now)
        if self.server.ending.stop_reason is None:
            link_verdict.dismiss_drained(self.server)

    def deadlines(self) -> Iterator[float | None]:
        yield from self.stragglers.disconnected_deadlines().values()
        if self.server.phase is ServerPhase.SYNCING:
            yield from self.server.future_deadlines(self.server.join_deadline(), self._start.latest_start())
            return
        if (barrier := self.aggregator.barrier) is None:  # The run has finished.
            return
        if self._has_postponed_buckets:
            yield self.now
        if barrier.may_wait_for_stragglers(self.now) and self.stragglers.unfinished:
            yield barrier.hard_deadline_s
        else:
            yield barrier.next_deadline(self.now)
        yield from self._ending.pending_deadlines()
        yield self.stragglers.promotion_time(barrier)
        yield from barrier.pending_workers.values()
        if self.server.ending.stop_reason is not None:
            yield barrier.no_workers_deadline(self.now)
