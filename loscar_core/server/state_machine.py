"""The server side of the protocol, as a state machine that turns events into effects (I/O actions).

The machine has no sockets and no clock, and is not thread-safe. The transport calls `on_message`, `on_disconnect`,
`on_transfer`, `on_outbox_empty` and `tick` with the current time, and carries out the returned effects in order.

The machine itself admits and removes members, and replies to heartbeats. It passes all other events to the handler of
the current phase: `Recovery` obtains the global model, and `Training` runs the rounds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from loscar_core.errors import (
    LoscarError,
    MalformedMessageError,
    SlowLinkError,
    SupersededError,
)
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.messages import (
    Contribution,
    GradientBlock,
    Heartbeat,
    Hello,
    Leave,
    LeaveReason,
    Ready,
    ResyncRequest,
    SnapshotChunk,
    SnapshotHeader,
    StopRun,
    WorkerMessage,
)
from loscar_core.server import effects as fx
from loscar_core.server.accounting import Accountant
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.checkpoint_model import CheckpointModel
from loscar_core.server.config import ServerLimits
from loscar_core.server.coordination import link_verdict
from loscar_core.server.coordination.heartbeats import reply_to_heartbeat
from loscar_core.server.coordination.join_decision import (
    Accept,
    Recover,
    Refuse,
    Wait,
    check_compatibility,
    decide_join,
    without_straggler_replica,
)
from loscar_core.server.coordination.loop_reports import plan_if_due
from loscar_core.server.coordination.worker_warnings import warn_about_buffers
from loscar_core.server.membership.member import CallerIdentity, Member, OneTimeWarning
from loscar_core.server.phases.base import PhaseHandler
from loscar_core.server.phases.recovery import Recovery
from loscar_core.server.run_end_state import RunEndState
from loscar_core.server.state import TURNED_AWAY, ServerPhase, ServerState
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.split_work.split_run import SplitRun


class ServerStateMachine(ServerState):
    """The state machine of one run on one server process.

    Args:
        config: The run's configuration. The configuration of a recovered run replaces it.
        run_id: The run's ID, 16 bytes.
        now: Monotonic server time in seconds.
        checkpoint: A saved state to resume from, unless the workers hold a later one. Its configuration replaces
            `config`, except for the limits on the run's length.
        adopts_run: Whether `run_id` is arbitrary, so that the unnamed run of a returning worker may replace it.

    Raises:
        ConfigError: If `config` conflicts with the configuration in `checkpoint`.
    """

    def __init__(
        self,
        config: RunConfig,
        limits: ServerLimits,
        run_id: bytes,
        now: float,
        checkpoint: SavedState | None = None,
        *,
        adopts_run: bool = False,
    ) -> None:
        super().__init__(config, limits, run_id, now)
        self.adopts_run = adopts_run
        self.handler = Recovery(self)
        if checkpoint is not None:
            self._resume(checkpoint)

    def _resume(self, saved: SavedState) -> None:
        """Enter recovery with a checkpoint as the fallback, or finish at once if the saved run had finished."""
        self.config.check_can_resume(saved.config)
        self.run_id = saved.run_id
        if saved.layout.is_partial:  # The first worker's model completes it, as in a run that starts from a file.
            source = CheckpointModel("the checkpoint", saved, replaces_run=False)
            self.limits = replace(self.limits, initial_model=source)
        else:
            self.layout = saved.layout
        self.checkpoint_step = saved.replica.steps
        self.highest_seen_term = saved.term
        self.term = saved.term + 1
        self.split_run = SplitRun(MicroBatchScheduler(self.limits.heartbeat_s, saved.micro_batches, saved.account.loop))
        self.accountant = Accountant(saved.account, splits_work=saved.config.split_work)
        self.enter_phase(ServerPhase.RECOVERING)
        self.handler = Recovery(self, is_recovering=True, checkpoint=saved)
        saved_config = self.with_named_main_worker(saved.config)
        self.config = replace(self.config, main_worker=saved_config.main_worker)
        self.ending = RunEndState.from_checkpoint(saved)
        if saved.finish_reason:
            self.config = saved_config
            self.handler.finish(saved.finish_reason)
        else:  # The checkpoint does not record what was trained after it.
            self.split_run.scheduler.ledger.is_estimate = True

    @property
    def all_workers_synced(self) -> bool:
        """Whether every worker has reported that it has merged the last committed round into its model."""
        return all(map(self._is_synced, self.members.workers()))

    def _is_synced(self, member: Member) -> bool:
        if (aggregator := self.handler.aggregator) is None:
            return True
        last_round = aggregator.aggregator_for(member).replica.position.round
        return member.replication.snapshot_acked and member.stats.merged_round >= last_round

    @property
    def is_model_torn(self) -> bool:
        """Whether the parts of the global model are from such different steps that it must not be a checkpoint."""
        return self.handler.aggregator is not None and self.handler.aggregator.is_torn

    @property
    def residual(self) -> Floats | None:
        """The server's error-feedback residual (float32, one value per parameter), or None if it keeps none."""
        return None if self.handler.aggregator is None else self.handler.aggregator.store.residual

    @property
    def current_round(self) -> RoundAccumulator | None:
        return None if self.handler.aggregator is None else self.handler.aggregator.open_round

    @property
    def end_reasons(self) -> tuple[str, str]:
        """Why the run has finished, and why it was asked to stop if it has not finished yet. Either may be empty."""
        if self.phase is ServerPhase.FINISHED:
            return self.ending.stop_reason or "", ""
        return "", "" if self.ending.stop_request is None else self.ending.stop_request.reason

    def iter_saved_state(
        self, vector_out: Floats | None = None, residual_out: Floats | None = None
    ) -> Iterator[SavedState | None]:
        """Copy the run's state block by block, so that rounds can continue between the blocks.

        Args:
            vector_out: Float32 array that receives the parameters. It is allocated if None.
            residual_out: Float32 array that receives the error-feedback residual. It is allocated if None.

        Yields:
            None after each block, and finally the state as of the latest commit. No state is yielded if the server
            has no model or discards it during the copy.
        """
        aggregator, layout = self.handler.aggregator, self.layout
        if aggregator is None:
            return
        assert layout is not None
        replica, residual = yield from aggregator.store.copy_incrementally(vector_out, residual_out)
        if self.handler.aggregator is aggregator:
            finish_reason, pending_stop_reason = self.end_reasons
            scheduler = self.split_run.scheduler
            reference = scheduler.reference
            if self.phase is ServerPhase.FINISHED:
                ledger = scheduler.ledger.save_finished(scheduler.end.tick)
            else:
                ledger = scheduler.ledger.save_at(replica.steps * TICKS_PER_STEP, is_alone=len(scheduler.workers) == 1)
            yield SavedState(
                run_id=self.run_id,
                term=self.term,
                config=self.config,
                layout=layout,
                replica=replica,
                residual=residual if aggregator.needs_to_save_residual else None,
                elapsed_s=max(0.0, self.handler.elapsed_s(self.now)),
                finish_reason=finish_reason,
                pending_stop_reason=pending_stop_reason,
                lost_progress=dict(self.ending.lost_progress),
                dropped_steps=dict(self.ending.dropped_steps),
                micro_batches=ledger,
                account=replace(
                    self.accountant.export_state(), loop=reference.describe_script() if reference else None
                ),
            )

    def on_message(
        self, peer: int, message: WorkerMessage, now: float, caller: CallerIdentity = CallerIdentity()
    ) -> list[fx.ServerEffect]:
        """Handle a message from the stream `peer`. An invalid message closes that stream.

        Args:
            caller: The stream's origin and permissions. It is used only with a hello.
        """
        self.now = now
        member = self.members.by_peer.get(peer)
        try:
            if isinstance(message, Hello):
                if member is not None:
                    raise MalformedMessageError("received a second hello on the same stream")
                self._on_hello(peer, message, caller)
            elif member is None:
                raise MalformedMessageError("the first message of a stream must be a hello")
            else:
                self.members.renew_lease(member, now)
                self._dispatch(member, message)
        except LoscarError as error:
            self.reject_peer(peer, error)
            self._advance()
        return self._flush()

    def reject(self, peer: int, error: LoscarError, now: float) -> list[fx.ServerEffect]:
        """Close a stream with an error that the transport has found, such as a message that cannot be decoded."""
        self.now = now
        self.reject_peer(peer, error)
        self._advance()
        return self._flush()

    def on_disconnect(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """Remove the member of a stream that has ended unexpectedly."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.remove(member, LeaveReason.STREAM_CLOSED, "the connection broke")
            self._advance()
        return self._flush()

    def on_transfer(self, peer: int, now: float) -> None:
        """Record that a long transfer from or to the stream `peer` has advanced, which shows that the worker lives."""
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.members.renew_lease(member, now)
            member.stats.last_transfer_s = now

    def on_link_measured(
        self, incarnation: bytes, speed: LinkSpeed, now: float
    ) -> tuple[link_verdict.Verdict, list[fx.ServerEffect]]:
        """Decide whether a worker may join. Raises SlowLinkError if the run has ended without it."""
        self.now = now
        verdict = link_verdict.judge(self, incarnation, speed)
        self._advance()
        return verdict, self._flush()

    def on_outbox_empty(self, peer: int, now: float) -> list[fx.ServerEffect]:
        """Queue more data for the stream `peer`, whose send queue has become empty."""
        self.now = now
        member = self.members.by_peer.get(peer)
        if member is not None:
            self.handler.on_outbox_empty(member)
        return self._flush()

    def tick(self, now: float) -> list[fx.ServerEffect]:
        """Act on expired leases and deadlines."""
        self.now = now
        self.members.renew_leases_while_loading_model(now)
        for member in self.members.expired(now):
            self.dismiss(member, LeaveReason.LEASE_EXPIRED, f"no message for {self.limits.worker_timeout_s:g} s")
        self.handler.tick()
        plan_if_due(self)
        self._advance()
        if self.split_run.scheduler.end.tick:
            self._stop_if_trained()
        return self._flush()

    def next_wakeup(self) -> float | None:
        """Return the server time at which `tick` is due next, or None if no deadline is pending."""
        times = [self.members.next_lease_expiry(), self.plan_due_s, *self.handler.deadlines()]
        if self.ending.stop_reason is not None and self.phase is not ServerPhase.FINISHED and not self.members.by_peer:
            times += self.future_deadlines(self._no_members_deadline())
        return min((time_s for time_s in times if time_s is not None and time_s < math.inf), default=None)

    def request_stop(self, reason: str, now: float) -> list[fx.ServerEffect]:
        """End the run after the open round, with the final round that the configuration asks for."""
        self.now = now
        self._stop(reason)
        return self._flush()

    def end_late_deliveries(self, finished_s: float, now: float) -> list[fx.ServerEffect]:
        """Disconnect the workers that take too long to receive the model of a run that has finished at `finished_s`."""
        self.now = now
        for member in list(self.members.workers()):
            due_s = max(finished_s, member.stats.joined_s) + self.handler.delivery_timeout_s(member)
            if now >= due_s and not self._is_synced(member):
                text = f"the run has ended, and its server does not wait until worker {member.name} has the final model"
                self.reject_peer(member.peer, SlowLinkError(text))
        return self._flush()

    def shut_down(self, now: float) -> list[fx.ServerEffect]:
        """Dismiss all members before the process exits, so that they look for the next server at once."""
        self.now = now
        detail = "the server is shutting down"
        self.ending.shutdown_reason = detail
        for member in list(self.members.by_peer.values()):
            self.dismiss(member, LeaveReason.SERVER_STOPPED, detail)
        return self._flush()

    def _advance(self) -> None:
        """Let the current phase take all possible actions, and repeat that as long as the phase changes."""
        previous_phase = None
        while self.ending.shutdown_reason is None:
            if self._can_finish_without_round():
                self.handler.finish(self.ending.stop_reason or "")
                return
            if self.phase is previous_phase:
                return
            previous_phase = self.phase
            next_handler = self.handler.advance()
            if next_handler is not None:
                self._switch_handler(next_handler)

    def _switch_handler(self, handler: PhaseHandler) -> None:
        self.handler = handler
        handler.on_enter()

    def _flush(self) -> list[fx.ServerEffect]:
        effects, self.effects = self.effects, []
        return effects

    def _dispatch(self, member: Member, message: WorkerMessage) -> None:
        match message:
            case Heartbeat():
                reply_to_heartbeat(self, member, message)
                if self.split_run.scheduler.end.tick:
                    self._advance()  # The report may have changed whom the end of the run waits for.
                if message.report.done or self.split_run.scheduler.end.tick:
                    self._stop_if_trained()
            case StopRun():
                self._on_stop_request(member, message)
            case Leave():
                self.dismiss(member, message.reason, message.detail)
                self._advance()
            case Contribution() | Ready() | ResyncRequest() | SnapshotHeader() | SnapshotChunk() | GradientBlock():
                if self.handler.on_message(member, message):
                    self._advance()
            case _:
                raise MalformedMessageError(f"a worker does not send {type(message).__name__}")

    def _stop_if_trained(self) -> None:
        if (reason := self.handler.find_reason_to_end()) is not None:
            self._stop(reason)

    def _on_stop_request(self, member: Member, request: StopRun) -> None:
        """Stop the run if the member may ask for that, or if it only reports an end that was decided otherwise."""
        max_steps = self.config.max_steps
        has_reached_limit = max_steps is not None and member.stats.report.run_steps >= max_steps
        was_accepted_elsewhere = request.relayed and (self.term > 1 or self.config.shard.index > 0)

        if member.caller.may_stop or self.ending.stop_reason is not None or has_reached_limit or was_accepted_elsewhere:
            member.stop_acked = True
            if self.ending.stop_reason is None and member.caller.address:
                self.log(f"worker {member.name} ({member.caller}) asked to stop the run")
            self._stop(request.reason)
        elif member.should_warn_once(OneTimeWarning.STOP_DENIED):
            text = f"worker {member.name} ({member.caller}) asked to stop the run, but its join URL does not allow that"
            self.warn_while(lambda: self.takes_part(member) and self.ending.stop_reason is None, text, member)

    def _on_hello(self, peer: int, hello: Hello, caller: CallerIdentity) -> None:
        check_compatibility(self, hello)
        # Only the user's own choice of a slot is binding. A returning worker, or a worker of a further shard, merely
        # repeats the slot that a server has given it.
        is_first_join = hello.term == 0 and self.config.shard.index == 0
        hello = self.members.admit(hello, self.now, insists_on_slot=is_first_join)

        match decide_join(self, hello):
            case Refuse(error, is_shown):
                if is_shown:
                    self._show_until_return(hello.name, str(error))
                raise error
            case Wait(hello):
                raise link_verdict.ask_for_measurement(self, hello)
            case Accept() as decision:
                self._add_member(peer, decision, caller)

    def _add_member(self, peer: int, decision: Accept, caller: CallerIdentity) -> None:
        # Adapt the run to what the worker brings.
        self.adopts_run &= decision.run_id == self.run_id
        self.run_id = decision.run_id
        hello = without_straggler_replica(self, decision.hello)
        self._supersede(hello)
        if isinstance(decision, Recover):
            self.log("the workers hold this run's model; recovering it")
            self.enter_phase(ServerPhase.RECOVERING)
            self._switch_handler(Recovery(self, is_recovering=True))
        self._complete_config(decision.hello)

        self.highest_seen_term = max(self.highest_seen_term, hello.term, hello.position.term)

        member = self.members.add(peer, hello, self.now, caller)
        self.effects.append(fx.MemberJoined(member.name, member.slot, caller))
        self.send_welcome(member)
        self.accountant.end_condition((TURNED_AWAY, member.name))
        warn_about_buffers(self, member)
        self.handler.on_member_joined(member, decision.hello)
        self._advance()

    def _complete_config(self, hello: Hello) -> None:
        """Take the model's layout and the main worker from the first worker that joins."""
        if self.layout is None:
            self.layout = hello.layout
            # With --steps, the run's length depends on the splitting, so the worker refuses to train instead.
            if hello.trains_all_batches and self.config.split_work and self.config.steps is None:
                self.config = replace(self.config, split_work=False)
                self.warn(
                    f"the script of worker {hello.name} calls loscar.join itself, so this run does not split its work. "
                    "Machines that started before now share a seed, and draw the same batches unless the script seeds "
                    "its sampling with session.seed. To avoid that, start the run with --no-split-work"
                )

        if self.config.split_work and not self.config.main_worker:
            # A worker that returns to a restarted server knows the run's main worker.
            known = hello.config.main_worker if hello.config else ""
            self.config = replace(self.config, main_worker=known or hello.name)

    def _supersede(self, hello: Hello) -> None:
        """Remove the member that has the joining worker's name, since the newer stream replaces it."""
        previous = self.members.names.by_name.get(hello.name)
        if previous is None:
            return
        if previous.incarnation == hello.incarnation:
            self.dismiss(previous, LeaveReason.STREAM_CLOSED, "joined again on another connection")
            return
        text = f"a newer worker named {hello.name!r} has taken over"
        self.remove(previous, LeaveReason.SUPERSEDED, text)
        self.effects.append(fx.CloseStream(previous.peer, error=SupersededError(text)))

    def _stop(self, reason: str) -> None:
        if self.ending.stop_reason is None:
            self.log(f"ending the run: {reason}")
        if self.ending.stop_request is None:
            self.effects.append(fx.SendToPeers(tuple(self.members.by_peer), self.ending.accept_stop_request(reason)))
        self._advance()

    def _can_finish_without_round(self) -> bool:
        """Return whether a stopping run can finish without a round, because it never started or has no workers.

        If connected workers hold a replica, the run is first recovered and then ends normally.
        """
        if self.ending.stop_reason is None or self.phase in (ServerPhase.RUNNING, ServerPhase.FINISHED):
            return False
        if self.members.by_peer:
            return not self.handler.is_recovering and not self.has_committed_model
        return self.now >= self._no_members_deadline()

    def _no_members_deadline(self) -> float:
        """Return until when a server without members waits for workers, which may hold the global model."""
        return self.members.departures.last_s + self.limits.recovery_timeout_s

    @property
    def is_stop_request_replicated(self) -> bool:
        """Whether a majority of the members knows of the stop request, so that it survives a crash of this server."""
        workers = self.members.workers()
        return 2 * sum(member.stop_acked for member in workers) > len(workers)
