"""The phases of a server, what it has in all of them, and what each stage has to say to an event.

A server has two stages: `Search` while it has no state of the run, and `Run` once it has one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import StrEnum

from loscar_core.data.dispatcher import ShareBook
from loscar_core.errors import DivergedError, LoscarError, TicketRevokedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.messages import (
    COMEBACK,
    Goodbye,
    Hello,
    Reason,
    ServerMessage,
    StopRun,
    Welcome,
    WorkerMessage,
)
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import is_aside
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member, MemberTable
from loscar_core.server.membership.quorum import Attendance
from loscar_core.server.membership.terms import Terms
from loscar_core.server.recovery.election import Point
from loscar_core.server.rounds.sync_aggregator import Rounds


class Phase(StrEnum):
    """The phases of a server; `LEADS_TO` describes them."""

    WAITING = "waiting"
    RECOVERING = "recovering"
    TRANSFERRING = "transferring"
    SYNCING = "syncing"
    RUNNING = "running"
    FINISHED = "finished"


LEADS_TO: dict[Phase, dict[Phase, str]] = {
    Phase.WAITING: {
        Phase.TRANSFERRING: "enough workers are here: one is asked for the initial model",
        Phase.RECOVERING: "this server has a checkpoint, or a worker comes that holds a state of the run",
        Phase.FINISHED: "the run is ended before it began",
    },
    Phase.RECOVERING: {
        Phase.TRANSFERRING: "a worker is asked for its anchor",
        Phase.SYNCING: "the run goes on from this server's checkpoint",
        Phase.WAITING: "no worker that holds a state has come back",
        Phase.FINISHED: "the run is ended, and no worker is here",
    },
    Phase.TRANSFERRING: {
        Phase.SYNCING: "the state is here, and members are brought to it",
        Phase.WAITING: "the worker that was asked for the initial model is gone",
        Phase.RECOVERING: "the worker that was asked for its anchor is gone, or one comes that holds a state",
        Phase.FINISHED: "the run is ended before it began, or no worker is here",
    },
    Phase.SYNCING: {
        Phase.RUNNING: "enough members are ready",
        Phase.RECOVERING: "a worker comes that holds another state of the run",
        Phase.FINISHED: "the run is ended before it began, or no worker is here",
    },
    Phase.RUNNING: {
        Phase.RECOVERING: "workers come that hold another state, while the run here is provisional",
        Phase.FINISHED: "the last round is committed, or no worker is left for it",
    },
    Phase.FINISHED: {},
}
"""For every phase the possible next ones, and when each follows."""


class Server:
    """What a server has in every phase.

    Attributes:
        stage: what it does in the present phase.
        layout: the model's; None before the first worker.
        refused: number of streams that were ended for breaking a rule, by the error's name.
        stop_reason: why the run is ending, or None.
        stop_run: the request to end it, which members repeat to the next server.
        answer_bytes: size of the messages of an answer to all members, see `ServerMachine.fit_links`.
        lost_progress: why the final model lacks a worker's last progress, by the worker's name.
        steps: the most optimizer steps that a worker has taken.
        now: server clock.
        out: effects of the present event.
    """

    stage: Stage

    def __init__(self, config: RunConfig, limits: ServerLimits, run_id: bytes, now: float) -> None:
        self.config = config
        self.limits = limits
        self.run_id = run_id
        self.phase = Phase.WAITING
        self.layout: Layout | None = None
        self.refused: dict[str, int] = {}
        self.stop_reason: str | None = None
        self.stop_run: StopRun | None = None
        self.answer_bytes = limits.sizes.message_bytes
        self.lost_progress: dict[str, str] = {}
        self.steps = 0
        self.members = MemberTable(limits, now)
        self.terms = Terms(limits)
        self.attendance = Attendance(limits, self.terms)
        self.shares = ShareBook(limits.worker_timeout_s)
        self.now = now
        self.out: list[fx.ServerEffect] = []
        self._lost_s: float | None = None  # server clock when the start first lost a worker that it had waited for

    def enter(self, phase: Phase) -> None:
        """The next phase begins."""
        assert phase in LEADS_TO[self.phase], f"from {self.phase} to {phase}"
        self.phase = phase

    @property
    def replica(self) -> Replica | None:
        """The consensus with its history; None while the server has no state."""
        return None if self.stage.rounds is None else self.stage.rounds.replica

    @property
    def holds_run(self) -> bool:
        """Whether this server has a state that counts: it has committed a round, or the run is over."""
        return self.phase is Phase.FINISHED or (self.replica is not None and self.replica.position.round > 0)

    # --- what it says ---------------------------------------------------------------------------------------

    def note(self, text: str) -> None:
        self.out.append(fx.Notice(text))

    def warn(self, text: str) -> None:
        self.out.append(fx.Notice(text, is_warning=True))

    def send(self, member: Member, message: ServerMessage) -> None:
        self.out.append(fx.Send((member.peer,), message))

    def welcome(self, member: Member) -> None:
        if self.phase is Phase.SYNCING:  # only then the start needs it
            self.terms.told(member.incarnation)
        self.send(
            member,
            Welcome(
                run_id=self.run_id,
                term=self.terms.own,
                slot=member.slot,
                config=self.config,
                heartbeat_s=self.limits.heartbeat_s,
                lease_s=self.limits.worker_timeout_s,
                roster=tuple(i or b"" for i in self.members.roster),
                elapsed_s=self.stage.elapsed_s(self.now),
                waiting_for=self.stage.missing_at_start,
                recovering=self.replica is None and (self.stage.recovers or member.hello.term > self.terms.own),
                steps=self.steps,
                stop_denied=not member.caller.may_stop,
            ),
        )
        if self.stop_run is not None:
            self.send(member, self.stop_run)

    # --- members that leave ---------------------------------------------------------------------------------

    def expel(self, peer: int, error: LoscarError) -> None:
        """End a stream that broke a rule."""
        key = type(error).__name__
        self.refused[key] = self.refused.get(key, 0) + 1
        self.out += [fx.Refused(peer, error), fx.Close(peer, error=error)]
        member = self.members.by_peer.get(peer)
        if member is not None:
            # A diverged or revoked worker exits, so the final round must not wait for its return.
            exits = isinstance(error, DivergedError | TicketRevokedError)
            self.remove(member, Reason.REFUSED, str(error), exits=exits)

    def dismiss(self, member: Member, reason: Reason, detail: str) -> None:
        """End a member's stream with a reason, and remove the member."""
        self.remove(member, reason, detail)
        self.out.append(fx.Close(member.peer, goodbye=Goodbye(reason, detail)))

    def remove(self, member: Member, reason: Reason, detail: str, *, exits: bool = False) -> None:
        """Remove a member. Afterwards the phase may be able to end. A member that `exits` is not expected back."""
        self.out.append(fx.MemberGone(self.members.remove(member, reason, detail, self.now)))
        if reason is Reason.STREAM_CLOSED:
            self.shares.cut_off(member.worker, self.now)
        else:
            self.shares.leave(member.worker)
        for_good = exits or reason not in COMEBACK | {Reason.SUPERSEDED, Reason.REFUSED}
        if for_good:
            self.attendance.left(member)
        self.stage.left(member, for_good=for_good)
        self.count_lost()

    def look_elsewhere(self, detail: str) -> None:
        """Send workers that know other addresses there (R9). If they find no server, they come back."""
        for member in self.members.workers():
            if member.hello.other_servers:
                self.dismiss(member, Reason.CUT_OFF, detail)

    # --- time -----------------------------------------------------------------------------------------------

    def later(self, *times: float) -> list[float]:
        """Those that are in the future."""
        return [time for time in times if self.now < time < math.inf]

    # --- whether enough workers are here --------------------------------------------------------------------

    def is_complete(self) -> bool:
        """Whether as many workers are here as the start waits for."""
        wanted = self.limits.min_workers
        return (wanted is not None and len(self.members) >= wanted) or self.now >= self.complete_at()

    def complete_at(self) -> float:
        """When the start stops waiting for more workers. If one has met this run before, others may hold a state of it,
        so they get more time.

        Round 1 waits for as many as `--min-workers` says; but once they have all been here, those that have left do not
        hold it up for ever, however often they come back (R17).
        """
        begins = self.phase is Phase.WAITING and self.terms.newest > 0
        grace_s = max(self.limits.start_delay_s, self.limits.recovery_timeout_s if begins else 0.0)
        after_join = self.members.expected_since_s + grace_s
        if self.holds_run:
            return after_join
        latest = math.inf if self._lost_s is None else self._lost_s + max(grace_s, self.limits.round_timeout_s)
        return latest if self.limits.min_workers is not None else min(after_join, latest)

    def count_lost(self) -> None:
        """A worker has joined or left: note when those that are here began to wait for one that was here."""
        here, absent = len(self.members), self.members.absent(self.now)
        if here == 0:
            self._lost_s = None
        elif self._lost_s is None and absent and here + absent >= (self.limits.min_workers or 0):
            self._lost_s = self.now


class Stage:
    """What a server does in some of its phases, and how it answers an event; unless a stage says otherwise, not at all.

    Attributes:
        rounds: the consensus and its rounds; None without a state.
        recovers: whether a state is looked for that workers hold.
    """

    rounds: Rounds | None = None
    recovers = False

    def __init__(self, server: Server) -> None:
        self.server = server
        self.members = server.members

    @property
    def now(self) -> float:
        """Server clock."""
        return self.server.now

    @property
    def limits(self) -> ServerLimits:
        return self.server.limits

    # --- events ---------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """The server is in this stage now: see to the members that are here."""

    def go_on(self) -> Stage | None:
        """Something has changed: end the phase if it can end now. Returns the next stage if one begins."""

    def finish(self, why: str) -> None:
        """End the run without a further round."""

    def joined(self, member: Member, claim: Hello) -> None:
        """A member has joined.

        Args:
            claim: its hello, with the state of its exchange if it was aside.
        """

    def left(self, member: Member, *, for_good: bool) -> None:
        """A member is gone; `for_good` if it will not come back on another stream."""

    def received(self, member: Member, message: WorkerMessage) -> bool:
        """A member has sent something of a state or a round. Returns whether the phase may be able to end now."""
        return False

    def drained(self, member: Member) -> None:
        """A member's queue is empty."""

    def tick(self) -> None:
        """Time has passed."""

    def due(self) -> Iterator[float | None]:
        """Times on the server clock at which `tick` has to be called."""
        return iter(())

    def is_aside(self, hello: Hello) -> bool:
        """Whether a worker that joins has a state of its own, from which the run must not be recovered."""
        return is_aside(hello.recent)

    # --- another state of the run (R5) ----------------------------------------------------------------------

    def gives_way_to(self, hello: Hello) -> bool:
        """Whether a worker holds another state of the run, for which the one here is given up.

        Raises:
            RefusedError: only if more such workers come.
        """
        return False

    def give_up(self) -> frozenset[Point]:
        """The stage ends, since workers hold a state. Returns the points of all runs that were begun here."""
        return frozenset()

    # --- what members are told ------------------------------------------------------------------------------

    def elapsed_s(self, now: float) -> float:
        """Seconds of run time; -1 before round 1."""
        return -1.0

    def have_trained(self) -> bool:
        """Whether all workers have taken their last step, and none is missing that may come back to take more."""
        return False

    @property
    def missing_at_start(self) -> int:
        """The number of workers that the run's start waits for, to join or to receive the model."""
        return 0

    def missing_for(self, member: Member) -> int:
        """The number of other workers that a member waits for."""
        return sum(not m.report.done for m in self.members.workers()) if member.report.done else 0
