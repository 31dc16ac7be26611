"""A member whose link is so slow that the rounds do not wait for it: it exchanges its progress beside them.

It has rounds of its own, as large and as frequent as its link allows, and a consensus of its own, c'. Let c be the
others' consensus, e what their answers still lack, and w the member's weight, which is 1/n among n equally
fast members (see `aggregation`). Of each of its contributions δ̂

    e ← e + w δ̂             the next rounds carry it to the others
    Δ̂ = (c + e) − c'        is the answer, in the round's value type
    c' ← c' + Δ̂

So both sides get what the other has learned, and what an answer rounds off is in a later one. The worker does the same
as in any other round.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.messages import Hello, ServerMessage
from loscar_core.protocol.replica import Floats, Replica, slice_indexer
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, completes_sweep, make_regular_plan
from loscar_core.selection.selectors import TOP_K_SELECTIONS, SelectionKind
from loscar_core.server.aggregation.accumulator import BucketSum, RoundAccumulator
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.membership.members import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator

STRAGGLER_LATENCY_RATIO = 3.0
"""Rounds may go on without a member whose contributions take so many times as long as a usual member's, …"""

MIN_STRAGGLER_DELAY_STEPS, MIN_STRAGGLER_DELAY_S = 3.0, 0.5
"""… and if waiting for it costs so many steps of the fastest worker, and so many seconds, until every coordinate was
in a round."""

MIN_LATENCY_SAMPLES = 4
"""It must have contributed so often, since the first time may take long for other reasons."""

PROMOTION_SAFETY_FACTOR = 2.0
"""It takes part in the rounds again if it could be so many times slower and still not hold them up, …"""

MIN_ROUNDS_BEFORE_PROMOTION = 16
"""… after so many rounds of its own; twice as many each further time, since it is sent the whole model."""

MAX_ASYNC_FINAL_ROUNDS = 8
"""Most rounds that carry everything it has at the run's end."""


def straggler_unsupported_reason(aggregator: SyncAggregator) -> str | None:
    """Return the setting that makes asynchronous rounds impossible in this run, or None if they are possible."""
    config = aggregator.config
    if config.has_fixed_schedule:
        return "fixed local or overlap steps ask for rounds in which all workers take part"
    if config.selection in TOP_K_SELECTIONS:
        return "top-k rounds carry only the coordinates that their own workers select"
    return None


def find_straggler(aggregator: SyncAggregator) -> Member | None:
    """The member without which the others would get their averages much sooner, or None.

    It may just have missed a round: a link that has become very thin does not let a whole contribution through in time.
    """
    members = sorted(
        (m for m in [*aggregator.members.active(), *aggregator.late_members] if m.num_latency_samples),
        key=lambda m: m.recent_latency_s,
    )
    if len(members) < 2:
        return None
    slowest, usual = members[-1], members[(len(members) - 1) // 2]
    cycle_s, times = slowest.recent_latency_s, slowest.rounds_contributed
    if aggregator.memory_policy.avoids_snapshots and slowest not in aggregator.late_members:
        # A mistake costs models of memory and a whole transfer: a busy moment, or the first long steps, are no reason.
        cycle_s, times = min(cycle_s, slowest.latency_s), min(times, slowest.num_latency_samples)
    costly = _is_costly(aggregator, cycle_s, usual.recent_latency_s)
    return slowest if costly and times >= MIN_LATENCY_SAMPLES else None


def _is_costly(rounds: SyncAggregator, cycle_s: float, usual_s: float) -> bool:
    """Whether rounds should not wait for a member with such a cycle."""
    speeds = (m.speed.step_s for m in rounds.members.active())
    step_s = min((s for s in speeds if s is not None), default=0.0)
    cost_s = (cycle_s - usual_s) * rounds.replica.vector.size / rounds.tuner.count
    return cycle_s >= STRAGGLER_LATENCY_RATIO * usual_s and cost_s >= max(
        MIN_STRAGGLER_DELAY_S, MIN_STRAGGLER_DELAY_STEPS * step_s
    )


class StragglerAggregator(Aggregator):
    """The lane of one such member.

    Args:
        sync_aggregator: the others'.
        member: it holds the others' consensus, or is about to be sent it.
        now: server clock.
        storage: for the parameters of its replica, d float32.
    """

    def __init__(self, sync_aggregator: SyncAggregator, member: Member, now: float, storage: Floats) -> None:
        storage[:] = sync_aggregator.replica.vector
        super().__init__(sync_aggregator.replica.copy(storage), sync_aggregator.config, sync_aggregator.limits)
        self._rounds = sync_aggregator
        self.member = member
        self._began = sync_aggregator.replica.position.round
        self.async_applied = dict(sync_aggregator.async_applied)  # it is told the others' last commit from here
        self._open(now)

    def try_resume(self, member: Member, hello: Hello) -> bool:
        """The member is back on another stream. Returns whether it can go on where it was."""
        held, before = hello.partial_snapshot or hello, self.member
        same = (member.incarnation, member.slot) == (before.incarnation, before.slot)
        if not same or self.replica.digest_at(held.position) != held.digest:
            return False
        self.member = member
        return True

    @property
    def can_be_promoted(self) -> bool:
        """Whether the member can take part in the rounds again: its link has become better, or the others' worse."""
        rounds, member = self._rounds, self.member
        others = sorted(m.recent_latency_s for m in rounds.members.active() if m.num_latency_samples)
        if not others or self.replica.position.round - self._began < MIN_ROUNDS_BEFORE_PROMOTION << min(
            member.num_demotions - 1, 10
        ):
            return False
        larger = max(1.0, rounds.tuner.round_bytes / self.tuner.round_bytes)
        return not _is_costly(
            rounds, PROMOTION_SAFETY_FACTOR * larger * member.latency_s, others[(len(others) - 1) // 2]
        )

    def _open(self, now: float) -> RoundPlan:
        """Open the next round; returns its plan."""
        plan = self._next_plan()
        self.set_open_round(_AsideRound(plan, self._rounds, self.replica, self.member), now)
        return plan

    def _next_plan(self) -> RoundPlan:
        state, tuning, common = self.replica, self.tuner, self._rounds.open_round
        number, dimension = state.position.round + 1, state.vector.size
        if common is None or common.plan.kind is not RoundKind.FINAL:
            usual = RoundKind.ASYNC, tuning.count, tuning.wire_dtype
            return make_regular_plan(self.config, dimension, self.limits.sizes, number, *usual)
        if (last := state.history.last(1)[-1].plan).kind is RoundKind.ASYNC_FINAL:
            return replace(last, round=number)
        count = max(tuning.count, -(-dimension // MAX_ASYNC_FINAL_ROUNDS))
        return RoundPlan(number, RoundKind.ASYNC_FINAL, SelectionKind.RANGE, count, common.plan.wire_dtype)

    def open_round_messages(self, elapsed_s: float) -> list[ServerMessage]:
        """As for any consensus; but after its last round the member waits for the end of the others'."""
        return [] if self.ended and not self._rounds.ended else super().open_round_messages(elapsed_s)

    def close_buckets(self, term: int, elapsed_s: float, now: float, message_bytes: int) -> list[ServerMessage]:
        """Answer the parts that have arrived. After the last one the run takes the contribution in, the round is
        committed, and the next one open. Only while `SyncAggregator.accepts_async_updates`.

        Args:
            term: this server's.
            elapsed_s: run time.
            message_bytes: size of the answers' messages.
        """
        current, slot, rounds, incarnation = self.open_round, self.member.slot, self._rounds, self.member.incarnation
        assert isinstance(current, _AsideRound)
        here = [part for part in current.open_buckets() if current.has_bucket(slot, part)]
        messages: list[ServerMessage] = [
            answer for part in here for answer in current.close_bucket(part, message_bytes)
        ]
        if not current.is_complete:
            return messages
        number = current.plan.round
        self.async_applied = {
            incarnation: InclusionEntry(rounds.replica.position.round, (1 << len(current.buckets)) - 1, number)
        }
        rounds.apply_async_update(current.indexer, current.progress, incarnation, self.async_applied[incarnation])
        current.commit(term, rounds.members.roster)
        self.replica.inclusion.record_async(self.async_applied)
        last = [entry.plan for entry in self.replica.history.last(MAX_ASYNC_FINAL_ROUNDS)]
        if current.plan.kind is RoundKind.ASYNC_FINAL and completes_sweep(last, self.replica.vector.size):
            self.end()  # it waits for the run's end, and is sent the final consensus then
            return messages
        self.tuner.on_commit(current.plan, now - self.opened_s, now)
        if self.tuner.is_due(now):
            self.tuner.autotune([self.member.speed], now)
        return [*messages, self.make_commit_message(self._open(now), elapsed_s)]


class _AsideRound(RoundAccumulator):
    """One of its rounds."""

    def __init__(self, plan: RoundPlan, rounds: SyncAggregator, replica: Replica, member: Member) -> None:
        slots = {member.slot: member.incarnation}
        super().__init__(
            plan, rounds.config.seed, replica, None, slots, rounds.limits, rounds.make_weight_fn(plan, [member])
        )
        self.progress = np.zeros_like(self.new_values)
        """The contribution's share of the average, where parts are answered."""
        self._rounds = rounds

    def _aggregate(self, state: BucketSum) -> Floats:
        """What the member lacks of the others' consensus, with its own progress in it."""
        part, rounds = state.bucket, self._rounds
        here = slice(part.start, part.stop)
        where = slice_indexer(self.indexer, here)
        self.progress[here] = super()._aggregate(state)
        return rounds.values_with_residual(where) + self.progress[here] - self._replica.vector[where]

    def _changed(self, state: BucketSum, known: Floats) -> Floats | None:
        """The others' statistics."""
        theirs = self._rounds.replica.buffers[state.bucket.start : state.bucket.stop]
        return None if theirs.tobytes() == known.tobytes() else theirs
