"""Detects stragglers and runs their asynchronous rounds, so that the synchronous rounds need not wait for them.

A straggler has rounds of its own, sized for its link, and the server mirrors its global model in c'. Let c be the
global model, e the server's error-feedback residual, and w the straggler's weight (1/n among n equally fast workers).
Each contribution δ is processed as follows:

    e ← e + w δ             later synchronous rounds deliver it to the other workers
    Δ = (c + e) − c'        the aggregate for the straggler, quantized to the round's wire dtype
    c' ← c' + Δ

Both sides thus receive each other's progress, and the quantization error of one aggregate is included in a later one.
The worker handles an asynchronous round like any other round.

A worker whose link is too slow for dense messages has such rounds with top-k messages. The others thus keep dense
rounds and the outer step. Since c' never has to equal c, it can begin as the run's initial model, without a snapshot.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from loscar_core.compression.dtypes import WireDtype, block_norms, widest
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
from loscar_core.server.aggregation.round_planner import RoundPlanner
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator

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


class StragglerAggregator(Aggregator):
    """Runs the asynchronous rounds of one straggler, and mirrors that worker's replica.

    Args:
        member: The straggler. It holds `replica` or is about to receive it.
        replica: A copy of the global model or of the initial model, which becomes the mirror.
        uses_top_k: Whether the rounds begin with top-k messages.
        catch_up_dtype: The dtype of a first, dense sweep that brings an initial model up to date, or None.
    """

    def __init__(
        self,
        sync_aggregator: SyncAggregator,
        member: Member,
        now: float,
        replica: GlobalModelReplica,
        *,
        uses_top_k: bool,
        catch_up_dtype: WireDtype | None,
    ) -> None:
        super().__init__(replica, sync_aggregator.config, sync_aggregator.limits)
        self._sync = sync_aggregator
        self.member = member
        self.uses_top_k = False
        self._first_round = replica.position.round
        self._catch_up_plan: RoundPlan | None = None
        self._owes_commit = False
        self.set_messages(uses_top_k=uses_top_k)

        # The last synchronous rounds may still be on their way when the stream breaks. A replay then spares a download.
        for round_ in self._first_round - 1, self._first_round:
            if chunks := list(sync_aggregator.log.chunks(round_ - 1, round_)):
                self.log.append(round_, chunks)
        if catch_up_dtype is not None:
            count = self.memory_policy.final_round_count
            last_round = self._first_round + rounds_to_cover_model(replica.vector.size, count)
            self._catch_up_plan = RoundPlan(last_round, RoundKind.ASYNC, SelectionKind.RANGE, count, catch_up_dtype)
        self._open(now)

    def set_messages(self, *, uses_top_k: bool) -> None:
        """Choose between top-k and dense messages for the rounds that open from now on."""
        if uses_top_k != self.uses_top_k:
            self.uses_top_k = uses_top_k
            self.config = replace(self._sync.config, selection=SelectionKind.TOPK) if uses_top_k else self._sync.config
            self.planner = RoundPlanner(self.replica, self.config, self.limits.sizes)
            self.planner.tuner.use_smallest_encoding()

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
        return self._ends_with_top_k and self.replica.position.round > self._first_round and not self.is_catching_up

    @property
    def _ends_with_top_k(self) -> bool:
        """Whether the end stays sparse, because a dense exchange could take longer than this worker has saved."""
        return self.uses_top_k and self.config.split_work

    @property
    def is_catching_up(self) -> bool:
        """Whether the worker has yet to merge the dense rounds that bring its initial model up to date."""
        return self._catch_up_plan is not None and self.member.stats.merged_round < self._catch_up_plan.round

    def estimate_sync_latency_s(self) -> float | None:
        """Return the latency that a synchronous round would have at most, or None if it is too early for a return."""
        stats = self.member.stats
        min_rounds = MIN_ASYNC_ROUNDS_BEFORE_RETURN << min(max(0, stats.num_demotions - 1), 10)
        if self.replica.position.round - self._first_round < min_rounds:
            return None
        size_ratio = max(1.0, self._sync.planner.tuner.round_bytes / self.planner.tuner.round_bytes)
        return RETURN_TO_SYNC_LATENCY_MARGIN * size_ratio * stats.latency_s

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
            return replace(plan, top_k=tuner.top_k).with_reply_dtype(tuner.replies.dtype)
        if self.open_round is not None and self.open_round.plan.kind is RoundKind.ASYNC_FINAL:
            return replace(self.open_round.plan, round=round_)
        if self._ends_with_top_k:
            count = max(self.memory_policy.final_round_count, math.ceil(num_parameters / MAX_ASYNC_FINAL_ROUNDS))
            plan = RoundPlan(round_, RoundKind.ASYNC_FINAL, SelectionKind.RANGE, count, wire_dtype)
            return replace(plan, top_k=TOP_K_ENCODINGS[0].top_k(count))
        count = max(tuner.count, math.ceil(num_parameters / MAX_ASYNC_FINAL_ROUNDS))
        # The synchronous rounds' dtype suits faster links. No later round can send the error of fewer than four bits.
        wire_dtype = widest(wire_dtype, WireDtype.INT4)
        return RoundPlan(round_, RoundKind.ASYNC_FINAL, SelectionKind.RANGE, count, wire_dtype)

    def messages_announcing_open_round(self, incarnation: bytes, elapsed_s: float) -> list[ServerMessage]:
        """Return the messages of the open round. The end is not announced until the synchronous rounds have ended."""
        return (
            []
            if self.ended and not self._sync.ended
            else super().messages_announcing_open_round(incarnation, elapsed_s)
        )

    def make_commit_message(self, plan: RoundPlan, elapsed_s: float) -> Commit:
        commit = super().make_commit_message(plan, elapsed_s)
        return replace(commit, sync_round=self._sync.replica.position.round, wants_gradients=self._sync.wants_gradients)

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
        messages: list[ServerMessage] = [
            accumulator.aggregate_bucket(bucket)
            for bucket in accumulator.unaggregated_buckets()
            if accumulator.has_received_bucket(slot, bucket)
        ]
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
        is_full = accumulator.has_sent_values(slot)
        self.planner.tuner.on_commit(accumulator.plan, now - self.opened_s, now, is_full=is_full)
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
        for slot, weight in zip(state.included, state.weights.buffer_weights, strict=True):
            if self._sync.is_final_round and weight and state.received[slot] != ALL_ZERO_BUCKET_CRC:
                by_worker = self._sync.straggler_buffers.setdefault(state.bucket.start, {})
                by_worker[self._name] = weight, state.updates[slot].decode()
        if self.plan.top_k and not self.plan.carries_buffers(known.size):
            return None
        global_buffers = self._sync.replica.buffers[state.bucket.start : state.bucket.stop]
        return None if global_buffers.tobytes() == known.tobytes() else global_buffers
