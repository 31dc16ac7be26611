"""The phases of a server, what it has in all of them, and what each stage has to say to an event.

A server has two stages: `Recovery` while it has no state of the run, and `Run` once it has one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import StrEnum

from loscar_core.data.dispatcher import DataDispatcher
from loscar_core.errors import DivergedError, JoinUrlRevokedError, LoscarError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    Goodbye,
    Hello,
    Reason,
    ServerMessage,
    StopRun,
    Welcome,
    WorkerMessage,
)
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import ends_with_async_round
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member, MemberTable
from loscar_core.server.membership.quorum import Quorum
from loscar_core.server.membership.terms import TermTracker
from loscar_core.server.recovery.election import StateId
from loscar_core.server.rounds.sync_aggregator import SyncAggregator


class Phase(StrEnum):
    """The phases of a server; `PHASE_TRANSITIONS` describes them."""

    WAITING = "waiting"
    RECOVERING = "recovering"
    TRANSFERRING = "transferring"
    SYNCING = "syncing"
    RUNNING = "running"
    FINISHED = "finished"


PHASE_TRANSITIONS: dict[Phase, dict[Phase, str]] = {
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


class ServerState:
    """What a server has in every phase.

    Attributes:
        handler: what it does in the present phase.
        layout: the model's; None before the first worker.
        rejection_counts: number of streams that were ended for breaking a rule, by the error's name.
        stop_reason: why the run is ending, or None.
        stop_request: the request to end it, which members repeat to the next server.
        chunk_bytes: size of the messages of an answer to all members, see `ServerMachine.set_chunk_sizes`.
        lost_progress: why the final model lacks a worker's last progress, by the worker's name.
        steps: the most optimizer steps that a worker has taken.
        now: server clock.
        effects: effects of the present event.
    """

    handler: PhaseHandler

    def __init__(self, config: RunConfig, limits: ServerLimits, run_id: bytes, now: float) -> None:
        self.config = config
        self.limits = limits
        self.run_id = run_id
        self.phase = Phase.WAITING
        self.layout: Layout | None = None
        self.rejection_counts: dict[str, int] = {}
        self.stop_reason: str | None = None
        self.stop_request: StopRun | None = None
        self.chunk_bytes = limits.sizes.message_bytes
        self.lost_progress: dict[str, str] = {}
        self.steps = 0
        self.members = MemberTable(limits, now)
        self.terms = TermTracker(limits)
        self.quorum = Quorum(limits, self.terms)
        self.data_dispatcher = DataDispatcher(limits.worker_timeout_s)
        self.now = now
        self.effects: list[fx.ServerEffect] = []
        self._lost_s: float | None = None  # server clock when the start first lost a worker that it had waited for

    def enter_phase(self, phase: Phase) -> None:
        """The next phase begins."""
        assert phase in PHASE_TRANSITIONS[self.phase], f"from {self.phase} to {phase}"
        self.phase = phase

    @property
    def replica(self) -> Replica | None:
        """The consensus with its history; None while the server has no state."""
        return None if self.handler.aggregator is None else self.handler.aggregator.replica

    @property
    def has_committed_state(self) -> bool:
        """Whether this server has a state that counts: it has committed a round, or the run is over."""
        return self.phase is Phase.FINISHED or (self.replica is not None and self.replica.position.round > 0)

    # --- what it says ---------------------------------------------------------------------------------------

    def log(self, text: str) -> None:
        self.effects.append(fx.Notice(text))

    def warn(self, text: str) -> None:
        self.effects.append(fx.Notice(text, is_warning=True))

    def send(self, member: Member, message: ServerMessage) -> None:
        self.effects.append(fx.Send((member.peer,), message))

    def send_welcome(self, member: Member) -> None:
        if self.phase is Phase.SYNCING:  # only then the start needs it
            self.terms.mark_announced(member.incarnation)
        self.send(
            member,
            Welcome(
                run_id=self.run_id,
                term=self.terms.current,
                slot=member.slot,
                config=self.config,
                heartbeat_s=self.limits.heartbeat_s,
                lease_s=self.limits.worker_timeout_s,
                roster=tuple(i or b"" for i in self.members.roster),
                elapsed_s=self.handler.elapsed_s(self.now),
                pending_workers=self.handler.num_pending_at_start,
                recovering=self.replica is None
                and (self.handler.is_recovering or member.hello.term > self.terms.current),
                steps=self.steps,
                stop_denied=not member.caller.may_stop,
            ),
        )
        if self.stop_request is not None:
            self.send(member, self.stop_request)

    # --- members that leave ---------------------------------------------------------------------------------

    def reject_peer(self, peer: int, error: LoscarError) -> None:
        """End a stream that broke a rule."""
        key = type(error).__name__
        self.rejection_counts[key] = self.rejection_counts.get(key, 0) + 1
        self.effects += [fx.Rejected(peer, error), fx.Close(peer, error=error)]
        member = self.members.by_peer.get(peer)
        if member is not None:
            # A diverged or revoked worker exits, so the final round must not wait for its return.
            exits = isinstance(error, DivergedError | JoinUrlRevokedError)
            self.remove(member, Reason.REJECTED, str(error), exits=exits)

    def dismiss(self, member: Member, reason: Reason, detail: str) -> None:
        """End a member's stream with a reason, and remove the member."""
        self.remove(member, reason, detail)
        self.effects.append(fx.Close(member.peer, goodbye=Goodbye(reason, detail)))

    def remove(self, member: Member, reason: Reason, detail: str, *, exits: bool = False) -> None:
        """Remove a member. Afterwards the phase may be able to end. A member that `exits` is not expected back."""
        self.effects.append(fx.MemberLeft(self.members.remove(member, reason, detail, self.now)))
        if reason is Reason.STREAM_CLOSED:
            self.data_dispatcher.on_disconnect(member.worker_id, self.now)
        else:
            self.data_dispatcher.on_leave(member.worker_id)
        for_good = exits or reason not in RECONNECT_REASONS | {Reason.SUPERSEDED, Reason.REJECTED}
        if for_good:
            self.quorum.on_member_left(member)
        self.handler.on_member_left(member, permanently=for_good)
        self.track_lost_workers()

    def redirect_workers(self, detail: str) -> None:
        """Send workers that know other addresses there (R9). If they find no server, they come back."""
        for member in self.members.workers():
            if member.hello.other_servers:
                self.dismiss(member, Reason.NO_QUORUM, detail)

    # --- time -----------------------------------------------------------------------------------------------

    def future_deadlines(self, *times: float) -> list[float]:
        """Those that are in the future."""
        return [time for time in times if self.now < time < math.inf]

    # --- whether enough workers are here --------------------------------------------------------------------

    def has_enough_workers(self) -> bool:
        """Whether as many workers are here as the start waits for."""
        wanted = self.limits.min_workers
        return (wanted is not None and len(self.members) >= wanted) or self.now >= self.join_deadline()

    def join_deadline(self) -> float:
        """When the start stops waiting for more workers. If one has met this run before, others may hold a state of it,
        so they get more time.

        Round 1 waits for as many as `--min-workers` says; but once they have all been here, those that have left do not
        hold it up for ever, however often they come back (R17).
        """
        begins = self.phase is Phase.WAITING and self.terms.highest_seen > 0
        grace_s = max(self.limits.start_delay_s, self.limits.recovery_timeout_s if begins else 0.0)
        after_join = self.members.join_wait_start_s + grace_s
        if self.has_committed_state:
            return after_join
        latest = math.inf if self._lost_s is None else self._lost_s + max(grace_s, self.limits.round_timeout_s)
        return latest if self.limits.min_workers is not None else min(after_join, latest)

    def track_lost_workers(self) -> None:
        """A worker has joined or left: note when those that are here began to wait for one that was here."""
        here, absent = len(self.members), self.members.num_absent(self.now)
        if here == 0:
            self._lost_s = None
        elif self._lost_s is None and absent and here + absent >= (self.limits.min_workers or 0):
            self._lost_s = self.now


class PhaseHandler:
    """What a server does in some of its phases, and how it answers an event; unless a stage says otherwise, not at all.

    Attributes:
        aggregator: the consensus and its rounds; None without a state.
        is_recovering: whether a state is looked for that workers hold.
    """

    aggregator: SyncAggregator | None = None
    is_recovering = False

    def __init__(self, server: ServerState) -> None:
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

    def on_enter(self) -> None:
        """The server is in this stage now: see to the members that are here."""

    def advance(self) -> PhaseHandler | None:
        """Something has changed: end the phase if it can end now. Returns the next stage if one begins."""

    def finish(self, reason: str) -> None:
        """End the run without a further round."""

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        """A member has joined.

        Args:
            hello: its hello, with the state of its exchange if it was aside.
        """

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        """A member is gone; `permanently` if it will not come back on another stream."""

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        """A member has sent something of a state or a round. Returns whether the phase may be able to end now."""
        return False

    def on_drained(self, member: Member) -> None:
        """A member's queue is empty."""

    def tick(self) -> None:
        """Time has passed."""

    def deadlines(self) -> Iterator[float | None]:
        """Times on the server clock at which `tick` has to be called."""
        return iter(())

    def has_straggler_state(self, hello: Hello) -> bool:
        """Whether a worker that joins has a state of its own, from which the run must not be recovered."""
        return ends_with_async_round(hello.recent_rounds)

    # --- another state of the run (R5) ----------------------------------------------------------------------

    def should_yield_to(self, hello: Hello) -> bool:
        """Whether a worker holds another state of the run, for which the one here is given up.

        Raises:
            RejectedError: only if more such workers come.
        """
        return False

    def abandon(self) -> frozenset[StateId]:
        """The stage ends, since workers hold a state. Returns the points of all runs that were begun here."""
        return frozenset()

    # --- what members are told ------------------------------------------------------------------------------

    def elapsed_s(self, now: float) -> float:
        """Seconds of run time; -1 before round 1."""
        return -1.0

    def all_workers_done(self) -> bool:
        """Whether all workers have taken their last step, and none is missing that may come back to take more."""
        return False

    @property
    def num_pending_at_start(self) -> int:
        """The number of workers that the run's start waits for, to join or to receive the model."""
        return 0

    def num_pending_for(self, member: Member) -> int:
        """The number of other workers that a member waits for."""
        return sum(not m.report.done for m in self.members.workers()) if member.report.done else 0
