"""Contributions from values that were copied at the last step boundary.

A model's values change only between two steps. So a worker can answer a round as soon as it opens, from what it copied
at the last boundary, and no round waits for a step. The training thread makes the copies, the loop uses them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache

from loscar._sync.mailbox import Copies, Snapshot, WaitingRound
from loscar._torch.flat_model import ModelView
from loscar._torch.indexing import Selected
from loscar_core.protocol.round_plan import MOST_COPIED, RoundKind, RoundPlan
from loscar_core.selection.selectors import Where, sweep_length
from loscar_core.worker.effects import Averaged, RoundOpen, Settled, Update
from loscar_core.worker.machine import WorkerEngine

WORTH_COPYING = 0.25
"""Rounds per step from which on copies are made for rounds that are not open yet. With fewer, most would be made in
vain, and a round loses little by waiting for the boundary."""

FIRST_PATIENCE_S, LEAST_PATIENCE_S = 1.0, 0.05
"""How long a round waits for a boundary while the length of a step is unknown, and at least where steps are short."""


def suits(plan: RoundPlan) -> bool:
    """Whether a round can be answered from copies. They lack the averages of the rounds before it, so it must have
    other coordinates than these."""
    return not plan.kind.ends and plan.selection.selector.takes_turns


@lru_cache(maxsize=64)
def turn(plan: RoundPlan, dimension: int, later: int = 0) -> RoundPlan:
    """The round of the first sweep that has the same coordinates as the round that comes so much later."""
    first = (plan.round + later - 1) % sweep_length(dimension, plan.count) + 1
    return replace(plan, round=first, kind=RoundKind.TRAIN)


class Ahead:
    """Answers rounds from copies: decides what to copy, and when; belongs to the loop.

    Args:
        engine: the worker's half of the protocol.
        view: the model; only prepares selections.
        contribute: takes a contribution.
        leave: leaves a round to the training thread, since copies do not suit it.
        later: calls a function after so many seconds.
        interval_s: a pause of this worker's own before it answers a round, instead of the server's.

    Attributes:
        wanted: what to copy at the next boundary.
        taken: by round, the copies that this worker has contributed from, without their values.
    """

    def __init__(
        self,
        engine: WorkerEngine,
        view: ModelView,
        contribute: Callable[[Snapshot], None],
        leave: Callable[[WaitingRound], None],
        later: Callable[[float, Callable[[], None]], object],
        interval_s: float | None,
    ) -> None:
        self.wanted: dict[RoundPlan, Selected] = {}
        self.taken: dict[int, Copies] = {}
        self._engine = engine
        self._view = view
        self._contribute = contribute
        self._leave = leave
        self._later = later
        self._interval_s = interval_s
        self._round: WaitingRound | None = None  # the open one, unless it was left to the training thread
        self._waiting: RoundOpen | None = None  # the same, while it waits for copies
        self._copies: Copies | None = None
        self._newer: list[tuple[int, RoundPlan | None]] = []  # updates that the copies lack; None may change anything
        self._selected: dict[RoundPlan, Selected] = {}
        self._opened = 0  # rounds opened since the last step with copies
        self._per_step = 0.0  # the same for a usual step
        self._step_s = FIRST_PATIENCE_S / 2

    @property
    def _dimension(self) -> int:
        return self._engine.layout.dimension

    @property
    def _patience_s(self) -> float:
        """How long a round waits for this worker's next copies before it is answered without progress."""
        boundaries = 1 if self._copies is None else self._copies.boundaries
        return 0.0 if self._per_step >= WORTH_COPYING else max(LEAST_PATIENCE_S, (1 + boundaries) * self._step_s)

    def selected(self, plan: RoundPlan, where: Where | None = None) -> Selected:
        """A round's coordinates, prepared for gathers; `where` if they are known."""
        plan = turn(plan, self._dimension)
        found = self._selected.get(plan)
        if found is None:
            if not plan.is_like(next(iter(self._selected), plan)):
                self._selected = {}  # rounds have another size or value type now: each would keep a sweep's indices
            config = self._engine.config
            assert config is not None
            known = plan.where(config.seed, self._dimension) if where is None else where
            found = self._selected[plan] = self._view.select_round(plan, known, config.seed)
        return found

    def open(self, found: WaitingRound) -> None:
        """A round is open: answer it once its pause is over. Only ordinary rounds have one."""
        self._round, pause_s = found, 0.0
        if found.announced.plan.kind.ordinary:
            pause_s = found.announced.pause_s if self._interval_s is None else self._interval_s
        if pause_s > 0:
            self._later(pause_s, lambda: self._answer(found))
        else:
            self._answer(found)

    def close(self) -> WaitingRound | None:
        """Answer nothing more. Returns the open round, which may not be answered yet."""
        found, self._round, self._waiting = self._round, None, None
        return found

    def _answer(self, found: WaitingRound) -> None:
        if self._round is not found:
            return
        opened = found.announced
        if not suits(opened.plan):
            self._round = None
            self._leave(found)
            return
        self._waiting = None if opened.contributed else opened
        self._opened += 1
        self.taken = {round_: copies for round_, copies in self.taken.items() if round_ >= opened.plan.round - 1}
        self._use_copies()
        self._want(opened.plan)
        self._later(self._patience_s, lambda: self._give_up(opened))

    def note(self, number: int, update: Update) -> None:
        """An update for the model was delivered; `number` counts all of them."""
        if isinstance(update, Averaged) and suits(update.plan):
            plan = turn(update.plan, self._dimension)
            self._newer = [*(newer for newer in self._newer if newer[1] != plan), (number, plan)]
        elif not isinstance(update, Settled):
            self._newer.append((number, None))
        self.close()  # that round is over

    def copied(self, copies: Copies) -> None:
        """New copies are here."""
        before, self._copies = self._copies, copies
        if before is not None and copies.steps > before.steps:
            steps = copies.steps - before.steps
            self._step_s = (copies.run_s - before.run_s) / steps
            self._per_step += 0.5 * (self._opened / steps - self._per_step)
            self._opened = 0
        self._newer = [newer for newer in self._newer if newer[0] > copies.merged]
        opened = self._waiting
        self._use_copies()
        if opened is not None:
            self._want(opened.plan)

    def _give_up(self, opened: RoundOpen) -> None:
        """No boundary has come in time: contribute without progress, if the round still waits."""
        if self._waiting is not opened:
            return
        self._waiting, copies = None, self._copies
        if copies is None:
            self._contribute(Snapshot(opened, None, None, 0, 0, 0))
            return
        self.taken[opened.plan.round] = replace(copies, values={})
        self._contribute(Snapshot(opened, None, copies.statistics, 0, copies.overlap_steps, copies.steps))

    def _use_copies(self) -> None:
        """Contribute to the round that waits, if its coordinates are copied."""
        opened, copies = self._waiting, self._copies
        if opened is None or copies is None:
            return
        plan = turn(opened.plan, self._dimension)
        newer = [known for _, known in self._newer]
        if plan not in copies.values or any(known is None or not known.is_like(plan) for known in newer):
            return
        before = max((taken.steps for taken in self.taken.values()), default=copies.steps)
        self._waiting, self.taken[opened.plan.round] = None, replace(copies, values={})
        copy, copies.values[plan] = copies.values[plan], None  # its memory becomes the contribution's
        # If these coordinates had their turn since the copies were made, these hold nothing new.
        values = None if plan in newer else copy
        self._contribute(
            Snapshot(opened, values, copies.statistics, copies.steps - before, copies.overlap_steps, copies.steps)
        )

    def _want(self, plan: RoundPlan) -> None:
        """Choose what to copy at the next boundary: for the open round, if it still waits, and for those that will open
        before the boundary after that."""
        ahead = 0 if self._per_step < WORTH_COPYING else int(self._per_step) + 2
        if is_large := self._engine.sizes.is_large(self._dimension):
            ahead = min(ahead, int(MOST_COPIED * sweep_length(self._dimension, plan.count)))
        turns = [turn(plan, self._dimension, later) for later in range(self._waiting is None, ahead + 1)]
        self.wanted = {each: self.selected(each) for each in turns}
        if is_large:  # of others the prepared selections of a whole sweep are kept
            self._selected = dict(self.wanted)
