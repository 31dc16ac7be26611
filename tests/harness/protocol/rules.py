"""Mutations that each disable one protocol rule and return a schedule that must then fail."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

import pytest

from loscar._sync.communicator import PendingUpdateCompactor
from loscar._sync.thread_mailbox import PreparedUpdate
from loscar_core.protocol.messages import AggregateChunk, CatchUp, Hello, OpenRound, ServerMessage
from loscar_core.selection.selectors import as_indices
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.aggregation.worker_speed import WorkerSpeedEstimator
from loscar_core.server.coordination.run_start import RunStart
from loscar_core.server.membership.disconnected_workers import DisconnectedWorkers
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.member_table import NameRegistry
from loscar_core.server.phases.recovery import Recovery
from loscar_core.server.state import ServerState
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, ModelUpdate, RoundOpened, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_core.worker.sync_schedule import SyncSchedule, TrainingAction
from tests.harness.protocol.random_schedules import DEFAULTS, RandomSchedule

KILLS = RandomSchedule(cut=0.004, kill=0.0012, kills=6)
MINORITY_COMMITS = RandomSchedule(cut=0.004, kill=0.05, kills=6, kill_after_minority_commit=True)
CUTS = RandomSchedule(cut=0.008, cuts=20)


def commit_by_bucket(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Apply each bucket as soon as its aggregate arrives instead of waiting for the commit."""
    original = WorkerStateMachine.on_message

    def eager(self: WorkerStateMachine, message: ServerMessage) -> list[WorkerEffect]:
        effects, current = original(self, message), self.open_round
        if not isinstance(message, AggregateChunk) or current is None or self.snapshot is not None:
            return effects
        bucket = current.buckets[message.bucket]
        if bucket.is_buffer or bucket.index not in current.received:
            return effects
        indices = as_indices(current.indexer)[bucket.start : bucket.stop]
        old = self.replica.vector[indices].copy()
        self.replica.vector[indices] += current.aggregate.decode()[bucket.start : bucket.stop]
        current.aggregate.chunks.clear()
        return [*effects, CatchUpUpdate(indices, old, self.replica.vector[indices].copy(), None, long_absence=False)]

    patch.setattr(WorkerStateMachine, "on_message", eager)
    return KILLS


def no_inclusion(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Ignore what a catch-up says about the contribution in flight, so that one whose aggregate was lost is resent."""
    patch.setattr(ContributionLog, "on_catch_up", lambda self, catch_up, server_id: None)
    return CUTS


def send_again_after_restart(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Return a contribution to the worker's progress if a restarted server does not know that it was included."""
    original = ContributionLog.on_catch_up

    def trust(self: ContributionLog, catch_up: CatchUp, server_id: int) -> None:
        if self.record is not None and self.record.server_id == server_id:
            original(self, catch_up, server_id)

    patch.setattr(ContributionLog, "on_catch_up", trust)
    return MINORITY_COMMITS


def no_terms(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Use term 1 for every server process instead of starting a new term."""
    patch.setattr(ServerState, "term", property(lambda self: 1, lambda self, value: None), raising=False)
    return KILLS


def no_start_delay(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Recover from the first worker that reconnects instead of waiting for the others."""
    patch.setattr(Recovery, "_choice_s", property(lambda self: 0.0, lambda self, value: None), raising=False)
    return replace(KILLS, deadlines=True, slow=True)


def contribute_again_after_reconnect(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Make a new contribution to the same round after a reconnect instead of resending the first."""
    original = WorkerStateMachine._enter_round

    def forget(self: WorkerStateMachine) -> list[WorkerEffect]:
        self.contribution_log.resolve()
        return original(self)

    patch.setattr(WorkerStateMachine, "_enter_round", forget)
    return CUTS


def ignore_slot_of_open_round(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Find the worker's contribution by its current slot, which may have had another holder when the round opened."""
    original = WorkerStateMachine.on_message

    def present(self: WorkerStateMachine, message: ServerMessage) -> list[WorkerEffect]:
        return original(
            self, replace(message, slot=self.membership.slot) if isinstance(message, OpenRound) else message
        )

    patch.setattr(WorkerStateMachine, "on_message", present)
    return RandomSchedule(crash=0.004, crashes=8, rounds=20)


ATTACKERS = RandomSchedule(cut=0.003, joiners=3, attackers=2, jumps=1e-9, limits={"round_timeout_s": 20.0})


def no_name_ownership(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Give a name to the latest process that asks for it, even if another worker has it."""
    patch.setattr(NameRegistry, "resolve", lambda self, hello, lease_s, now: hello.name)
    return ATTACKERS


def wait_for_idle_members(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Make rounds wait for every member that reports ready, even if it never contributes."""
    patch.setattr(Member, "is_contributing", property(lambda self: True, lambda self, value: None), raising=False)
    return ATTACKERS


def no_donor_timeout(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Never replace a donor that does not send the requested model."""
    patch.setattr(Recovery, "tick", lambda self: None)
    return replace(ATTACKERS, workers=(1,), joiners=0, cut=0.0, betrayal=1.0)


def delay_final_aggregate(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Delay the aggregate of the final round by the Q overlap steps, which are then lost."""
    original = SyncSchedule.next_action

    def late(self: SyncSchedule, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> TrainingAction:
        is_in_flight = isinstance(update, AggregateUpdate) and update.plan.round == self.in_flight_round
        return (
            TrainingAction.TRAIN
            if is_in_flight and self._needs_overlap_steps()
            else original(self, update, opened, now)
        )

    patch.setattr(SyncSchedule, "next_action", late)
    return RandomSchedule(step_choices=((1,), (4,)))


def delay_every_aggregate(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Delay every aggregate by the Q overlap steps, even with no contribution in flight, which can deadlock."""
    original = SyncSchedule.next_action

    def stuck(self: SyncSchedule, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> TrainingAction:
        if isinstance(update, AggregateUpdate) and self.in_flight_round is None and self._needs_overlap_steps():
            return TrainingAction.WAIT if self._is_capture_due(now) else TrainingAction.TRAIN
        return original(self, update, opened, now)

    patch.setattr(SyncSchedule, "next_action", stuck)
    return RandomSchedule(cut=0.02, cuts=50, kill=0.002, kills=6, step_choices=((0,), (4,)))


def forget_stop_request(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Send a stop request only to the current server instead of repeating it after a reconnect."""
    hello = WorkerStateMachine.make_hello

    def forget(self: WorkerStateMachine, **options: bool) -> Hello:
        self.run.stop_request = None
        return hello(self, **options)

    patch.setattr(WorkerStateMachine, "make_hello", forget)
    return RandomSchedule(cut=0.01, kill=0.002, worker_requests_stop=True)


def no_start_timeout(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Make round 1 wait indefinitely for a worker that never becomes ready."""
    patch.setattr(RunStart, "latest_start", lambda self: float("inf"))
    return RandomSchedule(deadlines=True, unready=True)


def no_wait_in_final_round(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Hold the final round without waiting for recently disconnected workers."""
    patch.setattr(DisconnectedWorkers, "reconnect_deadlines", lambda self, now: {})
    return RandomSchedule(cut=0.01, cuts=50, rounds=5)


RULES: dict[str, Callable[[pytest.MonkeyPatch], RandomSchedule]] = {
    f.__name__: f
    for f in (
        commit_by_bucket,
        no_inclusion,
        send_again_after_restart,
        no_terms,
        no_start_delay,
        contribute_again_after_reconnect,
        ignore_slot_of_open_round,
        no_name_ownership,
        wait_for_idle_members,
        no_donor_timeout,
        no_wait_in_final_round,
        delay_final_aggregate,
        delay_every_aggregate,
        forget_stop_request,
        no_start_timeout,
    )
}
"""Mutations for the rules of proto/SPEC.md, by function name."""


# --- mutations of the training thread and of automatic tuning, with default settings ------------------------
# A contribution from a stale copy is subtracted from the worker's model like any other. Such bugs lose no progress but
# delay the other workers, so `test_guarantees.py` covers them.


def drop_earlier_aggregate(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Keep only the later of two pending aggregates for the same coordinates instead of combining them."""
    original = PendingUpdateCompactor.compact

    def last(self: PendingUpdateCompactor, new: PreparedUpdate) -> PreparedUpdate:
        values = [values.clone() for values in new.values]
        compacted = original(self, new)
        return compacted if compacted is new else replace(new, values=values)

    patch.setattr(PendingUpdateCompactor, "compact", last)
    return DEFAULTS


def grow_sync_interval(patch: pytest.MonkeyPatch) -> RandomSchedule:
    """Increase the sync interval at every tuning step instead of deriving it from measured rounds."""
    original = AutoTuner.autotune

    def slower(self: AutoTuner, speeds: Collection[WorkerSpeedEstimator], now: float, stride: float) -> str | None:
        notice = original(self, speeds, now, stride)
        self.pause_s = 1000 * max(self.pause_s, 1.0)
        return notice

    patch.setattr(AutoTuner, "autotune", slower)
    return replace(DEFAULTS, events=40_000)


TRAINING_MUTATIONS: dict[str, Callable[[pytest.MonkeyPatch], RandomSchedule]] = {
    f.__name__: f
    for f in (
        drop_earlier_aggregate,
        grow_sync_interval,
    )
}
