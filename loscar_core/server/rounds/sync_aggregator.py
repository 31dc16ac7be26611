"""Plans, opens and commits the synchronous rounds of the global model (rule R1 in proto/SPEC.md).

For each round, a `RoundAccumulator` holds the workers' updates, and a `RoundBarrier` decides when to average them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import chain

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.round_plan import (
    RoundKind,
    RoundPlan,
)
from loscar_core.selection.selectors import Indexer
from loscar_core.server.aggregation.accumulator import RoundAccumulator, WeightFn
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.divergence_guard import Verdict
from loscar_core.server.aggregation.rare_rows import RowIndex
from loscar_core.server.aggregation.round_planner import Pace
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.aggregation.weighting import ContributionWeighting
from loscar_core.server.config import ServerLimits
from loscar_core.server.equal_loss import UpdateLog
from loscar_core.server.inclusion_table import InclusionTable
from loscar_core.server.membership.disconnected_workers import DisconnectedWorkers
from loscar_core.server.membership.member import MAX_LATENCY_SAMPLES, MIN_DEADLINE_S, Member, MemberState
from loscar_core.server.membership.member_table import MemberTable
from loscar_core.server.rounds.barrier import RoundBarrier, RoundTiming
from loscar_core.server.rounds.model_store import GlobalModelStore
from loscar_core.server.rounds.step_consistency import StepConsistency
from loscar_core.units import ceil_div

DRAINING_SWEEPS = 4.0
"""Sweeps of contributions after which a worker has sent its last step, including most of the quantization error."""

START_SPREAD_S = 0.5
"""Workers at their own pace begin up to this long apart, and all make the same first progress.

If the first one had the whole weight meanwhile, the others would add that progress again.
"""


class SyncAggregator(Aggregator):
    """The server's replica and the synchronous rounds that update it.

    Args:
        replica: The global model to start from. It is updated in place.
        residual: A saved error-feedback residual (float32, one value per parameter), which is copied, or None.
        is_from_worker: Whether a worker has supplied `replica`, which may then be from the middle of a sweep.

    Attributes:
        store: The error-feedback residual, the momentum, and the copies in progress.
        inclusion: Each worker's last included contribution, also of the stragglers.
        barrier: The waiting conditions of the open round; None if no round is open.
        disconnected: Workers that have dropped out of the rounds and may return.
        abandoned: Incarnations of the workers for which the end of the run does not wait anymore.
        late_members: Active members whose contribution to the last committed round was incomplete.
        weighting: Chooses the weights of all contributions, including those of stragglers.
        straggler_buffers: The stragglers' latest buffers, which the final round averages with the others.
        top_k_senders: The names of the workers that have sent top-k messages, by slot.
        updates: The lengths and kinds of the workers' updates, from which the run's gain is estimated.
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
        *,
        is_from_worker: bool = False,
    ) -> None:
        super().__init__(replica, config, limits)
        self.inclusion = InclusionTable(limits.max_workers)
        self.barrier: RoundBarrier | None = None
        self.disconnected = DisconnectedWorkers(limits.recovery_timeout_s)
        self.abandoned: frozenset[bytes] = frozenset()
        self.late_members: list[Member] = []
        self.initial_checksum = replica.digest if replica.position.round == 0 else None
        self.store = GlobalModelStore(replica, config, limits, residual)
        self.straggler_buffers: dict[int, dict[str, tuple[float, Floats]]] = {}
        self.members = members
        self.top_k_senders: dict[int, str] = {}
        self.updates = UpdateLog()
        self.weighting = ContributionWeighting(config, limits.divergence_factor, layout)
        self.rows = RowIndex(layout)
        self._started_s = math.inf  # When the run's first round opened, if that was on this server.
        self._consistency = StepConsistency(replica.vector.size, is_consistent=not is_from_worker)
        self._recent_round_bytes: deque[int] = deque(maxlen=MAX_LATENCY_SAMPLES)

    @property
    def is_torn(self) -> bool:
        """Whether the parts of the model are from such different steps that a run must not resume from it."""
        return self.policy.saves_consistent_models and not (self.ended or self._consistency.is_consistent)

    def next_plan(self, *, stopping: bool, remaining_s: float = math.inf) -> RoundPlan:
        """Return the plan of the round after the last committed one. The run has `remaining_s` seconds left."""
        has_deferred = stopping and any(self.weighting.guard.has_large_update(m.name) for m in self.members.workers())
        has_constraints = bool(self.weighting.constrained) and self.config.split_work
        plan = self.planner.plan_next(
            self.choose_pace(), stopping=stopping, has_deferred_update=has_deferred, has_constraints=has_constraints
        )
        if self._consistency.has_changed:
            self.planner.pause_between_sweeps(plan, is_within_sweep=self.is_torn, remaining_s=remaining_s)
        return plan

    def choose_pace(self) -> Pace:
        """Return the pace that suits the current members."""
        workers = self.members.workers()
        if not self.config.has_automatic_pace or len(self.workers_counted_in_mean()) > 1:
            return Pace.TUNED
        is_alone = len(workers) == 1 and workers[0].is_first_and_local
        if is_alone and self.planner.suits_lone_worker(workers[0].stats.initial_upload_rate):
            return Pace.LONE_WORKER
        num_ready = sum(member.is_ready or member.straggler_aggregator is not None for member in workers)
        return Pace.DOWNLOAD if num_ready == 1 < len(workers) else Pace.TUNED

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
        accumulator = RoundAccumulator(
            plan,
            self.config.seed,
            self.replica,
            self.store.residual,
            {member.slot: member.incarnation for member in active},
            self.limits,
            self.make_weight_fn(plan, active),
            None if self.open_round is None else self.open_round.residual_storage,
            self.rows,
            self.store.momentum,
            self.weighting.gain_controller,
        )
        accumulator.reopened = reopened
        if plan.kind is RoundKind.FINAL:
            accumulator.straggler_buffers = self.straggler_buffers
        if not reopened:
            self.weighting.repeating_workers = _find_repeating_workers(self.members.workers())
            has_short_rounds = self.config.sync_interval_s is None and not self.config.has_fixed_sync_schedule
            if plan.round == 1 and has_short_rounds and not self.config.split_work:
                self._started_s = now
            self.weighting.is_starting = self._started_s <= now < self._started_s + START_SPREAD_S
            connected = [member.name for member in self.members.workers()]
            self.weighting.on_round_opened(plan, [*connected, *self.disconnected.names_by_worker().values()])
        self.set_open_round(accumulator, now)
        first_opened_s = self.barrier.timing.first_opened_s if reopened and self.barrier is not None else now
        reference_bytes = min(self._recent_round_bytes, default=self.planner.tuner.round_bytes)
        timing = RoundTiming(first_opened_s, self.pause_end_s, size_ratio=plan.contribution_bytes / reference_bytes)
        self.barrier = RoundBarrier(
            accumulator, timing, self.limits, self.members, self.disconnected, self.is_idle, self.abandoned
        )

    def end_pause(self, now: float) -> None:
        """Ask for the open round's contributions now. Its timeouts stay, because a lone worker must copy its model."""
        self.planner.tuner.pause_s = 0.0
        self.pause_end_s = now

    def end(self) -> None:
        super().end()
        self.barrier = None

    def make_weight_fn(self, plan: RoundPlan, contributors: Collection[Member]) -> WeightFn:
        """Return the function that computes the weights of these workers' updates when a round averages them."""
        names = {member.slot: member.name for member in contributors}
        workers = self.workers_counted_in_mean(contributors)
        stragglers = {member.name for member in self.members.workers() if member.straggler_aggregator is not None}

        # No step follows the final round, so only one loop's own values are known to satisfy its constraints.
        constrained = tuple(chain.from_iterable(self.weighting.constrained))
        main_slots = (slot for slot, name in names.items() if name == self.config.main_worker)
        constraining_slot = next(main_slots, None) if plan.kind is RoundKind.FINAL else None

        has_turns = plan.kind is RoundKind.TRAIN and self.planner.tuner.turns.count > 1

        def weigh(bucket: Bucket, sizes: Mapping[int, float]) -> BucketWeights:
            sizes_by_name = {names[slot]: size for slot, size in sizes.items()}
            weights = self.weighting.compute_weights(
                plan, workers, stragglers, bucket, sizes_by_name, has_turns=has_turns
            )
            if constrained:
                weights = replace(weights, constrained=constrained, constraining_slot=constraining_slot)
            deferred = tuple(slot for slot in sizes if self.weighting.guard.verdict(names[slot]) is Verdict.DEFER)
            return replace(weights, deferred_slots=deferred) if deferred else weights

        return weigh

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
        if not self.planner.tuner.is_due(now):
            return None
        speeds = [member.stats.speed for member in self.members.active()]
        return self.planner.tuner.autotune(speeds, now, self.weighting.work.fastest_stride())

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

        # The first bucket also describes the training behind the whole update.
        if message.bucket == 0:
            self._record_steps(member, message, accumulator.plan, now)
        if not accumulator.add(member.slot, message):
            return False

        # The last bucket shows the speed of the worker's link.
        member.stats.last_transfer_s = now
        member.stats.contribution_bytes += len(message.values)
        if accumulator.has_received_all_buckets(member.slot):
            if accumulator.has_sent_values(member.slot, member.stats.num_turns):  # Empty ones do not show the link.
                # Workers begin and end their turns in different rounds, which must not make one seem a straggler.
                member.stats.record_latency(member.stats.num_turns * max(0.0, now - aggregator.pause_end_s))
                self._record_rate(member, accumulator.plan, now, has_arrived=True)
            member.stats.rounds_contributed += 1
            if accumulator.plan.top_k:
                self.top_k_senders[member.slot] = member.name
        if self.barrier is not None:
            self.barrier.on_bucket_received(member, message.bucket, now)
        return True

    def _record_steps(self, member: Member, message: Contribution, plan: RoundPlan, now: float) -> None:
        member.stats.contribution_bytes = 0
        member.stats.num_turns = num_turns = message.num_turns or 1
        member.stats.local_steps = message.local_steps
        member.stats.overlap_steps = message.overlap_steps
        is_straggler = member.straggler_aggregator is not None
        if not is_straggler:
            self._consistency.on_contribution(member.slot, message)
        num_drained = plan.count_drained(splits_work=self.config.split_work)
        covered = num_drained / num_turns / self.replica.vector.size if plan.kind.is_regular else 0.0
        self.weighting.on_contribution(member.name, member.incarnation, message, covered, is_straggler=is_straggler)
        if plan.kind.is_regular and self.planner.pace is Pace.TUNED:
            # A worker that takes turns receives an average for each of them.
            fraction = plan.count / self.replica.vector.size
            self.updates.record(message.update_steps / num_turns, fraction, now, is_top_k=plan.top_k > 0)

    def _record_rate(self, member: Member, plan: RoundPlan, now: float, *, has_arrived: bool) -> None:
        # The first rounds of a lone worker are too small to show the rate that the model needs.
        if self.planner.pace is Pace.LONE_WORKER and plan.count != self.memory_policy.final_round_count:
            return

        stats, aggregator = member.stats, self.aggregator_for(member)
        if has_arrived and aggregator.planner.tuner.is_in_trial:
            return  # The trial may make the link seem slower than it is.
        # A worker that has taken its last step sends without a pause, as may one with a schedule of its own.
        skips_pause = has_arrived and (stats.report.done or now < aggregator.pause_end_s)
        began_s = aggregator.opened_s if skips_pause else aggregator.pause_end_s
        latency_s = max(0.0, now - began_s)

        # A worker that is cut off, or whose script is stuck, is late too. The link is the cause only if the update has
        # advanced during the wait, or if heartbeats show that the previous aggregate is still on its way.
        busy_s = member.last_seen_s if stats.merged_round < plan.round - 1 else stats.last_transfer_s
        was_link_busy = stats.joined_s < began_s and busy_s > began_s + latency_s / 3

        # After one overdue dense round, further ones would only waste time. The rounds of a straggler have no deadline.
        is_overdue = not has_arrived or (member.straggler_aggregator is not None and latency_s >= MIN_DEADLINE_S)
        is_conclusive = is_overdue and was_link_busy and not plan.top_k
        # The worker may have a wider dtype.
        num_bytes = max(plan.contribution_bytes // stats.num_turns, stats.contribution_bytes)
        stats.record_rate(num_bytes, latency_s, has_arrived=has_arrived, is_conclusive=is_conclusive)

    def _is_participant(self, member: Member) -> bool:
        """Return whether the worker takes part in the open round, which for a straggler is its asynchronous round."""
        accumulator = self.aggregator_for(member).open_round
        return accumulator is not None and accumulator.slots.get(member.slot) == member.incarnation

    def has_open_round_with(self, incarnation: bytes) -> bool:
        """Return whether the open round was opened for a worker, so that it may hold an update from that worker."""
        return self.open_round is not None and incarnation in self.open_round.slots.values()

    def on_member_returned(self, member: Member) -> None:
        """Let the open round wait again for one of its participants that has reconnected and caught up."""
        if self.barrier is not None and self._is_participant(member):
            member.become_active()
            self.barrier.discard_timeouts()

    def set_abandoned(self, incarnations: frozenset[bytes]) -> None:
        """Choose the workers for which no round waits. Their updates are still included if they arrive in time."""
        if incarnations != self.abandoned and self.barrier is not None:
            # Once a round has closed buckets without a worker, it cannot wait for that worker again.
            self.abandoned = incarnations if self.accepts_async_updates else incarnations | self.abandoned
            self.barrier.abandoned = self.abandoned
            self.barrier.discard_timeouts()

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
        return not (self.ended and self.memory_policy.works_in_ranges and self.store.is_residual_delivered)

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
        if self.store.initial is not None:
            self.store.initial.preserve(accumulator.indexer)
        accumulator.commit(term)
        self.inclusion.record(accumulator.inclusions())
        self._consistency.on_commit(accumulator, is_frequent=self.planner.pace is Pace.TUNED)
        if (
            self.planner.pace is Pace.LONE_WORKER
        ):  # The usual bound on the count's rise would let a resumed run repeat steps.
            self.replica.steps = max(self.replica.steps, self._consistency.completed_step)
        self.log.append(plan.round, accumulator.aggregated_chunks())
        self.store.update_copies(accumulator.indexer)
        if plan.kind is RoundKind.FINAL:
            self.straggler_buffers.clear()
        complete_slots = accumulator.fully_contributed_slots()
        self.late_members = [
            member for member in self.barrier.active_participants() if member.slot not in complete_slots
        ]
        for member in self.late_members:
            member.on_round_missed(waited_s=max(0.0, now - self.pause_end_s))
            self._record_rate(member, plan, now, has_arrived=False)
        if not accumulator.reopened:
            senders = (member for member in self.barrier.active_participants() if member.slot in complete_slots)
            is_full = all(accumulator.has_sent_values(member.slot, member.stats.num_turns) for member in senders)
            self.planner.tuner.on_commit(plan, now - self.opened_s, now, is_full=is_full)
        self._recent_round_bytes.append(ceil_div(plan.contribution_bytes, self.planner.tuner.turns.count))

    def aggregator_for(self, member: Member) -> Aggregator:
        """Return the aggregator of the member's rounds, which is this one unless the member is a straggler."""
        return member.straggler_aggregator or self

    def workers_counted_in_mean(self, contributors: Collection[Member] = ()) -> list[str]:
        """Return the names of `contributors`, active members, contributing stragglers and recently absent workers."""
        stragglers = (member for member in self.members.workers() if member.straggler_aggregator is not None)
        contributing = [member for member in stragglers if member.is_contributing]
        present = dict.fromkeys([*self.members.active(), *contributing, *contributors])
        return [member.name for member in present] + self.disconnected.names_counted_in_mean(self.replica, present)

    @property
    def accepts_async_updates(self) -> bool:
        """Whether a straggler's update can be added to the error-feedback residual now.

        This is possible only until the open round starts averaging, because its commit overwrites the residual.
        """
        return self.open_round is not None and not self.open_round.has_aggregated_buckets

    def apply_async_update(self, indexer: Indexer, update: Floats) -> None:
        """Add a straggler's update to the error-feedback residual, from which later rounds deliver it to the others.

        Args:
            update: The weighted contribution, one float32 value per coordinate.
        """
        assert self.open_round is not None
        self.store.add_to_residual(indexer, update)
        self.open_round.residual = self.store.residual  # The residual may not have existed when this round opened.


def _find_repeating_workers(members: Collection[Member]) -> set[str]:
    """Return the names of all but one worker of each group whose first batches were identical."""
    fingerprints = {m.name: m.stats.report.batch_fingerprint for m in members if m.stats.report.batch_fingerprint}
    return fingerprints.keys() - {fingerprint: name for name, fingerprint in fingerprints.items()}.values()
