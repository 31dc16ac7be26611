"""Handles events once the server has the global model: brings workers up to date, runs the rounds and ends the run.

A contribution passes through `_on_contribution` and `SyncAggregator.add_contribution` into the round's accumulator.
`_advance_rounds` then asks the `RoundBarrier` which buckets can close, and `_commit` follows when all are closed.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

import numpy as np

from loscar_core.errors import DivergedError, LoscarError, MalformedMessageError
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import (
    Contribution,
    GradientBlock,
    Hello,
    LogMessage,
    Ready,
    ResyncRequest,
    WorkerMessage,
)
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, resolve_selection
from loscar_core.protocol.term_history import Position
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.drift import GradientAverager
from loscar_core.server.membership.member import Member, OneTimeWarning
from loscar_core.server.missing_final_updates import MissingFinalUpdateTracker, describe_missing_final_update
from loscar_core.server.phases.base import PhaseHandler, ServerPhase, ServerState
from loscar_core.server.phases.stopped_workers import StoppedWorkers
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.barrier import AggregateBuckets, NoWorkers, RestartRound, RoundBarrier, WaitForWorkers
from loscar_core.server.rounds.straggler_aggregator import (
    StragglerAggregator,
    find_straggler,
    is_slowed_by_its_limit,
)
from loscar_core.server.rounds.straggler_table import StragglerTable
from loscar_core.server.rounds.sync_aggregator import Pace, SyncAggregator
from loscar_core.server.run_clock import RunClock
from loscar_core.split_work import link_verdict, loop_reports, split_run_end

MIN_LATE_WORKER_WAIT_S = 10.0
"""Minimum seconds that round 1 waits for the remaining workers once a majority is ready."""

MIN_LOGGED_DROP_FRACTION = 0.1
"""Dropped steps are logged if they are this fraction of the worker's total, so that a bad link cannot flood the log."""

MAX_DROPPED_STEPS = 1 << 62
"""Cap on a worker's total of dropped steps, which must fit into a checkpoint even after false reports."""

MAX_VALUES_PER_EVENT = 1 << 18
"""Number of values after which the server stops aggregating buckets until the next tick, to answer heartbeats.

Buckets normally close one by one as they arrive, but all of them can close at once when a worker is late or leaves.
"""

CORRECTION_STARTED = (
    "drift correction is active, because the workers' gradients differ. Meanwhile, the outer step has no momentum, and "
    "`--aggregation auto` weights all workers equally"
)
CORRECTION_STOPPED = "drift correction pauses until the workers' gradients differ again"


class Training(PhaseHandler):
    """Handles the server's events once it has the global model: sends it to the workers, and runs the rounds.

    Args:
        replica: The initial or recovered global model. Its arrays are copied only if they are read-only.
        config: The configuration of a recovered run; None for a new run.
        elapsed_s: Run time on earlier servers, in seconds.
        residual_lost_round: The last round after which the residual was lost. It defaults to the replica's round,
            because workers do not hold the residual.
        is_confirmed: Whether a majority of several workers has confirmed that `replica` is the run's latest state.
    """

    aggregator: SyncAggregator

    def __init__(
        self,
        server: ServerState,
        replica: GlobalModelReplica,
        config: RunConfig | None = None,
        elapsed_s: float = 0.0,
        residual: Floats | None = None,
        residual_lost_round: int | None = None,
        *,
        is_confirmed: bool = False,
    ) -> None:
        super().__init__(server)
        run_config = server.config if config is None else config.with_server_overrides(server.config)
        run_config = server.with_named_main_worker(run_config)
        replica.vector, replica.buffers = (np.require(v, requirements="W") for v in (replica.vector, replica.buffers))
        self.clock = RunClock(elapsed_s)
        if residual_lost_round is None:
            residual_lost_round = replica.position.round
        assert server.layout is not None
        self.aggregator = SyncAggregator(
            replica,
            server.layout,
            run_config,
            server.limits,
            server.members,
            residual,
            residual_lost_round,
        )
        self.stragglers = StragglerTable(self.aggregator)
        self._catch_up = CatchUpSender(self.aggregator, self.clock, server.now)
        self._recovered = run_config.generation, replica.position
        self._unconfirmed_until_s = -math.inf if is_confirmed else math.inf
        self._majority_ready_s: float | None = None  # Server time at which a majority was ready for round 1.
        self._last_wait_message = ""  # The last log line about the workers that the final round waits for.
        self._lost_progress = MissingFinalUpdateTracker(self.aggregator)
        self._gradients = GradientAverager(replica.vector.size) if run_config.drift_correction else None
        self._has_postponed_buckets = False
        self._has_reported_counts = False
        self._stopped_workers = StoppedWorkers(server)
        self._end_deadlines: dict[bytes, float] = {}

        # The server changes last, so that an error above leaves it in a phase that fits its handler.
        # Members need a new welcome if the term or the configuration changes.
        self._needs_welcome = server.terms.start_term(replica) or config is not None
        if config is None:
            replica.position = Position(server.terms.current, 0)
        else:
            self._report_changed_limits(config)
        server.config = run_config
        server.members.join_wait_start_s = server.now
        server.enter_phase(ServerPhase.SYNCING)

    def _report_changed_limits(self, recovered: RunConfig) -> None:
        """Log the limits of the run's length that this server sets differently from the previous one."""
        for flag, limit in recovered.with_server_overrides(self.server.config).run_length_limits.items():
            if limit != (previous := recovered.run_length_limits[flag]):
                old, new = ("unlimited" if value is None else f"{value:.12g}" for value in (previous, limit))
                text = f"{flag} changes from {old} to {new} for the rest of the run"
                self.server.warn_while(lambda: self.server.phase is not ServerPhase.FINISHED, text)

    def on_enter(self) -> None:
        """Send each connected worker what it lacks of the server's global model."""
        for member in list(self.members.by_peer.values()):
            hello = member.hello.as_new_worker() if self.server.must_discard(member.hello) else member.hello
            try:
                self.server.check_same_start(hello)
                if self._needs_welcome:
                    self.server.send_welcome(member)
                self._warn_about_abandoned_rounds(hello)
                self.server.emit(*self._catch_up.on_join(member, hello, self.now))
            except LoscarError as error:
                self.server.reject_peer(member.peer, error)

    def _warn_about_abandoned_rounds(self, hello: Hello) -> None:
        """Warn if a worker's replica has rounds that the run lacks, other than a last one that can be repeated."""
        replica, last = self.aggregator.replica, hello.position.round
        shared = replica.term_history.last_common_round(replica.position.round, hello.term_history, last)
        if last > shared + 1:
            self.server.warn(f"the run continues without rounds {shared + 1} to {last}, which worker {hello.name} held")

    def elapsed_s(self, now: float) -> float:
        return self.clock.elapsed_s(now)

    def num_workers_awaited_by(self, member: Member) -> int:
        barrier = self.aggregator.barrier
        if barrier is not None and self.aggregator.is_final_round:
            return barrier.num_awaited_workers + len(self.stragglers.unfinished)
        return super().num_workers_awaited_by(member)

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is ServerPhase.FINISHED and self._has_final_round:
            if (reason := self.server.ending.lost_progress.get(member.name)) is not None:
                self.server.send(member, LogMessage(describe_missing_final_update(member.name, reason)))
            elif self._lost_progress.missed_final_round(member):
                self._report_lost_progress({member.name: "it returned after the end"})
        self._warn_about_abandoned_rounds(member.hello)
        hello = hello if self.stragglers.try_resume(member, hello) else member.hello
        if member.hello.position.term > 0 and member.straggler_aggregator is None:
            # However long the worker was away, it has progress for which the final round must wait.
            self.aggregator.disconnected.add(member.incarnation, member.name, member.hello.position.round, self.now)
        self.server.emit(*self._catch_up.on_join(member, hello, self.now))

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
        snapshot_fell_behind = member.replication.num_overtaken and not member.is_streaming
        if snapshot_fell_behind and member.straggler_aggregator is None and not self.aggregator.ended:
            self._demote(member)  # Its link cannot carry a snapshot in addition to the rounds.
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
                self._on_gradient_block(member, message)
        return False  # A snapshot may no longer be needed.

    def _on_gradient_block(self, member: Member, message: GradientBlock) -> None:
        """Store a worker's mean gradient, and reply with the average of its block when that is due."""
        gradients, weighting = self._gradients, self.aggregator.weighting
        if gradients is None:
            raise MalformedMessageError("received a gradient, but the run has no drift correction")
        training = (m for m in self.members.workers() if m is member or not weighting.work.is_idle(m.name))
        trusted = {m.peer for m in training if not self.server.is_quarantined(m)}
        if not gradients.add(member.peer, message, awaited_peers=trusted & {m.peer for m in self.members.active()}):
            return
        for peers, reply in gradients.average(message.block, trusted):
            self.server.emit(fx.SendToPeers(peers, reply))
        if weighting.corrects_drift != gradients.is_correcting:
            weighting.corrects_drift = gradients.is_correcting
            text = CORRECTION_STARTED if gradients.is_correcting else CORRECTION_STOPPED
            self.server.log(text)
            self.server.broadcast(LogMessage(text, is_informational=True))

    def _on_ready(self, member: Member, position: Position) -> bool:
        """Handle a member's report that it has caught up, and return whether it is now available for rounds.

        A report about a model state that the server has abandoned is ignored, since the member is being sent a new one.
        """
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

    def should_adopt_worker_replica(self, hello: Hello) -> bool:
        # A new worker may have reached this server first, so that it started the run again or from an old checkpoint.
        server = self.server
        if not server.has_committed_model:
            return super().should_adopt_worker_replica(hello)
        is_ending = server.ending.stop_reason is not None or server.phase is ServerPhase.FINISHED
        if is_ending or self.now >= self._unconfirmed_until_s:
            return False
        if hello.is_from_another_start(server.config):
            return server.config.start_id == server.own_start_id
        ours = server.config.generation, self.aggregator.replica.position.round
        # A replica from before the recovered term is an abandoned branch, however many rounds it has.
        is_live_branch = (hello.generation, hello.position) > self._recovered
        is_ahead = is_live_branch and (hello.generation, hello.position.round) > ours
        return (is_ahead or hello.position.term > server.terms.current) and not self.is_straggler_replica(hello)

    def advance(self) -> None:
        if self.server.phase is ServerPhase.SYNCING:
            self._start()
        elif self.server.phase is ServerPhase.RUNNING:
            if self._has_training_worker():
                self.clock.start(self.now)
            self._abandon_late_workers()
            self._end_pause_if_needed()
            self._advance_rounds()
            self.stragglers.end_overdue_stragglers(self.now)

    def _abandon_late_workers(self) -> None:
        """Stop waiting for the workers that have passed their deadline at the end of a run that splits work."""
        self._end_deadlines = split_run_end.find_deadlines(self.server, self.aggregator)
        self.aggregator.set_abandoned({worker for worker, due_s in self._end_deadlines.items() if due_s <= self.now})

    def _end_pause_if_needed(self) -> None:
        """Cut a long pause short if the run ends, a lone worker gets company, or one of several is interrupted."""
        aggregator, server = self.aggregator, self.server
        if self.now >= aggregator.pause_end_s or aggregator.is_final_round:
            return
        is_stopping = server.ending.stop_reason is not None
        if aggregator.pace is Pace.TUNED:
            may_end = aggregator.tuner.has_long_pauses and aggregator.accepts_async_updates
            is_urgent = may_end and (is_stopping or server.has_interrupted_worker)
        else:
            is_urgent = is_stopping or aggregator.choose_pace() is not aggregator.pace
        if is_urgent:
            aggregator.end_pause(self.now)
            self._announce()

    def _start(self) -> None:
        """Open the first round on this server if enough members are ready."""
        replica, workers = self.aggregator.replica, self.members.workers()
        ready = [member for member in workers if member.is_ready]
        if 2 * len(ready) > len(workers) and self._majority_ready_s is None:
            self._majority_ready_s = self.now
        num_late = len(workers) - len(ready)
        if not ready or not self.server.has_enough_workers() or (num_late and self.now < self._latest_start()):
            return
        if num_late:
            first_late = next(member.name for member in workers if not member.is_ready)
            self.server.log(f"not waiting for {first_late} any longer: {num_late} workers are not ready")
        self.clock.start(self.now)
        self._unconfirmed_until_s = min(self._unconfirmed_until_s, self.now + self.limits.recovery_timeout_s)
        self.server.enter_phase(ServerPhase.RUNNING)
        for member in workers:
            member.is_contributing = True  # The first round includes every ready member.
        plan = self._next_plan()
        last_round = replica.position.round
        async_applied = {
            incarnation: entry.async_round
            for incarnation, entry in replica.inclusion.entries().items()
            if entry.async_round and entry.round == last_round
        }
        has_residual = self.aggregator.residual_lost_round < last_round
        elapsed_s = self.elapsed_s(self.now)
        self.server.emit(fx.RunStarted(replica.position, len(workers), elapsed_s, has_residual, async_applied))
        # Restarted scripts train again whatever the checkpoint lacks, so their predecessors have nothing to add.
        if not self.server.config.split_work or any(member.hello.has_model_state for member in workers):
            self.aggregator.wait_for_previous_members(elapsed_s, self.server.accountant.saved_names, self.now)
        self._open(plan)
        self._announce()
        self._log_density_mismatch(replica.vector.size)
        for line in self.aggregator.policy.describe_omissions():
            self.server.log(line)
        if (warning := self.aggregator.policy.warning) is not None:
            self.server.warn(warning)

    def _log_density_mismatch(self, num_parameters: int) -> None:
        """Log the density of the rounds if it differs from the requested density by more than 2%."""
        config, count = self.server.config, self.aggregator.tuner.count
        requested_count = config.requested_num_coordinates(num_parameters)
        if requested_count is None or config.selection is SelectionKind.ALL:
            return
        if abs(count - requested_count) > requested_count / 50:
            kind = resolve_selection(config, num_parameters, self.limits.sizes).value
            density, requested = count / num_parameters, requested_count / num_parameters
            self.server.log(f"using density {density:.3g}: selection {kind} does not support {requested:.3g}")

    def _latest_start(self) -> float:
        """Return the server time at which the run starts without the workers that have not loaded the model yet.

        A recovered run waits briefly after the last join. A new run waits one round timeout after the last chunk of
        the model was sent. If slow workers can be switched to asynchronous updates, the wait after a majority has
        loaded the model is only as long as that majority needed.
        """
        if self.server.has_committed_model:
            return self.members.join_wait_start_s + max(self.limits.start_delay_s, self.limits.worker_timeout_s)
        latest_s = self._catch_up.last_sent_s + self.limits.round_timeout_s
        if self._majority_ready_s is None or self.aggregator.policy.reason_without_stragglers:
            return latest_s
        took_s = self._majority_ready_s - self._catch_up.created_s
        return min(latest_s, self._majority_ready_s + max(MIN_LATE_WORKER_WAIT_S, took_s))

    def _on_contribution(self, member: Member, message: Contribution) -> bool:
        """Handle one contribution message, and return whether it made its sender available for a round."""
        starts_contributing = not member.is_contributing
        member.on_contribution(self.now)
        if message.term < self.server.terms.current:
            return False  # Too late. The worker sends this progress in a later round.
        if not self.aggregator.add_contribution(member, message, self.now):
            return starts_contributing  # The member is now available for a round.
        if (straggler := self.stragglers.aggregator_for(member)) is not None:
            self._serve_straggler(straggler)
            if straggler.ended:
                self._advance_rounds()  # The final round may have been waiting for this straggler.
            return False
        if (barrier := self.aggregator.barrier) is not None and not barrier.is_waiting_for_contributions(self.now):
            self._advance_rounds(message.bucket)
        return False

    def _demote(self, member: Member) -> None:
        """Switch a slow worker to asynchronous updates, or log once why that is impossible."""
        obstacle = self.aggregator.policy.reason_without_stragglers
        if obstacle is None and self.stragglers.demote_to_straggler(member, self.now):
            self.server.log(
                f"worker {member.name} is a straggler (latency {member.stats.recent_latency_s:.2g} s); "
                "switching it to asynchronous updates"
            )
        elif member.should_warn_once(OneTimeWarning.DELAYS_ROUNDS):
            obstacle = obstacle or "the server has no disk space for a copy of its model (TMPDIR selects the disk)"
            self.server.log(
                f"worker {member.name} delays every round, and cannot be switched to asynchronous updates: {obstacle}"
            )

    def _promote(self, straggler: StragglerAggregator) -> None:
        self.stragglers.promote_to_sync_rounds(straggler.member, self.now)
        self.server.emit(*self._catch_up.catch_up(straggler.member, self.now))

    def _promote_all(self) -> None:
        """Return all connected stragglers to the synchronous rounds, and forget the disconnected stragglers."""
        for straggler in self.stragglers.connected:
            self._promote(straggler)
        self.stragglers.clear()

    def _serve_straggler(self, straggler: StragglerAggregator) -> None:
        """Apply and answer what a straggler has sent, if the synchronous round can accept it now."""
        if straggler.open_round is None or not self.aggregator.accepts_async_updates:
            return
        server, member = self.server, straggler.member
        accumulator = straggler.open_round
        previous_digest = straggler.replica.digest
        messages = straggler.aggregate_received_buckets(server.terms.current, self.elapsed_s(self.now), self.now)
        for message in messages:
            server.send(member, message)
        if straggler.open_round is not accumulator:
            position = self.aggregator.replica.position
            weights = tuple(accumulator.weights())
            server.emit(fx.AsyncUpdateApplied(position, accumulator.plan, weights, member.incarnation, previous_digest))
            if straggler.ended:
                self._lost_progress.complete_stragglers.add(member.incarnation)
        if server.ending.stop_reason is None and straggler.can_return_to_sync_rounds:
            server.log(f"worker {member.name} is no longer a straggler; returning it to the synchronous rounds")
            self._promote(straggler)

    def _handle_faulty_workers(self) -> None:
        """Tell the workers whose updates are being discarded, and disconnect those that have diverged."""
        guard = self.aggregator.weighting.guard
        by_name = self.members.names.by_name
        while guard.notices:
            name, text = guard.notices.pop(0)
            self.server.log(text)
            if guard.is_quarantined(name) and name in by_name:
                self._show_quarantine(by_name[name], text)
                record = self.aggregator.weighting.work.records.get(name)
                if record is not None:  # The steps of its trial are discarded too.
                    steps = record.update_steps + record.max_steps - record.total_steps
                    self.server.micro_batches.drop(by_name[name].stats.count_micro_batches(steps))
            if name in by_name:
                self.server.send(by_name[name], LogMessage(text, is_informational=not guard.is_quarantined(name)))
        for name in guard.find_diverged():
            if name in by_name:
                text = f"worker {name} has diverged: its large updates keep making its loss much worse"
                self.server.reject_peer(by_name[name].peer, DivergedError(text))

    def _show_quarantine(self, member: Member, text: str) -> None:
        server = self.server
        server.accountant.add_condition(
            lambda: server.takes_part(member) and server.is_quarantined(member), text, topic=("quarantine", member.name)
        )

    @property
    def _has_final_round(self) -> bool:
        """Whether the run ends with a round over the whole model that collects every worker's remaining training."""
        return self.server.config.final_round is FinalRound.DENSE

    def _report_outcome(self) -> None:
        """Log which training the final model lacks."""
        if self._has_final_round:
            self._report_lost_progress(self._lost_progress.on_run_finished())
        if self.server.micro_batches.ledger.done and not self._has_reported_counts:
            self._has_reported_counts = True
            loop_reports.report_counts(self.server, self._lost_progress.complete_workers())

    def _report_lost_progress(self, reasons: dict[str, str]) -> None:
        """Record and log that the final model lacks the last training steps of these workers, and notify them."""
        lost_progress = self.server.ending.lost_progress
        for name, reason in reasons.items():
            # Workers can join a finished run under ever new names, so the record needs a limit.
            if name not in lost_progress and len(lost_progress) < self.limits.max_workers:
                lost_progress[name] = reason
                self.server.warn(describe_missing_final_update(name, reason), self.members.names.by_name.get(name))

    def _report_dropped_steps(self) -> None:
        """Record the steps that were dropped from late updates, and warn the server's and the workers' logs."""
        totals, late_updates = self.server.ending.dropped_steps, self.aggregator.weighting.work.late_updates
        while late_updates:
            late = late_updates.pop(0)
            if self.aggregator.policy.aggregation is Aggregation.MEAN:
                continue  # The plain mean takes every update in full.
            if (member := self.members.names.by_name.get(late.name)) is not None:
                self.server.micro_batches.drop(member.stats.count_micro_batches(late.dropped_steps))
            total = min(totals.get(late.name, 0) + late.dropped_steps, MAX_DROPPED_STEPS)
            if late.name in totals or len(totals) < self.limits.max_workers:
                totals[late.name] = total
            if late.dropped_steps < MIN_LOGGED_DROP_FRACTION * total:
                continue
            text = (
                f"dropping {late.dropped_steps} of the {late.steps} steps in a late update of worker {late.name}, "
                f"because the other workers have advanced the model by {late.missed_steps} steps meanwhile"
            )
            self.server.warn(text, self.members.names.by_name.get(late.name))

    def _advance_rounds(self, bucket: int | None = None) -> None:
        """Average, commit and open rounds until a round has to wait for workers.

        Args:
            bucket: The only bucket that has received data since the last call, or None to check all buckets.
        """
        if bucket is None:
            self._has_postponed_buckets = False
        while (accumulator := self.aggregator.open_round) is not None and (
            barrier := self.aggregator.barrier
        ) is not None:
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
                    self._log_final_round_wait(deadlines)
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

    def _log_final_round_wait(self, incarnations: Collection[bytes]) -> None:
        text = f"the final round waits for {', '.join(self.aggregator.display_names(incarnations))}"
        if text != self._last_wait_message:
            self.server.log(text)
            self._last_wait_message = text

    def _on_no_workers(self, barrier: RoundBarrier) -> None:
        """Handle a round without workers: recall the stragglers, if there are any.

        A run that is stopping finishes once no worker can be expected anymore.
        """
        stop_reason = self.server.ending.stop_reason
        promotion_s = self._promotion_time(barrier)
        if promotion_s is not None and (self.now >= promotion_s or stop_reason is not None):
            self._promote_all()
        if stop_reason is not None and barrier.no_workers_deadline(self.now) is None:
            self.finish(stop_reason)

    def _promotion_time(self, barrier: RoundBarrier) -> float | None:
        """Return when the stragglers are recalled to the synchronous rounds because those have no workers, or None."""
        since_s = barrier.no_workers_since_s
        return None if since_s is None or not self.stragglers.connected else since_s + self.limits.worker_timeout_s

    def _commit(self, accumulator: RoundAccumulator) -> None:
        """Commit the open round, notify the members, and open the next round."""
        server, aggregator = self.server, self.aggregator
        replica = aggregator.replica
        plan = accumulator.plan
        previous_digest = replica.digest
        roster = self.members.slots.roster
        split_run_end.record_round_delay(server, aggregator)
        aggregator.commit(server.terms.current, self.now)
        is_urgent = aggregator.late_members or any(map(is_slowed_by_its_limit, self.members.active()))
        slow = find_straggler(aggregator) if is_urgent or aggregator.tuner.is_due(self.now) else None
        if plan.kind is RoundKind.FINAL:
            self._lost_progress.on_final_round(accumulator)
        self._report_dropped_steps()
        if not server.config.split_work:
            self._stopped_workers.on_commit(replica.steps, aggregator.weighting.work.is_idle)
        if (change := aggregator.autotune(self.now)) is not None:
            server.emit(fx.LogLine(change, is_debug=True))
        next_plan = self._next_plan()
        elapsed_s = self.elapsed_s(self.now)
        if next_plan.kind is RoundKind.END:
            self._report_outcome()  # Before the commit message, because workers leave as soon as they know of the end.
        if slow is not None and next_plan.kind.is_regular:
            self._demote(slow)
            straggler = slow.straggler_aggregator
            if straggler is not None and straggler.open_round is not None:
                server.send(slow, straggler.make_commit_message(straggler.open_round.plan, elapsed_s))
                aggregator.reset_tuner()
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
                roster=roster,
            )
        )
        self._handle_faulty_workers()
        self._open(next_plan)
        for straggler in self.stragglers.connected:
            self._serve_straggler(straggler)

    def _next_plan(self) -> RoundPlan:
        server, last_round = self.server, self.aggregator.replica.position.round
        duration_s, max_rounds = server.config.duration_s, server.config.rounds
        if duration_s is not None and self.elapsed_s(self.now) >= duration_s:
            server.ending.stop("the duration is over")
        steps = self.aggregator.replica.steps
        if server.config.max_steps is not None and steps >= server.config.max_steps:
            server.ending.stop(f"the run has reached {steps} steps")
        if max_rounds is not None and last_round >= max_rounds:
            server.ending.stop("all rounds are done")
        remaining_s = math.inf if duration_s is None else duration_s - self.elapsed_s(self.now)
        return self.aggregator.next_plan(
            stopping=server.ending.stop_reason is not None,
            draining=server.has_interrupted_worker,
            remaining_s=remaining_s,
        )

    def _open(self, plan: RoundPlan, *, reopened: bool = False) -> None:
        if plan.kind is RoundKind.END:
            self._end(self.server.ending.stop_reason or "the run is over")
            return
        if (change := self.members.slots.apply_roster_changes()) is not None:
            # Paused members need this too, since a catch-up does not include the roster.
            self.server.emit(fx.SendToPeers(tuple(self.members.by_peer), change))
        self.aggregator.start_round(plan, self.now, reopened=reopened)

    def _announce(self) -> None:
        """Broadcast the open round's plan. This is needed when no preceding commit message has carried them."""
        for message in self.aggregator.messages_announcing_open_round(self.elapsed_s(self.now)):
            self.server.broadcast(message)

    def find_reason_to_end(self) -> str | None:
        may_return = self.aggregator.disconnected.reconnect_deadlines(self.now).keys() - self.aggregator.abandoned
        if self.server.phase is not ServerPhase.RUNNING or may_return or not self.members.by_peer:
            return None
        scheduler = self.server.micro_batches
        is_cut_short = any(map(scheduler.has_given_up, scheduler.workers.values()))
        if all(member.stats.report.done for member in self.members.workers()) and not is_cut_short:
            return split_run_end.ALL_WORKERS_DONE
        if split_run_end.are_last_batches_trained(self.server, self.aggregator):
            return split_run_end.LOOP_HAS_ENDED
        return None

    def finish(self, reason: str) -> None:
        self._end(reason)
        self._announce()

    def _end(self, reason: str) -> None:
        if self.server.phase is ServerPhase.RUNNING:
            self._report_outcome()
        self.server.enter_phase(ServerPhase.FINISHED)
        self.aggregator.end()
        self.clock.stop(self.now)
        self.server.emit(fx.RunFinished(reason))
        if self._has_final_round:
            self._promote_all()  # Stragglers also receive the final global model.
            return
        self.stragglers.end()  # Without a final round, every worker keeps its local model.
        for straggler in self.stragglers.connected:
            for message in straggler.messages_announcing_open_round(self.elapsed_s(self.now)):
                self.server.send(straggler.member, message)

    def tick(self) -> None:
        self.stragglers.remove_expired(self.now)
        if self.server.ending.stop_reason is None:
            link_verdict.dismiss_drained(self.server)

    def deadlines(self) -> Iterator[float | None]:
        yield from self.stragglers.disconnected_deadlines().values()
        if self.server.phase is ServerPhase.FINISHED:
            return
        if self.server.phase is ServerPhase.SYNCING:
            yield from self.server.future_deadlines(self.server.join_deadline(), self._latest_start())
            return
        if (barrier := self.aggregator.barrier) is None:
            return
        if self._has_postponed_buckets:
            yield self.now
        if barrier.may_wait_for_stragglers(self.now) and self.stragglers.unfinished:
            yield barrier.hard_deadline_s
        else:
            yield barrier.next_deadline(self.now)
        yield from (due_s for worker, due_s in self._end_deadlines.items() if worker not in self.aggregator.abandoned)
        yield self._promotion_time(barrier)
        yield from barrier.pending_workers.values()
        if self.server.ending.stop_reason is not None:
            yield barrier.no_workers_deadline(self.now)
