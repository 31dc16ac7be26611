"""The server's phases, and the state that it has in all of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import TYPE_CHECKING

from loscar_core.backports import StrEnum
from loscar_core.errors import ConfigError, DivergedError, JoinUrlRevokedError, LoscarError, RoundMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    Goodbye,
    Hello,
    LeaveReason,
    LogMessage,
    ServerMessage,
    Welcome,
)
from loscar_core.protocol.model_layout import Layout
from loscar_core.server import effects as fx
from loscar_core.server.accounting import Accountant
from loscar_core.server.aggregation.divergence_guard import Verdict
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.member_table import MemberTable
from loscar_core.server.membership.participation import LinkRecord
from loscar_core.server.run_end_state import RunEndState
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.split_work.split_run import SplitRun

if TYPE_CHECKING:
    from loscar_core.server.phases.base import PhaseHandler

TURNED_AWAY = "turned away"
"""With a worker's name, the topic of the warning that says why the server has stopped or refused that worker."""


class ServerPhase(StrEnum):
    """A phase of the server. `PHASE_TRANSITIONS` says when one phase follows another."""

    WAITING = "waiting"
    RECOVERING = "recovering"
    TRANSFERRING = "transferring"
    SYNCING = "syncing"
    RUNNING = "running"
    FINISHED = "finished"


PHASE_TRANSITIONS: dict[ServerPhase, dict[ServerPhase, str]] = {
    ServerPhase.WAITING: {
        ServerPhase.TRANSFERRING: "enough workers have joined, and one is asked for the initial model",
        ServerPhase.RECOVERING: "the server has a checkpoint, or a worker joins with a replica of the run",
        ServerPhase.FINISHED: "the run is stopped before it starts",
    },
    ServerPhase.RECOVERING: {
        ServerPhase.TRANSFERRING: "a worker is asked for its replica",
        ServerPhase.SYNCING: "the run resumes from the server's checkpoint",
        ServerPhase.WAITING: "no worker with a replica has returned",
        ServerPhase.FINISHED: "the run is stopped while no worker is connected",
    },
    ServerPhase.TRANSFERRING: {
        ServerPhase.SYNCING: "the snapshot has arrived, and the members are caught up to it",
        ServerPhase.WAITING: "the donor of the initial model has left",
        ServerPhase.RECOVERING: "the donor of the replica has left, or a worker joins with a replica of the run",
        ServerPhase.FINISHED: "the run is stopped before it starts, or while no worker is connected",
    },
    ServerPhase.SYNCING: {
        ServerPhase.RUNNING: "enough members are ready",
        ServerPhase.RECOVERING: "a worker joins with a replica of a run that this server was about to start",
        ServerPhase.FINISHED: "the run is stopped before it starts, or while no worker is connected",
    },
    ServerPhase.RUNNING: {
        ServerPhase.FINISHED: "the last round is committed, or no worker is left for it",
    },
    ServerPhase.FINISHED: {},
}
"""The allowed successors of each phase, with the condition for each transition."""


def other_start_error(hello: Hello) -> RoundMismatchError:
    """Return the error for a worker whose replica belongs to an earlier run with this run's name."""
    return RoundMismatchError(
        f"worker {hello.name} holds round {hello.position.round} of a run with this name, but that run was "
        "started again: to recover it, stop the other workers and restart this server without its checkpoints"
    )


class ServerState:
    """The state that the server has in every phase, and the operations that phase handlers may perform on it.

    Attributes:
        adopts_run: Whether `run_id` is arbitrary, so that the unnamed run of a returning worker may replace it.
        term: This server's term. It exceeds all terms that the server has seen by the time it has the global model.
        highest_seen_term: The latest term that a worker or the checkpoint has reported.
        layout: The names and shapes of the model's tensors; None until a worker joins.
        ending: The reasons for the end of the run and of this process.
        split_run: The scheduler, which is empty unless the run splits work.
        links: The records of the workers' links, by incarnation, with the most recently used last.
        reported_steps: The run's largest step count in the members' local models, which are ahead of the global model.
        checkpoint_step: The run's step count in the newest checkpoint, or 0.
        accountant: Keeps the workers' shares, the losses and the warnings for the run's status.
        now: Server time of the current event, in seconds.
        effects: The effects that the current event has produced so far.
    """

    handler: PhaseHandler

    def __init__(self, config: RunConfig, limits: ServerLimits, run_id: bytes, now: float) -> None:
        self.limits = limits
        self.config = self.with_named_main_worker(config)
        self.run_id = run_id
        self.adopts_run = False
        self._server_id = config.start_id  # The configuration of a recovered run has the number of its first server.
        self.phase = ServerPhase.WAITING
        self.layout: Layout | None = None
        self.ending = RunEndState()
        self.reported_steps = 0
        self.checkpoint_step = 0
        self.accountant = Accountant()
        self.members = MemberTable(limits, now)
        self.term = 1
        self.highest_seen_term = 0
        self.split_run = SplitRun(MicroBatchScheduler(limits.heartbeat_s))
        self.links: dict[bytes, LinkRecord] = {}
        self.now = now
        self.effects: list[fx.ServerEffect] = []
        self._final_incarnations: set[bytes] = set()

    def with_named_main_worker(self, config: RunConfig) -> RunConfig:
        """Return `config` with the main worker that the options name. A host may be renamed before a run resumes."""
        return replace(config, main_worker=self.limits.main_worker or config.main_worker)

    def enter_phase(self, phase: ServerPhase) -> None:
        """Switch to `phase`, which must be an allowed successor of the current phase."""
        assert phase in PHASE_TRANSITIONS[self.phase], f"from {self.phase} to {phase}"
        self.phase = phase
        if phase is ServerPhase.FINISHED:
            self._final_incarnations = set(self.members.names.by_incarnation)

    @property
    def replica(self) -> GlobalModelReplica | None:
        """The server's replica, or None if it has none yet."""
        return None if self.handler.aggregator is None else self.handler.aggregator.replica

    @property
    def run_steps(self) -> int:
        """The run's step count, including the steps that the members have not sent yet."""
        if self.config.split_work:
            return (self.split_run.scheduler.end.tick or self.split_run.scheduler.ledger.end) // TICKS_PER_STEP
        return max(self.reported_steps, 0 if self.replica is None else self.replica.steps)

    @property
    def total_steps(self) -> int | None:
        """The step count at which the run is expected to end, or None if it is unknown."""
        if not self.config.split_work:
            return self.config.max_steps
        totals = self.split_run.scheduler.total_steps, self.accountant.account.total_steps, self.config.steps
        return next((total for total in totals if total and total >= self.run_steps), None)

    def progress(self, now: float) -> float | None:
        """Return the completed fraction of the run, by the nearest limit; None before the start or without a limit."""
        elapsed_s = self.handler.elapsed_s(now)
        if elapsed_s < 0:
            return None
        assert self.replica is not None
        rounds = self.replica.position.round
        if not self.config.split_work:
            return self.config.progress(rounds, elapsed_s, self.run_steps)
        by_limits = self.config.progress(rounds, elapsed_s, 0)  # The script's steps override --steps.
        if (total_steps := self.total_steps) is None:
            return by_limits or None
        return max(by_limits or 0.0, min(1.0, self.split_run.scheduler.ledger.end / (total_steps * TICKS_PER_STEP)))

    @property
    def plan_due_s(self) -> float:
        """Server time at which the next window of micro-batches is planned, or infinity."""
        return math.inf if self.phase is ServerPhase.FINISHED else max(self.now, self.split_run.scheduler.plan_due_s)

    @property
    def awaits_last_steps(self) -> bool:
        """Whether a script is still training or sending its last steps, because it is ending or the run pauses."""
        scheduler, aggregator = self.split_run.scheduler, self.handler.aggregator
        for member in self.members.workers():
            worker = scheduler.workers.get(member.incarnation)
            if worker is None or aggregator is None:
                continue
            if worker.report.is_interrupted or worker.report.is_leaving:
                return True
            is_stopping = scheduler.pause.tick > 0 and scheduler.is_responsive(worker, self.now)
            if is_stopping and (worker.held or not aggregator.has_sent_all_steps(member)):
                return True
        return False

    @property
    def run_name(self) -> str:
        """The run's name, or its ID in hexadecimal if it has no name."""
        return self.config.name or self.run_id.hex()

    @property
    def has_opened_round(self) -> bool:
        """Whether this server has the global model, and is past the start of the run."""
        return self.replica is not None and self.phase in (ServerPhase.RUNNING, ServerPhase.FINISHED)

    @property
    def has_committed_model(self) -> bool:
        """Whether the server's global model includes a committed round, or the run has finished."""
        return self.phase is ServerPhase.FINISHED or (self.replica is not None and self.replica.position.round > 0)

    @property
    def num_workers_awaited_at_start(self) -> int:
        """Number of workers that still have to join or receive the model before the run starts."""
        if self.phase is ServerPhase.SYNCING:
            return sum(not member.is_ready for member in self.members.workers())
        if self.phase is not ServerPhase.WAITING:
            return 0
        return max(0, (self.limits.min_workers or 0) - self.num_arrived_workers)

    @property
    def num_arrived_workers(self) -> int:
        """Number of workers that count for `--min-workers`. A slow link can be judged only after the start."""
        return len(self.members) + sum(map(self.is_waiting_to_join, self.links.values()))

    def is_waiting_to_join(self, link: LinkRecord) -> bool:
        """Return whether a worker has measured its link, and keeps asking whether it may join."""
        has_asked = link.asked_s is not None and self.now < link.asked_s + self.limits.worker_timeout_s
        return has_asked and not link.is_admitted

    def emit(self, *effects: fx.ServerEffect) -> None:
        self.effects += effects

    def broadcast(self, message: ServerMessage) -> None:
        """Send a message to all members that follow the synchronous rounds."""
        self.effects.append(fx.SendToPeers(self.members.streaming_peers(), message))

    def log(self, text: str) -> None:
        self.effects.append(fx.LogLine(text))

    def warn(self, text: str, *members: Member | None) -> None:
        """Warn of a fact about the run's result: in the log, in those of `members`, and for good in the status."""
        self.accountant.add_warning(text)
        self._log_warning(text, members)

    def warn_while(
        self, applies: Callable[[], bool], text: str, *members: Member | None, topic: Hashable = None
    ) -> None:
        """Warn of a condition that can end. Unlike `warn`, this leaves no trace in checkpoints.

        Args:
            applies: Returns whether the status shows the warning. For a worker's condition, it includes `takes_part`.
            members: Workers that also log the warning.
            topic: Identifies the condition if its text varies, so that the new text replaces the previous one.
        """
        self.accountant.add_condition(applies, text, topic)
        self._log_warning(text, members)

    def takes_part(self, member: Member) -> bool:
        """Return whether a member's process is connected, on any stream, or has stayed until the run finished."""
        is_connected = member.incarnation in self.members.names.by_incarnation
        return is_connected or member.incarnation in self._final_incarnations

    def _show_until_return(self, name: str, text: str) -> None:
        """Show in the status why a worker was turned away, until a worker of that name joins."""
        self.accountant.add_condition(lambda: True, text, topic=(TURNED_AWAY, name))

    def _log_warning(self, text: str, members: tuple[Member | None, ...]) -> None:
        self.effects.append(fx.LogLine(text, is_warning=True))
        self.effects += [fx.SendToPeers((member.peer,), LogMessage(text)) for member in members if member is not None]

    def send(self, member: Member, message: ServerMessage) -> None:
        self.effects.append(fx.SendToPeers((member.peer,), message))

    def send_welcome(self, member: Member) -> None:
        hello = member.hello
        expects_recovery = self.handler.is_recovering or hello.term > self.term or hello.position.term > 0
        self.send(
            member,
            Welcome(
                run_id=self.run_id,
                term=self.term,
                slot=member.slot,
                config=self.config,
                heartbeat_s=self.limits.heartbeat_s,
                lease_s=self.limits.worker_timeout_s,
                elapsed_s=self.handler.elapsed_s(self.now),
                pending_workers=self.num_workers_awaited_at_start,
                recovering=self.replica is None and expects_recovery,
                steps=self.run_steps,
                stop_denied=not member.caller.may_stop,
                server_id=self._server_id,
            ),
        )
        if self.ending.stop_request is not None:
            self.send(member, self.ending.stop_request)

    def check_same_start(self, hello: Hello) -> None:
        """Raise RoundMismatchError if a catch-up would replace a worker's replica by an unrelated model."""
        if hello.is_from_another_start(self.config):
            error = other_start_error(hello)
            self._show_until_return(hello.name, str(error))
            raise error

    def reject_peer(self, peer: int, error: LoscarError) -> None:
        """Close a stream with an error, and remove its member if it has one."""
        self.effects += [fx.StreamRejected(peer, error), fx.CloseStream(peer, error=error)]
        member = self.members.by_peer.get(peer)
        if member is not None:
            # The worker exits after these errors, so the final round must not wait for its return.
            exits = isinstance(error, ConfigError | DivergedError | JoinUrlRevokedError)
            if exits:
                self._show_until_return(member.name, f"worker {member.name} was stopped: {error}")
            self.remove(member, LeaveReason.REJECTED, str(error), exits=exits)

    def dismiss(self, member: Member, reason: LeaveReason, detail: str) -> None:
        """Remove a member and close its stream with a goodbye message."""
        self.remove(member, reason, detail)
        self.effects.append(fx.CloseStream(member.peer, goodbye=Goodbye(reason, detail)))

    def remove(self, member: Member, reason: LeaveReason, detail: str, *, exits: bool = False) -> None:
        """Remove a member without closing its stream. If `exits` is true, the worker is not expected to return."""
        self.effects.append(self.members.remove(member, reason, detail, self.now))
        permanently = exits or reason not in RECONNECT_REASONS | {LeaveReason.SUPERSEDED, LeaveReason.REJECTED}
        may_return = not permanently and reason is not LeaveReason.SUPERSEDED
        num_unsent, sent_steps = self.count_unsent_micro_batches(member), self._count_sent_script_steps(member)
        self.split_run.scheduler.on_leave(member.incarnation, self.now, num_unsent, sent_steps, may_return=may_return)
        self.accountant.progress_rate.restart()
        self.accountant.batch_rates.pop(member.name, None)
        if member.stats.report.run_steps >= self.reported_steps:
            self.reported_steps = 0  # Its unsent steps may never arrive.
        self.handler.on_member_left(member, permanently=permanently)

    def is_quarantined(self, member: Member) -> bool:
        aggregator = self.handler.aggregator
        return aggregator is not None and aggregator.weighting.guard.is_quarantined(member.name)

    def count_unsent_micro_batches(self, member: Member) -> int:
        """Estimate how many of a worker's micro-batches count as trained, although no round has collected them."""
        aggregator, worker = self.handler.aggregator, self.split_run.scheduler.workers.get(member.incarnation)
        if aggregator is None or worker is None or aggregator.ended or self.is_quarantined(member):
            return 0
        record = aggregator.weighting.work.records.get(member.name)
        if record is None or record.incarnation != member.incarnation or record.last_sent is None:
            return worker.num_trained
        if aggregator.weighting.guard.verdict(member.name) is Verdict.DEFER:
            return round(member.stats.count_micro_batches(record.deferred_steps))
        sent_steps, update_steps = record.last_sent
        # The coordinates that its latest contributions did not cover also lack earlier steps.
        uncovered = max(0.0, 1 - max(record.sweeps_since_step, 1 / aggregator.planner.tuner.sweep_length))
        steps = max(0, member.stats.report.steps - sent_steps) + int(update_steps * uncovered**2 / 2)
        return round(member.stats.count_micro_batches(steps))

    def _count_sent_script_steps(self, member: Member) -> int:
        """Return the number of the script's first steps from which the rounds have all of a worker's training."""
        aggregator = self.handler.aggregator
        if aggregator is None or self.is_quarantined(member):
            return 0
        record = aggregator.weighting.work.records.get(member.name)
        is_deferred = aggregator.weighting.guard.verdict(member.name) is Verdict.DEFER
        if record is None or record.incarnation != member.incarnation or not record.positions or is_deferred:
            return 0
        return record.positions[-1][1]

    def future_deadlines(self, *times: float) -> list[float]:
        """Return the given times that are finite and have not passed yet."""
        return [time for time in times if self.now < time < math.inf]

    def has_enough_workers(self) -> bool:
        """Return whether `--min-workers` workers have joined, or the wait for more workers has ended."""
        min_workers = self.limits.min_workers
        return (min_workers is not None and self.num_arrived_workers >= min_workers) or self.now >= self.join_deadline()

    def join_deadline(self) -> float:
        """Return the server time at which the start of the run stops waiting for more workers.

        If a worker knows an earlier term, other workers may hold the model, so they get the recovery timeout to join.
        With `--min-workers`, round 1 waits indefinitely until that many workers have joined. Workers that leave
        afterwards delay it only for a limited time, however often they reconnect.
        """
        may_recover = self.phase is ServerPhase.WAITING and self.highest_seen_term > 0
        grace_s = max(self.limits.start_delay_s, self.limits.recovery_timeout_s if may_recover else 0.0)
        after_join_s = self.members.join_wait_start_s + grace_s
        first_loss_s = self.members.first_loss_s
        latest_s = math.inf if first_loss_s is None else first_loss_s + max(grace_s, self.limits.round_timeout_s)
        return latest_s if self.limits.min_workers is not None else min(after_join_s, latest_s)
