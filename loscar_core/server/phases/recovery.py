"""Obtains the global model for a server that has none (rule R5 in proto/SPEC.md).

A new run takes its initial model from a worker or a file. An existing run is recovered from a worker's replica (its
replica), which `choose_recovery_source` selects, or from the server's checkpoint.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from loscar_core.errors import ConfigError, LoscarError, MalformedMessageError, RejectedError, RoundMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import (
    Contribution,
    Hello,
    LeaveReason,
    SnapshotChunk,
    SnapshotHeader,
    SnapshotKind,
    WorkerMessage,
)
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.worker_identity import worker_id_of
from loscar_core.selection.selectors import rounds_to_cover_model
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import Member
from loscar_core.server.phases.base import PhaseHandler, ServerPhase, ServerState
from loscar_core.server.phases.training import Training
from loscar_core.server.recovery.source_selection import (
    RecoverySource,
    ReplicaReport,
    StateId,
    choose_recovery_source,
    deprioritize_discarded_runs,
    majority_snapshot_metadata,
)
from loscar_core.server.recovery.unconfirmed_run import UnconfirmedRun
from loscar_core.server.replication.snapshot_receiver import IncomingWorkerSnapshot

MAX_LISTED_WORKERS = 8


class Recovery(PhaseHandler):
    """Handles the server's events until it has obtained the global model from a worker, a file or its checkpoint.

    Args:
        is_recovering: Whether the run already exists. Otherwise it starts on this server.
        checkpoint: This server's saved state, if any. It is used unless the workers hold a later state.
        abandoned: The states of runs that this server started and then abandoned.
    """

    def __init__(
        self,
        server: ServerState,
        *,
        is_recovering: bool = False,
        checkpoint: SavedState | None = None,
        abandoned: frozenset[StateId] = frozenset(),
    ) -> None:
        super().__init__(server)
        self.is_recovering = is_recovering
        self._checkpoint = checkpoint
        self._abandoned = abandoned
        self._choice: RecoverySource | None = None
        self._considered: frozenset[StateId] = frozenset()  # The states that workers held at the latest choice.
        self._reports: dict[int, ReplicaReport] = {}
        self._all_reports: dict[bytes, ReplicaReport] = {}  # The latest report of each worker, even if it has left.
        self._since_s = server.now  # Start of the wait for a majority.
        self._transfer: IncomingWorkerSnapshot | None = None
        self._interrupted: IncomingWorkerSnapshot | None = None  # The last upload, if its stream has ended.
        self._donor_failed = False

    def on_enter(self) -> None:
        for member in self.members.by_peer.values():
            member.become_joining()
            self._record_report(member)

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is ServerPhase.FINISHED:
            self.server.dismiss(member, LeaveReason.FINISHED, "the run was ended before it began")
        elif self.is_recovering:
            if len(self.members) == 1 and self._checkpoint is not None:
                self._since_s = self.now
            self._record_report(member)

    def _record_report(self, member: Member) -> None:
        """Record which state of the global model a joining worker says that it holds, if any."""
        if member.hello.has_model_state:
            report = ReplicaReport.from_hello(member.peer, member.hello)
            worker_id = worker_id_of(member.incarnation)
            self._all_reports.pop(worker_id, None)
            self._reports[member.peer] = self._all_reports[worker_id] = report
            if len(self._all_reports) > self.limits.max_workers:
                del self._all_reports[next(iter(self._all_reports))]

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        if self._reports.pop(member.peer, None) is not None and not self._holders():
            self._since_s = self.now  # Give the last holder of a replica time to reconnect.
        if self._transfer is not None and self._transfer.peer == member.peer:
            self._interrupted = self._transfer if self._transfer.filled and not permanently else None
            self._transfer = None
            self._donor_failed = True
            self.server.enter_phase(ServerPhase.RECOVERING if self.is_recovering else ServerPhase.WAITING)
        if self.server.phase is ServerPhase.WAITING and not self.members.by_peer:
            self.server.layout = None  # No remaining worker has this model.

    def _holders(self) -> list[ReplicaReport]:
        """Return the reports of the connected workers whose replica includes a committed round."""
        return [report for report in self._reports.values() if report.position.round > 0]

    @property
    def num_workers_awaited_at_start(self) -> int:
        num_workers, min_workers = len(self.members), self.limits.min_workers or 0
        return max(0, min_workers - num_workers) if self.server.phase is ServerPhase.WAITING else 0

    def num_workers_awaited_by(self, member: Member) -> int:
        return (
            self.num_workers_awaited_at_start
            if self.server.phase is ServerPhase.WAITING
            else super().num_workers_awaited_by(member)
        )

    def advance(self) -> Training | None:
        match self.server.phase:
            case ServerPhase.WAITING | ServerPhase.RECOVERING if self.now < self._donor_return_deadline_s:
                return self._resume_upload()
            case ServerPhase.WAITING:
                self._request_initial_model()
            case ServerPhase.RECOVERING:
                return self._recover()
            case ServerPhase.TRANSFERRING:
                return self._finish_transfer()
        return None

    @property
    def _donor_return_deadline_s(self) -> float:
        """Server time until which only the donor of an interrupted upload is asked.

        Otherwise two workers with different models, which both keep reconnecting, would take turns and never finish.
        """
        return -math.inf if self._interrupted is None else self._interrupted.advanced_s + self.limits.worker_timeout_s

    def _resume_upload(self) -> Training | None:
        """Continue the interrupted upload if its donor is back, or choose again if the donor has another model now."""
        upload = self._interrupted
        assert upload is not None
        donor = next((member for member in self.members.workers() if member.incarnation == upload.incarnation), None)
        if donor is None:
            return None
        if not upload.is_held_by(donor.hello):
            self._interrupted = None
            return self.advance()
        self._request_snapshot(donor, upload.kind)
        return None

    def _request_initial_model(self) -> None:
        """Request the initial model from a worker once enough workers have joined."""
        if not (self.members.by_peer and self.server.has_enough_workers()):
            return
        workers = self.members.workers()
        # Prefer a worker that was sent the run's initial model before. If a worker has failed to deliver, prefer
        # the others, since it may have come back.
        donor = min(
            workers,
            key=lambda member: (member.peer if self._donor_failed else 0, -member.hello.position.term, member.slot),
        )
        if not self._donor_failed:  # Among workers with equal weights, the nearest is probably fastest.
            same_weights = [member for member in workers if member.hello.vector_checksum == donor.hello.vector_checksum]
            donor = min(same_weights, key=lambda m: (m.hello.is_bandwidth_limited, m.stats.speed.rtt_s or math.inf))
        self._request_snapshot(donor, SnapshotKind.INITIAL_MODEL)

    @property
    def _majority_deadline_s(self) -> float:
        """Server time until which recovery waits for a majority of the workers to report the same model state."""
        return self._since_s + self.limits.recovery_timeout_s

    def _recover(self) -> Training | None:
        """Request the best replica from its worker, resume from the checkpoint, or keep waiting.

        Returns:
            The handler of the training phase if the run resumes from the checkpoint, and otherwise None.
        """
        timed_out = self.now >= self._majority_deadline_s
        saved = self._checkpoint
        self._considered = frozenset((report.position, report.digest) for report in self._reports.values())
        choice = self._choice = choose_recovery_source(
            deprioritize_discarded_runs(list(self._reports.values()), self._abandoned),
            timed_out=timed_out or self._were_missing_workers_restarted(),
        )
        num_workers = len(self.members)
        min_workers = self.limits.min_workers
        joins_ended = self.now >= self.members.join_wait_start_s + self.limits.start_delay_s
        if choice is not None and len(self._holders()) == 1 and min_workers != 1 and not joins_ended:
            return None  # More workers may be about to reconnect.
        if choice is None and saved is None:
            if timed_out:
                self._restart_as_new_run()
            return None
        if choice is not None and (saved is None or not saved.replica.descends_from(choice.position, choice.digest)):
            majority = "" if choice.has_majority else ", which is not a majority"
            text = f"recovering round {choice.position.round}, confirmed by {choice.confirmations} workers{majority}"
            self.server.log(text)
            self._request_snapshot(self.members.by_peer[choice.peer], SnapshotKind.REPLICA)
            return None
        # If no worker reports a replica, use the checkpoint once all workers have joined.
        all_joined = not self._holders() and (num_workers >= min_workers if min_workers is not None else joins_ended)
        if saved is None or (choice is None and not (num_workers and (all_joined or timed_out))):
            return None
        self.server.log(f"resuming from the checkpoint at round {saved.replica.position.round}")
        self._report_unused_initial_model()
        return self._run_from(saved)

    def _were_missing_workers_restarted(self) -> bool:
        """Return whether new processes have taken the names of all workers whose reports are missing."""
        names = set(self.server.accountant.saved_names.values())
        num_restarted = sum(m.name in names and m.peer not in self._reports for m in self.members.workers())
        num_missing = max((report.members for report in self._holders()), default=0) - len(self._reports)
        return 0 < num_missing <= num_restarted

    def _run_from(self, saved: SavedState) -> Training:
        return Training(
            self.server,
            saved.replica,
            self._make_unconfirmed_run(),
            config=saved.config,
            elapsed_s=saved.elapsed_s,
            residual=saved.residual,
            residual_lost_round=saved.residual_lost_round,
        )

    def _report_unused_initial_model(self) -> None:
        if self.limits.initial_model is not None:
            self.server.log("--init-from has no effect, since the run has begun already")

    def _restart_as_new_run(self) -> None:
        """Return to waiting for a new run, because no worker with a replica has reconnected."""
        self.is_recovering = False
        self._reports.clear()
        self._interrupted = None
        self.server.enter_phase(ServerPhase.WAITING)

    def _make_unconfirmed_run(self) -> UnconfirmedRun:
        """Return the conditions under which a late worker's conflicting model may replace the one being adopted."""
        if not self.is_recovering:
            return UnconfirmedRun(self.limits, self.now, started_here=True)
        is_confirmed = self._choice is not None and self._choice.has_majority and self._choice.confirmations > 1
        return UnconfirmedRun(
            self.limits, self.now, confirmed=is_confirmed, considered=self._considered, abandoned=self._abandoned
        )

    def _request_snapshot(self, donor: Member, kind: SnapshotKind) -> None:
        """Ask `donor` for its model, or for the rest of it if the interrupted upload was of the same model."""
        transfer = self._interrupted
        self._interrupted = None
        if transfer is None or not transfer.is_held_by(donor.hello):
            transfer = IncomingWorkerSnapshot(donor.hello, self.limits.sizes, kind)
        if self.server.phase is not ServerPhase.TRANSFERRING:
            self.server.enter_phase(ServerPhase.TRANSFERRING)
        self._transfer = transfer
        self.server.send(donor, transfer.request_from(donor.peer, donor.incarnation, self.now))

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        transfer = self._transfer
        if isinstance(message, Contribution) and self.server.terms.highest_seen == 0:
            raise RoundMismatchError(f"contribution to round {message.round} before the run has begun")
        if transfer is None or transfer.peer != member.peer:
            return False  # The message belongs to an abandoned run or transfer.
        try:
            self._add_to_transfer(transfer, member, message)
        except LoscarError:
            transfer.discard_values()  # The donor is at fault, so the server does not wait for its return.
            raise
        if transfer.mixes_models:
            self.server.log(f"the resumed upload has the wrong checksum; worker {member.name} sends its model again")
            self._request_snapshot(member, transfer.kind)
            return False
        return transfer.is_complete

    def _add_to_transfer(self, transfer: IncomingWorkerSnapshot, member: Member, message: WorkerMessage) -> None:
        match message:
            case SnapshotHeader():
                if not self.is_recovering or transfer.header is not None:
                    raise MalformedMessageError("received a snapshot that this server has not requested")
                transfer.header = self._validated_header(member, message)  # Validate before the values arrive.
            case SnapshotChunk():
                if transfer.add(message, self.now) and transfer.header is not None:
                    transfer.header = self._validated_header(member, transfer.header)

    def _validated_header(self, member: Member, header: SnapshotHeader) -> SnapshotHeader:
        """Validate the header of the global model that a worker sends, and return it with the majority's metadata.

        Raises:
            MalformedMessageError: If the header does not match the state that the worker reported when it joined.
            RejectedError: If this server cannot resume from the model. The worker may retry, since the other workers
                may hold the same state.
        """
        report, layout = self._reports.get(member.peer), self.server.layout
        if report is None or layout is None:
            raise MalformedMessageError("received a snapshot that this server has not requested")
        if (header.position, header.digest) != (report.position, report.digest):
            raise MalformedMessageError(
                f"the snapshot at {header.position} does not match the reported replica at {report.position}"
            )
        header = majority_snapshot_metadata(header, list(self._all_reports.values()), self.server.config)
        term_starts = header.term_history.term_starts
        if not term_starts or term_starts[-1][0] != header.position.term or term_starts[-1][1] > header.position.round:
            raise RejectedError(f"the snapshot at {header.position} has an inconsistent term history: {term_starts}")
        try:
            config = header.config.with_server_overrides(self.server.config)
        except ConfigError as error:
            raise RejectedError(f"this server cannot continue the run: {error}") from None
        return replace(
            header,
            config=config,
            recent_rounds=tuple(
                entry for entry in header.recent_rounds if _is_valid_plan(entry.plan, layout.num_parameters)
            ),
        )

    def _finish_transfer(self) -> Training | None:
        """Return the handler that trains from the model that a worker has sent, or None while it is still arriving."""
        if self._transfer is None or not self._transfer.is_complete:
            return None
        replica, header = self._transfer.to_replica(), self._transfer.header
        if header is None:
            donor = self.members.by_peer[self._transfer.peer]
            return Training(self.server, self._initial_state(replica, donor), self._make_unconfirmed_run())
        self._report_unused_initial_model()
        return Training(self.server, replica, self._make_unconfirmed_run(), header.config, header.elapsed_s)

    def _initial_state(self, donated: GlobalModelReplica, donor: Member) -> GlobalModelReplica:
        """Return the run's initial state, and log its source and the workers whose weights it replaces."""
        replica, source, file = donated, f"worker {donor.name}", self.limits.initial_model
        if file is not None:
            # The donor's model supplies the buffers that files do not contain.
            file.load(donor.hello.layout, donated.vector, donated.buffers)
            replica, source = GlobalModelReplica.initial(donated.vector, donated.buffers), file.name
        others = [member.name for member in self.members.workers() if member.hello.vector_checksum != replica.digest]
        listed = ", ".join(others[:MAX_LISTED_WORKERS]) + (", …" if len(others) > MAX_LISTED_WORKERS else "")
        replaced = f"; it replaces the different weights of {listed}" if others else ""
        self.server.log(f"the initial model comes from {source}{replaced}")
        return replica

    def tick(self) -> None:
        self._replace_slow_donor()

    def _replace_slow_donor(self) -> None:
        """Disconnect the worker that was asked for the model if it is overdue, so that another one is asked."""
        if self._transfer is not None and self.now >= self._transfer.deadline(self.limits.worker_timeout_s):
            donor = self.members.by_peer[self._transfer.peer]
            self._transfer.mark_overdue()
            self.server.dismiss(donor, LeaveReason.LEASE_EXPIRED, "the worker did not send the requested model in time")

    def deadlines(self) -> Iterator[float | None]:
        if self._transfer is not None:
            yield self._transfer.deadline(self.limits.worker_timeout_s)
        yield from self.server.future_deadlines(self._donor_return_deadline_s)
        if self.is_recovering:
            yield from self.server.future_deadlines(
                self.members.join_wait_start_s + self.limits.start_delay_s, self._majority_deadline_s
            )
        elif self.server.phase is ServerPhase.WAITING and self.members.by_peer:
            yield from self.server.future_deadlines(self.server.join_deadline())

    def finish(self, reason: str) -> None:
        """End the run. The checkpoint's model becomes the final model; without a checkpoint there is none."""
        if self._checkpoint is not None:
            training = self._run_from(self._checkpoint)
            self.server.handler = training
            training.finish(reason)
            return
        self.server.enter_phase(ServerPhase.FINISHED)
        self.is_recovering = False
        self._transfer = self._interrupted = None
        self.server.emit(fx.RunFinished(reason))
        for member in list(self.members.by_peer.values()):
            self.server.dismiss(member, LeaveReason.FINISHED, reason)


def _is_valid_plan(plan: RoundPlan, num_parameters: int) -> bool:
    """Return whether a plan is valid for a model of this size, so that workers can be sent the round."""
    if plan.kind is RoundKind.END or not 0 < plan.count <= num_parameters:
        return False
    return plan.kind.is_regular or rounds_to_cover_model(num_parameters, plan.count) <= MAX_FINAL_ROUNDS
