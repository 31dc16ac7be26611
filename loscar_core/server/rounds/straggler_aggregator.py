"""Detects stragglers and runs their asynchronous rounds, so that the synchronous rounds need not wait for them.

A straggler has rounds of its own, sized for its link, and the server mirrors its global model in c'. Let c be the
global model, e the server's error-feedback residual, and w the straggler's weight (1/n among n equally fast workers).
Each contribution δ is processed as follows:

    e ← e + w δ             later synchronous rounds deliver it to the other workers
    Δ = (c + e) − c'        the aggregate for the straggler, quantized to the round's wire dtype
    c' ← c' + Δ

Both sides thus receive each other's progress, and the quantization error of one aggregate is included in a later one.
The worker handles an asynchronous round like any other round.

A worker on a *thin link* is a straggler from the start, with top-k messages. The others thus keep dense rounds and the
outer step. Since c' never has to equal c, it can begin as the run's initial model, and no snapshot crosses that link.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from loscar_core.compression.dtypes import WireDtype, block_norms
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica, slice_indexer
from loscar_core.protocol.messages import Commit, Hello, ServerMessage
from loscar_core.protocol.round_plan import (
    RoundKind,
    RoundPlan,
    covers_all_coordinates,
    make_end_of_run_plan,
    make_regular_plan,
)
from loscar_core.selection.selectors import Indexer, SelectionKind, indexer_size, rounds_to_cover_model
from loscar_core.server.aggregation.accumulator import ALL_ZERO_BUCKET_CRC, BucketSum, RoundAccumulator
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.encodings import TOP_K_ENCODINGS
from loscar_core.server.aggregation.rare_rows import Progress
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.split_work.link_record import ThinLink

STRAGGLER_LATENCY_RATIO = 3.0
"""Minimum ratio of a straggler's latency to the median latency."""

MIN_STRAGGLER_DELAY_STEPS = 3.0
"""Minimum delay that a straggler causes per sweep of the model, in steps of the fastest worker."""

MIN_STRAGGLER_DELAY_S = 0.5
"""Minimum delay that a straggler causes per sweep of the model, in seconds."""

LIMITED_STRAGGLER_LATENCY_RATIO = 1.25
LIMITED_STRAGGLER_DELAY_FACTOR = 0.1
"""The lower ratio and the factor on both delays for a worker with a bandwidth limit, which must not slow the others."""

MIN_LATENCY_SAMPLES = 4
"""Minimum number of updates before a worker can count as a straggler, since the first may be slow for other reasons."""

LIMITED_STRAGGLER_LATENCY_S = 5.0
"""Latency from which one update suffices for a worker with a bandwidth limit, which is then the likely cause."""

RETURN_TO_SYNC_LATENCY_MARGIN = 2.0
"""A straggler returns to the synchronous rounds only if this multiple of its latency would not delay them."""

MIN_ASYNC_ROUNDS_BEFORE_RETURN = 16
"""Minimum asynchronous rounds before a straggler's return, which costs a model transfer. It doubles with each
return.
"""

MAX_ASYNC_FINAL_ROUNDS = 8
"""Maximum number of rounds in which a straggler sends its remaining progress at the end of the run."""

TOP_K_REPLY_FACTOR = 3
"""A reply has this many times the values of a top-k update, for that update itself and for the others' progress."""

MAX_REPLY_SHRINKAGE = 4
"""Assumed factor by which the previous reply to a straggler, a whole sweep ago, was longer than the current one."""


def is_slowed_by_its_limit(member: Member) -> bool:
    """Return whether a worker has a bandwidth limit, and so long a latency that the server must react at once."""
    return member.hello.is_bandwidth_limited and member.stats.recent_latency_s >= LIMITED_STRAGGLER_LATENCY_S


def find_straggler(aggregator: SyncAggregator) -> Member | None:
    """Return the slowest member if waiting for it delays the rounds significantly, or None.

    Members that missed the last round are candidates too, since a very slow link may deliver nothing in time.
    """
    candidates = [*aggregator.members.active(), *aggregator.late_members]
    members = [member for member in candidates if member.stats.num_latency_samples]
    members.sort(key=lambda member: member.stats.recent_latency_s)
    if len(members) <= aggregator.limits.min_sync_workers:
        return None
    slowest = members[-1]
    latency_s, num_samples = slowest.stats.recent_latency_s, slowest.stats.rounds_contributed
    if aggregator.memory_policy.spills_to_disk and slowest not in aggregator.late_members:
        # A wrong demotion costs a replica and a full snapshot, so a brief slowdown must not cause one.
        latency_s = min(latency_s, slowest.stats.latency_s)
        num_samples = min(num_samples, slowest.stats.num_latency_samples)
    costly = _is_costly(aggregator, slowest, latency_s, members)
    return slowest if costly and (num_samples >= MIN_LATENCY_SAMPLES or is_slowed_by_its_limit(slowest)) else None


def _is_costly(sync: SyncAggregator, member: Member, latency_s: float, peers: Sequence[Member]) -> bool:
    """Return whether `member`, at a latency of `latency_s`, would delay the rounds of `peers` like a straggler."""
    speeds = (active.stats.speed.step_s for active in sync.members.active())
    step_s = min((seconds for seconds in speeds if seconds is not None), default=0.0)
    min_cost_s = max(MIN_STRAGGLER_DELAY_S, MIN_STRAGGLER_DELAY_STEPS * step_s)
    ratio = STRAGGLER_LATENCY_RATIO
    # Latency that only shortens the pauses delays nothing, even if a worker on the server's machine is much faster.
    min_sweep_s = sync.planner.tuner.min_sweep_s
    unlimited = [peer for peer in peers if not peer.hello.is_bandwidth_limited]
    if member.hello.is_bandwidth_limited and unlimited:
        peers = unlimited
        ratio = LIMITED_STRAGGLER_LATENCY_RATIO
        min_cost_s *= LIMITED_STRAGGLER_DELAY_FACTOR
        min_sweep_s = 0.0
    median_s = statistics.median_low(peer.stats.recent_latency_s for peer in peers)
    sweep_length = sync.replica.vector.size / sync.planner.tuner.count
    cost_s = latency_s * sweep_length - max(median_s * sweep_length, min_sweep_s)
    return latency_s >= ratio * median_s and cost_s >= min_cost_s


class StragglerAggregator(Aggregator):
    """Runs the asynchronous rounds of one straggler, and mirrors that worker's replica.

    Args:
        member: The straggler. It holds `replica` or is about to receive it.
        replica: A copy of the global model or of the initial model, which becomes the mirror.
        thin_link: How the rounds begin if the straggler has a thin link, and otherwise None.
    """

    def __init__(
        self,
        sync_aggregator: SyncAggregator,
        member: Member,
        now: float,
        replica: GlobalModelReplica,
        thin_link: ThinLink | None = None,
    ) -> None:
        config = replace(sync_aggregator.config, selection=SelectionKind.TOPK) if thin_link else sync_aggregator.config
        super().__init__(replica, config, sync_aggregator.limits)
        self._sync = sync_aggregator
        self.member = member
        self.has_thin_link = thin_link is not None
        self._first_round = replica.position.round
        self._catch_up_plan: RoundPlan | None = None
        self._owes_commit = False
        if thin_link is not None:
            self.planner.tuner.use_smallest_encoding()
            if thin_link.catch_up_dtype is not None:
                count = self.memory_policy.final_round_count
                last_round = self._first_round + rounds_to_cover_model(replica.vector.size, count)
                self._catch_up_plan = RoundPlan(
                    last_round, RoundKind.ASYNC, SelectionKind.RANGE, count, thin_link.catch_up_dtype
                )
        self._open(now)

    def try_resume(self, member: Member, hello: Hello) -> bool:
        """Attach a reconnected worker and return True, if it has the same slot and its model state still matches."""
        reported = hello.partial_snapshot or hello
        digest = self.replica.digest_at_position(reported.position)
        if reported.position.round == self._first_round == 0:  # The history lacks the digest of an initial model.
            digest = self._sync.initial_checksum
        if member.slot != self.member.slot or digest != reported.digest:
            return False
        self.member = member
        return True

    @property
    def keeps_own_model(self) -> bool:
        """Whether the worker gets no final model. It can tell that only from a committed asynchronous round."""
        return self.has_thin_link and self.replica.position.round > self._first_round and not self.is_catching_up

    @property
    def is_catching_up(self) -> bool:
        """Whether the worker has yet to merge the dense rounds that bring its initial model up to date."""
        return self._catch_up_plan is not None and self.member.stats.merged_round < self._catch_up_plan.round

    @property
    def can_return_to_sync_rounds(self) -> bool:
        """Whether the straggler is now fast enough, relative to the other members, for the synchronous rounds."""
        sync, member = self._sync, self.member
        others = [other for other in sync.members.active() if other.stats.num_latency_samples]
        min_rounds = MIN_ASYNC_ROUNDS_BEFORE_RETURN << min(member.stats.num_demotions - 1, 10)
        if not others or self.replica.position.round - self._first_round < min_rounds:
            return False
        size_ratio = max(1.0, sync.planner.tuner.round_bytes / self.planner.tuner.round_bytes)
        return not _is_costly(sync, member, RETURN_TO_SYNC_LATENCY_MARGIN * size_ratio * member.stats.latency_s, others)

    def _open(self, now: float) -> RoundPlan:
        plan = self._next_plan()
        self.set_open_round(_AsyncAccumulator(plan, self._sync, self.replica, self.member), now)
        return plan

    def _next_plan(self) -> RoundPlan:
        state, tuner, sync_round = self.replica, self.planner.tuner, self._sync.open_round
        round_, num_parameters = state.position.round + 1, state.vector.size
        wire_dtype = tuner.encoding.wire_dtype
        if sync_round is None or sync_round.plan.kind is not RoundKind.FINAL:
            if self._catch_up_plan is not None and round_ <= self._catch_up_plan.round:
                return replace(self._catch_up_plan, round=round_)
            plan = make_regular_plan(
                self.config, num_parameters, self.limits.sizes, round_, RoundKind.ASYNC, tuner.count, wire_dtype
            )
            return replace(plan, top_k=tuner.top_k)
        if self.open_round is not None and self.open_round.plan.kind is RoundKind.ASYNC_FINAL:
            return replace(self.open_round.plan, round=round_)
        if self.has_thin_link:  # A dense update could take longer than this worker has saved, and improves little.
            count = max(self.memory_policy.final_round_count, math.ceil(num_parameters / MAX_ASYNC_FINAL_ROUNDS))
            plan = RoundPlan(round_, RoundKind.ASYNC_FINAL, SelectionKind.RANGE, count, wire_dtype)
            return replace(plan, top_k=TOP_K_ENCODINGS[0].top_k(count))
        count = max(tuner.count, math.ceil(num_parameters / MAX_ASYNC_FINAL_ROUNDS))
        # The synchronous rounds' dtype suits faster links. No later round can send the error of fewer than four bits.
        wire_dtype = max(wire_dtype, WireDtype.INT4, key=lambda dtype: dtype.itemsize)
        return RoundPlan(round_, RoundKind.ASYNC_FINAL, SelectionKind.RANGE, count, wire_dtype)

    def messages_announcing_open_round(self, incarnation: bytes, elapsed_s: float) -> list[ServerMessage]:
        """Return the messages of the open round. The end is not announced until the synchronous rounds have ended."""
        return (
            []
            if self.ended and not self._sync.ended
            else super().messages_announcing_open_round(incarnation, elapsed_s)
        )

    def make_commit_message(self, plan: RoundPlan, elapsed_s: float) -> Commit:
        return replace(super().make_commit_message(plan, elapsed_s), sync_round=self._sync.replica.position.round)

    def make_end_messages(self, elapsed_s: float) -> list[ServerMessage]:
        """Return the messages that announce the end of the run to a worker that keeps its own model."""
        round_ = self.replica.position.round
        # The last round has had no commit, unless a catch-up has brought the worker past it.
        if self._owes_commit and self.member.replication.sent_round < round_:
            return [self.make_commit_message(make_end_of_run_plan(round_ + 1), elapsed_s)]
        return self.messages_announcing_open_round(self.member.incarnation, elapsed_s)

    def aggregate_received_buckets(self, term: int, elapsed_s: float, now: float) -> list[ServerMessage]:
        """Close the buckets that the straggler has completed, and return the replies.

        After the last bucket, add the update to the server's error-feedback residual, commit the worker's round and
        open its next one. Call this only while `SyncAggregator.accepts_async_updates` is true.
        """
        accumulator = self.open_round
        sync = self._sync
        slot = self.member.slot
        assert isinstance(accumulator, _AsyncAccumulator)
        received = [
            bucket for bucket in accumulator.unaggregated_buckets() if accumulator.has_received_bucket(slot, bucket)
        ]
        messages: list[ServerMessage] = [accumulator.aggregate_bucket(bucket) for bucket in received]
        if not accumulator.is_complete:
            return messages
        round_ = accumulator.plan.round
        sync.apply_async_update(accumulator.indexer, accumulator.progress)
        sync.inclusion.record(accumulator.inclusions())
        accumulator.commit(term)
        self.log.append(round_, accumulator.aggregated_chunks())
        sync.replica.steps = self.replica.steps = max(sync.replica.steps, self.replica.steps)
        last = [entry.plan for entry in self.replica.history.last(MAX_ASYNC_FINAL_ROUNDS)]
        if accumulator.plan.kind is RoundKind.ASYNC_FINAL and covers_all_coordinates(last, self.replica.vector.size):
            self.end()  # When the run ends, the straggler gets the final global model, or else this round's commit.
            self._owes_commit = True
            return messages
        self.planner.tuner.on_commit(accumulator.plan, now - self.opened_s, now)
        if self.planner.tuner.is_due(now):
            self.planner.tuner.autotune([self.member.stats.speed], now)
        return [*messages, self.make_commit_message(self._open(now), elapsed_s)]


class _AsyncAccumulator(RoundAccumulator):
    """Collects a straggler's update in one of its asynchronous rounds, and computes the reply to it."""

    def __init__(self, plan: RoundPlan, sync: SyncAggregator, replica: GlobalModelReplica, member: Member) -> None:
        slots = {member.slot: member.incarnation}
        weight_fn = sync.make_weight_fn(plan, [member])
        super().__init__(plan, sync.config.seed, replica, None, slots, sync.limits, weight_fn, rows=sync.rows)
        self.progress = np.zeros(indexer_size(self.indexer), np.float32)
        """The worker's weighted update, filled in as its buckets close."""
        self._sync = sync
        self._name = member.name

    def _progress_to_compare(self, state: BucketSum, selected: Indexer) -> dict[int, Progress]:
        """Add what the other workers have contributed since the straggler last received these coordinates."""
        assert self._rows is not None
        progress = super()._progress_to_compare(state, selected)
        for own in list(progress.values()):
            others = self._sync.store.values_with_error_feedback(selected) - self._replica.vector[selected]
            norms = block_norms(others)
            # The difference includes the quantization error of the last reply, which held the straggler's own update.
            noise_norms = MAX_REPLY_SHRINKAGE * np.maximum(norms, own.norms)
            # That much noise can also explain real training, so the straggler's low speed must not make their rows
            # seem short. It counts only as far as an update of few rows shows that the data differs between rows.
            is_nonzero = own.update.decode() != 0
            is_trained = np.logical_or.reduceat(is_nonzero, self._rows.starts(selected))
            speed = min(1.0, own.speed * is_trained.size / max(1, int(is_trained.sum())))
            progress[-1] = Progress(EncodedVector.from_float32(others), norms, speed, noise_norms=noise_norms)
        return progress

    def _aggregate(self, state: BucketSum, out: Floats) -> None:
        """Write the global model, including the straggler's new update, minus that worker's copy, into `out`."""
        bucket, sync = state.bucket, self._sync
        span = slice(bucket.start, bucket.stop)
        indexer = slice_indexer(self.indexer, span)
        state.aggregate(self.progress[span])
        np.add(sync.store.values_with_error_feedback(indexer), self.progress[span], out=out)
        out -= self._replica.vector[indexer]

    def _count_aggregate_entries(self, state: BucketSum, update: Floats) -> int:
        return TOP_K_REPLY_FACTOR * self.plan.top_k_within(update.size)

    def _average_buffers(self, state: BucketSum, known: Floats) -> Floats | None:
        """Return the global model's buffers in one bucket, or None if the straggler keeps its values `known`."""
        assert state.weights is not None
        for slot, weight in zip(state.included, state.weights.buffer_weights, strict=True):
            if self._sync.is_final_round and weight and state.received[slot] != ALL_ZERO_BUCKET_CRC:
                by_worker = self._sync.straggler_buffers.setdefault(state.bucket.start, {})
                by_worker[self._name] = weight, state.updates[slot].decode()
        if self.plan.top_k and not self.plan.carries_buffers(known.size):
            return None
        global_buffers = self._sync.replica.buffers[state.bucket.start : state.bucket.stop]
        return None if global_buffers.tobytes() == known.tobytes() else global_buffers
