"""The server's half of the protocol as a state machine: it turns events into effects.

The transport calls `received`, `disconnected`, `drained` and `tick` with the time, and carries out the returned effects
in order. The machine has no sockets and no clock. It admits and dismisses members itself, and hands everything else to
the stage that the server is in, see `stage`:

    search       no state is here: `claims` chooses one, `transfer` takes it from a worker
    run          a state is here: `rounds`, what members are sent beside them (`feeds`), the `lanes` of members that
                 would hold them up, run time (`clock`)

In all stages there are the `members`, with their slots and names; the `attendance`, which says whether enough of them
are here; and the `terms`, this server's and later ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

from loscar_core.data.dispatcher import ShareBook
from loscar_core.errors import (
    LoscarError,
    MalformedError,
    RefusedError,
    SupersededError,
    VersionMismatchError,
    WrongModelError,
    WrongRoundError,
    WrongRunError,
)
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import require_same, require_same_metadata
from loscar_core.protocol.messages import (
    Contribution,
    Heartbeat,
    HeartbeatReply,
    Hello,
    Leave,
    LogMessage,
    Ready,
    Reason,
    Refresh,
    StateOffer,
    StopRun,
    VectorChunk,
    WorkerMessage,
)
from loscar_core.protocol.replica import Floats
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import ServerRound
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Caller, Member
from loscar_core.server.membership.quorum import Attendance
from loscar_core.server.membership.terms import Terms
from loscar_core.server.phases.handler import Phase, Server, Stage
from loscar_core.server.phases.recovery import Search
from loscar_core.server.rounds.sync_aggregator import Rounds

STEPS_S = 32.0
"""With --max-steps, in how much time one worker's reports can take the run from its beginning to its end."""


class ServerMachine(Server):
    """One run on one server process.

    Args:
        config: the run's configuration; that of a recovered state replaces it.
        limits: this server's limits.
        run_id: 16 bytes.
        now: server clock in seconds, monotonic.
        checkpoint: a state of this run to go on from, unless a majority of workers holds a later one. Its configuration
            replaces `config`, except for the run's end.

    Attributes:
        retired: why this process does not answer workers any more, or None.

    Raises:
        ConfigError: this server's limits do not allow the run.
    """

    def __init__(
        self, config: RunConfig, limits: ServerLimits, run_id: bytes, now: float, checkpoint: SavedState | None = None
    ) -> None:
        super().__init__(config, limits, run_id, now)
        self.retired: str | None = None
        self._steps_s = -math.inf  # server clock when `steps` last changed
        self.stage = Search(self)
        if checkpoint is not None:
            self._resume(checkpoint)

    def _resume(self, saved: SavedState) -> None:
        """Go on from a checkpoint, unless workers hold a later state."""
        self.run_id, self.layout = saved.run_id, saved.layout
        self.terms = Terms(self.limits, saved.term)
        self.attendance = Attendance(self.limits, self.terms)
        self.shares = ShareBook(self.limits.worker_timeout_s, saved.data)
        self.enter(Phase.RECOVERING)
        self.stage = Search(self, recovers=True, checkpoint=saved)
        self.config = replace(self.config, generation=saved.config.generation)
        if saved.over:
            self.config, self.stop_reason, self.lost_progress = saved.config, saved.over, dict(saved.lost_progress)
            self.stage.finish(saved.over)
        elif saved.stop_requested:
            self.stop_reason, self.stop_run = saved.stop_requested, StopRun(saved.stop_requested, relayed=True)

    # --- the present state ----------------------------------------------------------------------------------

    @property
    def run_name(self) -> str:
        """The run's name, or the beginning of its id."""
        return self.config.name or self.run_id.hex()

    @property
    def term(self) -> int:
        """This server's term."""
        return self.terms.own

    @property
    def rounds(self) -> Rounds | None:
        """The consensus and its rounds; None while the server has no state."""
        return self.stage.rounds

    @property
    def delivered(self) -> bool:
        """Whether all workers have the last state of the rounds that they follow, as far as they have said."""
        if self.rounds is None:
            return True
        workers = ((m, self.rounds.followed_by(m).replica.position.round) for m in self.members.workers())
        return all(m.holds and m.merged_round >= round_ for m, round_ in workers)

    @property
    def running(self) -> Position | None:
        """This server's term and the last committed round, once it has opened a round; None before."""
        on = self.phase in (Phase.RUNNING, Phase.FINISHED) and self.replica is not None
        return Position(self.term, self.replica.position.round) if on and self.replica is not None else None

    @property
    def remainder(self) -> Floats | None:
        """The sum of the answers' quantisation errors, d float32; None with float32 answers."""
        return None if self.rounds is None else self.rounds.remainder

    @property
    def round(self) -> ServerRound | None:
        """The open round, or None."""
        return None if self.rounds is None else self.rounds.open

    def elapsed_s(self, now: float) -> float:
        """Run time: seconds since round 1 was opened, over all server processes; -1 before."""
        return self.stage.elapsed_s(now)

    def saved_state(self, room: Floats | None = None, more: Floats | None = None) -> Iterator[SavedState | None]:
        """Copy the run's state as of one commit, in pieces, between which the run can go on.

        Args:
            room, more: for the copies of the parameters and of the remainder, d float32 each; by default new memory.

        Yields:
            None after each piece, and the state at the end; only None if there is no state, or it was given up
            meanwhile.
        """
        rounds, layout = self.rounds, self.layout
        if rounds is None or layout is None:
            return
        state, remainder = yield from rounds.copy(room, more)
        if self.rounds is rounds:
            is_over = self.phase is Phase.FINISHED
            yield SavedState(
                run_id=self.run_id,
                term=self.term,
                config=self.config,
                layout=layout,
                replica=state,
                remainder=remainder,
                elapsed_s=max(0.0, self.elapsed_s(self.now)),
                over=(self.stop_reason or "") if is_over else "",
                remainder_lost=rounds.remainder_lost,
                data=self.shares.saved(),
                stop_requested="" if is_over or self.stop_run is None else self.stop_run.why,
                lost_progress=dict(self.lost_progress),
            )

    # --- events ---------------------------------------------------------------------------------------------

    def received(
        self, peer: int, message: WorkerMessage, now: float, caller: Caller = Caller()
    ) -> list[fx.ServerEffect]:
        """Process a message of a stream. One that breaks a rule ends that stream and changes nothing else.

        Args:
            caller: the stream's origin; used with its hello.
        """
        self.now = now
        member = self.members.by_peer.get(peer)
        try:
            if isinstance(message, Hello):
                if member is not None:
                    raise MalformedError("a second hello on one stream")
                self._hello(peer, message, caller)
            elif member is None:
                raise MalformedError("the first message of a stream must be a hello")
            else:
                self.members.heard(member, now)
                self._message(member, message)
        except LoscarError as error:
            self.expel(peer, error)
            self._go_on()
        return self._flush()

    def refuse(self, peer: int, error: LoscarError, now: float) -> list[fx.ServerEffect]:
        """End a stream that broke a rule; the transport calls it for messages that it cannot decode."""
        self.now = now
        self.expel(peer, error)
        self._go_on()
        return self._flush()

    def disconnected(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """A stream has ended without a message."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.remove(member, Reason.STREAM_CLOSED, "the connection broke")
            self._go_on()
        return self._flush()

    def drained(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """A stream's queue is empty: it can take more."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.stage.drained(member)
        return self._flush()

    def tick(self, now: float) -> list[fx.ServerEffect]:
        """Time has passed: leases, deadlines, start and recovery waits."""
        self.now = now
        for member in self.members.silent(now):
            self.dismiss(member, Reason.LEASE_EXPIRED, f"nothing heard for {self.limits.worker_timeout_s:g} s")
        self.stage.tick()
        self._go_on()
        return self._flush()

    def fit_links(self, sizes: Mapping[int, int]) -> None:
        """Adapt the size of answers' messages: they are made once for all members, so the slowest link decides. A
        member aside gets its own.

        Args:
            sizes: by stream, the largest message in bytes that suits its link.
        """
        usual = self.limits.sizes.message_bytes
        for peer, member in self.members.by_peer.items():
            member.answer_bytes = sizes.get(peer, usual)
        common = (self.members.by_peer[peer].answer_bytes for peer in self.members.following())
        self.answer_bytes = min(common, default=usual)

    def next_wakeup(self) -> float | None:
        """When `tick` is due next, on the server clock; None when nothing is pending."""
        times = [self.members.next_lease_end(), *self.stage.due()]
        if self.stop_reason is not None and self.phase is not Phase.FINISHED and not self.members.by_peer:
            times += self.later(self._deserted_until())
        return min((t for t in times if t is not None), default=None)

    def request_stop(self, why: str, now: float) -> list[fx.ServerEffect]:
        """End the run after the open round, with the final round that the configuration asks for."""
        self.now = now
        self._stop(why)
        return self._flush()

    def shut_down(self, now: float) -> list[fx.ServerEffect]:
        """The process is ending: tell all members, so that they look for the next server at once."""
        self.now = now
        self.retired = "the server is shutting down"
        for member in list(self.members.by_peer.values()):
            self.dismiss(member, Reason.SERVER_STOPPED, self.retired)
        return self._flush()

    def _go_on(self) -> None:
        """Check whether the phase can end now, and go on until no further phase can."""
        left = None
        while self.retired is None:
            if self._ends_at_once():
                self.stage.finish(self.stop_reason or "")
                return
            if self.phase is left:
                return
            left = self.phase
            following = self.stage.go_on()
            if following is not None:
                self._become(following)

    def _become(self, stage: Stage) -> None:
        self.stage = stage
        stage.begin()

    def _flush(self) -> list[fx.ServerEffect]:
        out, self.out = self.out, []
        return out

    # --- messages of members --------------------------------------------------------------------------------

    def _message(self, member: Member, message: WorkerMessage) -> None:
        match message:
            case Heartbeat():
                member.merged_round, member.report = message.round, message.report
                member.speed.hear(message.report, self.now)
                if self.rounds is not None:
                    self.rounds.weighting.work.on_heartbeat(member.name, message.report.steps, message.report.loss)
                    followed = self.rounds.followed_by(member).replica
                    member.stale = max(0, followed.position.round - message.round)
                self._hear_steps(member.speed.steps)
                round_ = self.replica.position.round if member.lane and self.replica else 0
                data = tuple(self.shares.exchange(member.worker, told, self.now) for told in message.data)
                awaited = self.stage.missing_for(member)
                self.send(member, HeartbeatReply(message.stamp_ns, awaited, self.steps, round_, data))
                if message.report.done and self.stage.have_trained():
                    self._stop("all workers have finished training")
            case StopRun():
                self._on_stop_request(member, message)
            case Leave():
                self.dismiss(member, message.reason, message.detail)
                self._go_on()
            case Contribution() | Ready() | Refresh() | StateOffer() | VectorChunk():
                self._check_term_of(message)
                if self.stage.received(member, message):
                    self._go_on()
            case _:
                raise MalformedError(f"a worker does not send {type(message).__name__}")

    def _on_stop_request(self, member: Member, request: StopRun) -> None:
        """Stop the run if the member may ask for that, or if it only reports an end that was decided otherwise."""
        max_steps = self.config.max_steps
        has_reached_limit = max_steps is not None and member.report.steps >= max_steps
        if member.caller.may_stop or self.stop_reason is not None or has_reached_limit:
            member.knows_end = True
            if self.stop_reason is None and member.caller.address:
                self.note(f"worker {member.name} ({member.caller}) asked to stop the run")
            self._stop(request.why)
        elif request.relayed and (self.term > 1 or self.config.shard.index > 0):
            # Another server may have accepted the request. One worker's word does not suffice for that.
            member.knows_end = True
            workers = self.members.workers()
            if 2 * sum(worker.knows_end for worker in workers) >= len(workers):
                self._stop(request.why)
        elif not member.reported_stop_denied:
            member.reported_stop_denied = True
            text = f"worker {member.name} ({member.caller}) asked to stop the run, but its ticket does not allow that"
            self.warn(text)
            self.send(member, LogMessage(text))

    def _check_term_of(self, message: WorkerMessage) -> None:
        """Refuse what cannot belong to any state of this server."""
        match message:
            case Ready(position=position) if position.term == 0:
                raise MalformedError("ready without a position: give that of the last catch-up or commit")
            case Contribution(term=0):
                raise MalformedError("a contribution without a term: give that of the last welcome")
            case Contribution(term=term) if term > max(self.term, self.terms.newest):
                raise WrongRoundError(f"contribution to term {term}; this server is in {self.term}")

    def _hear_steps(self, steps: int) -> None:
        """A worker has taken so many steps. Everybody's learning rate may follow the fastest one, whose word cannot be
        checked: so it does not follow at once."""
        if self.config.max_steps is not None:
            since_s = min(self.now - self._steps_s, self.limits.heartbeat_s)
            steps = min(steps, self.steps + math.ceil(self.config.max_steps * since_s / STEPS_S))
        if steps > self.steps:
            self.steps, self._steps_s = steps, self.now

    # --- joining --------------------------------------------------------------------------------------------

    def _hello(self, peer: int, hello: Hello, caller: Caller) -> None:
        self._check_run(hello)
        hello = self.members.admit(hello, self.now)
        if (hello.run_id and hello.run_id != self.run_id) or hello.predates(self.config):
            hello = hello.as_newcomer()
        claim = hello
        if self.stage.is_aside(hello):
            hello = hello.without_state()
        gives_way = self._gives_way(hello)
        if self.phase is Phase.WAITING:
            self.attendance.check_start(hello, first=not self.members.by_peer)
        self._supersede(hello)
        if gives_way:
            self._recover()
            for member in list(self.members.by_peer.values()):  # they come back with their claims
                self.dismiss(member, Reason.STEPPED_DOWN, "another state of this run has turned up")
        if self.layout is None:
            self.layout = hello.layout
        if self.terms.hear(hello) and self.phase is Phase.SYNCING and self.rounds is not None:
            self.terms.open(self.rounds.replica)
            for member in self.members.by_peer.values():
                self.welcome(member)
        member = self.members.add(peer, hello, self.now, caller)
        member.contributes = self.replica is not None and self.replica.inclusion.of(member.incarnation).round > 0
        self.attendance.elsewhere |= hello.other_servers
        self.count_lost()
        self.out.append(fx.MemberJoined(member.name, member.slot, caller))
        recovers = hello.position.round > 0 and not self.holds_run and not self.stage.recovers
        if recovers:
            self._recover()
        self.welcome(member)
        if not recovers:
            self.stage.joined(member, claim)
        self._go_on()

    def _check_run(self, hello: Hello) -> None:
        """Refuse workers of another run, or with another model."""
        if hello.protocol_version != PROTOCOL_VERSION:
            theirs = hello.protocol_version
            raise VersionMismatchError(f"the worker speaks protocol {theirs}, this server {PROTOCOL_VERSION}")
        if hello.run_id and hello.run_id != self.run_id and not hello.any_run:
            raise WrongRunError(f"this server holds run {self.run_name}, not the worker's")
        if hello.shard != self.config.shard:
            shard = self.config.shard
            raise WrongRunError(f"this server is shard {shard} of the run; the worker takes it for shard {hello.shard}")
        if self.layout is None:
            size = hello.layout.dimension + hello.layout.statistics_size
            if size > self.limits.max_dimension:
                raise RefusedError(f"{size} coordinates; this server takes at most {self.limits.max_dimension}")
            self.config.count(hello.layout.dimension)
            if self.limits.initial_model is not None:
                self.limits.initial_model.check(hello.layout)
            return
        try:
            require_same(self.layout, hello.layout)
            if hello.layout.metadata != self.layout.metadata:  # Other members may know keys that the first did not.
                for member in self.members.workers():
                    if member.name != hello.name:
                        require_same_metadata(member.hello.layout, hello.layout)
        except WrongModelError:
            if self.phase is Phase.FINISHED:  # a worker for another run
                raise WrongRunError(f"run {self.run_id.hex()} is over, and its model was another one") from None
            raise

    def _gives_way(self, hello: Hello) -> bool:
        """Whether the state that a worker holds replaces the one here. Step down if workers have met a later term,
        which makes this server the stale one (R4)."""
        if self.retired is not None:
            raise WrongRoundError(self.retired)
        self.terms.check(hello)
        if self.stage.gives_way_to(hello):
            return True
        if self.holds_run:
            alone = not self.members.by_peer
            deserted, elsewhere = alone and self.phase is not Phase.FINISHED, self.attendance.elsewhere
            text = self.terms.later_one(hello, self.replica, deserted=deserted, elsewhere=elsewhere)
            if text is not None:
                if alone and self.terms.is_confirmed(hello, self.replica, self.now, elsewhere=elsewhere):
                    self.retired = text
                    self.out.append(fx.SteppedDown(text))
                raise WrongRoundError(text)
        return False

    def _supersede(self, hello: Hello) -> None:
        """If a member has this name already, the newer connection or process replaces it (R10)."""
        present = self.members.named(hello.name)
        if present is None:
            return
        if present.incarnation == hello.incarnation:
            self.dismiss(present, Reason.STREAM_CLOSED, "joined again on another connection")
            return
        text = f"a newer worker named {hello.name!r} has taken over"
        self.remove(present, Reason.SUPERSEDED, text)
        self.out.append(fx.Close(present.peer, error=SupersededError(text)))

    def _recover(self) -> None:
        """Workers hold a state of this run: give up the one that was begun here, and recover theirs (R5)."""
        self.note("workers hold a state of this run: recovering it")
        abandoned = self.stage.give_up()
        self.enter(Phase.RECOVERING)
        self.attendance = Attendance(self.limits, self.terms, elsewhere=self.attendance.elsewhere)
        self._become(Search(self, recovers=True, abandoned=abandoned))

    # --- ends -----------------------------------------------------------------------------------------------

    def _stop(self, why: str) -> None:
        if self.stop_reason is None:
            self.stop_reason = why
            self.note(f"ending the run: {why}")
        if self.stop_run is None:
            self.stop_run = StopRun(why, relayed=True)
            self.out.append(fx.Send(tuple(self.members.by_peer), self.stop_run))
        self._go_on()

    def _ends_at_once(self) -> bool:
        """Whether a run that is to end needs no further round: it has not begun, or no worker comes any more.

        If workers hold a state, the run is recovered from those that are here, and then ends normally.
        """
        if self.stop_reason is None or self.phase in (Phase.RUNNING, Phase.FINISHED):
            return False
        if self.members.by_peer:
            return not self.stage.recovers and not self.holds_run
        return self.now >= self._deserted_until()

    def _deserted_until(self) -> float:
        """Until when workers may still come, if none is here: they may hold a run that an earlier server had."""
        return self.members.alone_since_s + self.limits.recovery_timeout_s

    @property
    def end_is_known(self) -> bool:
        """Whether the run will end even if this server dies now: most workers know that it was asked for."""
        workers = self.members.workers()
        return 2 * sum(m.knows_end for m in workers) > len(workers)
