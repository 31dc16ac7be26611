"""Plans, opens and commits the synchronous rounds of the global model (rule R1 in proto/SPEC.md).

For each round, a `RoundAccumulator` holds the workers' updates, and a `RoundBarrier` decides when to average them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Generator, Mapping
from dataclasses import replace
from enum import Enum, auto

import numpy as np

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.inclusion_table import InclusionEntry
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, Contribution
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS
from loscar_core.protocol.round_plan import (
    RoundKind,
    RoundPlan,
    covers_all_coordinates,
    is_lone_sweep_round,
    make_end_of_run_plan,
    plan_round,
)
from loscar_core.selection.selectors import Indexer, SelectionKind, rounds_to_cover_model
from loscar_core.server.aggregation.accumulator import RoundAccumulator, WeightFn
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.aggregation.divergence_guard import Verdict
from loscar_core.server.aggregation.rare_rows import RowIndex
from loscar_core.server.aggregation.topk_accumulator import TopKAccumulator
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.aggregation.weighting import ContributionWeighting
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.disconnected_workers import DisconnectedWorkers
from loscar_core.server.membership.member import MAX_LATENCY_SAMPLES, Member, MemberState
from loscar_core.server.membership.member_table import MemberTable
from loscar_core.server.rounds.barrier import RoundBarrier, RoundTiming
from loscar_core.server.rounds.step_consistency import StepConsistency
from loscar_core.split_work.micro_batches import MicroBatchAssignment

ROUND_RATE_MARGIN = 2.0
"""Factor by which the recent rate of rounds may exceed the run's average rate."""

LONE_WORKER_PAUSE_S = 5.0
"""Mean time between the rounds of a lone worker, which only keep the checkpoints and downloads current."""

NUM_SMALL_LONE_ROUNDS, MAX_SMALL_LONE_STEPS = 3, 32
"""The first rounds leave most weights alone, so that a machine which starts a little later need not download them."""

DRAINING_SWEEPS = 4.0
"""Sweeps of contributions after which a worker has sent its last step, including most of the quantization error."""


class Pace(Enum):
    """How large and how frequent the rounds are."""

    TUNED = auto()
    LONE_WORKER = auto()
    """Rare and lossless rounds, with which a lone worker trains as fast and as well as its script alone."""
    DOWNLOAD = auto()
    """Rare and small rounds, which leave the link of a second worker to its download of the model."""


class SyncAggregator(Aggregator):
    """The server's replica and the synchronous rounds that update it.

    Args:
        replica: The global model to start from. It is updated in place.
        residual: A saved error-feedback residual (float32, one value per parameter), which is copied, or None.
        residual_lost_round: The last round after which a server continued without the residual; 0 if there is none.

    Attributes:
        residual: Progress that later rounds still have to deliver: the quantization errors of past aggregates and the
            stragglers' updates. None if the server has no such progress to keep.
        barrier: The waiting conditions of the open round; None if no round is open.
        disconnected: Workers that have dropped out of the rounds and may return.
        abandoned: Incarnations of the workers for which the end of the run does not wait anymore.
        end_delay_s: Seconds for which committed rounds have waited for other workers since the script's loop ended.
        late_members: Active members whose contribution to the last committed round was incomplete.
        weighting: Chooses the weights of all contributions, including those of stragglers.
        straggler_buffers: The stragglers' latest buffers, which the final round averages with the others.
        pace: The pace for which the latest round was planned.
        initial_checksum: Checksum of the run's initial model, or None if this server has begun with a later one.
    """

    def __init__(
        self,
        replica: GlobalModelReplica,
        layout: Layout,
        config: RunConfig,
        limits: ServerLimits,
        members: MemberTable,
        residual: Floats | None = None,
        residual_lost_round: int = 0,
    ) -> None:
        super().__init__(replica, config, limits)
        self.residual_lost_round = residual_lost_round
        self.barrier: RoundBarrier | None = None
        self.disconnected = DisconnectedWorkers(limits.recovery_timeout_s)
        self.abandoned: set[bytes] = set()
        self.end_delay_s = 0.0
        self.late_members: list[Member] = []
        self.pace = Pace.TUNED
        self.initial_checksum = replica.digest if replica.position.round == 0 else None
        needs_residual = residual is not None or config.wire_dtype is not WireDtype.FLOAT32
        self.residual = self._allocate_vector() if needs_residual else None
        if self.residual is not None and residual is not None:
            self.residual[:] = residual
        # A new server starts without momentum, which only slows its first sweeps.
        self._momentum = self._allocate_vector() if self.policy.has_outer_momentum else None
        self.straggler_buffers: dict[int, dict[str, tuple[float, Floats]]] = {}
        self.members = members
        self.weighting = ContributionWeighting(config, limits.divergence_factor, layout)
        self.rows = RowIndex(layout)
        is_from_worker = 0 < replica.position.round == residual_lost_round  # It may be in the middle of a sweep.
        self._consistency = StepConsistency(replica.vector.size, is_consistent=not is_from_worker)
        self._recent_round_bytes: deque[int] = deque(maxlen=MAX_LATENCY_SAMPLES)
        self._copies: list[list[tuple[Floats, Floats]]] = []  # The sources and targets of each copy in progress.

    def _allocate_vector(self) -> Floats:
        """Return a zero for each parameter, in a file if the memory policy asks for that and the disk has space."""
        size = self.replica.vector.size
        in_file = self.limits.file_allocator(size) if self.memory_policy.spills_to_disk else None
        return np.zeros(size, np.float32) if in_file is None else in_file

    @property
    def is_torn(self) -> bool:
        """Whether the parts of the model are from such different steps that a run must not resume from it."""
        return self.policy.saves_consistent_models and not (self.ended or self._consistency.is_consistent)

    def next_plan(self, *, stopping: bool, draining: bool = False, remaining_s: float = math.inf) -> RoundPlan:
        """Return the plan of the round after the last committed one.

        Args:
            stopping: Whether the run is ending.
            draining: Whether an interrupted worker is sending its last steps.
            remaining_s: Seconds until the run reaches its `--duration`.
        """
        round_ = self.replica.position.round + 1
        num_parameters = self.replica.vector.size
        sizes = self.limits.sizes
        # If a finished run was extended, its old final rounds must not end it again.
        recent = self.replica.history.last(MAX_FINAL_ROUNDS)
        plans = [entry.plan for entry in recent if entry.position.round > self.config.generation_round]
        if plans and plans[-1].kind is RoundKind.FINAL:
            is_complete = covers_all_coordinates(plans, num_parameters)
            return make_end_of_run_plan(round_) if is_complete else replace(plans[-1], round=round_)
        self._choose_tuner()
        if self.tuner.has_long_pauses:
            self.tuner.pause_s = max(0.0, min(self.tuner.pause_s, remaining_s))
        # No error feedback follows a worker's last sweep.
        wire_dtype = self.tuner.link_dtype if stopping or draining else self.tuner.wire_dtype
        guard = self.weighting.guard
        collects_last_updates = stopping and self.policy.needs_every_update
        if collects_last_updates and any(guard.has_large_update(m.name) for m in self.members.workers()):
            # A deferred update holds many steps, and four bits would round its smaller values to zero for good.
            wire_dtype = max(wire_dtype, WireDtype.INT8, key=lambda dtype: dtype.itemsize)
        config = self.config
        if self.pace is Pace.LONE_WORKER:
            config = replace(config, selection=SelectionKind.RANGE)  # Nothing is averaged, and ranges cover the model.
        plan = plan_round(config, num_parameters, sizes, round_, self.tuner.count, wire_dtype, stopping=stopping)
        if is_lone_sweep_round(plan, self.config, num_parameters, self.memory_policy) and self._consistency.has_changed:
            # The rounds of a sweep follow each other at once, so that the model is torn only for a short time.
            sweep_pause_s = LONE_WORKER_PAUSE_S * rounds_to_cover_model(num_parameters, plan.count)
            self.tuner.pause_s = 0.0 if self.is_torn else min(sweep_pause_s, remaining_s)
        return replace(plan, has_large_buckets=self.tuner.has_large_buckets and plan.kind.is_regular)

    def choose_pace(self) -> Pace:
        """Return the pace that suits the current members."""
        workers = self.members.workers()
        if not self.config.has_automatic_pace or len(self.workers_counted_in_mean()) > 1:
            return Pace.TUNED
        if self.policy.spares_lone_worker and len(workers) == 1 and workers[0].is_first_and_local:
            # The slow link of a tunnel looks local too, but a lossless final round would take long on it.
            round_bytes = payload_size(WireDtype.FLOAT32, self.memory_policy.final_round_count)
            if round_bytes < workers[0].stats.initial_upload_rate * LONE_WORKER_PAUSE_S:
                return Pace.LONE_WORKER
        num_ready = sum(member.is_ready or member.straggler_aggregator is not None for member in workers)
        return Pace.DOWNLOAD if num_ready == 1 < len(workers) else Pace.TUNED

    def _choose_tuner(self) -> None:
        previous, self.pace = self.pace, self.choose_pace()
        config, size = self.config, self.replica.vector.size
        if self.pace is Pace.LONE_WORKER:
            count = self.memory_policy.final_round_count
            if self.replica.position.round < NUM_SMALL_LONE_ROUNDS and self.replica.steps < MAX_SMALL_LONE_STEPS:
                count = min(count, self.limits.sizes.min_bucket_size)
            config = replace(config, density=count / size, wire_dtype=WireDtype.FLOAT32)
        if self.pace is not Pace.TUNED:
            self.tuner = AutoTuner(replace(config, sync_interval_s=LONE_WORKER_PAUSE_S), size, self.limits.sizes)
        elif previous is not Pace.TUNED:
            self.reset_tuner()

    def start_round(self, plan: RoundPlan, now: float, *, reopened: bool = False) -> None:
        """Open a round for the available members.

        Args:
            reopened: Whether this restarts the open round. All participants must then send their contributions again.
        """
        for member in self.members.available():
            member.become_active()
        active = self.members.active()
        self._track_suspended_participants(now)
        self.disconnected.on_round_opened(self.members.workers(), self.replica.position.round, now)
        accumulator_cls = TopKAccumulator if plan.is_top_k else RoundAccumulator
        accumulator = accumulator_cls(
            plan,
            self.config.seed,
            self.replica,
            self.residual,
            {member.slot: member.incarnation for member in active},
            self.limits,
            self.make_weight_fn(plan, active),
            None if self.open_round is None else self.open_round.residual_storage,
            self.rows,
            self._momentum,
            self.weighting.gain_controller,
        )
        accumulator.reopened = reopened
        if plan.kind is RoundKind.FINAL:
            accumulator.straggler_buffers = self.straggler_buffers
        if not reopened:
            connected = [member.name for member in self.members.workers()]
            self.weighting.on_round_opened(plan, [*connected, *self.disconnected.names_by_worker().values()])
        self.set_open_round(accumulator, now)
        first_opened_s = self.barrier.timing.first_opened_s if reopened and self.barrier is not None else now
        reference_bytes = min(self._recent_round_bytes, default=self.tuner.round_bytes)
        timing = RoundTiming(first_opened_s, self.pause_end_s, size_ratio=_round_bytes(plan) / reference_bytes)
        self.barrier = RoundBarrier(
            accumulator, timing, self.limits, self.members, self.disconnected, self.is_idle, self.abandoned
        )

    def end_pause(self, now: float) -> None:
        """Expect the open round's contributions from `now` on. The auto-tuner's next decision restores the pauses."""
        assert self.barrier is not None
        self.tuner.pause_s = 0.0
        self.pause_end_s = now
        if self.pace is Pace.TUNED:  # A lone worker keeps its time, because it has to copy its whole model.
            self.barrier.timing = replace(self.barrier.timing, pause_end_s=now)
            self.barrier.discard_timeouts()

    def end(self) -> None:
        super().end()
        self.barrier = None

    def make_weight_fn(self, plan: RoundPlan, contributors: Collection[Member]) -> WeightFn:
        """Return the function that computes the weights of these workers' updates when a round averages them."""
        names = {member.slot: member.name for member in contributors}
        workers = self.workers_counted_in_mean(contributors)
        stragglers = {member.name for member in self.members.workers() if member.straggler_aggregator is not None}

        def weigh(bucket: Bucket, sizes: Mapping[int, float]) -> BucketWeights:
            sizes_by_name = {names[slot]: size for slot, size in sizes.items()}
            weights = self.weighting.compute_weights(plan, workers, stragglers, bucket, sizes_by_name)
            deferred = tuple(slot for slot in sizes if self.weighting.guard.verdict(names[slot]) is Verdict.DEFER)
            return replace(weights, deferred_slots=deferred) if deferred else weights

        return weigh

    def on_work_assigned(self, member: Member, assignment: MicroBatchAssignment, share: float) -> None:
        """Weight a worker by the micro-batches that it gets in a run that splits a script's work.

        Args:
            share: The worker's fraction of all micro-batches, in [0, 1].
        """
        # A worker takes only the steps in which it computes at least one micro-batch.
        self.weighting.on_step_size(member.name, max(share, 1 / assignment.cells_per_step))

    def wait_for_previous_members(self, elapsed_s: float, names: Mapping[bytes, str], now: float) -> None:
        """Record the workers that the previous server probably had, so that the run's last round waits for them.

        These are the workers whose updates the recovered model included recently. It records rounds and no times, so
        the run's mean rate of rounds converts between the two. Stragglers contribute rarely and get a longer period.

        Args:
            elapsed_s: Run time of the recovered state in seconds.
            names: The known names, by incarnation. A worker is not awaited once a new process has taken its name.
        """
        last_round = self.replica.position.round
        if last_round == self.config.generation_round:
            return  # No round was committed since the run started, was rolled back or was extended.
        rounds_per_s = ROUND_RATE_MARGIN * last_round / elapsed_s if elapsed_s > 0 else 0.0
        for worker, entry in self.replica.inclusion.worker_entries().items():
            window_s = self.limits.recovery_timeout_s
            if entry.async_round:
                window_s = max(window_s, self.limits.slot_ttl_s)
            is_recent = last_round - entry.round <= max(NUM_RECENT_ROUNDS, window_s * rounds_per_s)
            if is_recent and entry.round > 0:
                self.disconnected.add(worker, names.get(worker, ""), entry.round, now)

    def _track_suspended_participants(self, now: float) -> None:
        """Record the workers that fell out of the previous round as disconnected, before the next round opens.

        A worker that sent nothing to one of the rounds that end the run is skipped, so that it does not delay the
        rest.
        """
        round_ = self.replica.position.round
        if self.open_round is None:
            return
        cutoff_s = self.opened_s if self.open_round.plan.kind is RoundKind.FINAL else -math.inf
        for member in self.members.workers():
            was_suspended = member.state is MemberState.SUSPENDED and self._is_participant(member)
            if was_suspended and member.stats.last_contribution_s >= cutoff_s:
                self.disconnected.add(member.incarnation, member.name, round_, now)

    def autotune(self, now: float) -> str | None:
        """Adapt the size and frequency of rounds if that is due, and return a log line if the size has changed."""
        if not self.tuner.is_due(now):
            return None
        speeds = [member.stats.speed for member in self.members.active()]
        return self.tuner.autotune(speeds, now, self.weighting.work.fastest_stride())

    def add_contribution(self, member: Member, message: Contribution, now: float) -> bool:
        """Add a bucket of a worker's update to its open round, and return whether the round still needed it.

        Raises:
            RoundMismatchError, SelectionMismatchError, MalformedMessageError, NonFiniteError: If the message is
                invalid. The round is unchanged in that case.
        """
        aggregator = self.aggregator_for(member)
        if message.round <= aggregator.replica.position.round or aggregator.ended:
            return False  # Too late. The worker keeps this progress and sends it in a later round.
        accumulator = aggregator.open_round
        if accumulator is None:
            raise RoundMismatchError(f"contribution to round {message.round} while none is open")
        member.is_sending_final_update |= accumulator.plan.kind.ends_training
        if not self._is_participant(member):
            return False
        if message.bucket == 0:
            if aggregator is self:
                self._consistency.on_contribution(member.slot, message)
            member.stats.local_steps = message.local_steps
            member.stats.overlap_steps = message.overlap_steps
            if message.samples_per_step and self.policy.weighs_by_batch_size:
                self.weighting.on_step_size(member.name, message.samples_per_step)
            self.weighting.guard.on_contribution(member.name, member.incarnation, message)
            self.weighting.work.on_contribution(
                member.name,
                member.incarnation,
                total_steps=message.total_steps,
                update_steps=message.update_steps,
                missed_steps=message.missed_steps,
                is_straggler=member.straggler_aggregator is not None,
                was_deferred=self.weighting.guard.verdict(member.name) is Verdict.DEFER,
            )
            record = self.weighting.work.records[member.name]
            record.has_unknown_momentum = message.has_unknown_momentum
            record.record_position(message.total_steps, message.run_steps)
            # During a long step or an evaluation, a worker contributes without having read its model.
            is_current = bool(message.values or message.run_steps) and message.total_steps == record.max_steps
            if accumulator.plan.kind.is_regular and is_current:
                record.sweeps_since_step += accumulator.plan.count / self.replica.vector.size
        if not accumulator.add(member.slot, message):
            return False
        member.stats.last_transfer_s = now
        if accumulator.has_received_all_buckets(member.slot):
            if accumulator.has_sent_values(member.slot):  # An empty contribution says nothing about the link.
                latency_s = max(0.0, now - aggregator.pause_end_s)
                member.stats.record_latency(latency_s)
                self._record_rate(member, accumulator.plan, latency_s)
            member.stats.rounds_contributed += 1
        if self.barrier is not None:
            self.barrier.on_bucket_received(member, message.bucket, now)
        return True

    def _record_rate(self, member: Member, plan: RoundPlan, latency_s: float) -> None:
        # The first rounds of a lone worker are too small to show the rate that the model needs.
        if self.pace is not Pace.LONE_WORKER or plan.count == self.memory_policy.final_round_count:
            member.stats.round_rates.append(member.stats.estimate_rate(_round_bytes(plan), latency_s))

    def _is_participant(self, member: Member) -> bool:
        """Return whether the worker takes part in the open round, which for a straggler is its asynchronous round."""
        accumulator = self.aggregator_for(member).open_round
        return accumulator is not None and accumulator.slots.get(member.slot) == member.incarnation

    def on_member_returned(self, member: Member) -> None:
        """Let the open round wait again for one of its participants that has reconnected and caught up."""
        if self.barrier is not None and self._is_participant(member):
            member.become_active()
            self.barrier.discard_timeouts()

    def set_abandoned(self, incarnations: set[bytes]) -> None:
        """Choose the workers for which no round waits. Their updates are still included if they arrive in time."""
        if incarnations != self.abandoned and self.barrier is not None:
            self.barrier.discard_timeouts()
        if self.accepts_async_updates:  # Otherwise the round has already closed buckets without them.
            self.abandoned.clear()
        self.abandoned.update(incarnations)  # The barrier shares this set.

    def on_member_left(self, member: Member, now: float, *, permanently: bool) -> None:
        """Expect a departed worker back unless it has left permanently."""
        accumulator = self.aggregator_for(member).open_round
        if accumulator is not None and self._is_participant(member):
            round_ = self.replica.position.round if member.straggler_aggregator else accumulator.plan.round
            self.disconnected.add(member.incarnation, member.name, round_, now)
        if permanently:
            self.disconnected.remove(member)
        else:
            self.disconnected.renew(member, now)

    @property
    def is_final_round(self) -> bool:
        """Whether the open round is one of those that end the run, or no round is open at all."""
        return self.open_round is None or self.open_round.plan.kind is RoundKind.FINAL

    @property
    def needs_to_save_residual(self) -> bool:
        """Whether a checkpoint must include the error-feedback residual.

        After the final rounds it holds only their quantization error, which the workers discard on their side too.
        For a large model, writing it would keep all workers waiting for the end of the run.
        """
        if not (self.ended and self.memory_policy.works_in_ranges):
            return True
        # A straggler's update is delivered only by the rounds that were committed after it arrived.
        entries = self.replica.inclusion.entries().values()
        last_async = max((entry.round for entry in entries if entry.async_round), default=0)
        recent = self.replica.history.last(MAX_FINAL_ROUNDS)
        plans = [entry.plan for entry in recent if entry.position.round > last_async]
        ended_with_final_round = bool(plans) and plans[-1].kind is RoundKind.FINAL
        return not (ended_with_final_round and covers_all_coordinates(plans, self.replica.vector.size))

    def display_names(self, workers: Collection[bytes]) -> list[str]:
        """Return the sorted names of the workers with these IDs, whether they are connected or not."""
        names = self.disconnected.names_by_worker() | {
            member.incarnation: member.name for member in self.members.workers()
        }
        return sorted(names.get(worker, "a worker of the last server") for worker in workers)

    def is_idle(self, member: Member) -> bool:
        """Return whether the member has no weight because it has taken no steps recently."""
        work = self.weighting.work
        if self.policy.aggregation is not Aggregation.ADAPTIVE or not work.is_idle(member.name):
            return False
        if self.policy.needs_every_update:  # No other worker trains its micro-batches, however long ago it has done so.
            record = work.records[member.name]
            return not record.max_steps or (record.sweeps_since_step >= DRAINING_SWEEPS and not record.update_steps)
        # On a slow link, a worker needs much longer than the window to deliver its last steps.
        is_sending = member.straggler_aggregator is not None or member.stats.last_transfer_s > self.opened_s
        return not is_sending or work.records[member.name].update_steps == 0

    def has_sent_all_steps(self, member: Member) -> bool:
        """Return whether regular rounds have collected the member's training, apart from its quantization error."""
        record = self.weighting.work.records.get(member.name)
        if record is None or record.incarnation != member.incarnation or not record.max_steps:
            return not member.stats.report.steps
        return record.sweeps_since_step >= 1 and not record.update_steps

    def commit(self, term: int, now: float) -> None:
        """Commit the open round, which must be fully averaged. Suspend the workers that missed it."""
        accumulator = self.open_round
        assert accumulator is not None
        assert self.barrier is not None
        plan = accumulator.plan
        accumulator.commit(term, self.members.slots.roster)
        self._consistency.on_commit(accumulator, is_frequent=self.pace is Pace.TUNED)
        if self.pace is Pace.LONE_WORKER:  # The usual bound on the count's rise would let a resumed run repeat steps.
            self.replica.steps = max(self.replica.steps, self._consistency.completed_step)
        self.log.append(plan.round, accumulator.aggregated_chunks())
        self._update_copies(accumulator.indexer)
        if plan.kind is RoundKind.FINAL:
            self.straggler_buffers.clear()
        complete_slots = accumulator.fully_contributed_slots()
        self.late_members = [
            member for member in self.barrier.active_participants() if member.slot not in complete_slots
        ]
        for member in self.late_members:
            member.on_round_missed(waited_s=max(0.0, now - self.pause_end_s))
            self._record_rate(member, plan, now - self.pause_end_s)
        if not accumulator.reopened:
            self.tuner.on_commit(plan, now - self.opened_s, now)
        self._recent_round_bytes.append(_round_bytes(plan))

    def aggregator_for(self, member: Member) -> Aggregator:
        """Return the aggregator of the member's rounds, which is this one unless the member is a straggler."""
        return member.straggler_aggregator or self

    def workers_counted_in_mean(self, contributors: Collection[Member] = ()) -> list[str]:
        """Return the names of `contributors`, active members, contributing stragglers and recently absent workers."""
        stragglers = (member for member in self.members.workers() if member.straggler_aggregator is not None)
        contributing = [member for member in stragglers if member.is_contributing]
        present = dict.fromkeys([*self.members.active(), *contributing, *contributors])
        return [member.name for member in present] + self.disconnected.names_counted_in_mean(self.replica, present)

    def values_with_error_feedback(self, indexer: Indexer) -> Floats:
        """Return the global model plus the error-feedback residual at the given coordinates, as a new array."""
        values = self.replica.vector[indexer]
        return values + (0 if self.residual is None else self.residual[indexer])

    @property
    def accepts_async_updates(self) -> bool:
        """Whether a straggler's update can be added to the error-feedback residual now.

        This is possible only until the open round starts averaging, because its commit overwrites the residual.
        """
        return self.open_round is not None and not self.open_round.has_aggregated_buckets

    def apply_async_update(self, indexer: Indexer, update: Floats, incarnation: bytes, entry: InclusionEntry) -> None:
        """Add a straggler's update to the error-feedback residual, from which later rounds deliver it to the others.

        Args:
            update: The weighted contribution, one float32 value per coordinate.
            entry: The record that this update was applied, which the next commit sends to all members.
        """
        if self.residual is None:
            self.residual = self._allocate_vector()
            if self.open_round is not None:
                self.open_round.residual = self.residual
        self.residual[indexer] += update
        self._update_copies(indexer)
        self.async_applied[incarnation] = entry
        self.replica.inclusion.record_async({incarnation: entry})

    def copy_incrementally(
        self, vector_out: Floats | None, residual_out: Floats | None
    ) -> Generator[None, None, tuple[GlobalModelReplica, Floats | None]]:
        """Copy the global model and the error-feedback residual, yielding after each block so that rounds can continue.

        Args:
            vector_out: Float32 array that receives the parameters. It is allocated if None.
            residual_out: Float32 array that receives the residual. It is allocated if None.

        Returns:
            Copies of the model and of the residual, if there is one, both as of the latest commit.
        """
        replica, residual = self.replica, self.residual
        vector_out = np.empty_like(replica.vector) if vector_out is None else vector_out
        arrays = [(replica.vector, vector_out)]
        if residual is not None:
            residual_out = np.empty_like(residual) if residual_out is None else residual_out
            arrays.append((residual, residual_out))
        self._copies.append(arrays)  # Commits also update the blocks that are already copied.
        try:
            for start in range(0, replica.vector.size, self.limits.sizes.checkpoint_block_size):
                block = slice(start, start + self.limits.sizes.checkpoint_block_size)
                for source, target in arrays:
                    target[block] = source[block]
                yield
        finally:
            self._copies = [other for other in self._copies if other is not arrays]
        if residual is None and self.residual is not None:  # The residual was created during the copy.
            return replica.copy(vector_out), self.residual.copy()
        return replica.copy(vector_out), None if residual is None else residual_out

    def _update_copies(self, indexer: Indexer) -> None:
        """Write changed coordinates into the unfinished copies of the model that checkpoints and downloads take."""
        for arrays in self._copies:
            for source, target in arrays:
                target[indexer] = source[indexer]


def _round_bytes(plan: RoundPlan) -> int:
    return payload_size(plan.wire_dtype, plan.count)
