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

from loscar_core.protocol.history import Included
from loscar_core.protocol.messages import Hello, ServerMessage
from loscar_core.protocol.replica import Floats, Replica, part_of
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, carry_everything, ordinary_plan
from loscar_core.selection.selectors import EXPLICIT, SelectionKind
from loscar_core.server.aggregation.accumulator import PartSum, ServerRound
from loscar_core.server.aggregation.aggregator import Lane
from loscar_core.server.membership.members import Member
from loscar_core.server.rounds.sync_aggregator import Rounds

SLOWER = 3.0
"""Rounds may go on without a member whose contributions take so many times as long as a usual member's, …"""

HELD_UP_STEPS, HELD_UP_S = 3.0, 0.5
"""… and if waiting for it costs so many steps of the fastest worker, and so many seconds, until every coordinate was
in a round."""

FEWEST = 4
"""It must have contributed so often, since the first time may take long for other reasons."""

SURE = 2.0
"""It takes part in the rounds again if it could be so many times slower and still not hold them up, …"""

ROUNDS_BACK = 16
"""… after so many rounds of its own; twice as many each further time, since it is sent the whole model."""

MOST_LAST = 8
"""Most rounds that carry everything it has at the run's end."""


def why_no_stragglers(rounds: Rounds) -> str | None:
    """Return the setting that makes asynchronous rounds impossible in this run, or None if they are possible."""
    config = rounds.config
    if config.fixed_pace:
        return "fixed local or overlap steps ask for rounds in which all workers take part"
    if config.selection in EXPLICIT:
        return "top-k rounds carry only the coordinates that their own workers select"
    return None


def held_up_by(rounds: Rounds) -> Member | None:
    """The member without which the others would get their averages much sooner, or None.

    It may just have missed a round: a link that has become very thin does not let a whole contribution through in time.
    """
    members = sorted((m for m in [*rounds.members.active(), *rounds.late] if m.measured), key=lambda m: m.lately_s)
    if len(members) < 2:
        return None
    slowest, usual = members[-1], members[(len(members) - 1) // 2]
    cycle_s, times = slowest.lately_s, slowest.contributed
    if rounds.limits.sizes.is_very_large(rounds.replica.vector.size) and slowest not in rounds.late:
        # A mistake costs models of memory and a whole transfer: a busy moment, or the first long steps, are no reason.
        cycle_s, times = min(cycle_s, slowest.cycle_s), min(times, slowest.measured)
    costly = _is_costly(rounds, cycle_s, usual.lately_s)
    return slowest if costly and times >= FEWEST else None


def _is_costly(rounds: Rounds, cycle_s: float, usual_s: float) -> bool:
    """Whether rounds should not wait for a member with such a cycle."""
    speeds = (m.speed.step_s for m in rounds.members.active())
    step_s = min((s for s in speeds if s is not None), default=0.0)
    cost_s = (cycle_s - usual_s) * rounds.replica.vector.size / rounds.tuning.count
    return cycle_s >= SLOWER * usual_s and cost_s >= max(HELD_UP_S, HELD_UP_STEPS * step_s)


class Aside(Lane):
    """The lane of one such member.

    Args:
        rounds: the others'.
        member: it holds the others' consensus, or is about to be sent it.
        now: server clock.
        storage: for the parameters of its replica, d float32.
    """

    def __init__(self, rounds: Rounds, member: Member, now: float, storage: Floats) -> None:
        storage[:] = rounds.replica.vector
        super().__init__(rounds.replica.copy(storage), rounds.config, rounds.limits)
        self._rounds = rounds
        self.member = member
        self._began = rounds.replica.position.round
        self.taken_in = dict(rounds.taken_in)  # it is told the others' last commit from here
        self._open(now)

    def goes_on_with(self, member: Member, claim: Hello) -> bool:
        """The member is back on another stream. Returns whether it can go on where it was."""
        held, before = claim.partial or claim, self.member
        same = (member.incarnation, member.slot) == (before.incarnation, before.slot)
        if not same or self.replica.digest_at(held.position) != held.digest:
            return False
        self.member = member
        return True

    @property
    def keeps_up(self) -> bool:
        """Whether the member can take part in the rounds again: its link has become better, or the others' worse."""
        rounds, member = self._rounds, self.member
        others = sorted(m.lately_s for m in rounds.members.active() if m.measured)
        if not others or self.replica.position.round - self._began < ROUNDS_BACK << min(member.times_aside - 1, 10):
            return False
        larger = max(1.0, rounds.tuning.size / self.tuning.size)
        return not _is_costly(rounds, SURE * larger * member.cycle_s, others[(len(others) - 1) // 2])

    def _open(self, now: float) -> RoundPlan:
        """Open the next round; returns its plan."""
        plan = self._next_plan()
        self.begin(_AsideRound(plan, self._rounds, self.replica, self.member), now)
        return plan

    def _next_plan(self) -> RoundPlan:
        state, tuning, common = self.replica, self.tuning, self._rounds.open
        number, dimension = state.position.round + 1, state.vector.size
        if common is None or common.plan.kind is not RoundKind.FINAL:
            usual = RoundKind.ASIDE, tuning.count, tuning.value_type
            return ordinary_plan(self.config, dimension, self.limits.sizes, number, *usual)
        if (last := state.history.last(1)[-1].plan).kind is RoundKind.LAST_ASIDE:
            return replace(last, round=number)
        count = max(tuning.count, -(-dimension // MOST_LAST))
        return RoundPlan(number, RoundKind.LAST_ASIDE, SelectionKind.RANGE, count, common.plan.value_type)

    def announcement(self, elapsed_s: float) -> list[ServerMessage]:
        """As for any consensus; but after its last round the member waits for the end of the others'."""
        return [] if self.ended and not self._rounds.ended else super().announcement(elapsed_s)

    def answer(self, term: int, elapsed_s: float, now: float, message_bytes: int) -> list[ServerMessage]:
        """Answer the parts that have arrived. After the last one the run takes the contribution in, the round is
        committed, and the next one open. Only while `Rounds.takes_in`.

        Args:
            term: this server's.
            elapsed_s: run time.
            message_bytes: size of the answers' messages.
        """
        current, slot, rounds, incarnation = self.open, self.member.slot, self._rounds, self.member.incarnation
        assert isinstance(current, _AsideRound)
        here = [part for part in current.open_parts() if current.has(slot, part)]
        messages: list[ServerMessage] = [answer for part in here for answer in current.close(part, message_bytes)]
        if not current.complete:
            return messages
        number = current.plan.round
        self.taken_in = {incarnation: Included(rounds.replica.position.round, (1 << len(current.parts)) - 1, number)}
        rounds.take_in(current.where, current.progress, incarnation, self.taken_in[incarnation])
        current.commit(term, rounds.members.roster)
        self.replica.inclusion.include(self.taken_in)
        last = [entry.plan for entry in self.replica.history.last(MOST_LAST)]
        if current.plan.kind is RoundKind.LAST_ASIDE and carry_everything(last, self.replica.vector.size):
            self.end()  # it waits for the run's end, and is sent the final consensus then
            return messages
        self.tuning.committed(current.plan, now - self.opened_s, now)
        if self.tuning.is_due(now):
            self.tuning.adapt([self.member.speed], now)
        return [*messages, self.commit_message(self._open(now), elapsed_s)]


class _AsideRound(ServerRound):
    """One of its rounds."""

    def __init__(self, plan: RoundPlan, rounds: Rounds, replica: Replica, member: Member) -> None:
        slots = {member.slot: member.incarnation}
        super().__init__(plan, rounds.config.seed, replica, None, slots, rounds.limits, rounds.weigher(plan, [member]))
        self.progress = np.zeros_like(self.new_values)
        """The contribution's share of the average, where parts are answered."""
        self._rounds = rounds

    def _aggregate(self, state: PartSum) -> Floats:
        """What the member lacks of the others' consensus, with its own progress in it."""
        part, rounds = state.part, self._rounds
        here = slice(part.start, part.stop)
        where = part_of(self.where, here)
        self.progress[here] = super()._aggregate(state)
        return rounds.with_remainder(where) + self.progress[here] - self._replica.vector[where]

    def _changed(self, state: PartSum, known: Floats) -> Floats | None:
        """The others' statistics."""
        theirs = self._rounds.replica.statistics[state.part.start : state.part.stop]
        return None if theirs.tobytes() == known.tobytes() else theirs
