"""Contributions from values that were copied at the last step boundary.

A model's values change only between two steps. So a worker can answer a round as soon as it opens, from what it copied
at the last boundary, and no round waits for a step. The training thread makes the copies, the loop uses them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache

from loscar._sync.mailbox import PendingRound, Snapshot, StagedSnapshot
from loscar._torch.flat_model import FlatModel
from loscar._torch.indexing import PreparedSelection
from loscar_core.protocol.round_plan import MAX_COPY_FRACTION_PER_STEP, RoundKind, RoundPlan
from loscar_core.selection.selectors import Indexer, sweep_length
from loscar_core.worker.effects import AggregateUpdate, ModelUpdate, RoundOpened, RoundResolved
from loscar_core.worker.machine import WorkerEngine

MIN_ROUNDS_PER_STEP_TO_PREFETCH = 0.25
"""Rounds per step from which on copies are made for rounds that are not open yet. With fewer, most would be made in
vain, and a round loses little by waiting for the boundary."""

INITIAL_SNAPSHOT_TIMEOUT_S, MIN_SNAPSHOT_TIMEOUT_S = 1.0, 0.05
"""How long a round waits for a boundary while the length of a step is unknown, and at least where steps are short."""


def can_prefetch(plan: RoundPlan) -> bool:
    """Whether a round can be answered from copies. They lack the averages of the rounds before it, so it must have
    other coordinates than these."""
    return not plan.kind.ends_training and plan.selection.selector.is_cyclic


@lru_cache(maxsize=64)
def canonical_sweep_plan(plan: RoundPlan, dimension: int, rounds_ahead: int = 0) -> RoundPlan:
    """The round of the first sweep that has the same coordinates as the round that comes so much later."""
    first = (plan.round + rounds_ahead - 1) % sweep_length(dimension, plan.count) + 1
    return replace(plan, round=first, kind=RoundKind.TRAIN)


class SnapshotPrefetcher:
    """Answers rounds from copies: decides what to copy, and when; belongs to the loop.

    Args:
        engine: the worker's half of the protocol.
        flat_model: the model; only prepares selections.
        contribute: takes a contribution.
        defer_to_training_thread: leaves a round to the training thread, since copies do not suit it.
        call_later: calls a function after so many seconds.
        sync_interval_s: a pause of this worker's own before it answers a round, instead of the server's.

    Attributes:
        prefetch_requests: what to copy at the next boundary.
        used_snapshots: by round, the copies that this worker has contributed from, without their values.
    """

    def __init__(
        self,
        engine: WorkerEngine,
        flat_model: FlatModel,
        contribute: Callable[[Snapshot], None],
        defer_to_training_thread: Callable[[PendingRound], None],
        call_later: Callable[[float, Callable[[], None]], object],
        sync_interval_s: float | None,
    ) -> None:
        self.prefetch_requests: dict[RoundPlan, PreparedSelection] = {}
        self.used_snapshots: dict[int, StagedSnapshot] = {}
        self._engine = engine
        self._view = flat_model
        self._contribute = contribute
        self._leave = defer_to_training_thread
        self._later = call_later
        self._interval_s = sync_interval_s
        self._round: PendingRound | None = None  # the open one, unless it was left to the training thread
        self._waiting: RoundOpened | None = None  # the same, while it waits for copies
        self._copies: StagedSnapshot | None = None
        self._newer: list[tuple[int, RoundPlan | None]] = []  # updates that the copies lack; None may change anything
        self._selected: dict[RoundPlan, PreparedSelection] = {}
        self._opened = 0  # rounds opened since the last step with copies
        self._per_step = 0.0  # the same for a usual step
        self._step_s = INITIAL_SNAPSHOT_TIMEOUT_S / 2

    @property
    def _dimension(self) -> int:
        return self._engine.layout.num_parameters

    @property
    def _patience_s(self) -> float:
        """How long a round waits for this worker's next copies before it is answered without progress."""
        boundaries = 1 if self._copies is None else self._copies.num_step_boundaries
        return (
            0.0
            if self._per_step >= MIN_ROUNDS_PER_STEP_TO_PREFETCH
            else max(MIN_SNAPSHOT_TIMEOUT_S, (1 + boundaries) * self._step_s)
        )

    def prepare_selection(self, plan: RoundPlan, indices: Indexer | None = None) -> PreparedSelection:
        """A round's coordinates, prepared for gathers; `where` if they are known."""
        plan = canonical_sweep_plan(plan, self._dimension)
        found = self._selected.get(plan)
        if found is None:
            if not plan.equals_except_round(next(iter(self._selected), plan)):
                self._selected = {}  # rounds have another size or value type now: each would keep a sweep's indices
            config = self._engine.config
            assert config is not None
            known = plan.indexer(config.seed, self._dimension) if indices is None else indices
            found = self._selected[plan] = self._view.select_round(plan, known, config.seed)
        return found

    def on_round_open(self, pending_round: PendingRound) -> None:
        """A round is open: answer it once its pause is over. Only ordinary rounds have one."""
        self._round, pause_s = pending_round, 0.0
        if pending_round.announcement.plan.kind.is_regular:
            pause_s = pending_round.announcement.pause_s if self._interval_s is None else self._interval_s
        if pause_s > 0:
            self._later(pause_s, lambda: self._answer(pending_round))
        else:
            self._answer(pending_round)

    def cancel_round(self) -> PendingRound | None:
        """Answer nothing more. Returns the open round, which may not be answered yet."""
        found, self._round, self._waiting = self._round, None, None
        return found

    def _answer(self, found: PendingRound) -> None:
        if self._round is not found:
            return
        opened = found.announcement
        if not can_prefetch(opened.plan):
            self._round = None
            self._leave(found)
            return
        self._waiting = None if opened.contributed else opened
        self._opened += 1
        self.used_snapshots = {
            round_: copies for round_, copies in self.used_snapshots.items() if round_ >= opened.plan.round - 1
        }
        self._use_copies()
        self._want(opened.plan)
        self._later(self._patience_s, lambda: self._give_up(opened))

    def on_update(self, sequence_number: int, update: ModelUpdate) -> None:
        """An update for the model was delivered; `number` counts all of them."""
        if isinstance(update, AggregateUpdate) and can_prefetch(update.plan):
            plan = canonical_sweep_plan(update.plan, self._dimension)
            self._newer = [*(newer for newer in self._newer if newer[1] != plan), (sequence_number, plan)]
        elif not isinstance(update, RoundResolved):
            self._newer.append((sequence_number, None))
        self.cancel_round()  # that round is over

    def on_staged_snapshot(self, staged: StagedSnapshot) -> None:
        """New copies are here."""
        before, self._copies = self._copies, staged
        if before is not None and staged.steps > before.steps:
            steps = staged.steps - before.steps
            self._step_s = (staged.elapsed_s - before.elapsed_s) / steps
            self._per_step += 0.5 * (self._opened / steps - self._per_step)
            self._opened = 0
        self._newer = [newer for newer in self._newer if newer[0] > staged.num_merged]
        opened = self._waiting
        self._use_copies()
        if opened is not None:
            self._want(opened.plan)

    def _give_up(self, opened: RoundOpened) -> None:
        """No boundary has come in time: contribute without progress, if the round still waits."""
        if self._waiting is not opened:
            return
        self._waiting, copies = None, self._copies
        if copies is None:
            self._contribute(Snapshot(opened, None, None, 0, 0, 0))
            return
        self.used_snapshots[opened.plan.round] = replace(copies, values={})
        self._contribute(Snapshot(opened, None, copies.buffers, 0, copies.overlap_steps, copies.steps))

    def _use_copies(self) -> None:
        """Contribute to the round that waits, if its coordinates are copied."""
        opened, copies = self._waiting, self._copies
        if opened is None or copies is None:
            return
        plan = canonical_sweep_plan(opened.plan, self._dimension)
        newer = [known for _, known in self._newer]
        if plan not in copies.values or any(known is None or not known.equals_except_round(plan) for known in newer):
            return
        before = max((taken.steps for taken in self.used_snapshots.values()), default=copies.steps)
        self._waiting, self.used_snapshots[opened.plan.round] = None, replace(copies, values={})
        copy, copies.values[plan] = copies.values[plan], None  # its memory becomes the contribution's
        # If these coordinates had their turn since the copies were made, these hold nothing new.
        values = None if plan in newer else copy
        self._contribute(
            Snapshot(opened, values, copies.buffers, copies.steps - before, copies.overlap_steps, copies.steps)
        )

    def _want(self, plan: RoundPlan) -> None:
        """Choose what to copy at the next boundary: for the open round, if it still waits, and for those that will open
        before the boundary after that."""
        ahead = 0 if self._per_step < MIN_ROUNDS_PER_STEP_TO_PREFETCH else int(self._per_step) + 2
        if limits_prefetch := self._engine.memory_policy.limits_prefetch:
            ahead = min(ahead, int(MAX_COPY_FRACTION_PER_STEP * sweep_length(self._dimension, plan.count)))
        turns = [
            canonical_sweep_plan(plan, self._dimension, later) for later in range(self._waiting is None, ahead + 1)
        ]
        self.prefetch_requests = {each: self.prepare_selection(each) for each in turns}
        if limits_prefetch:  # of others the prepared selections of a whole sweep are kept
            self._selected = dict(self.prefetch_requests)
