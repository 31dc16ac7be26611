"""The stage of a server without a state of the run: it looks for one (R5).

That is the initial model of a worker; or, if workers or this server have a state already, a worker's anchor or the
checkpoint. `claims` chooses the anchor.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from loscar_core.errors import ConfigError, MalformedError, RefusedError, WrongRoundError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.history import Position, worker_of
from loscar_core.protocol.messages import (
    Contribution,
    Hello,
    Purpose,
    Reason,
    SendState,
    StateOffer,
    VectorChunk,
    WorkerMessage,
)
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import MOST_RANGES, RoundKind, RoundPlan
from loscar_core.selection.selectors import sweep_length
from loscar_core.server import effects as fx
from loscar_core.server.membership.members import Member
from loscar_core.server.phases.handler import Phase, Server, Stage
from loscar_core.server.phases.training import Run
from loscar_core.server.recovery.election import Choice, Claim, Point, abandoned_last, agreed, choose
from loscar_core.server.recovery.unconfirmed_run import ProvisionalRun
from loscar_core.server.replication.snapshot_receiver import StateTransfer

MAX_LISTED_WORKERS = 8


class Search(Stage):
    """The phases without a state: waiting, recovering, transferring; and finished, if the run ends before it begins.

    Args:
        recovers: whether there is a state to go on from; otherwise the run begins here.
        checkpoint: this server's saved state, or None. It is used unless workers hold a later one.
        abandoned: points of runs that were begun here and given up.
    """

    def __init__(
        self,
        server: Server,
        *,
        recovers: bool = False,
        checkpoint: SavedState | None = None,
        abandoned: frozenset[Point] = frozenset(),
    ) -> None:
        super().__init__(server)
        self.recovers = recovers
        self._checkpoint = checkpoint
        self._abandoned = abandoned
        self._choice: Choice | None = None  # the last one
        self._considered: frozenset[Point] = frozenset()  # the points that workers held then
        self._claims: dict[int, Claim] = {}
        self._heard: dict[bytes, Claim] = {}  # the last ones, one of each worker, also of those that have left
        self._since_s = server.now  # start of the wait for a majority
        self._told_too_few = False
        self._reported_missing_donor = False
        self._transfer: StateTransfer | None = None  # while transferring
        self._donor_failed = False  # a worker did not deliver its state

    # --- members --------------------------------------------------------------------------------------------

    def begin(self) -> None:
        for member in self.members.by_peer.values():
            member.become_joining()
            self._hear(member)

    def joined(self, member: Member, claim: Hello) -> None:
        if self.server.phase is Phase.FINISHED:
            self.server.dismiss(member, Reason.FINISHED, "the run was ended before it began")
        elif self.recovers:
            if len(self.members) == 1 and self._checkpoint is not None:
                self._since_s = self.now
            self._hear(member)

    def _hear(self, member: Member) -> None:
        """Note which state a member claims to hold."""
        if member.hello.holds_state:
            claim = Claim.of(member.peer, member.hello)
            worker = worker_of(member.incarnation)
            self._heard.pop(worker, None)
            self._claims[member.peer] = self._heard[worker] = claim
            if len(self._heard) > self.limits.max_workers:
                del self._heard[next(iter(self._heard))]

    def left(self, member: Member, *, for_good: bool) -> None:
        if self._claims.pop(member.peer, None) is not None and not self._holders():
            self._since_s = self.now  # it may come back
        if self._transfer is not None and self._transfer.peer == member.peer:
            self._transfer = None
            self._donor_failed = True
            self.server.enter(Phase.RECOVERING if self.recovers else Phase.WAITING)
        if self.server.phase is Phase.WAITING and not self.members.by_peer:
            self.server.layout = None  # no worker is left that has this model

    def _holders(self) -> list[Claim]:
        """Claims of workers that have closed a round."""
        return [claim for claim in self._claims.values() if claim.position.round > 0]

    @property
    def missing_at_start(self) -> int:
        here, wanted = len(self.members), self.limits.min_workers or 0
        is_source_missing = self.limits.init_from_worker is not None and self._chosen_donor() is None
        return max(int(is_source_missing), wanted - here) if self.server.phase is Phase.WAITING else 0

    def missing_for(self, member: Member) -> int:
        return self.missing_at_start if self.server.phase is Phase.WAITING else super().missing_for(member)

    # --- the choice -----------------------------------------------------------------------------------------

    def go_on(self) -> Run | None:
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
        if not (self.members.by_peer and self.server.is_complete()):
            return
        if (chosen := self._chosen_donor()) is not None:
            self._ask(chosen, Purpose.INITIAL_MODEL)
        elif self.limits.init_from_worker is not None:
            if not self._reported_missing_donor:
                self._reported_missing_donor = True
                self.server.note(f"waiting for worker {self.limits.init_from_worker}, which has the initial model")
        else:
            workers = self.members.workers()
            # Prefer a worker that was sent the run's initial model before. If a worker has failed to deliver, prefer
            # the others, since it may have come back.
            donor = min(workers, key=lambda m: (m.peer if self._donor_failed else 0, -m.hello.position.term, m.slot))
            if not self._donor_failed:  # of those that have the same model, the nearest one probably sends it soonest
                alike = [m for m in workers if m.hello.vector_checksum == donor.hello.vector_checksum]
                donor = min(alike, key=lambda m: m.speed.rtt_s or math.inf)
            self._ask(donor, Purpose.INITIAL_MODEL)

    def _chosen_donor(self) -> Member | None:
        """Return the member that `--init-from-worker` names, if it has joined."""
        name = self.limits.init_from_worker
        return None if name is None else self.members.named(name)

    @property
    def _waits_until_s(self) -> float:
        """Server clock when the wait for a majority ends."""
        return self._since_s + self.limits.recovery_timeout_s

    def _recover(self) -> Run | None:
        """Choose the state to go on from, by the members' claims and the checkpoint."""
        waited, saved = self.now >= self._waits_until_s, self._checkpoint
        self._considered = frozenset((c.position, c.digest) for c in self._claims.values())
        choice = self._choice = choose(abandoned_last(list(self._claims.values()), self._abandoned), waited=waited)
        workers, wanted = len(self.members), self.limits.min_workers
        settled = self.now >= self.members.expected_since_s + self.limits.start_delay_s
        if choice is not None and len(self._holders()) == 1 and wanted != 1 and not settled:
            return None  # more workers may be about to come back
        held = choice.position if choice is not None else saved.replica.position if saved is not None else None
        if held is None:
            if waited:
                self._begin_anew()
            return None
        if self.server.attendance.may_be_elsewhere(held) and not (choice is not None and choice.by_majority):
            if waited and workers:
                self._since_s = self.now
                self._wait_for_more(held)
            return None
        if choice is not None and (saved is None or not saved.replica.goes_on_from(choice.position, choice.digest)):
            majority = "" if choice.by_majority else ", which is not a majority"
            self.server.note(f"adopting {choice.position}: {choice.vouchers} workers vouch for it{majority}")
            self._ask(self.members.by_peer[choice.peer], Purpose.ANCHOR, choice.checksum)
            return None
        # Without a claim to compare it with, the checkpoint is used once all workers are here.
        all_here = not self._holders() and (workers >= wanted if wanted is not None else settled)
        if saved is None or (choice is None and not (workers and (all_here or waited))):
            return None
        self.server.note(f"going on from the checkpoint at {saved.replica.position}")
        self._report_unused_initial_model()
        return self._run_from(saved)

    def _run_from(self, saved: SavedState) -> Run:
        own = saved.config, saved.elapsed_s, saved.remainder, saved.remainder_lost
        return Run(self.server, saved.replica, self._provisional(), *own)

    def _report_unused_initial_model(self) -> None:
        if self.limits.initial_model is not None or self.limits.init_from_worker is not None:
            self.server.note("--init-from and --init-from-worker have no effect, since the run has begun already")

    def _begin_anew(self) -> None:
        """No worker that holds a state has come back."""
        self.recovers = False
        self._claims.clear()
        self.server.enter(Phase.WAITING)
        self.server.look_elsewhere("no worker here holds the run")

    def _wait_for_more(self, held: Position) -> None:
        """Too few workers hold the state, and the others may be at another server (R9)."""
        if not self._told_too_few:
            self._told_too_few = True
            self.server.note(
                f"{len(self.members)} workers are here, which is not a majority of the run's: the others may be at "
                f"another server; waiting for more of them. To go on without them, start this server once with "
                f"--without-majority {held}: if the run goes on elsewhere too, one of the two loses what it learned"
            )
        self.server.look_elsewhere("too few workers are here: look for the others elsewhere")

    def _provisional(self) -> ProvisionalRun:
        """Tells whether the run that begins now may still give way to another one."""
        if not self.recovers:
            return ProvisionalRun(self.limits, self.now, begun=True)
        sure = self._choice is not None and self._choice.by_majority and self._choice.vouchers > 1
        return ProvisionalRun(self.limits, self.now, sure=sure, considered=self._considered, abandoned=self._abandoned)

    # --- taking a state from a worker -----------------------------------------------------------------------

    def _ask(self, donor: Member, purpose: Purpose, checksum: int | None = None) -> None:
        layout = self.server.layout
        assert layout is not None
        self.server.enter(Phase.TRANSFERRING)
        sizes = layout.dimension, layout.statistics_size, self.limits.sizes
        self._transfer = StateTransfer(donor.peer, *sizes, purpose, self.now, checksum)
        self.server.send(donor, SendState(purpose))

    def received(self, member: Member, message: WorkerMessage) -> bool:
        transfer = self._transfer
        if isinstance(message, Contribution) and self.server.terms.newest == 0:
            raise WrongRoundError(f"contribution to round {message.round} before the run has begun")
        if transfer is None or transfer.peer != member.peer:
            return False  # of a run that was given up, or no longer wanted
        match message:
            case StateOffer():
                if not self.recovers or transfer.offer is not None:
                    raise MalformedError("a state that this server has not asked for")
                transfer.offer = self._agreed(member, message)  # otherwise it is refused before the values travel
            case VectorChunk():
                if transfer.add(message) and transfer.offer is not None:
                    transfer.offer = self._agreed(member, transfer.offer)
        return transfer.whole

    def _agreed(self, member: Member, offer: StateOffer) -> StateOffer:
        """An offered state as most workers describe it that are here by now.

        Raises:
            MalformedError: it is not the state that the worker has claimed.
            RefusedError: this server cannot go on from it. The worker survives that: the others may hold the same.
        """
        claim, layout = self._claims.get(member.peer), self.server.layout
        if claim is None or layout is None:
            raise MalformedError("a state that this server has not asked for")
        if (offer.position, offer.digest) != (claim.position, claim.digest):
            raise MalformedError(f"a state at {offer.position} where {claim.position} was claimed")
        offer = agreed(offer, list(self._heard.values()), self.server.config)
        spans = offer.lineage.spans
        if not spans or spans[-1][0] != offer.position.term or spans[-1][1] > offer.position.round:
            raise RefusedError(f"a state at {offer.position} with the lineage {spans}")
        try:
            offer.config.count(layout.dimension)
        except ConfigError as error:
            raise RefusedError(f"this server cannot hold the run: {error}") from None
        return replace(
            offer, recent=tuple(entry for entry in offer.recent if _is_possible(entry.plan, layout.dimension))
        )

    def _taken_over(self) -> Run | None:
        """The run that begins with the donor's state, once that is whole."""
        if self._transfer is None or not self._transfer.whole:
            return None
        state, offer = self._transfer.replica(), self._transfer.offer
        if offer is None:
            donor = self.members.by_peer[self._transfer.peer]
            return Run(self.server, self._initial_state(state, donor), self._provisional())
        self._report_unused_initial_model()
        return Run(self.server, state, self._provisional(), offer.config, offer.elapsed_s)

    def _initial_state(self, donated: Replica, donor: Member) -> Replica:
        """Return the run's initial state, and log its source and the workers whose weights it replaces."""
        state, source, file = donated, f"worker {donor.name}", self.limits.initial_model
        if file is not None:
            # The donor's model supplies the buffers that files do not contain.
            file.load(donor.hello.layout, donated.vector, donated.statistics)
            state, source = Replica.initial(donated.vector, donated.statistics), file.name
        others = [member.name for member in self.members.workers() if member.hello.vector_checksum != state.digest]
        listed = ", ".join(others[:MAX_LISTED_WORKERS]) + (", …" if len(others) > MAX_LISTED_WORKERS else "")
        replaced = f"; it replaces the different weights of {listed}" if others else ""
        self.server.note(f"the initial model comes from {source}{replaced}")
        return state

    # --- time -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        self._replace_slow_donor()

    def _replace_slow_donor(self) -> None:
        """Replace a donor that does not deliver (R12)."""
        if self._transfer is not None and self.now >= self._transfer.overdue_at(self.limits.worker_timeout_s):
            donor = self.members.by_peer[self._transfer.peer]
            self.server.dismiss(donor, Reason.LEASE_EXPIRED, "it was asked for the model, and nothing more of it came")

    def due(self) -> Iterator[float | None]:
        if self._transfer is not None:
            yield self._transfer.overdue_at(self.limits.worker_timeout_s)
        if self.recovers:
            yield from self.server.later(self.members.expected_since_s + self.limits.start_delay_s, self._waits_until_s)
        elif self.server.phase is Phase.WAITING and self.members.by_peer:
            yield from self.server.later(self.server.complete_at())

    def finish(self, why: str) -> None:
        """End the run with the checkpoint's model if there is one, and otherwise before it has begun."""
        if self._checkpoint is not None:
            self.server.stage = self._run_from(self._checkpoint)
            self.server.stage.finish(why)
            return
        self.server.enter(Phase.FINISHED)
        self.recovers, self._transfer = False, None
        self.server.out.append(fx.RunFinished(why))
        for member in list(self.members.by_peer.values()):
            self.server.dismiss(member, Reason.FINISHED, why)


def _is_possible(plan: RoundPlan, dimension: int) -> bool:
    """Whether a round of a model with so many coordinates can have had this plan. Members that missed another one would
    be refused."""
    if plan.kind is RoundKind.END or not 0 < plan.count <= dimension:
        return False
    return plan.kind.ordinary or sweep_length(dimension, plan.count) <= MOST_RANGES
