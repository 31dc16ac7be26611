"""The stage of a server with a state: it brings the members there, holds rounds, and ends the run.

The path of a contribution: `received`, `_contribution`, `Rounds.add`, `ServerRound.add`; then, once a part waits for no
more members, `_close_parts`, `Rounds.close_parts`, `ServerRound.close`; and once every part is answered, `_commit`.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from loscar_core.errors import DivergedError, LoscarError
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.history import Position, worker_of
from loscar_core.protocol.messages import Contribution, Hello, LogMessage, Ready, Refresh, WorkerMessage
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, selection_of
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import ServerRound
from loscar_core.server.lost_progress import LostProgress, describe_lost_progress
from loscar_core.server.membership.members import Member
from loscar_core.server.phases.handler import Phase, Server, Stage
from loscar_core.server.recovery.election import Point
from loscar_core.server.recovery.unconfirmed_run import ProvisionalRun
from loscar_core.server.replication.catch_up import Feeds
from loscar_core.server.rounds.straggler_aggregator import Aside, held_up_by, why_no_stragglers
from loscar_core.server.rounds.straggler_table import Lanes
from loscar_core.server.rounds.sync_aggregator import Rounds, Standing
from loscar_core.server.run_clock import RunClock

LEAST_LATE_S = 10.0
"""Round 1 waits at least so long for the last workers after most are ready."""

SLOW_WORKER_SPEED = 0.15
"""The log names workers whose speed is below this fraction of the fastest worker's."""

SPEED_CHECK_S = 10.0


class Run(Stage):
    """The phases with a state: syncing, running, finished.

    Args:
        state: the initial model, or a recovered state; kept, not copied, unless it is read-only.
        provisional: tells whether the run may still give way to another one.
        config: of a recovered state; None for the initial model.
        elapsed_s: run time so far.
        remainder, remainder_lost: see `Rounds`. Workers do not have the remainder.
    """

    rounds: Rounds

    def __init__(
        self,
        server: Server,
        state: Replica,
        provisional: ProvisionalRun,
        config: RunConfig | None = None,
        elapsed_s: float = 0.0,
        remainder: Floats | None = None,
        remainder_lost: int | None = None,
    ) -> None:
        super().__init__(server)
        server.enter(Phase.SYNCING)
        state.vector, state.statistics = (np.require(v, requirements="W") for v in (state.vector, state.statistics))
        self.attendance = server.attendance
        self._to_welcome = server.terms.open(state) or config is not None  # members have to be told term and settings
        if config is None:
            state.position = Position(server.terms.own, 0)
        else:
            self._report_changed_limits(config)
            server.config = config.on(server.config)
        self.clock = RunClock(elapsed_s)
        self.rounds = Rounds(state, server.config, server.limits, server.members, server.attendance, remainder)
        self.rounds.remainder_lost = state.position.round if remainder_lost is None else remainder_lost
        self.lanes = Lanes(self.rounds)
        self._feeds = Feeds(self.rounds, self.clock, server.now)
        self._provisional = provisional
        self._mostly_ready_s: float | None = None  # server clock when most workers were ready for round 1
        self._said = ""  # what the final round waits for, as the log last said
        self._lost_progress = LostProgress(self.rounds)
        self._speed_check_s = server.now + SPEED_CHECK_S
        server.members.expected_since_s = server.now

    def _report_changed_limits(self, recovered: RunConfig) -> None:
        """Log the limits of the run's length that this server sets differently from the previous one."""
        for flag, limit in self.server.config.length_limits.items():
            if limit != (previous := recovered.length_limits[flag]):
                old, new = ("unlimited" if value is None else f"{value:.12g}" for value in (previous, limit))
                self.server.warn(f"{flag} changes from {old} to {new} for the rest of the run")

    def begin(self) -> None:
        """Bring the members to the state."""
        for member in list(self.members.by_peer.values()):
            if self._to_welcome:
                self.server.welcome(member)
            hello = member.hello.as_newcomer() if member.hello.predates(self.server.config) else member.hello
            try:
                self.server.out += self._feeds.join(member, hello, self.now)
            except LoscarError as error:
                self.server.expel(member.peer, error)

    def elapsed_s(self, now: float) -> float:
        return self.clock.elapsed_s(now)

    @property
    def missing_at_start(self) -> int:
        return sum(not m.ready for m in self.members.workers()) if self.server.phase is Phase.SYNCING else 0

    def missing_for(self, member: Member) -> int:
        current = self.rounds.open
        if self.server.phase is Phase.SYNCING:
            return self.missing_at_start
        if current is not None and current.plan.kind is RoundKind.FINAL:
            return self.rounds.incomplete + len(self.lanes.unfinished)
        return super().missing_for(member)

    # --- members --------------------------------------------------------------------------------------------

    def joined(self, member: Member, claim: Hello) -> None:
        if self.server.phase is Phase.FINISHED and self._has_final_round:
            if member.name in self.server.lost_progress:
                self._notify_of_lost_progress(member.name)
            elif self._lost_progress.has_missed_end(member):
                self._report_lost_progress({member.name: "it returned after the end"})
        hello = claim if self.lanes.take_back(member, claim) else member.hello
        self.server.out += self._feeds.join(member, hello, self.now)

    def left(self, member: Member, *, for_good: bool) -> None:
        self.rounds.forget(member, self.now, for_good=for_good)
        if for_good:
            self.lanes.forget(member)

    def drained(self, member: Member) -> None:
        if member.slice_values and member.needs_state and member.lane is None and not self.rounds.ended:
            self._set_aside(member)  # the model does not get through while rounds go on
        self.server.out += self._feeds.more(member, self.now)

    def received(self, member: Member, message: WorkerMessage) -> bool:
        match message:
            case Contribution():
                return self._contribution(member, message)
            case Ready():
                return self._ready(member, message.position)
            case Refresh():
                self.server.out += self._feeds.refresh(member, message.round, self.now)
                return True
        return False  # a state that is no longer wanted

    def _ready(self, member: Member, position: Position) -> bool:
        """A member has the state that it was sent. Ignored if that state was given up: it gets another one."""
        if member.stream is None and self.rounds.followed_by(member).replica.has_passed(position):
            member.merged_round, member.holds = position.round, True
        if member.lane is not None or member.stream is not None or not member.following:
            return False
        if not self.rounds.replica.has_passed(position):
            return False
        member.become_ready()
        self.rounds.came_back(member)
        return True

    def is_aside(self, hello: Hello) -> bool:
        return super().is_aside(hello) or worker_of(hello.incarnation) in self.lanes

    # --- another state of the run (R5) ----------------------------------------------------------------------

    def gives_way_to(self, hello: Hello) -> bool:
        server, provisional = self.server, self._provisional
        young = server.phase is Phase.RUNNING and server.now < provisional.until_s
        if server.stop_reason is not None or not (young or server.phase is Phase.SYNCING):
            return False
        if not provisional.is_rival(hello, self.rounds.replica):
            return False
        provisional.add_rival(hello, self.members.workers(), server.now)
        return True

    def give_up(self) -> frozenset[Point]:
        terms = self.server.terms
        terms.newest = max(terms.newest, terms.own)
        return self._provisional.given_up(self.rounds.replica)

    # --- the phases -----------------------------------------------------------------------------------------

    def go_on(self) -> None:
        if self.server.phase is Phase.SYNCING:
            self._start()
        elif self.server.phase is Phase.RUNNING:
            self._close_parts()

    def _start(self) -> None:
        """SYNCING: open the first round if enough members have the state."""
        state, workers = self.rounds.replica, self.members.workers()
        ready = [m for m in workers if m.ready]
        if workers and self.server.holds_run:
            if not self.attendance.take_over(state, workers):
                self._wait_for_more()
                return
            self.attendance.complete()
            if not self.attendance.take_over(state, ready):
                return  # some members are still receiving the state
        if 2 * len(ready) > len(workers) and self._mostly_ready_s is None:
            self._mostly_ready_s = self.now
        late = len(workers) - len(ready)
        if not ready or not self.server.is_complete() or (late and self.now < self._latest_start()):
            return
        if late:
            first = next(m.name for m in workers if not m.ready)
            self.server.note(f"not waiting for {first} any longer: {late} workers are not ready")
        self.clock.start(self.now)
        self.server.enter(Phase.RUNNING)
        for member in workers:
            member.contributes = True  # the first round waits for all of them
        plan = self._next_plan()
        last, entries = state.position.round, state.inclusion.entries().items()
        taken_in = {i: entry.aside for i, entry in entries if entry.aside and entry.round == last}
        remainder, elapsed_s = self.rounds.remainder_lost < last, self.clock.before_s
        self.server.out.append(fx.RunStarted(state.position, len(workers), elapsed_s, remainder, taken_in))
        self.rounds.expect_former_members(elapsed_s, self.now)
        self._open(plan)
        self._announce()
        self._note_size(state.vector.size)

    def _note_size(self, dimension: int) -> None:
        """Say so if rounds carry another share of the model than was asked for."""
        config, sent = self.server.config, self.rounds.tuning.count
        asked, selection = config.count(dimension), config.selection
        if asked is not None and selection is not SelectionKind.ALL and abs(sent - asked) > asked / 50:
            kind = selection_of(config, dimension, self.limits.sizes).value
            share, wanted = sent / dimension, asked / dimension
            self.server.note(
                f"a round carries {share:.3g} of the model: the selection {kind} cannot carry {wanted:.3g}"
            )

    def _latest_start(self) -> float:
        """When the run starts without the workers that are not ready (R17); they take part later.

        Before round 1 a worker has as much time after it was sent the model as it could hold up a round. But if most
        are ready, those whose links are much slower get only as long again.
        """
        if self.server.holds_run:
            return self.members.expected_since_s + max(self.limits.start_delay_s, self.limits.worker_timeout_s)
        latest = self._feeds.last_s + self.limits.round_timeout_s
        if self._mostly_ready_s is None or why_no_stragglers(self.rounds):
            return latest
        took_s = self._mostly_ready_s - self._feeds.since_s
        return min(latest, self._mostly_ready_s + max(LEAST_LATE_S, took_s))

    # --- rounds ---------------------------------------------------------------------------------------------

    def _contribution(self, member: Member, message: Contribution) -> bool:
        """One message of a contribution. Returns whether the open round may go on with other members now."""
        begins = not member.contributes
        member.contributes, member.contributed_s = True, self.now
        if message.term < self.server.terms.own:
            return False  # too late: the worker sends this progress in a later round
        if not self.rounds.add(member, message, self.now):
            return begins  # the next round can wait for it
        if (aside := self.lanes.of(member)) is not None:
            self._exchange(aside)
            if aside.ended:
                self._close_parts()  # the final round may have waited for it
            return False
        if not self.rounds.is_held_up(message.part, self.now):
            self._close_parts(message.part)
        return False

    def _set_aside(self, member: Member) -> None:
        """Let the rounds go on without a member, if that is possible."""
        obstacle = why_no_stragglers(self.rounds)
        if obstacle is None and self.lanes.set_aside(member, self.now):
            self.server.note(
                f"{member.name}: its link or its process is too slow for the rounds, so it takes part beside them"
            )
        elif not member.reported_as_delaying:
            member.reported_as_delaying = True
            obstacle = obstacle or "the server has no disk space for its replica (TMPDIR selects the disk)"
            self.server.note(
                f"worker {member.name} delays every round, and cannot be switched to asynchronous updates: {obstacle}"
            )

    def _bring_back(self, aside: Aside) -> None:
        """A member aside takes part in the rounds again."""
        self.lanes.bring_back(aside.member, self.now)
        self.server.out += self._feeds.send_all(aside.member, self.now)

    def _bring_all_back(self) -> None:
        """So do all that are here, and nobody else is aside any more."""
        for aside in self.lanes.here:
            self._bring_back(aside)
        self.lanes.clear()

    def _exchange(self, aside: Aside) -> None:
        """Answer a member that contributes beside the rounds, as soon as they can take in its progress."""
        if aside.open is None or not self.rounds.takes_in:
            return
        server, member, current, previous = self.server, aside.member, aside.open, aside.replica.digest
        for message in aside.answer(server.terms.own, self.elapsed_s(self.now), self.now, member.answer_bytes):
            server.send(member, message)
        if aside.open is not current:
            after = self.rounds.replica.position
            weights = tuple(current.weights())
            server.out.append(fx.TakenIn(after, current.plan, weights, member.incarnation, previous))
            if aside.ended:
                self._lost_progress.on_straggler_complete(member)
        if server.stop_reason is None and aside.keeps_up:
            server.note(f"{member.name}: it is quick enough for the rounds again")
            self._bring_back(aside)

    def _handle_faulty_workers(self) -> None:
        """Log the decisions of the divergence guard, and disconnect the workers that have diverged."""
        guard = self.rounds.weighting.guard
        while guard.notices:
            self.server.note(guard.notices.pop(0))
        for name, quarantine in guard.quarantined.items():
            member = self.members.named(name)
            if member is not None and quarantine.has_diverged:
                text = f"worker {name} has diverged: its updates were far too large for {quarantine.steps} steps"
                self.server.expel(member.peer, DivergedError(text))

    def _report_slow_workers(self) -> None:
        """Log once for each worker that does so little of the work that it cannot speed up the run."""
        rates = [(member, member.speed.steps_per_s) for member in self.members.workers() if not member.report.done]
        fastest = max((rate or 0.0 for _, rate in rates), default=0.0)
        for member, rate in rates:
            if rate is not None and rate < SLOW_WORKER_SPEED * fastest and not member.reported_as_slow:
                member.reported_as_slow = True
                adaptive = self.rounds.weighting.aggregation is Aggregation.ADAPTIVE
                effect = "its updates get little weight" if adaptive else "with equal weights it slows down learning"
                self.server.note(
                    f"worker {member.name} takes {rate:.3g} steps/s and the fastest worker {fastest:.3g}; {effect}"
                )

    @property
    def _has_final_round(self) -> bool:
        """Whether the run is meant to end with the progress of all workers."""
        return self.server.config.final_round is FinalRound.DENSE

    def _report_lost_progress(self, reasons: dict[str, str]) -> None:
        """Record and log that the final model lacks the last progress of these workers, and notify them."""
        for name, reason in reasons.items():
            if name not in self.server.lost_progress and len(self.server.lost_progress) < self.limits.max_workers:
                self.server.lost_progress[name] = reason
                self.server.warn(describe_lost_progress(name, reason))
                self._notify_of_lost_progress(name)

    def _notify_of_lost_progress(self, name: str) -> None:
        if (member := self.members.named(name)) is not None:
            self.server.send(member, LogMessage(describe_lost_progress(name, self.server.lost_progress[name])))

    def _close_parts(self, part: int | None = None) -> None:
        """Answer the parts that need not wait any longer. If all are answered, commit and open the next round.

        Args:
            part: the only part that has changed since the last call, or None.
        """
        server, rounds = self.server, self.rounds
        while (current := rounds.open) is not None:
            if rounds.awaited:
                part = None  # none was looked at while the round waited
            present = rounds.present()
            standing = rounds.standing(present, self.now)
            if standing is not Standing.DESERTED:
                rounds.deserted_s = None
            match standing:
                case Standing.DESERTED:
                    rounds.deserted_s = self.now if rounds.deserted_s is None else rounds.deserted_s
                    back_at = self._bring_back_at()
                    if back_at is not None and (self.now >= back_at or server.stop_reason is not None):
                        self._bring_all_back()
                    over = server.stop_reason is not None and self._empty_until() is None
                    if over and self.attendance.may_go_on(()):
                        self.finish(server.stop_reason or "")  # and tell those that are here and could not contribute
                    return
                case Standing.WAITS:
                    text = f"the final round waits for {', '.join(rounds.names(rounds.awaited))}"
                    if text != self._said:
                        server.note(text)
                        self._said = text
                    return
                case Standing.SHORT:
                    self._wait_for_more()
                    return
                case Standing.STARTS_AGAIN:
                    self._open(current.plan, again=True)
                    self._announce()
                    continue
            self.attendance.complete()
            if self.lanes.awaited(self.now):
                return
            stopping = server.stop_reason is not None
            answers = rounds.close_parts(present, self.now, server.answer_bytes, part, stopping=stopping)
            server.out += self._feeds.answers(answers)
            if not current.complete:
                return
            server.out += self._feeds.held_answers(current)
            self._commit(current)
            part = None

    def _bring_back_at(self) -> float | None:
        """When those aside take part in the rounds again, unless one of the others comes back within a lease."""
        since_s = self.rounds.deserted_s
        return None if since_s is None or not self.lanes.here else since_s + self.limits.worker_timeout_s

    def _empty_until(self) -> float | None:
        """Until when a run that is to end, and in which no member can contribute, waits for one: as long as workers may
        come back, or as one that is here could hold up a round. None if it does not."""
        rounds = self.rounds
        if rounds.deserted_s is None:
            return None
        until = max(rounds.missing.expected(self.now).values(), default=self.now)
        if self.members.by_peer:
            since_s = max(rounds.deserted_s, self.members.expected_since_s)
            until = max(until, since_s + self.limits.round_timeout_s)
        return until if self.now < until else None

    def _wait_for_more(self) -> None:
        if self.attendance.wait(self.now):
            self.server.note(
                "too few of the last round's members are here, and the run may be at another server: waiting for more. "
                "Workers that were started again count once a server answers at each of their addresses. To go on "
                f"without the others, start this server once with --without-majority {self.rounds.replica.position}"
            )

    def _commit(self, current: ServerRound) -> None:
        """Commit the open round (R1), tell the members, and open the next one."""
        server, rounds, state, plan = self.server, self.rounds, self.rounds.replica, current.plan
        previous_digest, roster = state.digest, self.members.roster
        rounds.commit(server.terms.own, self.now)
        self.attendance.committed(set.union(*(current.contributors(part.index) for part in current.parts)))
        slow = held_up_by(rounds) if rounds.late or rounds.tuning.is_due(self.now) else None
        if plan.kind is RoundKind.FINAL:
            self._lost_progress.on_final_round(current)
        if (change := rounds.adapt(self.now)) is not None:
            server.note(change)
        next_plan, elapsed_s = self._next_plan(), self.elapsed_s(self.now)
        if next_plan.kind is RoundKind.END and self._has_final_round:
            self._report_lost_progress(self._lost_progress.on_end())  # Workers leave as soon as they know of the end.
        if slow is not None and next_plan.kind.ordinary:
            self._set_aside(slow)
            if slow.lane is not None and slow.lane.open is not None:
                server.send(slow, slow.lane.commit_message(slow.lane.open.plan, elapsed_s))
                rounds.retune()
        server.out.append(fx.Send(self.members.following(), rounds.commit_message(next_plan, elapsed_s)))
        self._feeds.committed(current)
        server.out.append(
            fx.RoundCommitted(
                state.position,
                plan,
                self.now - rounds.opened_s,
                current.members,
                tuple(current.weights()),
                tuple(sorted(current.whole())),
                state.digest,
                previous_digest,
                tuple(current.bitmaps()),
                roster,
            )
        )
        self._handle_faulty_workers()
        if self.now >= self._speed_check_s:
            self._speed_check_s = self.now + SPEED_CHECK_S
            self._report_slow_workers()
        self._open(next_plan)
        for aside in self.lanes.here:
            self._exchange(aside)

    def _next_plan(self) -> RoundPlan:
        server, last = self.server, self.rounds.replica.position.round
        duration_s, rounds = server.config.duration_s, server.config.rounds
        if server.stop_reason is None and duration_s is not None and self.elapsed_s(self.now) >= duration_s:
            server.stop_reason = "the duration is over"
        if server.stop_reason is None and rounds is not None and last >= rounds:
            server.stop_reason = "all rounds are done"
        return self.rounds.next_plan(stopping=server.stop_reason is not None)

    def _open(self, plan: RoundPlan, *, again: bool = False) -> None:
        if plan.kind is RoundKind.END:
            self._end(self.server.stop_reason or "the run is over")
            return
        if (change := self.members.change_roster()) is not None:
            # To all members: those that do not follow yet are not sent the roster later.
            self.server.out.append(fx.Send(tuple(self.members.by_peer), change))
        self.rounds.start(plan, self.now, again=again)

    def _announce(self) -> None:
        """Announce a round whose plan was not in a commit."""
        for message in self.rounds.announcement(self.elapsed_s(self.now)):
            self.server.out.append(fx.Send(self.members.following(), message))

    # --- the end --------------------------------------------------------------------------------------------

    def have_trained(self) -> bool:
        all_done = self.server.phase is Phase.RUNNING and all(m.report.done for m in self.members.workers())
        return all_done and not self.rounds.missing.expected(self.now)

    def finish(self, why: str) -> None:
        self._end(why)
        self._announce()

    def _end(self, why: str) -> None:
        """No round follows."""
        if self._has_final_round and self.server.phase is Phase.RUNNING:
            self._report_lost_progress(self._lost_progress.on_end())
        self.server.enter(Phase.FINISHED)
        self.rounds.end()
        self.clock.end(self.now)
        self.server.out.append(fx.RunFinished(why))
        if self._has_final_round:
            self._bring_all_back()  # they take over the consensus too
            return
        self.lanes.end()  # all keep their own models
        for aside in self.lanes.here:
            for last in aside.announcement(self.elapsed_s(self.now)):
                self.server.send(aside.member, last)

    # --- time -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        self.lanes.forget_absent(self.now)
        due = self.attendance.look_elsewhere_at()
        if self.server.phase is not Phase.FINISHED and due is not None and self.now >= due:
            self.attendance.looked_elsewhere(self.now)
            self.server.look_elsewhere("most of the others were lost: look for them elsewhere")

    def due(self) -> Iterator[float | None]:
        yield from self.lanes.absent().values()
        if self.server.phase is Phase.FINISHED:
            return
        yield self.attendance.look_elsewhere_at()
        if self.server.phase is Phase.SYNCING:
            yield from self.server.later(self.server.complete_at(), self._latest_start())
            return
        yield self.rounds.latest_s if self.lanes.awaited(self.now) else self.rounds.next_deadline(self.now)
        yield self._bring_back_at()
        if self.server.stop_reason is not None:
            yield from (*self.rounds.awaited.values(), self._empty_until())
