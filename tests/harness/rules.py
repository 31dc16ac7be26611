"""The protocol's rules, each with a way to switch it off: what a test that has teeth must notice."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import pytest
from random_schedules import DEFAULTS, Chaos
from unstable_links import DEATHS, Links

from loscar._sync.communicator import UpdateCompactor
from loscar._sync.mailbox import PreparedUpdate
from loscar_core.protocol.history import TermHistory
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.messages import AggregateChunk, Commit, Hello, ServerMessage
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import as_indices
from loscar_core.server.aggregation.autotune import AutoTuner, SpeedEstimator
from loscar_core.server.membership import quorum as server_attendance
from loscar_core.server.membership import table as server_members
from loscar_core.server.membership.disconnected import DisconnectedWorkers
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.quorum import Quorum
from loscar_core.server.membership.table import NameRegistry
from loscar_core.server.membership.terms import TermTracker
from loscar_core.server.phases import recovery as server_search
from loscar_core.server.phases.recovery import Recovery
from loscar_core.server.phases.training import Training
from loscar_core.server.recovery.election import RecoverySource, ReplicaReport
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.worker import reconcile
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, ModelUpdate, RoundOpened, WorkerEffect
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action, SyncSchedule

KILLS = Chaos(cut=0.004, kill=0.0012, kills=6)
BARELY = Chaos(cut=0.004, kill=0.05, kills=6, barely=True)
RESTARTS = Chaos(
    workers=(2, 3), density=(0.5,), rounds=30, kill=0.002, kills=1, standby=True, zombies=True, restarts=0.001
)
CUTS = Chaos(cut=0.008, cuts=20)


def commit_by_part(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: commit by round. A worker takes every part over as it is answered."""
    received = WorkerEngine.on_message

    def eager(self: WorkerEngine, message: ServerMessage) -> list[WorkerEffect]:
        effects, current = received(self, message), self.open_round
        if not isinstance(message, AggregateChunk) or current is None or self.snapshot_receiver.incoming is not None:
            return effects
        part = current.buckets[message.bucket]
        if part.is_buffer or current.filled[part.index] < part.size:
            return effects
        at = as_indices(current.indexer)[part.start : part.stop]
        old = self.anchor.vector[at].copy()
        self.anchor.vector[at] += current.delta[part.start : part.stop]
        current.delta[part.start : part.stop] = 0
        return [*effects, CatchUpUpdate(at, old, self.anchor.vector[at].copy(), None, long_absence=False)]

    patch.setattr(WorkerEngine, "on_message", eager)
    return KILLS


def no_inclusion(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: what a caught-up state includes decides. A contribution whose answer was not heard counts as not in."""

    def resolve(
        self: ContributionLog, own: InclusionEntry | None, round_: int, lineage: TermHistory
    ) -> list[tuple[ContributionRecord, int, int]]:
        todo = []
        for record in self.all_records():
            if record.plan.round > round_:
                todo.append((record, 0, self.revert_outcome(record)))
            else:
                self.record_outcome(record, record.subtracted_mask, lineage.term_of(record.plan.round))
        return todo

    patch.setattr(ContributionLog, "reconcile", resolve)
    return CUTS


def no_undo(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: abandoned rounds are undone. What they held stays subtracted."""
    undecide = ContributionLog.revert_outcome

    def keep(self: ContributionLog, record: ContributionRecord) -> int:
        was = record.subtracted_mask
        undecide(self, record)
        record.subtracted_mask = was
        return 0

    patch.setattr(ContributionLog, "revert_outcome", keep)
    return BARELY


def no_terms(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: every server process opens a new term."""
    patch.setattr(TermTracker, "current", property(lambda self: 1, lambda self, value: None), raising=False)
    return Chaos(cut=0.004, kill=0.0012, kills=6, zombies=True)


def no_majority(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a majority decides what is recovered. The first worker that holds anything does."""

    def first(claims: list[ReplicaReport], *, timed_out: bool) -> RecoverySource | None:
        holders = [c for c in claims if c.position.round > 0]
        if not holders:
            return None
        chosen = holders[0]
        return RecoverySource(chosen.peer, chosen.position, chosen.digest, chosen.checksum, 1, False)

    patch.setattr(server_search, "choose_recovery_source", first)
    return KILLS


def taken_again(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a contribution is never re-taken. After a break the worker takes another one for the same round."""
    announce = WorkerEngine._enter_round

    def forget(self: WorkerEngine) -> list[WorkerEffect]:
        record = None if self.open_round is None else self.contribution_log.in_flight_record(self.open_round.plan.round)
        if record is not None:
            self.contribution_log.record_outcome(record, 0)
            del self.contribution_log.records[record.plan.round]
        return announce(self)

    patch.setattr(WorkerEngine, "_enter_round", forget)
    return CUTS


def forgotten_at_once(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: what was sent is kept until a majority has gone on. It is dropped with the answer."""
    patch.setattr(ContributionLog, "prune_before", lambda self, round_, *, term_unconfirmed: self.records.clear() or [])
    return KILLS


def own_slot(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: the roster says whose a slot was when the round opened. A worker goes by the slot that it has now."""

    received = WorkerEngine.on_message

    def present(self: WorkerEngine, message: ServerMessage) -> list[WorkerEffect]:
        if isinstance(message, Commit):
            self.anchor.local_slots = (self.slot,)
        return received(self, message)

    patch.setattr(WorkerEngine, "on_message", present)
    return Chaos(crash=0.004, crashes=8, rounds=20)


def no_attendance(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: where workers know other addresses, half of the last round's members are needed. Whoever is left goes on."""
    patch.setattr(Quorum, "has_quorum", lambda self, members: True)
    patch.setattr(Quorum, "requires_majority", lambda self, position: False)
    return Chaos(workers=(3, 4), rounds=30, cut=0.01, cuts=30, standby=True, limits={"recovery_timeout_s": 3.0})


def no_look_elsewhere(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a restarted process speaks for the one before it only if it has found the run nowhere else."""
    patch.setattr(server_attendance, "can_vote_for", lambda process, member, limit: True)
    return RESTARTS


TRAITORS = Chaos(cut=0.003, joiners=3, traitors=2, jumps=1e-9, limits={"round_timeout_s": 20.0})


def names_for_all(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a name and an incarnation belong to their worker. The newest process that says them has them."""
    patch.setattr(server_members, "require_owner", lambda secret, incarnation: None)
    patch.setattr(NameRegistry, "resolve", lambda self, hello, lease_s, now: hello.name)
    return TRAITORS


def waits_for_promises(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: rounds wait for members that contribute. They wait for all that say that they are ready."""
    patch.setattr(Member, "is_contributing", property(lambda self: True, lambda self, value: None), raising=False)
    return TRAITORS


def patient_with_donors(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a worker that does not give the model that it is asked for is replaced."""
    patch.setattr(Recovery, "_replace_slow_donor", lambda self: None)
    return replace(TRAITORS, kill=0.01, kills=3)


def final_answer_at_once(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: the final round's answer is taken over at once. It waits for the fixed Q steps, which are lost."""
    following = SyncSchedule.next_action

    def late(self: SyncSchedule, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> Action:
        own = isinstance(update, AggregateUpdate) and update.plan.round == self.in_flight_round
        return Action.TRAIN if own and self._too_early() else following(self, update, opened, now)

    patch.setattr(SyncSchedule, "next_action", late)
    return Chaos(paces=((1,), (4,)))


def only_what_is_in_flight_waits(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: an update waits for the fixed Q steps only while it answers what is in flight. Each round's answer does,
    though the next step may wait for the service."""
    following = SyncSchedule.next_action

    def stuck(self: SyncSchedule, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> Action:
        if isinstance(update, AggregateUpdate) and self.in_flight_round is None and self._too_early():
            return Action.WAIT if self._snapshot_due(now) else Action.TRAIN
        return following(self, update, opened, now)

    patch.setattr(SyncSchedule, "next_action", stuck)
    return Chaos(cut=0.02, cuts=50, kill=0.002, kills=6, paces=((0,), (4,)))


def a_wish_is_repeated(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a worker that wants the run to end tells every server that goes on with it. It tells the present one."""
    hello = WorkerEngine.make_hello

    def forget(self: WorkerEngine) -> Hello:
        self._run.stop_request = None
        return hello(self)

    patch.setattr(WorkerEngine, "make_hello", forget)
    return Chaos(cut=0.01, kill=0.002, asks=True)


def the_start_has_a_limit(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: round 1 opens without a worker that is never ready. All others wait for it."""
    patch.setattr(Training, "_latest_start", lambda self: float("inf"))
    return Chaos(deadlines=True, unready=True)


def only_the_server_knows(patch: pytest.MonkeyPatch) -> Links:
    """Off: all members hear what was taken in from aside. Only the server's own inclusion table has it."""
    tell = SyncAggregator.make_commit_message

    def forget(self: SyncAggregator, plan: RoundPlan, elapsed_s: float) -> Commit:
        return replace(tell(self, plan, elapsed_s), async_applied={})

    patch.setattr(SyncAggregator, "make_commit_message", forget, raising=False)
    return Links(DEATHS)


def the_remainder_is_gone(patch: pytest.MonkeyPatch) -> Links:
    """Off: what was taken in from aside, and no round had carried, is given back if a server goes on without its
    remainder. It counts as included."""
    patch.setattr(reconcile, "_uncovered_values", lambda *_: None)
    return Links(("a thin link", "the server dies"))


def the_end_waits(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: the final round waits for workers that were lost a moment ago. It is held with those that are here."""
    patch.setattr(DisconnectedWorkers, "return_deadlines", lambda self, now: {})
    return Chaos(cut=0.01, cuts=50, rounds=5)


RULES: dict[str, Callable[[pytest.MonkeyPatch], Chaos | Links]] = {
    f.__name__: f
    for f in (
        commit_by_part,
        no_inclusion,
        no_undo,
        no_terms,
        no_majority,
        taken_again,
        forgotten_at_once,
        own_slot,
        no_attendance,
        names_for_all,
        waits_for_promises,
        patient_with_donors,
        the_end_waits,
        final_answer_at_once,
        only_what_is_in_flight_waits,
        a_wish_is_repeated,
        the_start_has_a_limit,
        no_look_elsewhere,
        only_the_server_knows,
        the_remainder_is_gone,
    )
}
"""The rules of docs/protocol.md, in its order."""


# --- the training side, and what the server chooses, with default settings ------------------------------------
# What a worker sends from old copies is subtracted from its model like anything else. So mistakes there lose nothing,
# but hold the others up: see `test_promises`.


def waiting_averages_are_joined(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: of two averages that wait for the same coordinates, the model takes both. It takes the later one."""
    joined = UpdateCompactor.compact

    def last(self: UpdateCompactor, new: PreparedUpdate) -> PreparedUpdate:
        values = [values.clone() for values in new.values]
        found = joined(self, new)
        return found if found is new else replace(new, values=values)

    patch.setattr(UpdateCompactor, "compact", last)
    return DEFAULTS


def pauses_have_a_reason(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: a pause is as long as measured rounds ask for. It grows with every look."""
    adapt = AutoTuner.autotune

    def slower(self: AutoTuner, speeds: Collection[SpeedEstimator], now: float) -> str | None:
        told = adapt(self, speeds, now)
        self.pause_s = 1000 * max(self.pause_s, 1.0)
        return told

    patch.setattr(AutoTuner, "autotune", slower)
    return replace(DEFAULTS, events=40_000)


def aside_with_the_others_table(patch: pytest.MonkeyPatch) -> Chaos:
    """Off: who is put aside is told what the others have taken in. Its copy of the inclusion table lacks that."""
    begin = StragglerAggregator.__init__

    def forget(self: StragglerAggregator, *arguments: Any) -> None:
        begin(self, *arguments)
        self.async_applied = {}

    patch.setattr(StragglerAggregator, "__init__", forget)
    return DEFAULTS


MISTAKES: dict[str, Callable[[pytest.MonkeyPatch], Chaos]] = {
    f.__name__: f
    for f in (
        waiting_averages_are_joined,
        pauses_have_a_reason,
        aside_with_the_others_table,
    )
}
