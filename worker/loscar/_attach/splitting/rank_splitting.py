"""Lets the ranks of one worker compute or skip each of a script's steps together.

No rank may skip a pass alone, because the others would wait for its gradients. Only the first rank has a
`WorkSplitter`, and each of its decisions is a call in which all ranks take part. A script may ask about the run on only
some ranks, so every answer comes from the `LoopView` of the latest call, on the first rank too.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from loscar._attach.life_cycle import LifeCycle
from loscar._attach.splitting.batch_fingerprint import DatasetReader, MicroBatch
from loscar._attach.splitting.pass_timing import PassTimer
from loscar._attach.splitting.split_optimizers import SplitOptimizers
from loscar._attach.splitting.work_splitting import LoopSettings, LoopView, WorkSplitter
from loscar._sync.training_stats import TrainingStats
from loscar._sync.worker import Worker
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.split_work.rate_decisions import RateDecisions

T = TypeVar("T")


class RankSplitter:
    """Stands for the first rank's `WorkSplitter` on each rank. That class documents the members."""

    owns_next_step = False
    _view: LoopView

    def __init__(
        self, worker: Worker, life: LifeCycle, settings: LoopSettings, find_datasets: Callable[[], list[DatasetReader]]
    ) -> None:
        assert worker.ranks is not None
        self._worker = worker
        self._life = life
        self._leader: WorkSplitter | None = None
        ranks = worker.ranks

        def start() -> tuple[LoopSettings, int | None]:
            leader = self._leader = WorkSplitter(worker, life, settings, find_datasets)
            ranks.make_view = leader.make_view
            return leader.settings, leader.expected_steps

        # The first rank goes first, because it tells from the machine's files whether the script has been restarted.
        self.settings, self.expected_steps = worker.call(f"a loop that starts at step {settings.first_step}", start)
        if self._leader is None:
            self.optimizers = SplitOptimizers(worker, settings.first_step)
            self.timer = PassTimer(worker.flat_model, TrainingStats(time.perf_counter))
        else:
            self.optimizers, self.timer = self._leader.optimizers, self._leader.timer
        ranks.on_view = self._on_view
        self._ask("the first view", lambda _: None)

    def _ask(self, description: str, function: Callable[[WorkSplitter], T]) -> T:
        """Return the result of `function` on the first rank. All ranks must call this with the same `description`."""

        def lead() -> T:
            assert self._leader is not None
            self._leader.settings = replace(self.settings, takes_whole_steps=True)
            return function(self._leader)

        return self._worker.call(description, lead)

    def _on_view(self, view: LoopView) -> None:
        """Repeat on this rank what the first rank has done to its own optimizers and session in the latest call."""
        self._view = view
        self._worker.step_counter.keeps_edits = view.keeps_edits
        if view.last_save != self.optimizers.local_state.last_save:
            self.optimizers.local_state.save_optimizers(*view.last_save)
        if view.has_left:
            self._worker.close()

    # --- Questions, which any rank may ask by itself --------------------------------------------------------

    @property
    def is_active(self) -> bool:
        return not (self._worker.finished or self._life.has_ended)

    @property
    def is_main(self) -> bool:
        return self._worker.status.is_main_worker

    @property
    def has_peers(self) -> bool:
        return self._view.has_peers

    @property
    def rate_decisions(self) -> RateDecisions | None:
        return self._view.rate_decisions

    def is_behind(self, step: int) -> bool:
        return step < self._view.catch_up_step and not self._life.has_ended

    def may_compute(self, step: int) -> bool:
        first, end = step * TICKS_PER_STEP, (step + 1) * TICKS_PER_STEP
        return any(start < end and first < stop for start, stop in self._view.possible_work)

    def needs_batch(self, step: int, index: int, distance: int) -> bool:
        return self.may_compute(step) if self._leader is None else self._leader.needs_batch(step, index, distance)

    # --- Reports, which only the first rank makes -----------------------------------------------------------

    def _tell(self, function: Callable[[WorkSplitter], None]) -> None:
        """Call `function` on the first rank, without waiting for the others."""
        if self._leader is not None:
            function(self._leader)

    def pause(self) -> None:
        self._tell(WorkSplitter.pause)

    def publish_rates(self, decisions: RateDecisions) -> None:
        self._tell(lambda leader: leader.publish_rates(decisions))

    def wait_for_rates(self, step: int) -> None:
        self._tell(lambda leader: leader.wait_for_rates(step))  # All ranks learn them with their next pass.

    def abandon_pass(self) -> None:
        self._tell(WorkSplitter.abandon_pass)

    def ignore_pass_duration(self) -> None:
        self.timer.running = None

    def on_update(self, *, applies: bool) -> None:
        self._tell(lambda leader: leader.on_update(applies=applies))

    def log_share(self) -> None:
        self._tell(WorkSplitter.log_share)

    # --- Decisions, in which all ranks take part ------------------------------------------------------------

    def try_advance_run(self) -> bool:
        return self._ask("a start from its own checkpoint", WorkSplitter.try_advance_run)

    def record_first_step(self, step: int, per_step: int) -> bool:
        return self._ask(f"a first step of {per_step} passes", lambda leader: leader.record_first_step(step, per_step))

    def begin_pass(self, batch: MicroBatch) -> float:
        return self._ask(f"pass {batch.index} of step {batch.step}", lambda leader: leader.begin_pass(batch))

    def on_interrupt(self) -> None:
        self._ask("an early end", WorkSplitter.on_interrupt)

    def finish(self) -> None:
        self._ask("the end of the loop", WorkSplitter.finish)


Splitter = WorkSplitter | RankSplitter
