"""Obtains the global model for a server that has none (rule R5 in proto/SPEC.md).

A new run takes its initial model from a worker or a file. An existing run continues from the latest state that a
worker or the server's checkpoint holds. Workers are trusted, so the values and all metadata come from one of them.

The server first waits for a majority of the last round's members. Workers keep a contribution until a majority has
committed its round, so the recovery then undoes only rounds whose contributions they can send again.
"""

from __future__ import annotations

import math
from collections import Counter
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
from loscar_core.protocol.term_history import Position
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
        abandoned: The state that this server has given up for a worker's replica, if any. The run continues from it
            if that replica is lost.
    """

    def __init__(
        self,
        server: ServerState,
        *,
        is_recovering: bool = False,
        checkpoint: SavedState | None = None,
        abandoned: SavedState | None = None,
    ) -> None:
        super().__init__(server)
        self.is_recovering = is_recovering
        self._checkpoint = checkpoint
        self._abandoned = abandoned
        self._is_confirmed = False  # Whether a majority of several workers has agreed on the chosen state.
        self._since_s = server.now  # Start of the wait for a majority.
        self._transfer: IncomingWorkerSnapshot | None = None
        self._interrupted: IncomingWorkerSnapshot | None = None  # The last upload, if its stream has ended.
        self._donor_failed = False
        self._faulty_donors: set[bytes] = set()  # Incarnations whose upload was invalid or overdue.

    def on_enter(self) -> None:
        for member in self.members.by_peer.values():
            member.become_joining()

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is ServerPhase.FINISHED:
            self.server.dismiss(member, LeaveReason.FINISHED, "the run was ended before it began")
        elif len(self.members) == 1 and self._checkpoint is not None:
            self._since_s = self.now

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        if member.hello.has_model_state and not self._holders():
            self._since_s = self.now  # Give the last holder of a replica time to reconnect.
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
        donor = next((member for member in self.members.workers() if member.incarnation == upload.incarnation), None)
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
        """Server time until which recovery waits for a majority of the last round's members."""
        return self._since_s + self.limits.recovery_timeout_s

    def _recover(self) -> Training | None:
        """Request the latest replica from its worker, resume from the checkpoint, or keep waiting.

        Returns:
            The handler of the training phase if the run resumes from the checkpoint, and otherwise None.
        """
        saved, holders, min_workers = self._checkpoint, self._holders(), self.limits.min_workers
        timed_out = self.now >= self._majority_deadline_s
        joins_ended = self.now >= self.members.join_wait_start_s + self.limits.start_delay_s
        self._is_confirmed = False
        if not holders:
            return self._recover_without_replicas(timed_out=timed_out, joins_ended=joins_ended)

        # Wait until the connected workers are enough to rule out a later replica elsewhere.
        donor = self._choose_donor(holders)
        latest = donor.hello
        num_current = self._count_current_workers(latest)
        has_majority = 2 * num_current > latest.members
        if not (has_majority or timed_out or num_current + self._count_restarted_workers() >= latest.members):
            return None
        if len(holders) == 1 and min_workers != 1 and not joins_ended:
            return None  # This worker may have been absent while others joined and trained.

        # Prefer the server's own state if it is as new, because it needs no upload.
        if (own := saved or self._abandoned) is not None and self._is_behind(latest, own):
            return self._resume_from(own)  # A majority for an earlier state does not confirm this one.
        self._is_confirmed = has_majority and num_current > 1
        latest_version = latest.generation, latest.position
        if saved is not None and (saved.config.generation, saved.replica.position) == latest_version:
            return self._resume_from(saved)
        majority = "" if has_majority else ", which is not a majority"
        self.server.log(f"recovering round {latest.position.round}, confirmed by {num_current} workers{majority}")
        self._request_snapshot(donor, SnapshotKind.REPLICA)
        return None

    def _recover_without_replicas(self, *, timed_out: bool, joins_ended: bool) -> Training | None:
        """Use the server's own state or start a new run, once no worker with a replica can be expected anymore."""
        saved, min_workers = self._checkpoint, self.limits.min_workers
        all_joined = joins_ended if min_workers is None else self.server.num_arrived_workers >= min_workers
        fallback = saved or self._abandoned
        if fallback is None and timed_out:
            self._restart_as_new_run()
        elif fallback is not None and self.members.by_peer and (timed_out or (all_joined and saved is not None)):
            return self._resume_from(fallback)
        return None

    def _is_behind(self, hello: Hello, own: SavedState) -> bool:
        """Return whether a worker's replica precedes this server's checkpoint, or the state that it has given up."""
        position = own.replica.position
        has_more_rounds = hello.generation == own.config.generation and hello.position.round > position.round
        if own is self._abandoned and has_more_rounds:
            return False  # The server gave up its later term for a replica with more rounds.
        is_earlier = (hello.generation, hello.position) < (own.config.generation, position)
        return is_earlier and not hello.is_from_another_start(own.config)

    def _rank(self, hello: Hello) -> tuple[bool, int, Position]:
        """Return a key that orders replicas from worst to best. Abandoned and diverged ones are a last resort."""
        return not (self._is_abandoned(hello) or hello.has_diverged), hello.generation, hello.position

    def _choose_donor(self, holders: list[Member]) -> Member:
        # A replica that was damaged in a worker's memory has a checksum of its own.
        num_copies = Counter(member.hello.vector_checksum for member in holders)

        def preference(member: Member) -> tuple[object, ...]:
            hello = member.hello
            is_fast = not hello.is_bandwidth_limited
            # A donor that has failed and reconnected has a later stream, so the others are asked first.
            return self._rank(hello), num_copies[hello.vector_checksum], is_fast, -member.peer

        return max(holders, key=preference)

    def _is_abandoned(self, hello: Hello) -> bool:
        """Return whether a worker's replica is an earlier or the last state of the model that this server gave up."""
        if self._abandoned is None or hello.is_from_another_start(self.server.config):
            return False
        last = self._abandoned.replica.position
        return hello.position.term == last.term and hello.position.round <= last.round

    def _count_current_workers(self, latest: Hello) -> int:
        """Count the workers that may have been members of the last round of the replica that `latest` describes.

        Workers that are more than one round behind took no part in that round, so they do not know what followed it.
        """
        hellos = (member.hello for member in self.members.workers() if member.hello.has_model_state)
        return sum(
            hello.position.round >= latest.position.round - 1
            and not self._is_abandoned(hello)
            and not (latest.config is not None and hello.is_from_another_start(latest.config))
            for hello in hellos
        )

    def _count_restarted_workers(self) -> int:
        """Count the workers that have a name in the checkpoint, but no replica of the previous server to report."""
        names = set(self.server.accountant.saved_names.values())
        hellos = (member.hello for member in self.members.workers() if member.name in names)
        return sum(not hello.has_model_state or self._is_abandoned(hello) for hello in hellos)

    def _resume_from(self, saved: SavedState) -> Training:
        if saved is self._checkpoint:
            self.server.log(f"resuming from the checkpoint at round {saved.replica.position.round}")
        else:
            self.server.log(f"returning to this server's model at round {saved.replica.position.round}")
        return self._run_from(saved)

    def _run_from(self, saved: SavedState) -> Training:
        return Training(
            self.server,
            saved.replica,
            config=saved.config,
            elapsed_s=saved.elapsed_s,
            residual=saved.residual,
            residual_lost_round=saved.residual_lost_round,
            is_confirmed=self._is_confirmed,
        )

    def _restart_as_new_run(self) -> None:
        """Return to waiting for a new run, because no worker with a replica has reconnected."""
        self.is_recovering = False
        self.server.config = replace(self.server.config, start_id=self.server.own_start_id)
        self._interrupted = None
        self.server.enter_phase(ServerPhase.WAITING)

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
            self._faulty_donors.add(member.incarnation)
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
        position, term_starts = header.position, header.term_history.term_starts
        if (position, header.digest) != (hello.position, hello.digest):
            raise MalformedMessageError(f"the snapshot at {position} is not the reported replica at {hello.position}")
        if not term_starts or term_starts[-1][0] != position.term or term_starts[-1][1] > position.round:
            raise MalformedMessageError(f"the snapshot at {position} has an inconsistent term history: {term_starts}")
        if not all(_is_valid_plan(entry.plan, hello.layout.num_parameters) for entry in header.recent_rounds):
            raise MalformedMessageError(f"the snapshot at {position} has a round that does not fit the model")
        try:
            header.config.with_server_overrides(self.server.config)
        except ConfigError as error:
            raise RejectedError(f"this server cannot continue the run: {error}") from None

    def _finish_transfer(self) -> Training | None:
        """Return the handler that trains from the model that a worker has sent, or None while it is still arriving."""
        if self._transfer is None or not self._transfer.is_complete:
            return None
        replica, header = self._transfer.to_replica(), self._transfer.header
        donor = self.members.by_peer[self._transfer.peer]
        if header is None:
            donor.on_initial_upload(*self._transfer.measure_request(self.now))
            return Training(self.server, self._initial_state(replica, donor))
        if self._has_better_donor(donor.hello):
            self._transfer = None
            self.server.enter_phase(ServerPhase.RECOVERING)
            return None
        if self.limits.initial_model is not None:
            self.server.log("--init-from has no effect, since the run has begun already")
        return Training(self.server, replica, header.config, header.elapsed_s, is_confirmed=self._is_confirmed)

    def _has_better_donor(self, chosen: Hello) -> bool:
        """Return whether a worker with a better replica than `chosen` has joined during the upload.

        Faulty donors do not count, because they could otherwise delay the recovery forever.
        """
        is_usable, generation, position = self._rank(chosen)
        if self._is_confirmed:  # Repeating one round loses nothing (R7), and costs less than another upload.
            position = replace(position, round=position.round + 1)
        holders = (member for member in self._holders() if member.incarnation not in self._faulty_donors)
        return any(self._rank(member.hello) > (is_usable, generation, position) for member in holders)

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
            self._faulty_donors.add(donor.incarnation)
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
        """End the run. The checkpoint's model or the abandoned one becomes the final model, if there is one."""
        if (saved := self._checkpoint or self._abandoned) is not None:
            training = self._run_from(saved)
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
