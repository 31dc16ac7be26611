"""The stage of a server without a state of the run: it looks for one (R5).

That is the initial model of a worker; or, if workers or this server have a state already, a worker's anchor or the
checkpoint. `claims` chooses the anchor.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError, RoundMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.history import Position
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.memory_policy import MAX_FULL_SYNC_ROUNDS
from loscar_core.protocol.messages import (
    Contribution,
    Hello,
    Reason,
    SnapshotChunk,
    SnapshotHeader,
    SnapshotKind,
    SnapshotRequest,
    WorkerMessage,
)
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import sweep_length
from loscar_core.server import effects as fx
from loscar_core.server.membership.members import Member
from loscar_core.server.phases.handler import Phase, PhaseHandler, ServerState
from loscar_core.server.phases.training import Training
from loscar_core.server.recovery.election import (
    RecoverySource,
    ReplicaReport,
    StateId,
    choose_recovery_source,
    deprioritize_abandoned,
    majority_header,
)
from loscar_core.server.recovery.unconfirmed_run import UnconfirmedRun
from loscar_core.server.replication.snapshot_receiver import DonorTransfer

MAX_LISTED_WORKERS = 8


class Recovery(PhaseHandler):
    """The phases without a state: waiting, recovering, transferring; and finished, if the run ends before it begins.

    Args:
        is_recovering: whether there is a state to go on from; otherwise the run begins here.
        checkpoint: this server's saved state, or None. It is used unless workers hold a later one.
        abandoned: points of runs that were begun here and given up.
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
        self._choice: RecoverySource | None = None  # the last one
        self._considered: frozenset[StateId] = frozenset()  # the points that workers held then
        self._claims: dict[int, ReplicaReport] = {}
        self._heard: dict[bytes, ReplicaReport] = {}  # the last ones, one of each worker, also of those that have left
        self._since_s = server.now  # start of the wait for a majority
        self._told_too_few = False
        self._reported_missing_donor = False
        self._transfer: DonorTransfer | None = None  # while transferring
        self._donor_failed = False  # a worker did not deliver its state

    # --- members --------------------------------------------------------------------------------------------

    def on_enter(self) -> None:
        for member in self.members.by_peer.values():
            member.become_joining()
            self._hear(member)

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        if self.server.phase is Phase.FINISHED:
            self.server.dismiss(member, Reason.FINISHED, "the run was ended before it began")
        elif self.is_recovering:
            if len(self.members) == 1 and self._checkpoint is not None:
                self._since_s = self.now
            self._hear(member)

    def _hear(self, member: Member) -> None:
        """Note which state a member claims to hold."""
        if member.hello.has_state:
            claim = ReplicaReport.from_hello(member.peer, member.hello)
            worker = worker_id_of(member.incarnation)
            self._heard.pop(worker, None)
            self._claims[member.peer] = self._heard[worker] = claim
            if len(self._heard) > self.limits.max_workers:
                del self._heard[next(iter(self._heard))]

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        if self._claims.pop(member.peer, None) is not None and not self._holders():
            self._since_s = self.now  # it may come back
        if self._transfer is not None and self._transfer.peer == member.peer:
            self._transfer = None
            self._donor_failed = True
            self.server.enter_phase(Phase.RECOVERING if self.is_recovering else Phase.WAITING)
        if self.server.phase is Phase.WAITING and not self.members.by_peer:
            self.server.layout = None  # no worker is left that has this model

    def _holders(self) -> list[ReplicaReport]:
        """Claims of workers that have closed a round."""
        return [claim for claim in self._claims.values() if claim.position.round > 0]

    @property
    def num_pending_at_start(self) -> int:
        here, wanted = len(self.members), self.limits.min_workers or 0
        is_source_missing = self.limits.init_from_worker is not None and self._chosen_donor() is None
        return max(int(is_source_missing), wanted - here) if self.server.phase is Phase.WAITING else 0

    def num_pending_for(self, member: Member) -> int:
        return self.num_pending_at_start if self.server.phase is Phase.WAITING else super().num_pending_for(member)

    # --- the choice -----------------------------------------------------------------------------------------

    def advance(self) -> Training | None:
        match self.server.phase:
            case Phase.WAITING:
                self._begin()
            case Phase.RECOVERING:
                return self._recover()
            case Phase.TRANSFERRING:
                return self._taken_over()
        return None

    def _begin(self) -> None:
        """Ask a worker for the initial model if enough are here."""
        if not (self.members.by_peer and self.server.has_enough_workers()):
            return
        if (chosen := self._chosen_donor()) is not None:
            self._ask(chosen, SnapshotKind.INITIAL_MODEL)
        elif self.limits.init_from_worker is not None:
            if not self._reported_missing_donor:
                self._reported_missing_donor = True
                self.server.log(f"waiting for worker {self.limits.init_from_worker}, which has the initial model")
        else:
            workers = self.members.workers()
            # Prefer a worker that was sent the run's initial model before. If a worker has failed to deliver, prefer
            # the others, since it may have come back.
            donor = min(workers, key=lambda m: (m.peer if self._donor_failed else 0, -m.hello.position.term, m.slot))
            if not self._donor_failed:  # of those that have the same model, the nearest one probably sends it soonest
                alike = [m for m in workers if m.hello.vector_checksum == donor.hello.vector_checksum]
                donor = min(alike, key=lambda m: m.speed.rtt_s or math.inf)
            self._ask(donor, SnapshotKind.INITIAL_MODEL)

    def _chosen_donor(self) -> Member | None:
        """Return the member that `--init-from-worker` names, if it has joined."""
        name = self.limits.init_from_worker
        return None if name is None else self.members.find_by_name(name)

    @property
    def _waits_until_s(self) -> float:
        """Server clock when the wait for a majority ends."""
        return self._since_s + self.limits.recovery_timeout_s

    def _recover(self) -> Training | None:
        """Choose the state to go on from, by the members' claims and the checkpoint."""
        waited, saved = self.now >= self._waits_until_s, self._checkpoint
        self._considered = frozenset((c.position, c.digest) for c in self._claims.values())
        choice = self._choice = choose_recovery_source(
            deprioritize_abandoned(list(self._claims.values()), self._abandoned), timed_out=waited
        )
        workers, wanted = len(self.members), self.limits.min_workers
        settled = self.now >= self.members.join_wait_start_s + self.limits.start_delay_s
        if choice is not None and len(self._holders()) == 1 and wanted != 1 and not settled:
            return None  # more workers may be about to come back
        held = choice.position if choice is not None else saved.replica.position if saved is not None else None
        if held is None:
            if waited:
                self._begin_anew()
            return None
        if self.server.quorum.requires_majority(held) and not (choice is not None and choice.has_majority):
            if waited and workers:
                self._since_s = self.now
                self._wait_for_more(held)
            return None
        if choice is not None and (saved is None or not saved.replica.descends_from(choice.position, choice.digest)):
            majority = "" if choice.has_majority else ", which is not a majority"
            self.server.log(f"adopting {choice.position}: {choice.confirmations} workers vouch for it{majority}")
            self._ask(self.members.by_peer[choice.peer], SnapshotKind.ANCHOR, choice.checksum)
            return None
        # Without a claim to compare it with, the checkpoint is used once all workers are here.
        all_here = not self._holders() and (workers >= wanted if wanted is not None else settled)
        if saved is None or (choice is None and not (workers and (all_here or waited))):
            return None
        self.server.log(f"going on from the checkpoint at {saved.replica.position}")
        self._report_unused_initial_model()
        return self._run_from(saved)

    def _run_from(self, saved: SavedState) -> Training:
        own = saved.config, saved.elapsed_s, saved.residual, saved.residual_lost_round
        return Training(self.server, saved.replica, self._provisional(), *own)

    def _report_unused_initial_model(self) -> None:
        if self.limits.initial_model is not None or self.limits.init_from_worker is not None:
            self.server.log("--init-from and --init-from-worker have no effect, since the run has begun already")

    def _begin_anew(self) -> None:
        """No worker that holds a state has come back."""
        self.is_recovering = False
        self._claims.clear()
        self.server.enter_phase(Phase.WAITING)
        self.server.redirect_workers("no worker here holds the run")

    def _wait_for_more(self, held: Position) -> None:
        """Too few workers hold the state, and the others may be at another server (R9)."""
        if not self._told_too_few:
            self._told_too_few = True
            self.server.log(
                f"{len(self.members)} workers are here, which is not a majority of the run's: the others may be at "
                f"another server; waiting for more of them. To go on without them, start this server once with "
                f"--without-majority {held}: if the run goes on elsewhere too, one of the two loses what it learned"
            )
        self.server.redirect_workers("too few workers are here: look for the others elsewhere")

    def _provisional(self) -> UnconfirmedRun:
        """Tells whether the run that begins now may still give way to another one."""
        if not self.is_recovering:
            return UnconfirmedRun(self.limits, self.now, started_here=True)
        sure = self._choice is not None and self._choice.has_majority and self._choice.confirmations > 1
        return UnconfirmedRun(
            self.limits, self.now, confirmed=sure, considered=self._considered, abandoned=self._abandoned
        )

    # --- taking a state from a worker -----------------------------------------------------------------------

    def _ask(self, donor: Member, purpose: SnapshotKind, checksum: int | None = None) -> None:
        layout = self.server.layout
        assert layout is not None
        self.server.enter_phase(Phase.TRANSFERRING)
        sizes = layout.num_parameters, layout.buffer_size, self.limits.sizes
        self._transfer = DonorTransfer(donor.peer, *sizes, purpose, self.now, checksum)
        self.server.send(donor, SnapshotRequest(purpose))

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        transfer = self._transfer
        if isinstance(message, Contribution) and self.server.terms.highest_seen == 0:
            raise RoundMismatchError(f"contribution to round {message.round} before the run has begun")
        if transfer is None or transfer.peer != member.peer:
            return False  # of a run that was given up, or no longer wanted
        match message:
            case SnapshotHeader():
                if not self.is_recovering or transfer.header is not None:
                    raise MalformedMessageError("a state that this server has not asked for")
                transfer.header = self._agreed(member, message)  # otherwise it is refused before the values travel
            case SnapshotChunk():
                if transfer.add(message) and transfer.header is not None:
                    transfer.header = self._agreed(member, transfer.header)
        return transfer.is_complete

    def _agreed(self, member: Member, offer: SnapshotHeader) -> SnapshotHeader:
        """An offered state as most workers describe it that are here by now.

        Raises:
            MalformedMessageError: it is not the state that the worker has claimed.
            RejectedError: this server cannot go on from it. The worker survives that: the others may hold the same.
        """
        claim, layout = self._claims.get(member.peer), self.server.layout
        if claim is None or layout is None:
            raise MalformedMessageError("a state that this server has not asked for")
        if (offer.position, offer.digest) != (claim.position, claim.digest):
            raise MalformedMessageError(f"a state at {offer.position} where {claim.position} was claimed")
        offer = majority_header(offer, list(self._heard.values()), self.server.config)
        spans = offer.term_history.term_starts
        if not spans or spans[-1][0] != offer.position.term or spans[-1][1] > offer.position.round:
            raise RejectedError(f"a state at {offer.position} with the lineage {spans}")
        try:
            offer.config.requested_count(layout.num_parameters)
        except ConfigError as error:
            raise RejectedError(f"this server cannot hold the run: {error}") from None
        return replace(
            offer,
            recent_rounds=tuple(
                entry for entry in offer.recent_rounds if _is_possible(entry.plan, layout.num_parameters)
            ),
        )

    def _taken_over(self) -> Training | None:
        """The run that begins with the donor's state, once that is whole."""
        if self._transfer is None or not self._transfer.is_complete:
            return None
        state, offer = self._transfer.to_replica(), self._transfer.header
        if offer is None:
            donor = self.members.by_peer[self._transfer.peer]
            return Training(self.server, self._initial_state(state, donor), self._provisional())
        self._report_unused_initial_model()
        return Training(self.server, state, self._provisional(), offer.config, offer.elapsed_s)

    def _initial_state(self, donated: Replica, donor: Member) -> Replica:
        """Return the run's initial state, and log its source and the workers whose weights it replaces."""
        state, source, file = donated, f"worker {donor.name}", self.limits.initial_model
        if file is not None:
            # The donor's model supplies the buffers that files do not contain.
            file.load(donor.hello.layout, donated.vector, donated.buffers)
            state, source = Replica.initial(donated.vector, donated.buffers), file.name
        others = [member.name for member in self.members.workers() if member.hello.vector_checksum != state.digest]
        listed = ", ".join(others[:MAX_LISTED_WORKERS]) + (", …" if len(others) > MAX_LISTED_WORKERS else "")
        replaced = f"; it replaces the different weights of {listed}" if others else ""
        self.server.log(f"the initial model comes from {source}{replaced}")
        return state

    # --- time -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        self._replace_slow_donor()

    def _replace_slow_donor(self) -> None:
        """Replace a donor that does not deliver (R12)."""
        if self._transfer is not None and self.now >= self._transfer.deadline(self.limits.worker_timeout_s):
            donor = self.members.by_peer[self._transfer.peer]
            self.server.dismiss(donor, Reason.LEASE_EXPIRED, "it was asked for the model, and nothing more of it came")

    def deadlines(self) -> Iterator[float | None]:
        if self._transfer is not None:
            yield self._transfer.deadline(self.limits.worker_timeout_s)
        if self.is_recovering:
            yield from self.server.future_deadlines(
                self.members.join_wait_start_s + self.limits.start_delay_s, self._waits_until_s
            )
        elif self.server.phase is Phase.WAITING and self.members.by_peer:
            yield from self.server.future_deadlines(self.server.join_deadline())

    def finish(self, reason: str) -> None:
        """End the run with the checkpoint's model if there is one, and otherwise before it has begun."""
        if self._checkpoint is not None:
            self.server.handler = self._run_from(self._checkpoint)
            self.server.handler.finish(reason)
            return
        self.server.enter_phase(Phase.FINISHED)
        self.is_recovering, self._transfer = False, None
        self.server.effects.append(fx.RunFinished(reason))
        for member in list(self.members.by_peer.values()):
            self.server.dismiss(member, Reason.FINISHED, reason)


def _is_possible(plan: RoundPlan, dimension: int) -> bool:
    """Whether a round of a model with so many coordinates can have had this plan. Members that missed another one would
    be refused."""
    if plan.kind is RoundKind.END or not 0 < plan.count <= dimension:
        return False
    return plan.kind.is_regular or sweep_length(dimension, plan.count) <= MAX_FULL_SYNC_ROUNDS
