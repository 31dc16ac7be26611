"""The consensus on the server, and its rounds: opens, closes and commits them (R1).

`RoundAccumulator` has the sums of one round. `SyncAggregator` decides which members a round waits for and how long, and commits the
sums. It exists as long as the server has a state.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Generator, Mapping
from dataclasses import replace
from enum import Enum

import numpy as np

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.layout import DTYPE_EPSILON
from loscar_core.protocol.memory_policy import MAX_FULL_SYNC_ROUNDS
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, AggregateChunk, Contribution
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import (
    RoundKind,
    RoundPlan,
    completes_sweep,
    make_end_plan,
    make_full_sync_plan,
    plan_round,
)
from loscar_core.selection.selectors import Indexer, SelectionKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator, WeightFn
from loscar_core.server.aggregation.aggregator import Aggregator
from loscar_core.server.aggregation.topk_accumulator import TopKAccumulator
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.aggregation.weighting import Weighting
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.disconnected import DisconnectedWorkers
from loscar_core.server.membership.members import MAX_LATENCY_SAMPLES, Member, MemberState, MemberTable
from loscar_core.server.membership.quorum import Quorum

IDLE_GRACE_S = 2.0
"""How long the final round waits for an idle worker, whose contribution would have no weight."""

ROUND_RATE_MARGIN = 2.0
"""How many times as frequent as on average the latest rounds of a run may have been."""


class RoundStatus(Enum):
    """Whether the open round can go on with the present members."""

    CONTINUE = 0
    RESTART = 1
    """Only with other members: all or too many of its own are gone."""
    NO_QUORUM = 2
    """Too few of the last rounds' members are here (R9)."""
    NO_WORKERS = 3
    """No member can contribute."""
    WAIT = 4
    """It is the final round, and a worker is missing that may come back."""


class SyncAggregator(Aggregator):
    """The run's consensus and its rounds.

    Args:
        replica: the state to start from; kept, not copied.
        config: the run's configuration.
        limits: this server's limits.
        members: the run's members.
        quorum: decides whether enough of them are here.
        residual: the quantisation errors of earlier answers, d float32; copied. None if unknown.

    Attributes:
        remainder: the present quantisation errors; None if all answers are float32. It also has the progress
            from other lanes that no round has carried yet.
        residual_lost_round: see `CatchUp`.
        no_workers_since_s: server clock since when no member can contribute; None if there are some.
        disconnected: workers that are not in the rounds for now.
        pending_workers: those for which the final round waits before it goes on (see `worker_of`), and until when at most.
        late_members: the members without a whole contribution to the last round, which waited for them.
        weighting: chooses the weights of all contributions, including those of stragglers.
    """

    def __init__(
        self,
        replica: Replica,
        config: RunConfig,
        limits: ServerLimits,
        members: MemberTable,
        quorum: Quorum,
        residual: Floats | None = None,
    ) -> None:
        super().__init__(replica, config, limits)
        self.residual_lost_round = 0
        self.no_workers_since_s: float | None = None
        self.disconnected = DisconnectedWorkers(limits.recovery_timeout_s)
        self.pending_workers: dict[bytes, float] = {}
        self.late_members: list[Member] = []
        needs_residual = residual is not None or config.wire_dtype is not WireDtype.FLOAT32
        self.residual = self._allocate_residual() if needs_residual else None
        if self.residual is not None and residual is not None:
            self.residual[:] = residual
        self.members = members
        self._attendance = quorum
        self._first_opened_s = 0.0  # server clock when the open round was opened for the first time
        merge_precision = DTYPE_EPSILON["bfloat16" if self.memory_policy.stages_in_bfloat16 else "float32"]
        self.weighting = Weighting(
            config.aggregation_rule, limits.divergence_factor, replica.vector.size, merge_precision
        )
        self._spare: Floats | None = None  # memory of the last round, for the next one
        self._stretch = 1.0  # size of the open round in units of those that members' cycles were measured with
        self._bytes: deque[int] = deque(maxlen=MAX_LATENCY_SAMPLES)  # sizes of the last rounds
        self._deadline: float | None = None  # earliest possible deadline in the open round; None if unknown
        self._awaited: list[Member] = []  # members that the open round waits for, the last one probably longest
        self._waits_until_s = -math.inf  # the latest time in `awaited`
        self._awaited_beside = 0  # how many of these the open round was not opened for
        self._sent_since_dense = 0  # values that each worker has sent since the last dense round
        self._copies: list[list[tuple[Floats, Floats]]] = []  # unfinished copies: (array, its copy)

    def _allocate_residual(self) -> Floats:
        """Return a zeroed residual: in a file if the memory policy asks for that and the disk has space."""
        size = self.replica.vector.size
        in_file = self.limits.file_allocator(size) if self.memory_policy.residual_on_disk else None
        return np.zeros(size, np.float32) if in_file is None else in_file

    # --- opening --------------------------------------------------------------------------------------------

    def next_plan(self, *, stopping: bool) -> RoundPlan:
        """The plan of the round after the last committed one.

        Args:
            stopping: whether the run is to end.
        """
        round_, dimension, sizes = self.replica.position.round + 1, self.replica.vector.size, self.limits.sizes
        # The final rounds of an earlier generation do not end a run that was extended.
        recent = self.replica.history.last(MAX_FULL_SYNC_ROUNDS)
        plans = [entry.plan for entry in recent if entry.position.round > self.config.generation_round]
        if plans and not plans[-1].kind.is_regular:
            last, whole = plans[-1], completes_sweep(plans, dimension)
            if not whole and (last.kind is RoundKind.FINAL or not stopping):
                return replace(last, round=round_)
            if last.kind is RoundKind.FINAL:
                return make_end_plan(round_)
        usual = self.tuner.count, self.tuner.wire_dtype
        plan = plan_round(self.config, dimension, sizes, round_, *usual, stopping=stopping)
        if plan.kind.is_regular and plan.count < dimension:
            dense = make_full_sync_plan(plan, dimension, sizes)
            return dense if self._may_consolidate(dense.count, dimension) else plan
        return plan

    def _may_consolidate(self, count: int, dimension: int) -> bool:
        """Whether sending everything is within its share of the values sent, and rounds of `count` coordinates would
        not shut out slow members."""
        share = self.limits.full_sync_fraction
        if share == 0 or share * (self._sent_since_dense + dimension) < dimension:
            return False
        stretch = count / self.tuner.count
        slowest_s = max((m.latency_s for m in self.members.active()), default=0.0)
        return stretch * slowest_s <= self.limits.round_timeout_s

    def start_round(self, plan: RoundPlan, now: float, *, reopened: bool = False) -> None:
        """Open a round for the available members.

        Args:
            reopened: the round was open with other members before. Their contributions did not count, and they have to
                send them again.
        """
        for member in self.available_members():
            member.become_active()
        active = self.members.active()
        self._note_missing(now)
        self.disconnected.on_round_opened(self.members.workers(), self.replica.position.round, now)
        current = (TopKAccumulator if plan.is_top_k else RoundAccumulator)(
            plan,
            self.config.seed,
            self.replica,
            self.residual,
            {m.slot: m.incarnation for m in active},
            self.limits,
            self.make_weight_fn(plan, active),
            self._spare,
        )
        current.reopened = reopened
        if not reopened:
            self._first_opened_s = now
            self.weighting.on_round_opened(
                plan, [*(m.name for m in self.members.workers()), *self.disconnected.names()]
            )
        self._spare = None
        self._attendance.on_round_opened({m.slot: m for m in active})
        self.set_open_round(current, now)
        self._stretch = _size(plan) / min(self._bytes, default=payload_size(self.tuner.wire_dtype, self.tuner.count))
        self._deadline = None
        self._awaited = []

    def make_weight_fn(self, plan: RoundPlan, contributors: Collection[Member]) -> WeightFn:
        """Return the function that weighs the parts of a round that is being opened for these members."""
        names = {member.slot: member.name for member in contributors}
        workers = self.counted_workers()
        workers += sorted(set(names.values()) - set(workers))
        stragglers = {member.name for member in self.members.workers() if member.straggler_aggregator is not None}

        def weigh(part: Bucket, sizes: Mapping[int, float]) -> BucketWeights:
            sizes_by_name = {names[slot]: size for slot, size in sizes.items()}
            return self.weighting.weigh(plan, workers, stragglers, part, sizes_by_name)

        return weigh

    def expect_previous_members(self, elapsed_s: float, now: float) -> None:
        """Record the likely members of the previous server, so that the final round waits for them.

        The inclusion table has rounds and no times, so the run's mean rate of rounds converts between the two.
        Stragglers contribute rarely, and are therefore expected for as long as their slots would be reserved.

        Args:
            elapsed_s: Run time of the recovered state in seconds.
        """
        last_round = self.replica.position.round
        if last_round == self.config.generation_round:
            return  # No worker has progress that belongs to this generation.
        rounds_per_s = ROUND_RATE_MARGIN * last_round / elapsed_s if elapsed_s > 0 else 0.0
        for worker, entry in self.replica.inclusion.latest_by_worker().items():
            window_s = self.limits.recovery_timeout_s
            if entry.async_round:
                window_s = max(window_s, self.limits.slot_ttl_s)
            is_recent = last_round - entry.round <= max(NUM_RECENT_ROUNDS, window_s * rounds_per_s)
            if is_recent and entry.round > 0:
                self.disconnected.add(worker, "", entry.round, now)

    def _note_missing(self, now: float) -> None:
        """Another round opens: which workers of the last one are not in it, beside those that are gone?

        Who has sent nothing to a final round is not waited for again in the next one (R11).
        """
        round_ = self.replica.position.round
        if self.open_round is None:
            return
        silent_s = self.opened_s if self.open_round.plan.kind is RoundKind.FINAL else -math.inf
        for member in self.members.workers():
            late = member.state is MemberState.SUSPENDED and self._is_counted(member)
            if late and member.last_contribution_s >= silent_s:
                self.disconnected.add(member.worker_id, member.name, round_, now)

    def autotune(self, now: float) -> str | None:
        """Between two rounds: decide anew what an ordinary one is like. Returns what has changed and why, or None."""
        return self.tuner.autotune([m.speed for m in self.members.active()], now) if self.tuner.is_due(now) else None

    # --- contributions --------------------------------------------------------------------------------------

    def add_contribution(self, member: Member, message: Contribution, now: float) -> bool:
        """Receive one message of a contribution, to the open round or to the member's own.

        Returns:
            Whether the member's part is complete now.

        Raises:
            RoundMismatchError, SelectionMismatchError, MalformedMessageError, NonFiniteError: nothing was changed.
        """
        of = self.aggregator_for(member)
        if message.round <= of.replica.position.round or of.ended:
            return False  # late: the progress is still with the worker and goes out with a later round
        current = of.open_round
        if current is None:
            raise RoundMismatchError(f"contribution to round {message.round} while none is open")
        if not self._is_counted(member):
            return False
        if message.bucket == 0 and message.offset == 0:
            member.local_steps, member.overlap_steps = message.local_steps, message.overlap_steps
            self.weighting.work.on_contribution(
                member.name,
                member.incarnation,
                total_steps=message.total_steps,
                update_steps=message.update_steps,
                is_straggler=member.straggler_aggregator is not None,
            )
        if not current.add(member.slot, message):
            return False
        if member.state is not MemberState.ACTIVE:
            self._waits_until_s = -math.inf  # perhaps the final round was only waiting for this
        if current.has_all_buckets(member.slot):
            if current.has_sent_values(member.slot):  # otherwise it was there at once, and says nothing about the link
                member.record_latency(max(0.0, now - of.pause_end_s))
            member.rounds_contributed += 1
        return True

    def _is_counted(self, member: Member) -> bool:
        """Whether the member was active at the opening of the round that is open for it."""
        current = self.aggregator_for(member).open_round
        return current is not None and current.slots.get(member.slot) == member.incarnation

    def on_member_returned(self, member: Member) -> None:
        """A member is ready again. If it belongs to the open round, the round waits for it."""
        if self._is_counted(member):
            member.become_active()
            self._attendance.on_member_returned(member)
            self._deadline = None

    def on_member_left(self, member: Member, now: float, *, permanently: bool) -> None:
        """A member is gone: drop its incomplete parts, which it will send again if it comes back."""
        current = self.aggregator_for(member).open_round
        if current is not None and self._is_counted(member):
            current.drop_incomplete(member.slot)
            round_ = self.replica.position.round if member.straggler_aggregator else current.plan.round
            self.disconnected.add(member.worker_id, member.name, round_, now)
        if permanently:
            self.disconnected.remove(member)

    @property
    def is_final_round(self) -> bool:
        """Whether the final round is open, or over."""
        return self.open_round is None or self.open_round.plan.kind is RoundKind.FINAL

    # --- which members a round waits for --------------------------------------------------------------------

    def available_members(self) -> list[Member]:
        """Members for the next round: those that contribute (R11), or all that are ready if none does."""
        ready = [m for m in self.members.workers() if m.ready]
        return [m for m in ready if m.is_contributing] or ready

    def present_members(self) -> list[Member]:
        """The open round's members that are still active."""
        return [m for m in self.members.active() if self._is_counted(m)]

    def update_round_status(self, present: list[Member], now: float) -> RoundStatus:
        """Whether the open round can go on.

        If all members of a round have left, it begins again with the available ones, unless a part was received or
        answered.
        """
        current, may_go_on = self.open_round, self._attendance.may_continue
        assert current is not None
        self.pending_workers, self._waits_until_s, self._awaited_beside = {}, -math.inf, 0
        if not present:
            if not self.available_members():
                return RoundStatus.NO_WORKERS
            if current.is_empty:
                return RoundStatus.RESTART
        if current.plan.kind is RoundKind.FINAL:
            # What these have learned is here, wherever they are now. It would be lost with another round.
            settled = {worker_id_of(current.slots[slot]) for slot in current.complete_slots()}
            here = self.members.workers()
            settled |= {
                worker for m in here if self.is_idle(m) for worker in (m.worker_id, *self.disconnected.ids_for(m))
            }
            self.pending_workers = self._still_awaited(settled, now)
            back = [m for m in here if m.ready and not self._is_counted(m) and self.disconnected.ids_for(m) - settled]
            if current.has_closed_buckets:  # only its own members can still get the rest in
                own = set(map(worker_id_of, current.slots.values()))
                self.pending_workers = {
                    worker: until for worker, until in self.pending_workers.items() if worker in own
                }
            elif back and not any(
                m.worker_id in self.pending_workers for m in here
            ):  # once for all, since everybody sends again
                for member in back:
                    member.is_contributing = True  # perhaps it has not yet, as a round of its former process was open
                return RoundStatus.RESTART
            if self.pending_workers:
                self._waits_until_s = max(self.pending_workers.values())
                self._awaited_beside = len(self.pending_workers.keys() - set(map(worker_id_of, current.slots.values())))
                return RoundStatus.WAIT
        if current.has_closed_buckets or may_go_on(present):
            return RoundStatus.CONTINUE
        return RoundStatus.RESTART if may_go_on(self.available_members()) else RoundStatus.NO_QUORUM

    def _still_awaited(self, settled: set[bytes], now: float) -> dict[bytes, float]:
        """The final round waits for those that may come back, and for those that are here again but still receive what
        they have missed, as long as one member can hold up a round.

        Args:
            settled: workers whose progress is in the round.
        """
        latest, missing = self.hard_deadline_s, self.disconnected
        found = {
            worker: min(latest, until)
            for worker, until in missing.return_deadlines(now).items()
            if worker not in settled
        }
        for member in self.members.workers():
            back = missing.ids_for(member)
            for worker in back:
                found.pop(worker, None)
            late = (
                member.state is MemberState.SUSPENDED and self._is_counted(member) and member.worker_id not in settled
            )
            if not member.ready and (late or back - settled):
                found[member.worker_id] = latest
        return {worker: until for worker, until in found.items() if now < until}

    def display_names(self, workers: Collection[bytes]) -> list[str]:
        """What the log calls these workers, which are here or missing."""
        here = {m.worker_id: m.name for m in self.members.workers()}
        return sorted(here.get(worker) or self.disconnected.display_name(worker) for worker in workers)

    @property
    def num_incomplete(self) -> int:
        """The number of workers whose progress the open round lacks, with those that it waits for."""
        assert self.open_round is not None
        return self.open_round.num_incomplete + self._awaited_beside

    def is_idle(self, member: Member) -> bool:
        """Return whether the member has no weight because it has taken no steps recently."""
        work = self.weighting.work
        if self.weighting.aggregation is not Aggregation.ADAPTIVE or not work.is_idle(member.name):
            return False
        # A straggler needs much longer than the window to deliver its last steps.
        return member.straggler_aggregator is None or work.records[member.name].update_steps == 0

    def _due(self, member: Member) -> float:
        """The deadline of a member in the open round. What is late for the final one is lost, so that waits longest."""
        if self.is_final_round:
            longest_s = self.limits.round_timeout_s
            return self.pause_end_s + (min(IDLE_GRACE_S, longest_s) if self.is_idle(member) else longest_s)
        return self.pause_end_s + member.deadline_s(self.limits, self._stretch)

    def _given_up_at(self, member: Member, due: float) -> float:
        """When a member past its deadline stops counting for the quorum, unless it sends something."""
        if self.is_final_round and self.is_idle(member):
            return due
        return max(due, member.last_contribution_s) + self.limits.round_timeout_s

    def next_deadline(self, now: float) -> float | None:
        """The next deadline of a member in the open round; may be too early, never too late.

        It is cached, since checking thousands of members for every message would be slow.
        """
        if self.open_round is None:
            return None
        if self._deadline is None or self._deadline <= now:
            whole = self.open_round.complete_slots()
            missing = [m for m in self.present_members() if m.slot not in whole]
            times = [t for m in missing for due in [self._due(m)] for t in (due, self._given_up_at(m, due))]
            self._deadline = min((t for t in times if t > now), default=math.inf)
        return self._deadline if self._deadline < math.inf else None

    def is_bucket_blocked(self, bucket: int, now: float) -> bool:
        """A quick check: True if the part still waits for a member that was awaited at the last full one."""
        if now < self._waits_until_s:
            return True
        awaited = self._awaited
        while awaited and self.open_round is not None:
            member = awaited[-1]
            missing = member.state is MemberState.ACTIVE and not self.open_round.has_bucket(member.slot, bucket)
            if missing and self._is_counted(member) and now < self._due(member):
                return True
            awaited.pop()
        return False

    def _is_quorum(self, have: set[int], present: list[Member], now: float, *, stopping: bool) -> bool:
        """Whether enough contributions are in: half of the present members, or half of those that are in or may still
        come. Without any contribution, a part is closed only if other members wait to take part, or the run is to
        end."""
        if 2 * len(have) >= len(present):
            return True
        coming = [m for m in present if m.slot not in have and now < self._given_up_at(m, self._due(m))]
        others = any(m.ready and m.state is not MemberState.ACTIVE for m in self.members.workers())
        return len(have) >= len(coming) and (len(have) > 0 or others or stopping)

    # --- closing --------------------------------------------------------------------------------------------

    def close_buckets(
        self, present: list[Member], now: float, chunk_bytes: int, bucket: int | None = None, *, stopping: bool = False
    ) -> list[AggregateChunk]:
        """Answer the parts that need not wait any longer.

        A part closes when it has the contributions of all active members of the round, except those past their
        deadline, and of a quorum, see `_is_quorum`.

        Args:
            present: members of the round that are here.
            chunk_bytes: size of the answers' messages.
            bucket: the only part that has changed since the last call, or None.
            stopping: whether the run is to end.
        """
        current = self.open_round
        assert current is not None
        awaited = {m.slot: m for m in present if now < self._due(m)}
        answers: list[AggregateChunk] = []
        for index in current.open_buckets() if bucket is None else [bucket]:
            have = current.contributors(index)
            missing = awaited.keys() - have
            if missing:
                # Remembered, to skip this check until all of them have contributed.
                self._awaited = sorted((awaited[s] for s in missing), key=lambda m: (m.latency_s, m.slot))
            elif self._is_quorum(have, present, now, stopping=stopping) and (
                current.has_closed_buckets or self._attendance.may_close(have)
            ):
                answers += current.close_bucket(index, chunk_bytes)
        return answers

    def commit(self, term: int, now: float) -> RoundAccumulator:
        """Commit the open round, which is complete. Members without a whole contribution to it are suspended.

        Returns:
            The committed round.
        """
        current = self.open_round
        assert current is not None
        plan, where = current.plan, current.indexer
        current.commit(term, self.members.roster)
        self._spare = current.new_values  # copied into the state, so the memory is free
        if self.residual is not None and current.new_residual is not None:
            self.residual[where] = current.new_residual
        self._copy_again(where)
        dense = plan.selection is SelectionKind.ALL or plan.kind is RoundKind.FULL_SYNC
        self._sent_since_dense = 0 if dense else self._sent_since_dense + plan.count
        whole = current.complete_slots()
        self.late_members = [member for member in self.present_members() if member.slot not in whole]
        for member in self.late_members:
            member.become_suspended()
            member.is_contributing = False
            member.rounds_missed += 1
            # A lower bound of its cycle; without it, a worker that has become slower would miss every round.
            member.record_latency(max(0.0, now - self.pause_end_s))
        if not current.reopened:
            self.tuner.on_commit(plan, now - self.opened_s, now)
        self._bytes.append(_size(plan))
        return current

    # --- other lanes ----------------------------------------------------------------------------------------

    def aggregator_for(self, member: Member) -> Aggregator:
        """The lane of a member: this one, or its own."""
        return member.straggler_aggregator or self

    @property
    def hard_deadline_s(self) -> float:
        """Until when one worker can hold up the open round, however often that begins again."""
        return self._first_opened_s + self.limits.round_timeout_s

    def counted_workers(self) -> list[str]:
        """Return the names of the active members, the contributing stragglers, and the recently missing workers."""
        stragglers = [m for m in self.members.workers() if m.straggler_aggregator is not None and m.is_contributing]
        return [member.name for member in (*self.members.active(), *stragglers)] + self.disconnected.counted_names(
            self.replica
        )

    def values_with_residual(self, indexer: Indexer) -> Floats:
        """The consensus at these coordinates, with all that the next rounds still have to carry; K float32."""
        values = self.replica.vector[indexer]
        return values + (0 if self.residual is None else self.residual[indexer])

    @property
    def accepts_async_updates(self) -> bool:
        """Whether progress from another lane can be added now. A commit replaces the remainder of the parts that
        are answered."""
        return self.open_round is not None and not self.open_round.has_closed_buckets

    def apply_async_update(self, indexer: Indexer, update: Floats, incarnation: bytes, entry: InclusionEntry) -> None:
        """Let the next rounds of these coordinates carry a contribution that was made in another lane.

        Args:
            update: its share of the average, K float32.
            entry: tells of it in the inclusion table, also of all other members from the next commit on.
        """
        if self.residual is None:
            self.residual = self._allocate_residual()
            if self.open_round is not None:
                self.open_round.attach_residual(self.residual)
        self.residual[indexer] += update
        self._copy_again(indexer)
        self.async_applied[incarnation] = entry
        self.replica.inclusion.record_async({incarnation: entry})

    # --- copies ---------------------------------------------------------------------------------------------

    def copy_incrementally(
        self, vector_out: Floats | None, residual_out: Floats | None
    ) -> Generator[None, None, tuple[Replica, Floats | None]]:
        """Copy the state and the remainder as of one commit, in pieces, between which rounds go on.

        Args:
            vector_out, residual_out: for the copies of the parameters and of the remainder; None takes new memory.

        Yields:
            After each piece.
        """
        live, remainder = self.replica, self.residual
        arrays = [(live.vector, np.empty_like(live.vector) if vector_out is None else vector_out)]
        if remainder is not None:
            arrays.append((remainder, np.empty_like(remainder) if residual_out is None else residual_out))
        self._copies.append(arrays)  # commits update the finished part of the copy too
        try:
            for start in range(0, live.vector.size, self.limits.sizes.checkpoint_block_size):
                piece = slice(start, start + self.limits.sizes.checkpoint_block_size)
                for values, copy in arrays:
                    copy[piece] = values[piece]
                yield
        finally:
            self._copies = [c for c in self._copies if c is not arrays]
        if remainder is None and self.residual is not None:  # since then, and the table tells what is in it
            return live.copy(arrays[0][1]), self.residual.copy()
        return live.copy(arrays[0][1]), None if remainder is None else arrays[1][1]

    def _copy_again(self, where: Indexer) -> None:
        """These coordinates have changed: update unfinished copies."""
        for arrays in self._copies:
            for values, copy in arrays:
                copy[where] = values[where]


def _size(plan: RoundPlan) -> int:
    """Bytes of a round, without statistics."""
    return payload_size(plan.wire_dtype, plan.count)
