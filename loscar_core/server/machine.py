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

from loscar_core.data.dispatcher import DataDispatcher
from loscar_core.errors import (
    LoscarError,
    MalformedMessageError,
    ModelMismatchError,
    RejectedError,
    RoundMismatchError,
    RunMismatchError,
    SupersededError,
    VersionMismatchError,
)
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import require_same_layout, require_same_metadata
from loscar_core.protocol.messages import (
    Contribution,
    Heartbeat,
    HeartbeatReply,
    Hello,
    Leave,
    LogMessage,
    Ready,
    Reason,
    ResyncRequest,
    SnapshotChunk,
    SnapshotHeader,
    StopRun,
    WorkerMessage,
)
from loscar_core.protocol.replica import Floats
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Caller, Member
from loscar_core.server.membership.quorum import Quorum
from loscar_core.server.membership.terms import TermTracker
from loscar_core.server.phases.handler import Phase, PhaseHandler, ServerState
from loscar_core.server.phases.recovery import Recovery
from loscar_core.server.rounds.sync_aggregator import SyncAggregator

MIN_STEP_RAMP_S = 32.0
"""With --max-steps, in how much time one worker's reports can take the run from its beginning to its end."""


class ServerMachine(ServerState):
    """One run on one server process.

    Args:
        config: the run's configuration; that of a recovered state replaces it.
        limits: this server's limits.
        run_id: 16 bytes.
        now: server clock in seconds, monotonic.
        checkpoint: a state of this run to go on from, unless a majority of workers holds a later one. Its configuration
            replaces `config`, except for the run's end.

    Attributes:
        shutdown_reason: why this process does not answer workers any more, or None.

    Raises:
        ConfigError: this server's limits do not allow the run.
    """

    def __init__(
        self, config: RunConfig, limits: ServerLimits, run_id: bytes, now: float, checkpoint: SavedState | None = None
    ) -> None:
        super().__init__(config, limits, run_id, now)
        self.shutdown_reason: str | None = None
        self._steps_s = -math.inf  # server clock when `steps` last changed
        self.handler = Recovery(self)
        if checkpoint is not None:
            self._resume(checkpoint)

    def _resume(self, saved: SavedState) -> None:
        """Go on from a checkpoint, unless workers hold a later state."""
        self.run_id, self.layout = saved.run_id, saved.layout
        self.terms = TermTracker(self.limits, saved.term)
        self.quorum = Quorum(self.limits, self.terms)
        self.data_dispatcher = DataDispatcher(self.limits.worker_timeout_s, saved.data)
        self.enter_phase(Phase.RECOVERING)
        self.handler = Recovery(self, is_recovering=True, checkpoint=saved)
        self.config = replace(self.config, generation=saved.config.generation)
        if saved.finish_reason:
            self.config, self.stop_reason, self.lost_progress = (
                saved.config,
                saved.finish_reason,
                dict(saved.lost_progress),
            )
            self.handler.finish(saved.finish_reason)
        elif saved.pending_stop_reason:
            self.stop_reason, self.stop_request = (
                saved.pending_stop_reason,
                StopRun(saved.pending_stop_reason, relayed=True),
            )

    # --- the present state ----------------------------------------------------------------------------------

    @property
    def run_name(self) -> str:
        """The run's name, or the beginning of its id."""
        return self.config.name or self.run_id.hex()

    @property
    def term(self) -> int:
        """This server's term."""
        return self.terms.current

    @property
    def aggregator(self) -> SyncAggregator | None:
        """The consensus and its rounds; None while the server has no state."""
        return self.handler.aggregator

    @property
    def all_workers_synced(self) -> bool:
        """Whether all workers have the last state of the rounds that they follow, as far as they have said."""
        if self.aggregator is None:
            return True
        workers = ((m, self.aggregator.aggregator_for(m).replica.position.round) for m in self.members.workers())
        return all(m.snapshot_acked and m.merged_round >= round_ for m, round_ in workers)

    @property
    def running_position(self) -> Position | None:
        """This server's term and the last committed round, once it has opened a round; None before."""
        on = self.phase in (Phase.RUNNING, Phase.FINISHED) and self.replica is not None
        return Position(self.term, self.replica.position.round) if on and self.replica is not None else None

    @property
    def residual(self) -> Floats | None:
        """The sum of the answers' quantisation errors, d float32; None with float32 answers."""
        return None if self.aggregator is None else self.aggregator.residual

    @property
    def open_round(self) -> RoundAccumulator | None:
        """The open round, or None."""
        return None if self.aggregator is None else self.aggregator.open_round

    def elapsed_s(self, now: float) -> float:
        """Run time: seconds since round 1 was opened, over all server processes; -1 before."""
        return self.handler.elapsed_s(now)

    def iter_saved_state(
        self, vector_out: Floats | None = None, residual_out: Floats | None = None
    ) -> Iterator[SavedState | None]:
        """Copy the run's state as of one commit, in pieces, between which the run can go on.

        Args:
            vector_out, residual_out: for the copies of the parameters and of the remainder, d float32 each; by default new memory.

        Yields:
            None after each piece, and the state at the end; only None if there is no state, or it was given up
            meanwhile.
        """
        rounds, layout = self.aggregator, self.layout
        if rounds is None or layout is None:
            return
        state, remainder = yield from rounds.copy_incrementally(vector_out, residual_out)
        if self.aggregator is rounds:
            is_over = self.phase is Phase.FINISHED
            yield SavedState(
                run_id=self.run_id,
                term=self.term,
                config=self.config,
                layout=layout,
                replica=state,
                residual=remainder,
                elapsed_s=max(0.0, self.elapsed_s(self.now)),
                finish_reason=(self.stop_reason or "") if is_over else "",
                residual_lost_round=rounds.residual_lost_round,
                data=self.data_dispatcher.export_state(),
                pending_stop_reason="" if is_over or self.stop_request is None else self.stop_request.reason,
                lost_progress=dict(self.lost_progress),
            )

    # --- events ---------------------------------------------------------------------------------------------

    def on_message(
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
                    raise MalformedMessageError("a second hello on one stream")
                self._hello(peer, message, caller)
            elif member is None:
                raise MalformedMessageError("the first message of a stream must be a hello")
            else:
                self.members.renew_lease(member, now)
                self._message(member, message)
        except LoscarError as error:
            self.reject_peer(peer, error)
            self._go_on()
        return self._flush()

    def reject(self, peer: int, error: LoscarError, now: float) -> list[fx.ServerEffect]:
        """End a stream that broke a rule; the transport calls it for messages that it cannot decode."""
        self.now = now
        self.reject_peer(peer, error)
        self._go_on()
        return self._flush()

    def on_disconnect(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """A stream has ended without a message."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.remove(member, Reason.STREAM_CLOSED, "the connection broke")
            self._go_on()
        return self._flush()

    def on_drained(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """A stream's queue is empty: it can take more."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.handler.on_drained(member)
        return self._flush()

    def tick(self, now: float) -> list[fx.ServerEffect]:
        """Time has passed: leases, deadlines, start and recovery waits."""
        self.now = now
        for member in self.members.check_leases(now):
            self.dismiss(member, Reason.LEASE_EXPIRED, f"nothing heard for {self.limits.worker_timeout_s:g} s")
        self.handler.tick()
        self._go_on()
        return self._flush()

    def set_chunk_sizes(self, sizes: Mapping[int, int]) -> None:
        """Adapt the size of answers' messages: they are made once for all members, so the slowest link decides. A
        member aside gets its own.

        Args:
            sizes: by stream, the largest message in bytes that suits its link.
        """
        usual = self.limits.sizes.message_bytes
        for peer, member in self.members.by_peer.items():
            member.chunk_bytes = sizes.get(peer, usual)
        common = (self.members.by_peer[peer].chunk_bytes for peer in self.members.streaming_peers())
        self.chunk_bytes = min(common, default=usual)

    def next_wakeup(self) -> float | None:
        """When `tick` is due next, on the server clock; None when nothing is pending."""
        times = [self.members.next_lease_expiry(), *self.handler.deadlines()]
        if self.stop_reason is not None and self.phase is not Phase.FINISHED and not self.members.by_peer:
            times += self.future_deadlines(self._deserted_until())
        return min((t for t in times if t is not None), default=None)

    def request_stop(self, reason: str, now: float) -> list[fx.ServerEffect]:
        """End the run after the open round, with the final round that the configuration asks for."""
        self.now = now
        self._stop(reason)
        return self._flush()

    def shut_down(self, now: float) -> list[fx.ServerEffect]:
        """The process is ending: tell all members, so that they look for the next server at once."""
        self.now = now
        self.shutdown_reason = "the server is shutting down"
        for member in list(self.members.by_peer.values()):
            self.dismiss(member, Reason.SERVER_STOPPED, self.shutdown_reason)
        return self._flush()

    def _go_on(self) -> None:
        """Check whether the phase can end now, and go on until no further phase can."""
        left = None
        while self.shutdown_reason is None:
            if self._ends_at_once():
                self.handler.finish(self.stop_reason or "")
                return
            if self.phase is left:
                return
            left = self.phase
            following = self.handler.advance()
            if following is not None:
                self._become(following)

    def _become(self, stage: PhaseHandler) -> None:
        self.handler = stage
        stage.on_enter()

    def _flush(self) -> list[fx.ServerEffect]:
        out, self.effects = self.effects, []
        return out

    # --- messages of members --------------------------------------------------------------------------------

    def _message(self, member: Member, message: WorkerMessage) -> None:
        match message:
            case Heartbeat():
                member.merged_round, member.report = message.round, message.report
                member.speed.on_report(message.report, self.now)
                if self.aggregator is not None:
                    self.aggregator.weighting.work.on_heartbeat(member.name, message.report.steps, message.report.loss)
                    followed = self.aggregator.aggregator_for(member).replica
                    member.staleness = max(0, followed.position.round - message.round)
                self._hear_steps(member.speed.steps)
                round_ = self.replica.position.round if member.straggler_aggregator and self.replica else 0
                data = tuple(self.data_dispatcher.on_report(member.worker_id, told, self.now) for told in message.data)
                awaited = self.handler.num_pending_for(member)
                self.send(member, HeartbeatReply(message.timestamp_ns, awaited, self.steps, round_, data))
                if message.report.done and self.handler.all_workers_done():
                    self._stop("all workers have finished training")
            case StopRun():
                self._on_stop_request(member, message)
            case Leave():
                self.dismiss(member, message.reason, message.detail)
                self._go_on()
            case Contribution() | Ready() | ResyncRequest() | SnapshotHeader() | SnapshotChunk():
                self._check_term_of(message)
                if self.handler.on_message(member, message):
                    self._go_on()
            case _:
                raise MalformedMessageError(f"a worker does not send {type(message).__name__}")

    def _on_stop_request(self, member: Member, request: StopRun) -> None:
        """Stop the run if the member may ask for that, or if it only reports an end that was decided otherwise."""
        max_steps = self.config.max_steps
        has_reached_limit = max_steps is not None and member.report.steps >= max_steps
        if member.caller.may_stop or self.stop_reason is not None or has_reached_limit:
            member.stop_acked = True
            if self.stop_reason is None and member.caller.address:
                self.log(f"worker {member.name} ({member.caller}) asked to stop the run")
            self._stop(request.reason)
        elif request.relayed and (self.term > 1 or self.config.shard.index > 0):
            # Another server may have accepted the request. One worker's word does not suffice for that.
            member.stop_acked = True
            workers = self.members.workers()
            if 2 * sum(worker.stop_acked for worker in workers) >= len(workers):
                self._stop(request.reason)
        elif not member.reported_stop_denied:
            member.reported_stop_denied = True
            text = f"worker {member.name} ({member.caller}) asked to stop the run, but its ticket does not allow that"
            self.warn(text)
            self.send(member, LogMessage(text))

    def _check_term_of(self, message: WorkerMessage) -> None:
        """Refuse what cannot belong to any state of this server."""
        match message:
            case Ready(position=position) if position.term == 0:
                raise MalformedMessageError("ready without a position: give that of the last catch-up or commit")
            case Contribution(term=0):
                raise MalformedMessageError("a contribution without a term: give that of the last welcome")
            case Contribution(term=term) if term > max(self.term, self.terms.highest_seen):
                raise RoundMismatchError(f"contribution to term {term}; this server is in {self.term}")

    def _hear_steps(self, steps: int) -> None:
        """A worker has taken so many steps. Everybody's learning rate may follow the fastest one, whose word cannot be
        checked: so it does not follow at once."""
        if self.config.max_steps is not None:
            since_s = min(self.now - self._steps_s, self.limits.heartbeat_s)
            steps = min(steps, self.steps + math.ceil(self.config.max_steps * since_s / MIN_STEP_RAMP_S))
        if steps > self.steps:
            self.steps, self._steps_s = steps, self.now

    # --- joining --------------------------------------------------------------------------------------------

    def _hello(self, peer: int, hello: Hello, caller: Caller) -> None:
        self._check_run(hello)
        hello = self.members.admit(hello, self.now)
        if (hello.run_id and hello.run_id != self.run_id) or hello.predates(self.config):
            hello = hello.as_new_worker()
        claim = hello
        if self.handler.has_straggler_state(hello):
            hello = hello.without_state()
        gives_way = self._gives_way(hello)
        if self.phase is Phase.WAITING:
            self.quorum.check_start(hello, is_first=not self.members.by_peer)
        self._supersede(hello)
        if gives_way:
            self._recover()
            for member in list(self.members.by_peer.values()):  # they come back with their claims
                self.dismiss(member, Reason.STEPPED_DOWN, "another state of this run has turned up")
        if self.layout is None:
            self.layout = hello.layout
        if self.terms.on_hello(hello) and self.phase is Phase.SYNCING and self.aggregator is not None:
            self.terms.start_term(self.aggregator.replica)
            for member in self.members.by_peer.values():
                self.send_welcome(member)
        member = self.members.add(peer, hello, self.now, caller)
        member.is_contributing = (
            self.replica is not None and self.replica.inclusion.entry_for(member.incarnation).round > 0
        )
        self.quorum.has_other_servers |= hello.other_servers
        self.track_lost_workers()
        self.effects.append(fx.MemberJoined(member.name, member.slot, caller))
        recovers = hello.position.round > 0 and not self.has_committed_state and not self.handler.is_recovering
        if recovers:
            self._recover()
        self.send_welcome(member)
        if not recovers:
            self.handler.on_member_joined(member, claim)
        self._go_on()

    def _check_run(self, hello: Hello) -> None:
        """Refuse workers of another run, or with another model."""
        if hello.protocol_version != PROTOCOL_VERSION:
            theirs = hello.protocol_version
            raise VersionMismatchError(f"the worker speaks protocol {theirs}, this server {PROTOCOL_VERSION}")
        if hello.run_id and hello.run_id != self.run_id and not hello.any_run:
            raise RunMismatchError(f"this server holds run {self.run_name}, not the worker's")
        if hello.shard != self.config.shard:
            shard = self.config.shard
            raise RunMismatchError(
                f"this server is shard {shard} of the run; the worker takes it for shard {hello.shard}"
            )
        if self.layout is None:
            size = hello.layout.num_parameters + hello.layout.buffer_size
            if size > self.limits.max_parameters:
                raise RejectedError(f"{size} coordinates; this server takes at most {self.limits.max_parameters}")
            self.config.requested_count(hello.layout.num_parameters)
            if self.limits.initial_model is not None:
                self.limits.initial_model.check(hello.layout)
            return
        try:
            require_same_layout(self.layout, hello.layout)
            if hello.layout.metadata != self.layout.metadata:  # Other members may know keys that the first did not.
                for member in self.members.workers():
                    if member.name != hello.name:
                        require_same_metadata(member.hello.layout, hello.layout)
        except ModelMismatchError:
            if self.phase is Phase.FINISHED:  # a worker for another run
                raise RunMismatchError(f"run {self.run_id.hex()} is over, and its model was another one") from None
            raise

    def _gives_way(self, hello: Hello) -> bool:
        """Whether the state that a worker holds replaces the one here. Step down if workers have met a later term,
        which makes this server the stale one (R4)."""
        if self.shutdown_reason is not None:
            raise RoundMismatchError(self.shutdown_reason)
        self.terms.check(hello)
        if self.handler.should_yield_to(hello):
            return True
        if self.has_committed_state:
            alone = not self.members.by_peer
            deserted, elsewhere = alone and self.phase is not Phase.FINISHED, self.quorum.has_other_servers
            text = self.terms.stale_reason(hello, self.replica, no_workers=deserted, has_other_servers=elsewhere)
            if text is not None:
                if alone and self.terms.is_confirmed(hello, self.replica, self.now, has_other_servers=elsewhere):
                    self.shutdown_reason = text
                    self.effects.append(fx.SteppedDown(text))
                raise RoundMismatchError(text)
        return False

    def _supersede(self, hello: Hello) -> None:
        """If a member has this name already, the newer connection or process replaces it (R10)."""
        present = self.members.find_by_name(hello.name)
        if present is None:
            return
        if present.incarnation == hello.incarnation:
            self.dismiss(present, Reason.STREAM_CLOSED, "joined again on another connection")
            return
        text = f"a newer worker named {hello.name!r} has taken over"
        self.remove(present, Reason.SUPERSEDED, text)
        self.effects.append(fx.Close(present.peer, error=SupersededError(text)))

    def _recover(self) -> None:
        """Workers hold a state of this run: give up the one that was begun here, and recover theirs (R5)."""
        self.log("workers hold a state of this run: recovering it")
        abandoned = self.handler.abandon()
        self.enter_phase(Phase.RECOVERING)
        self.quorum = Quorum(self.limits, self.terms, has_other_servers=self.quorum.has_other_servers)
        self._become(Recovery(self, is_recovering=True, abandoned=abandoned))

    # --- ends -----------------------------------------------------------------------------------------------

    def _stop(self, why: str) -> None:
        if self.stop_reason is None:
            self.stop_reason = why
            self.log(f"ending the run: {why}")
        if self.stop_request is None:
            self.stop_request = StopRun(why, relayed=True)
            self.effects.append(fx.Send(tuple(self.members.by_peer), self.stop_request))
        self._go_on()

    def _ends_at_once(self) -> bool:
        """Whether a run that is to end needs no further round: it has not begun, or no worker comes any more.

        If workers hold a state, the run is recovered from those that are here, and then ends normally.
        """
        if self.stop_reason is None or self.phase in (Phase.RUNNING, Phase.FINISHED):
            return False
        if self.members.by_peer:
            return not self.handler.is_recovering and not self.has_committed_state
        return self.now >= self._deserted_until()

    def _deserted_until(self) -> float:
        """Until when workers may still come, if none is here: they may hold a run that an earlier server had."""
        return self.members.last_departure_s + self.limits.recovery_timeout_s

    @property
    def stop_is_replicated(self) -> bool:
        """Whether the run will end even if this server dies now: most workers know that it was asked for."""
        workers = self.members.workers()
        return 2 * sum(m.stop_acked for m in workers) > len(workers)
