"""The training half of a session: takes snapshots and merges updates, for the model or one shard of it.

It owns the live model. Between two steps it takes a snapshot of the open round's coordinates, or applies an update from
the mailbox, as the pace demands. The session does the waiting.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from numbers import Integral

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from loscar._sync.communicator import EMPTY_ARRAY, Communicator
from loscar._sync.mailbox import PendingRound, PreparedUpdate, Snapshot, StagedSnapshot
from loscar._sync.observer import Observer
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import copy_to_device
from loscar.round_record import RoundRecord
from loscar_core.errors import ConfigError
from loscar_core.methods import Method
from loscar_core.methods.merge import projection
from loscar_core.protocol.config import DEFAULT_SYNC_INTERVAL_S
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import Indexer
from loscar_core.worker.effects import (
    AggregateUpdate,
    CatchUpUpdate,
    CorrectionUpdate,
    ResetUpdate,
    RoundResolved,
    RunEnded,
)
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action, SyncSchedule

log = logging.getLogger("loscar.worker")

MIN_TIME_SLICE_S, TIME_SLICE_STEP_FRACTION = 0.01, 0.05
"""With automatic overlap, how long a merge may hold up the next step, and a copy as long again: in seconds, or as a
share of a step if that is longer. The rest follows after that step."""


@dataclass(frozen=True, slots=True)
class SyncOverrides:
    """Overrides of the pace that the server offers; None takes the server's.

    Attributes:
        local_steps: N, or "auto" to contribute `sync_interval_s` after the last merge.
        sync_interval_s: see `local_steps`.
        overlap_steps: Q, or "auto" to merge when the answer is there; 0 blocks.
    """

    local_steps: int | str | None = None
    sync_interval_s: float | None = None
    overlap_steps: int | str | None = None


@dataclass(frozen=True, slots=True)
class SessionHooks:
    """Callbacks of a session, called in the training thread.

    Attributes:
        on_round: called after every merged round.
        on_evaluation: called with the round right after each `eval_every`-th one was merged.
        observer: see there.
    """

    on_round: Callable[[RoundRecord], None] | None = None
    on_evaluation: Callable[[int], None] | None = None
    observer: Observer | None = None


class ModelSync:
    """The training half of a session with one server.

    Args:
        flat_model: the live model, or the shard's range of it.
        communicator: brings updates and takes snapshots.
        overrides: overrides of the server's pace.
        stats: the worker's training log, which all halves share.
        hooks: see there.

    Attributes:
        finished: whether no round follows for this half; its model is the run's once `settle` was called.
        run_end: the run's end, with its model if all workers end with that; None before.
        joined_at_start: whether no round was committed before this worker joined.
        round: the last round whose average was merged into the model; 0 before the first.
        capture_local_values: returns the live model, to keep it as `last` when it goes into the final round; or None.
        merges_incrementally: whether steps may come before the rest of a merge.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        communicator: Communicator,
        overrides: SyncOverrides,
        stats: TrainingStats,
        hooks: SessionHooks = SessionHooks(),
    ) -> None:
        self.communicator = communicator
        self.mailbox = communicator.mailbox
        self.finished = False
        self.joined_at_start = True
        self.round = 0
        self.capture_local_values: Callable[[], Floats] | None = None
        self.last_local_values: Floats | None = None
        self.merges_incrementally = True
        self._view = flat_model
        self._pace = overrides
        self._training = stats
        self._hooks = hooks
        self._cycle = SyncSchedule(1, 1.0, None, 0.0)
        self._snapshot_s: float | None = None
        self._snapshot_steps = 0
        self._copied_steps = 0  # steps when the copies for the last contribution were made
        self.run_end: RunEnded | None = None
        self._unsent: NDArray[np.bool_] | None = None  # after the last step: coordinates still to contribute
        self._going_out: Indexer | None = None
        self._leaves = False  # whether it stops taking part once everything is contributed
        self._merging: Iterator[None] | None = None  # the rest of a merge
        self._copying: Iterator[None] | None = None  # the rest of a copy
        self._copied_at = 0  # boundaries at which that was made so far
        self._has_fresh_buffers = False  # whether a step has changed the buffers since they were last copied
        self._overwritten_buffers: HostCopy | None = None  # see `_take_buffers`
        self._left_at = math.inf  # when the present step began
        self._until_s = math.inf  # when the present merge or copy has to pause

    @property
    def engine(self) -> WorkerEngine:
        return self.communicator.engine

    @property
    def method(self) -> Method:
        """The run's method, once it is known."""
        return self.communicator.method

    @property
    def in_final_round(self) -> bool:
        """Whether this worker waits for the answer of the final round."""
        return self._cycle.in_final_round

    # --- the beginning and the end --------------------------------------------------------------------------

    def start_training(self) -> None:
        """Training begins: start the pace.

        Raises:
            ConfigError: the run's method is unknown, or does not allow this worker's pace.
        """
        config = self.engine.config
        assert config is not None
        check_sync_overrides(self.method, self._pace)
        now = self._training.clock()
        self._cycle = make_sync_schedule(
            self._pace, config.local_steps, config.sync_interval_s, config.overlap_steps, now
        )
        self.engine.unsent_steps.restart(self._training.steps)  # A resumed worker does not start at step 0.
        self.joined_at_start = self.engine.anchor.position.round == 0
        if self._cycle.is_automatic:
            self.communicator.enable_prefetch(self._pace.sync_interval_s)

    def record_step(self) -> None:
        """One optimizer step was taken."""
        self._cycle.on_step()
        self._has_fresh_buffers = True
        self._overwritten_buffers = None

    def stop_stepping(self) -> None:
        """There are no more steps: take part in every round at once."""
        self._cycle.drain()
        self.communicator.disable_prefetch()

    def start_drain(self, *, leave_when_drained: bool) -> None:
        """There are no more steps: contribute the remaining progress round by round.

        Args:
            leave_when_drained: whether to stop taking part once all is contributed. Otherwise go on, since rounds wait for this
                worker.
        """
        self.stop_stepping()
        self._leaves = leave_when_drained
        self._unsent = np.ones(self.engine.layout.num_parameters, np.bool_)

    @property
    def drain_started(self) -> bool:
        """`start_drain` was called."""
        return self._unsent is not None

    @property
    def drained(self) -> bool:
        """Whether all progress was included in rounds since `start_drain`, or the run is over."""
        return self.finished or (self._unsent is not None and not self._unsent.any())

    def load_final_model(self) -> None:
        """The run is over: load the consensus into the model, if the run ends with it."""
        ended = self.run_end
        if ended is not None and ended.vector is not None and ended.buffers is not None:
            self._view.load_parameters(ended.vector)
            self._view.load_buffers(ended.buffers)

    def free_final_model(self) -> None:
        """The run is over and the session closed: free the copy of the run's model, which the live one is now, before
        each parameter gets memory of its own."""
        if self.run_end is not None and self.run_end.vector is not None:
            self.run_end = self.mailbox.run_end = None
            self.engine.anchor.vector = EMPTY_ARRAY

    # --- at a step boundary ---------------------------------------------------------------------------------

    def advance(self) -> tuple[Action, int]:
        """Merge updates and take snapshots that are due between two steps.

        Returns:
            TRAIN if the next step may be taken, or the run is over; WAIT if the mailbox has to become newer than the
            returned version first.
        """
        box, slice_s = self.mailbox, self._slice_s()
        behind = len(box.updates) + (self._merging is not None)
        until_s = self._training.clock() + slice_s * max(1, behind)  # so that merges keep up with the rounds
        while not (self.finished or (self._leaves and self.drained)):
            box.raise_if_failed()
            if self._merging is not None:
                if self.continue_merge(until_s):
                    continue  # nothing may be left to take part for
                self._copy_ahead(slice_s)
                break
            with box.condition:  # read together: the round may build on an update that is not merged yet
                ready = box.updates[0] if box.updates else None
                opened, ended, version = box.pending_round, box.run_end, box.version
                rejected, box.rejected_round = box.rejected_round, None
            if ended is not None and ready is None:
                self.finished, self.run_end = True, ended
                break
            if rejected is not None:
                self._cycle.on_snapshot_rejected(rejected)
            if ready is None and self.engine.run_finished:
                return Action.WAIT, version  # further steps would be lost
            update = None if ready is None else ready.update
            announced = None if opened is None else opened.announcement
            match self._cycle.next_action(update, announced, self._training.clock()):
                case Action.TRAIN:
                    self._copy_ahead(slice_s)
                    break
                case Action.MERGE:
                    self._merging = self._merge()
                case Action.SNAPSHOT:
                    assert opened is not None
                    self._snapshot(opened)
                case Action.WAIT:
                    return Action.WAIT, version
        self._left_at = self._training.clock()
        return Action.TRAIN, box.version

    def _slice_s(self) -> float:
        """How long a merge, or a copy, may take now. No limit where training waits for it, or runs are reproducible."""
        if not self.merges_incrementally or self._cycle.overlap_steps is not None or self._cycle.in_final_round:
            return math.inf
        return max(MIN_TIME_SLICE_S, TIME_SLICE_STEP_FRACTION * (self._training.clock() - self._left_at))

    def continue_merge(self, deadline_s: float = math.inf) -> bool:
        """Go on with a merge that has begun, by one slice at least, until that time. Returns whether none is left."""
        merging, self._merging = self._merging, None  # none for callbacks, which may ask for the model
        if merging is None:
            return True
        self._until_s = deadline_s
        for _ in merging:
            self._merging = merging
            return False
        return True

    def _is_time(self) -> bool:
        """Whether the next step may not wait any longer."""
        return self._training.clock() >= self._until_s

    @property
    def is_fully_merged(self) -> bool:
        """Whether there is nothing to merge."""
        return not self.mailbox.updates and self._merging is None

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to do at step boundaries until something arrives."""
        return (
            self._cycle.is_automatic
            and self.mailbox.is_empty
            and not self.communicator.prefetch_requests
            and self._merging is None
        )

    def merge_pending(self) -> int:
        """Merge all waiting updates, regardless of the pace; returns the version of the mailbox, which is then
        empty."""
        while True:
            self.continue_merge()
            with self.mailbox.condition:
                ready = self.mailbox.updates[0] if self.mailbox.updates else None
                version = self.mailbox.version
            if ready is None:
                return version
            self._merging = self._merge()

    def _snapshot(self, opened: PendingRound) -> None:
        box, plan, cycle = self.mailbox, opened.announcement.plan, self._cycle
        with box.condition:
            if box.pending_round is opened:
                box.pending_round = None
        if plan.kind.ends_training and self.capture_local_values is not None and self.last_local_values is None:
            self.last_local_values = self.capture_local_values()
        copy = self._view.gather(opened.selection, self.engine.array_pool, self.engine.anchor_reader(plan))
        statistics = self._take_buffers()
        self.communicator.submit_snapshot(
            Snapshot(
                opened.announcement,
                copy,
                statistics,
                cycle.steps_since_merge,
                cycle.last_overlap_steps,
                self._training.steps,
            )
        )
        self._snapshot_steps = cycle.steps_since_merge
        cycle.on_snapshot(plan)
        if self._unsent is not None:
            self._going_out = opened.announcement.indexer
        self._snapshot_s = self._training.elapsed_s

    def _take_buffers(self) -> HostCopy:
        """Return a copy of the buffers as the last step left them.

        A merge replaces the buffers by their mean, and it comes before the next copy. If rounds are as frequent as
        steps, BatchNorm statistics would never leave the worker, so the merge keeps the values that it overwrites.
        """
        buffers = self._overwritten_buffers or self._view.copy_buffers()
        self._overwritten_buffers = None
        self._has_fresh_buffers = False
        return buffers

    def _copy_ahead(self, slice_s: float) -> None:
        """Copy the coordinates of the rounds that will be answered before the next boundary, or go on with that."""
        self._until_s = self._training.clock() + slice_s
        self._copying, self._copied_at = self._copying or self._copy(), self._copied_at + 1
        for _ in self._copying:
            return
        self._copying, self._copied_at = None, 0

    def _copy(self) -> Iterator[None]:
        """Copy for one round with pauses in which steps may be taken, since each coordinate is averaged by itself. Or
        for several without pauses, as far as there is time."""
        wanted, merged = self.communicator.prefetch_requests, self.mailbox.num_merged - (self._merging is not None)
        copies: dict[RoundPlan, HostCopy | None] = {}
        for plan, selected in wanted.items():
            if copies and self._is_time():
                break
            copies[plan] = copy = HostCopy(selected.size, self.engine.array_pool, self.engine.anchor_reader(plan))
            yield from self._view.gather_incrementally(selected, copy, lambda: len(wanted) == 1 and self._is_time())
        if wanted:
            steps, overlap, statistics = self._training.steps, self._cycle.last_overlap_steps, self._take_buffers()
            copied = StagedSnapshot(
                copies, statistics, merged, steps, overlap, self._training.elapsed_s, self._copied_at
            )
            self.communicator.submit_staged_snapshot(copied)

    def _merge(self) -> Iterator[None]:
        """Apply the first update to the model, and remove it from the mailbox; with pauses in which steps may be
        taken."""
        started = self._training.clock()
        with self.mailbox.condition:
            ready = self.mailbox.updates.popleft()
        observer, update = self._hooks.observer, ready.update
        if observer is not None:
            observer.before_merge(update)
        if isinstance(update, CatchUpUpdate) and update.long_absence:
            self._rejoin_after_absence(ready)
        elif not (isinstance(update, CatchUpUpdate | CorrectionUpdate) and self.method.ignores_catch_up):
            overwritten = isinstance(update, ResetUpdate) or (
                isinstance(update, AggregateUpdate) and update.plan.kind is RoundKind.FINAL
            )
            # Steps taken in the middle of overwriting would be half lost.
            for _ in self._view.update_incrementally(
                ready.selection, ready.apply_to, lambda: not overwritten and self._is_time()
            ):
                paused = self._training.clock()
                yield
                started += self._training.clock() - paused
            if overwritten:
                self._view.shadow_weights.reset_to_model(self._view.storages)
        match update:
            case AggregateUpdate(plan=plan):
                self.round = plan.round
                if not plan.kind.ends_training:
                    self.last_local_values = None  # the run goes on, perhaps from before its end
            case CorrectionUpdate(indices) if self._unsent is not None:
                self._unsent[slice(None) if indices is None else indices] = True
            case ResetUpdate(buffers=statistics) if statistics is not None:
                self._view.load_buffers(statistics)
                self._has_fresh_buffers, self._overwritten_buffers = False, None
                self._training.restart_progress()
            case ResetUpdate():
                log.info(
                    "%s goes on from the consensus, which may hold the progress that it had not sent: that is left out",
                    self.engine.name,
                )
            case RoundResolved(round_):
                self._settle(round_)
        if isinstance(update, AggregateUpdate | CatchUpUpdate) and update.buffers is not None:
            if self._has_fresh_buffers:
                self._overwritten_buffers = self._take_buffers()
            self._view.load_buffers(update.buffers, only_changed=True)
        if observer is not None:
            observer.after_merge(update)
        if isinstance(update, AggregateUpdate):
            own = update.contributed and self._settle(update.plan.round, update)
            if ready.staged_snapshot is not None:
                self._note_copies(ready.staged_snapshot)
            self._note_round(ready, update, own, self._training.clock() - started)

    def _settle(self, round_: int, average: AggregateUpdate | None = None) -> bool:
        """The outcome of the snapshots up to this round is known; returns whether one was in flight."""
        own = self._cycle.on_round_resolved(round_, self._training.clock())
        if own and self._unsent is not None and self._going_out is not None:
            if average is not None and average.fully_included:
                self._unsent[self._going_out if average.covered_indexer is None else average.covered_indexer] = False
            self._going_out = None
        return own

    def _note_copies(self, taken: StagedSnapshot) -> None:
        """A contribution that was made from copies is merged."""
        self._snapshot_s, self._cycle.last_overlap_steps = taken.elapsed_s, self._training.steps - taken.steps
        self._snapshot_steps, self._copied_steps = max(0, taken.steps - self._copied_steps), taken.steps

    def _rejoin_after_absence(self, ready: PreparedUpdate) -> None:
        """x = c + u − β(c − a), so that progress that other workers have made too is not added twice."""
        dot = norm = 0.0
        for live, piece, here in self._view.read_chunks(ready.selection):
            anchor, gain = ready.anchor_and_delta(piece, here)
            gain = gain.double()  # on the host, since not all devices have float64
            dot += float(((live.cpu() - anchor).double() * gain).sum())
            norm += float(gain.square().sum())
        beta = projection(dot, norm)

        def rejoined(live: Tensor, piece: int, here: slice) -> Tensor:
            anchor, gain = (copy_to_device(each, live.device) for each in ready.anchor_and_delta(piece, here))
            return anchor + gain * (1 - beta) + (live - anchor)

        self._view.update_values(ready.selection, rejoined)
        log.info("%s is back after a long absence (projection beta %.3f)", self.engine.name, beta)

    def _note_round(self, ready: PreparedUpdate, average: AggregateUpdate, own: bool, merge_s: float) -> None:
        training, plan, shard = self._training, average.plan, self.engine.shard.index
        waits = training.pop_waits() if shard == 0 else ()
        if self._hooks.on_round is not None:
            record = RoundRecord(
                round=plan.round,
                kind=plan.kind.name.lower(),
                steps=training.steps,
                local_steps=self._snapshot_steps if own else 0,
                overlap_steps=self._cycle.last_overlap_steps if own else 0,
                snapshot_s=self._snapshot_s if own else None,
                received_s=training.elapsed_at(ready.ready_s),
                merged_s=training.elapsed_s,
                merge_s=merge_s,
                waited_s=sum(end - start for start, end in waits),
                waits=waits,
                included=average.sent is not None,
                bytes_up=self.engine.bytes_up,
                bytes_down=self.engine.bytes_down,
                distance=ready.distance,
                shard=shard,
            )
            self._hooks.on_round(record)
        every = 0 if self.engine.config is None else self.engine.config.eval_every
        due = every > 0 and plan.round % every == 0 and not (plan.kind.ends_training or plan.kind.is_async)
        if due and self._hooks.on_evaluation is not None and shard == 0:
            self._hooks.on_evaluation(plan.round)


def check_sync_overrides(method: Method, overrides: SyncOverrides) -> None:
    """Raises ConfigError if the method does not allow this worker's pace."""
    for name, own in (("local_steps", overrides.local_steps), ("overlap_steps", overrides.overlap_steps)):
        fixed = method.required_config()
        if own is not None and name in fixed and own != fixed[name]:
            raise ConfigError(f"{name.replace('_', ' ')} {own}: method {method.name} has {fixed[name]}")


def make_sync_schedule(
    overrides: SyncOverrides,
    local_steps: int | None,
    sync_interval_s: float | None,
    overlap_steps: int | None,
    now: float,
) -> SyncSchedule:
    """Combine a worker's pace with the server's. Raises ConfigError for an invalid one."""

    def chosen(own: int | str | None, offered: int | None, what: str) -> int | None:
        if own is None:
            return offered
        if own == "auto":
            return None
        if not isinstance(own, Integral) or own < 0:
            raise ConfigError(f"{what} {own!r} is neither a number of steps nor auto")
        return int(own)

    local_steps = chosen(overrides.local_steps, local_steps, "local steps")
    overlap_steps = chosen(overrides.overlap_steps, overlap_steps, "overlap steps")
    if local_steps == 0 and overlap_steps == 0:
        raise ConfigError("local steps 0 with overlap steps 0 would average without ever training")
    if overrides.sync_interval_s is None:
        return SyncSchedule(
            local_steps, DEFAULT_SYNC_INTERVAL_S if sync_interval_s is None else sync_interval_s, overlap_steps, now
        )
    if not isinstance(overrides.sync_interval_s, int | float) or not 0 <= overrides.sync_interval_s < math.inf:
        raise ConfigError(f"sync_interval_s must be a finite number of seconds >= 0, got {overrides.sync_interval_s!r}")
    return SyncSchedule(local_steps, overrides.sync_interval_s, overlap_steps, now)
