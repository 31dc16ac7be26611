"""The consensus on the server, and its rounds: opens, closes and commits them (R1).

`ServerRound` has the sums of one round. `Rounds` decides which members a round waits for and how long, and commits the
sums. It exists as long as the server has a state.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Generator, Mapping
from dataclasses import replace
from enum import Enum

import numpy as np

from loscar_core.compression.dtypes import ValueType, payload_size
from loscar_core.errors import WrongRoundError
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.history import Included, worker_of
from loscar_core.protocol.layout import LAST_BIT
from loscar_core.protocol.messages import RECENT_SENT, Answer, Contribution
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import (
    MOST_RANGES,
    Part,
    RoundKind,
    RoundPlan,
    carry_everything,
    consolidation,
    end_plan,
    plan_round,
)
from loscar_core.selection.selectors import SelectionKind, Where
from loscar_core.server.aggregation.accumulator import ServerRound, Weigh
from loscar_core.server.aggregation.aggregator import Lane
from loscar_core.server.aggregation.topk_accumulator import ExplicitRound
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.aggregation.weighting import Weighting
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.disconnected import MissingWorkers
from loscar_core.server.membership.members import CYCLE_SAMPLES, Member, MemberState, MemberTable
from loscar_core.server.membership.quorum import Attendance

IDLE_GRACE_S = 2.0
"""How long the final round waits for an idle worker, whose contribution would have no weight."""

ROUND_RATE_MARGIN = 2.0
"""How many times as frequent as on average the latest rounds of a run may have been."""


class Standing(Enum):
    """Whether the open round can go on with the present members."""

    GOES_ON = 0
    STARTS_AGAIN = 1
    """Only with other members: all or too many of its own are gone."""
    SHORT = 2
    """Too few of the last rounds' members are here (R9)."""
    DESERTED = 3
    """No member can contribute."""
    WAITS = 4
    """It is the final round, and a worker is missing that may come back."""


class Rounds(Lane):
    """The run's consensus and its rounds.

    Args:
        replica: the state to start from; kept, not copied.
        config: the run's configuration.
        limits: this server's limits.
        members: the run's members.
        attendance: decides whether enough of them are here.
        remainder: the quantisation errors of earlier answers, d float32; copied. None if unknown.

    Attributes:
        remainder: the present quantisation errors; None if all answers are float32, and for large models, where they
            would take as much memory as the model and change the test loss by 0.02 at most. It also has the progress
            from other lanes that no round has carried yet.
        remainder_lost: see `CatchUp`.
        deserted_s: server clock since when no member can contribute; None if there are some.
        missing: workers that are not in the rounds for now.
        awaited: those for which the final round waits before it goes on (see `worker_of`), and until when at most.
        late: the members without a whole contribution to the last round, which waited for them.
        weighting: chooses the weights of all contributions, including those of stragglers.
    """

    def __init__(
        self,
        replica: Replica,
        config: RunConfig,
        limits: ServerLimits,
        members: MemberTable,
        attendance: Attendance,
        remainder: Floats | None = None,
    ) -> None:
        super().__init__(replica, config, limits)
        self.remainder_lost = 0
        self.deserted_s: float | None = None
        self.missing = MissingWorkers(limits.recovery_timeout_s)
        self.awaited: dict[bytes, float] = {}
        self.late: list[Member] = []
        rounds_off = config.value_type is not ValueType.FLOAT32 and not limits.sizes.is_large(replica.vector.size)
        self.remainder = np.zeros(replica.vector.size, np.float32) if rounds_off else None
        if remainder is not None:
            self.remainder = remainder.copy()
        self.members = members
        self._attendance = attendance
        self._first_opened_s = 0.0  # server clock when the open round was opened for the first time
        merge_precision = LAST_BIT["bfloat16" if limits.sizes.is_very_large(replica.vector.size) else "float32"]
        self.weighting = Weighting(
            config.aggregation_rule, limits.divergence_factor, replica.vector.size, merge_precision
        )
        self._spare: Floats | None = None  # memory of the last round, for the next one
        self._stretch = 1.0  # size of the open round in units of those that members' cycles were measured with
        self._bytes: deque[int] = deque(maxlen=CYCLE_SAMPLES)  # sizes of the last rounds
        self._deadline: float | None = None  # earliest possible deadline in the open round; None if unknown
        self._awaited: list[Member] = []  # members that the open round waits for, the last one probably longest
        self._waits_until_s = -math.inf  # the latest time in `awaited`
        self._awaited_beside = 0  # how many of these the open round was not opened for
        self._sent_since_dense = 0  # values that each worker has sent since the last dense round
        self._copies: list[list[tuple[Floats, Floats]]] = []  # unfinished copies: (array, its copy)

    # --- opening --------------------------------------------------------------------------------------------

    def next_plan(self, *, stopping: bool) -> RoundPlan:
        """The plan of the round after the last committed one.

        Args:
            stopping: whether the run is to end.
        """
        round_, dimension, sizes = self.replica.position.round + 1, self.replica.vector.size, self.limits.sizes
        # The final rounds of an earlier generation do not end a run that was extended.
        recent = self.replica.history.last(MOST_RANGES)
        plans = [entry.plan for entry in recent if entry.position.round > self.config.generation_round]
        if plans and not plans[-1].kind.ordinary:
            last, whole = plans[-1], carry_everything(plans, dimension)
            if not whole and (last.kind is RoundKind.FINAL or not stopping):
                return replace(last, round=round_)
            if last.kind is RoundKind.FINAL:
                return end_plan(round_)
        usual = self.tuning.count, self.tuning.value_type
        plan = plan_round(self.config, dimension, sizes, round_, *usual, stopping=stopping)
        if plan.kind.ordinary and plan.count < dimension:
            dense = consolidation(plan, dimension, sizes)
            return dense if self._may_consolidate(dense.count, dimension) else plan
        return plan

    def _may_consolidate(self, count: int, dimension: int) -> bool:
        """Whether sending everything is within its share of the values sent, and rounds of `count` coordinates would
        not shut out slow members."""
        share = self.limits.consolidation_share
        if share == 0 or share * (self._sent_since_dense + dimension) < dimension:
            return False
        stretch = count / self.tuning.count
        slowest_s = max((m.cycle_s for m in self.members.active()), default=0.0)
        return stretch * slowest_s <= self.limits.round_timeout_s

    def start(self, plan: RoundPlan, now: float, *, again: bool = False) -> None:
        """Open a round for the available members.

        Args:
            again: the round was open with other members before. Their contributions did not count, and they have to
                send them again.
        """
        for member in self.available():
            member.become_active()
        active = self.members.active()
        self._note_missing(now)
        self.missing.opened(self.members.workers(), self.replica.position.round, now)
        current = (ExplicitRound if plan.explicit else ServerRound)(
            plan,
            self.config.seed,
            self.replica,
            self.remainder,
            {m.slot: m.incarnation for m in active},
            self.limits,
            self.weigher(plan, active),
            self._spare,
        )
        current.reopened = again
        if not again:
            self._first_opened_s = now
            self.weighting.on_round_opened(plan, [*(m.name for m in self.members.workers()), *self.missing.names()])
        self._spare = None
        self._attendance.opened({m.slot: m for m in active})
        self.begin(current, now)
        self._stretch = _size(plan) / min(self._bytes, default=payload_size(self.tuning.value_type, self.tuning.count))
        self._deadline = None
        self._awaited = []

    def weigher(self, plan: RoundPlan, contributors: Collection[Member]) -> Weigh:
        """Return the function that weighs the parts of a round that is being opened for these members."""
        names = {member.slot: member.name for member in contributors}
        workers = self.counted_workers()
        workers += sorted(set(names.values()) - set(workers))
        stragglers = {member.name for member in self.members.workers() if member.lane is not None}

        def weigh(part: Part, sizes: Mapping[int, float]) -> BucketWeights:
            sizes_by_name = {names[slot]: size for slot, size in sizes.items()}
            return self.weighting.weigh(plan, workers, stragglers, part, sizes_by_name)

        return weigh

    def expect_former_members(self, elapsed_s: float, now: float) -> None:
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
            if entry.aside:
                window_s = max(window_s, self.limits.slot_ttl_s)
            is_recent = last_round - entry.round <= max(RECENT_SENT, window_s * rounds_per_s)
            if is_recent and entry.round > 0:
                self.missing.add(worker, "", entry.round, now)

    def _note_missing(self, now: float) -> None:
        """Another round opens: which workers of the last one are not in it, beside those that are gone?

        Who has sent nothing to a final round is not waited for again in the next one (R11).
        """
        round_ = self.replica.position.round
        if self.open is None:
            return
        silent_s = self.opened_s if self.open.plan.kind is RoundKind.FINAL else -math.inf
        for member in self.members.workers():
            late = member.state is MemberState.SUSPENDED and self._is_counted(member)
            if late and member.contributed_s >= silent_s:
                self.missing.add(member.worker, member.name, round_, now)

    def adapt(self, now: float) -> str | None:
        """Between two rounds: decide anew what an ordinary one is like. Returns what has changed and why, or None."""
        return self.tuning.adapt([m.speed for m in self.members.active()], now) if self.tuning.is_due(now) else None

    # --- contributions --------------------------------------------------------------------------------------

    def add(self, member: Member, message: Contribution, now: float) -> bool:
        """Receive one message of a contribution, to the open round or to the member's own.

        Returns:
            Whether the member's part is complete now.

        Raises:
            WrongRoundError, WrongSelectionError, MalformedError, NonFiniteError: nothing was changed.
        """
        of = self.followed_by(member)
        if message.round <= of.replica.position.round or of.ended:
            return False  # late: the progress is still with the worker and goes out with a later round
        current = of.open
        if current is None:
            raise WrongRoundError(f"contribution to round {message.round} while none is open")
        if not self._is_counted(member):
            return False
        if message.part == 0 and message.offset == 0:
            member.local_steps, member.overlap_steps = message.local_steps, message.overlap_steps
            self.weighting.work.on_contribution(
                member.name,
                member.incarnation,
                total_steps=message.total_steps,
                update_steps=message.update_steps,
                is_straggler=member.lane is not None,
            )
        if not current.add(member.slot, message):
            return False
        if member.state is not MemberState.ACTIVE:
            self._waits_until_s = -math.inf  # perhaps the final round was only waiting for this
        if current.contributed(member.slot):
            if current.told(member.slot):  # otherwise it was there at once, and says nothing about the link
                member.note_cycle(max(0.0, now - of.asked_s))
            member.contributed += 1
        return True

    def _is_counted(self, member: Member) -> bool:
        """Whether the member was active at the opening of the round that is open for it."""
        current = self.followed_by(member).open
        return current is not None and current.slots.get(member.slot) == member.incarnation

    def came_back(self, member: Member) -> None:
        """A member is ready again. If it belongs to the open round, the round waits for it."""
        if self._is_counted(member):
            member.become_active()
            self._attendance.came_back(member)
            self._deadline = None

    def forget(self, member: Member, now: float, *, for_good: bool) -> None:
        """A member is gone: drop its incomplete parts, which it will send again if it comes back."""
        current = self.followed_by(member).open
        if current is not None and self._is_counted(member):
            current.forget_unfinished(member.slot)
            round_ = self.replica.position.round if member.lane else current.plan.round
            self.missing.add(member.worker, member.name, round_, now)
        if for_good:
            self.missing.remove(member)

    @property
    def is_last(self) -> bool:
        """Whether the final round is open, or over."""
        return self.open is None or self.open.plan.kind is RoundKind.FINAL

    # --- which members a round waits for --------------------------------------------------------------------

    def available(self) -> list[Member]:
        """Members for the next round: those that contribute (R11), or all that are ready if none does."""
        ready = [m for m in self.members.workers() if m.ready]
        return [m for m in ready if m.contributes] or ready

    def present(self) -> list[Member]:
        """The open round's members that are still active."""
        return [m for m in self.members.active() if self._is_counted(m)]

    def standing(self, present: list[Member], now: float) -> Standing:
        """Whether the open round can go on.

        If all members of a round have left, it begins again with the available ones, unless a part was received or
        answered.
        """
        current, may_go_on = self.open, self._attendance.may_go_on
        assert current is not None
        self.awaited, self._waits_until_s, self._awaited_beside = {}, -math.inf, 0
        if not present:
            if not self.available():
                return Standing.DESERTED
            if current.untouched:
                return Standing.STARTS_AGAIN
        if current.plan.kind is RoundKind.FINAL:
            # What these have learned is here, wherever they are now. It would be lost with another round.
            settled = {worker_of(current.slots[slot]) for slot in current.whole()}
            here = self.members.workers()
            settled |= {worker for m in here if self.is_idle(m) for worker in (m.worker, *self.missing.of(m))}
            self.awaited = self._still_awaited(settled, now)
            back = [m for m in here if m.ready and not self._is_counted(m) and self.missing.of(m) - settled]
            if current.answered:  # only its own members can still get the rest in
                own = set(map(worker_of, current.slots.values()))
                self.awaited = {worker: until for worker, until in self.awaited.items() if worker in own}
            elif back and not any(m.worker in self.awaited for m in here):  # once for all, since everybody sends again
                for member in back:
                    member.contributes = True  # perhaps it has not yet, as a round of its former process was open
                return Standing.STARTS_AGAIN
            if self.awaited:
                self._waits_until_s = max(self.awaited.values())
                self._awaited_beside = len(self.awaited.keys() - set(map(worker_of, current.slots.values())))
                return Standing.WAITS
        if current.answered or may_go_on(present):
            return Standing.GOES_ON
        return Standing.STARTS_AGAIN if may_go_on(self.available()) else Standing.SHORT

    def _still_awaited(self, settled: set[bytes], now: float) -> dict[bytes, float]:
        """The final round waits for those that may come back, and for those that are here again but still receive what
        they have missed, as long as one member can hold up a round.

        Args:
            settled: workers whose progress is in the round.
        """
        latest, missing = self.latest_s, self.missing
        found = {worker: min(latest, until) for worker, until in missing.expected(now).items() if worker not in settled}
        for member in self.members.workers():
            back = missing.of(member)
            for worker in back:
                found.pop(worker, None)
            late = member.state is MemberState.SUSPENDED and self._is_counted(member) and member.worker not in settled
            if not member.ready and (late or back - settled):
                found[member.worker] = latest
        return {worker: until for worker, until in found.items() if now < until}

    def names(self, workers: Collection[bytes]) -> list[str]:
        """What the log calls these workers, which are here or missing."""
        here = {m.worker: m.name for m in self.members.workers()}
        return sorted(here.get(worker) or self.missing.name(worker) for worker in workers)

    @property
    def incomplete(self) -> int:
        """The number of workers whose progress the open round lacks, with those that it waits for."""
        assert self.open is not None
        return self.open.missing + self._awaited_beside

    def is_idle(self, member: Member) -> bool:
        """Return whether the member has no weight because it has taken no steps recently."""
        work = self.weighting.work
        if self.weighting.aggregation is not Aggregation.ADAPTIVE or not work.is_idle(member.name):
            return False
        # A straggler needs much longer than the window to deliver its last steps.
        return member.lane is None or work.records[member.name].update_steps == 0

    def _due(self, member: Member) -> float:
        """The deadline of a member in the open round. What is late for the final one is lost, so that waits longest."""
        if self.is_last:
            longest_s = self.limits.round_timeout_s
            return self.asked_s + (min(IDLE_GRACE_S, longest_s) if self.is_idle(member) else longest_s)
        return self.asked_s + member.deadline_s(self.limits, self._stretch)

    def _given_up_at(self, member: Member, due: float) -> float:
        """When a member past its deadline stops counting for the quorum, unless it sends something."""
        if self.is_last and self.is_idle(member):
            return due
        return max(due, member.contributed_s) + self.limits.round_timeout_s

    def next_deadline(self, now: float) -> float | None:
        """The next deadline of a member in the open round; may be too early, never too late.

        It is cached, since checking thousands of members for every message would be slow.
        """
        if self.open is None:
            return None
        if self._deadline is None or self._deadline <= now:
            whole = self.open.whole()
            missing = [m for m in self.present() if m.slot not in whole]
            times = [t for m in missing for due in [self._due(m)] for t in (due, self._given_up_at(m, due))]
            self._deadline = min((t for t in times if t > now), default=math.inf)
        return self._deadline if self._deadline < math.inf else None

    def is_held_up(self, part: int, now: float) -> bool:
        """A quick check: True if the part still waits for a member that was awaited at the last full one."""
        if now < self._waits_until_s:
            return True
        awaited = self._awaited
        while awaited and self.open is not None:
            member = awaited[-1]
            missing = member.state is MemberState.ACTIVE and not self.open.has(member.slot, part)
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

    def close_parts(
        self, present: list[Member], now: float, answer_bytes: int, part: int | None = None, *, stopping: bool = False
    ) -> list[Answer]:
        """Answer the parts that need not wait any longer.

        A part closes when it has the contributions of all active members of the round, except those past their
        deadline, and of a quorum, see `_is_quorum`.

        Args:
            present: members of the round that are here.
            answer_bytes: size of the answers' messages.
            part: the only part that has changed since the last call, or None.
            stopping: whether the run is to end.
        """
        current = self.open
        assert current is not None
        awaited = {m.slot: m for m in present if now < self._due(m)}
        answers: list[Answer] = []
        for index in current.open_parts() if part is None else [part]:
            have = current.contributors(index)
            missing = awaited.keys() - have
            if missing:
                # Remembered, to skip this check until all of them have contributed.
                self._awaited = sorted((awaited[s] for s in missing), key=lambda m: (m.cycle_s, m.slot))
            elif self._is_quorum(have, present, now, stopping=stopping) and (
                current.answered or self._attendance.may_close(have)
            ):
                answers += current.close(index, answer_bytes)
        return answers

    def commit(self, term: int, now: float) -> ServerRound:
        """Commit the open round, which is complete. Members without a whole contribution to it are suspended.

        Returns:
            The committed round.
        """
        current = self.open
        assert current is not None
        plan, where = current.plan, current.where
        current.commit(term, self.members.roster)
        self._spare = current.new_values  # copied into the state, so the memory is free
        if self.remainder is not None and current.new_remainder is not None:
            self.remainder[where] = current.new_remainder
        self._copy_again(where)
        dense = plan.selection is SelectionKind.ALL or plan.kind is RoundKind.CONSOLIDATION
        self._sent_since_dense = 0 if dense else self._sent_since_dense + plan.count
        whole = current.whole()
        self.late = [member for member in self.present() if member.slot not in whole]
        for member in self.late:
            member.become_suspended()
            member.contributes = False
            member.missed += 1
            # A lower bound of its cycle; without it, a worker that has become slower would miss every round.
            member.note_cycle(max(0.0, now - self.asked_s))
        if not current.reopened:
            self.tuning.committed(plan, now - self.opened_s, now)
        self._bytes.append(_size(plan))
        return current

    # --- other lanes ----------------------------------------------------------------------------------------

    def followed_by(self, member: Member) -> Lane:
        """The lane of a member: this one, or its own."""
        return member.lane or self

    @property
    def latest_s(self) -> float:
        """Until when one worker can hold up the open round, however often that begins again."""
        return self._first_opened_s + self.limits.round_timeout_s

    def counted_workers(self) -> list[str]:
        """Return the names of the active members, the contributing stragglers, and the recently missing workers."""
        stragglers = [m for m in self.members.workers() if m.lane is not None and m.contributes]
        return [member.name for member in (*self.members.active(), *stragglers)] + self.missing.counted(self.replica)

    def with_remainder(self, where: Where) -> Floats:
        """The consensus at these coordinates, with all that the next rounds still have to carry; K float32."""
        values = self.replica.vector[where]
        return values + (0 if self.remainder is None else self.remainder[where])

    @property
    def takes_in(self) -> bool:
        """Whether progress from another lane can be added now. A commit replaces the remainder of the parts that
        are answered."""
        return self.open is not None and not self.open.answered

    def take_in(self, where: Where, progress: Floats, incarnation: bytes, entry: Included) -> None:
        """Let the next rounds of these coordinates carry a contribution that was made in another lane.

        Args:
            progress: its share of the average, K float32.
            entry: tells of it in the inclusion table, also of all other members from the next commit on.
        """
        if self.remainder is None:
            self.remainder = np.zeros_like(self.replica.vector)
            if self.open is not None:
                self.open.carry(self.remainder)
        self.remainder[where] += progress
        self._copy_again(where)
        self.taken_in[incarnation] = entry
        self.replica.inclusion.include({incarnation: entry})

    # --- copies ---------------------------------------------------------------------------------------------

    def copy(self, room: Floats | None, more: Floats | None) -> Generator[None, None, tuple[Replica, Floats | None]]:
        """Copy the state and the remainder as of one commit, in pieces, between which rounds go on.

        Args:
            room, more: for the copies of the parameters and of the remainder; None takes new memory.

        Yields:
            After each piece.
        """
        live, remainder = self.replica, self.remainder
        arrays = [(live.vector, np.empty_like(live.vector) if room is None else room)]
        if remainder is not None:
            arrays.append((remainder, np.empty_like(remainder) if more is None else more))
        self._copies.append(arrays)  # commits update the finished part of the copy too
        try:
            for start in range(0, live.vector.size, self.limits.sizes.saved):
                piece = slice(start, start + self.limits.sizes.saved)
                for values, copy in arrays:
                    copy[piece] = values[piece]
                yield
        finally:
            self._copies = [c for c in self._copies if c is not arrays]
        if remainder is None and self.remainder is not None:  # since then, and the table tells what is in it
            return live.copy(arrays[0][1]), self.remainder.copy()
        return live.copy(arrays[0][1]), None if remainder is None else arrays[1][1]

    def _copy_again(self, where: Where) -> None:
        """These coordinates have changed: update unfinished copies."""
        for arrays in self._copies:
            for values, copy in arrays:
                copy[where] = values[where]


def _size(plan: RoundPlan) -> int:
    """Bytes of a round, without statistics."""
    return payload_size(plan.value_type, plan.count)
