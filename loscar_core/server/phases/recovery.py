"""Obtains the global model for a server that has none (rule R5 in proto/SPEC.md).

A new run takes its initial model from a worker or a file. An existing run continues from the latest state that a
worker or the server's checkpoint holds. Workers are trusted, so the values and all metadata come from one of them.

The server waits for a known worker, and then `--start-delay` for the others. A worker that returns later loses the
rounds that only it has held.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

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
from loscar_core.selection.selectors import rounds_to_cover_model
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import Member
from loscar_core.server.phases.base import PhaseHandler
from loscar_core.server.phases.training import Training
from loscar_core.server.replication.snapshot_receiver import IncomingWorkerSnapshot
from loscar_core.server.state import ServerPhase, ServerState

MAX_LISTED_WORKERS = 8


class Recovery(PhaseHandler):
    """Handles the server's events until it has obtained the global model from a worker, a file or its checkpoint.

    Args:
        is_recovering: Whether the run already exists. Otherwise it starts on this server.
        checkpoint: This server's saved state, if any. It is used unless the workers hold a later state.
    """

    def __init__(
        self,
        server: ServerState,
        *,
        is_recovering: bool = False,
        checkpoint: SavedState | None = None,
    ) -> None:
        super().__init__(server)
        self.is_recovering = is_recovering
        self._checkpoint = checkpoint
        self._timeout_s = server.now + server.limits.recovery_timeout_s  # End of the wait for a known worker.
        self._choice_s = server.now + server.limits.start_delay_s  # Earliest time at which the state is chosen.
        self._has_seen_replica = False
        self._transfer: IncomingWorkerSnapshot | None = None
        self._interrupted: IncomingWorkerSnapshot | None = None  # The last upload, if its stream has ended.
        self._donor_failed = False

    def on_enter(self) -> None:
        for member in self.members.by_peer.values():
            member.become_joining()

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is ServerPhase.FINISHED:
            self.server.dismiss(member, LeaveReason.FINISHED, "the run was ended before it began")
        elif not self._has_seen_replica and member in self._holders():
            self._has_seen_replica = True
            self._choice_s = self.now + self.limits.start_delay_s

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        if member.hello.has_model_state and not self._holders():
            self._timeout_s = self.now + self.limits.recovery_timeout_s  # The last holder of a replica may reconnect.
        if self._transfer is not None and self._transfer.peer == member.peer:
            self._interrupted = self._transfer if self._transfer.filled and not permanently else None
            self._transfer = None
            self._donor_failed = True
            self.server.enter_phase(ServerPhase.RECOVERING if self.is_recovering else ServerPhase.WAITING)
        if self.server.phase is ServerPhase.WAITING and not self.members.by_peer:
            self.server.layout = None  # No remaining worker has this model.

    def _holders(self) -> list[Member]:
        """Return the workers whose replica has a committed round, and is from the checkpoint's run if there is one."""
        holders = [member for member in self.members.workers() if member.hello.position.round > 0]
        if self._checkpoint is None:
            return holders
        return [member for member in holders if not member.hello.is_from_another_start(self._checkpoint.config)]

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
        donor = self.members.names.by_incarnation.get(upload.incarnation)
        if donor is None:
            return None
        if not upload.is_held_by(donor.hello):
            self._interrupted = None
            return self.advance()
        self._request_snapshot(donor, upload.kind)
        return None

    def _request_initial_model(self) -> None:
        if not (self.members.by_peer and self.server.has_enough_workers()):
            return
        workers = self.members.workers()
        if self._donor_failed:  # That worker may have come back on a later stream, so the others are asked first.
            donor = min(workers, key=lambda member: member.peer)
        else:
            # Prefer a worker that was sent the run's initial model before. Among workers with equal weights, the
            # nearest is probably fastest.
            first = min(workers, key=lambda member: (-member.hello.position.term, member.slot))
            same_weights = [member for member in workers if member.hello.vector_checksum == first.hello.vector_checksum]
            donor = min(same_weights, key=lambda m: (m.hello.is_bandwidth_limited, m.stats.speed.rtt_s or math.inf))
        self._request_snapshot(donor, SnapshotKind.INITIAL_MODEL)

    def _recover(self) -> Training | None:
        """Request the latest replica from its worker, resume from the checkpoint, or keep waiting.

        Returns:
            The handler of the training phase if the run resumes from the checkpoint, and otherwise None.
        """
        saved, holders = self._checkpoint, self._holders()
        if self.now < self._choice_s or not (holders or self._has_known_worker() or self.now >= self._timeout_s):
            return None

        # The checkpoint is preferred if it is as new, because it needs no upload.
        donor = self._choose_donor(holders)
        if donor is not None and (saved is None or donor.hello.position > saved.replica.position):
            self.server.log(f"recovering round {donor.hello.position.round} from worker {donor.name}")
            self._request_snapshot(donor, SnapshotKind.REPLICA)
        elif saved is None:  # No worker with a replica has returned, so the run starts again.
            self.is_recovering = False
            self._interrupted = None
            self.server.enter_phase(ServerPhase.WAITING)
        elif saved.layout.is_partial:
            self._request_initial_model()
        elif self.members.by_peer:
            self.server.log(f"resuming from the checkpoint at round {saved.replica.position.round}")
            return self._run_from(saved)
        return None

    def _has_known_worker(self) -> bool:
        """Return whether a worker of the checkpoint has returned, which shows that the others can reach the server."""
        names = self.server.accountant.workers.keys()
        return self._checkpoint is not None and not (names and names.isdisjoint(self.members.names.by_name))

    def _choose_donor(self, holders: list[Member]) -> Member | None:
        # A replica that was damaged in a worker's memory has a checksum of its own.
        num_copies = Counter(member.hello.vector_checksum for member in holders)

        def preference(member: Member) -> tuple[object, ...]:
            hello = member.hello
            is_fast = not hello.is_bandwidth_limited
            # A donor that has failed and reconnected has a later stream, so the others are asked first.
            return not hello.has_diverged, hello.position, num_copies[hello.vector_checksum], is_fast, -member.peer

        return max(holders, key=preference, default=None)

    def _run_from(self, saved: SavedState) -> Training:
        return Training(self.server, saved.replica, saved.config, saved.elapsed_s, saved.residual)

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
        if isinstance(message, Contribution) and self.server.highest_seen_term == 0:
            raise RoundMismatchError(f"contribution to round {message.round} before the run has begun")
        if transfer is None or transfer.peer != member.peer:
            return False  # The message belongs to an abandoned start or transfer.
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
                self._check_header(member.hello, message)
                transfer.header = message
            case SnapshotChunk():
                transfer.add(message, self.now)

    def _check_header(self, hello: Hello, header: SnapshotHeader) -> None:
        """Check the metadata of the replica that the worker with this `hello` is about to send.

        Raises:
            MalformedMessageError: If the header is invalid, or does not match the hello.
            RejectedError: If this server's options conflict with the run. The worker retries until they are corrected.
        """
        position = header.position
        if (position, header.digest) != (hello.position, hello.digest):
            raise MalformedMessageError(f"the snapshot at {position} is not the reported replica at {hello.position}")
        if not all(_is_valid_plan(entry.plan, hello.layout.num_parameters) for entry in header.recent_rounds):
            raise MalformedMessageError(f"the snapshot at {position} has a round that does not fit the model")
        try:
            self.limits.check_recovered(header.config.with_server_overrides(self.server.config))
        except ConfigError as error:
            raise RejectedError(f"restart the server with the run's options: {error}") from None

    def _finish_transfer(self) -> Training | None:
        """Return the handler that trains from the model that a worker has sent, or None while it is still arriving."""
        assert self._transfer is not None
        if not self._transfer.is_complete:
            return None
        replica, header = self._transfer.to_replica(), self._transfer.header
        donor = self.members.by_peer[self._transfer.peer]
        if header is None:
            donor.on_initial_upload(*self._transfer.measure_request(self.now))
            replica = self._initial_state(replica, donor)
            if (saved := self._checkpoint) is None:
                return Training(self.server, replica)
            replica.position = saved.replica.position
            return Training(self.server, replica, saved.config, saved.elapsed_s, saved.residual)
        if self.limits.initial_model is not None and self._checkpoint is None:
            self.server.log("--init-from has no effect, since the run has begun already")
        return Training(self.server, replica, header.config, header.elapsed_s, is_from_worker=True)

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
        """Disconnect the worker that was asked for the model if it is overdue, so that another one is asked."""
        if self._transfer is not None and self.now >= self._transfer.deadline(self.limits.worker_timeout_s):
            donor = self.members.by_peer[self._transfer.peer]
            self._transfer.advanced_s = -math.inf  # The server does not wait for the return of a slow donor.
            self.server.dismiss(donor, LeaveReason.LEASE_EXPIRED, "the worker did not send the requested model in time")

    def deadlines(self) -> Iterator[float | None]:
        if self._transfer is not None:
            yield self._transfer.deadline(self.limits.worker_timeout_s)
        yield from self.server.future_deadlines(self._donor_return_deadline_s)
        if self.is_recovering:
            yield from self.server.future_deadlines(self._choice_s, self._timeout_s)
        elif self.server.phase is ServerPhase.WAITING and self.members.by_peer:
            yield from self.server.future_deadlines(self.server.join_deadline())

    def finish(self, reason: str) -> None:
        """End the run. The checkpoint's model becomes the final model, if there is one."""
        # A partial model cannot be sent to a worker that has joined with the complete one.
        if self._checkpoint is not None and not (self._checkpoint.layout.is_partial and self.members.by_peer):
            self.server.layout = self._checkpoint.layout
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
