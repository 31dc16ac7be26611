"""The stage of a script in a run that splits no work, where it computes all of its steps."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from torch.optim import Optimizer

from loscar._attach.cooldown import Cooldown
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.site_loop import SiteLoop
from loscar._attach.stages.joined import Joined, Training
from loscar._attach.stages.skipping import Skipping
from loscar._hooks.optimizer import OMITTED_UPDATES
from loscar._torch.shadow_weights import unwrap_optimizer


class OwnPace(Joined):
    """Lets the script train, until its loop ends or the run finishes first.

    Args:
        source_loops: The loops of the script's source around its step, or None for a trainer, which reports its end.
    """

    def __init__(self, training: Training, source_loops: TrainingLoops | None) -> None:
        super().__init__(training)
        self._cooldown = Cooldown(self._worker)
        self._site_loop: SiteLoop | None = None
        if source_loops is not None:
            self._site_loop = SiteLoop(self._worker, source_loops, self._block, self._block.patches)

    def before_step(self, optimizer: Optimizer) -> None:
        worker, site_loop = self._worker, self._site_loop
        if site_loop is not None:
            site_loop.prepare_step(optimizer)
        self._check_step(optimizer, worker.steps)
        can_skip = worker.finished and worker.can_replay and not OMITTED_UPDATES.obstacle
        if can_skip and unwrap_optimizer(optimizer) is worker.step_counter.optimizer:
            if site_loop is not None:
                site_loop.close()
            self._block.enter(Skipping(self._training, unwrap_optimizer(optimizer)))
        self._leave_finished_run(optimizer)

        self._cooldown.lower_rates(optimizer)
        if site_loop is not None and self._block.stage is self:
            site_loop.before_step(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        self._training.frozen_writes.after_step()
        self._cooldown.restore_rates()
        if self._site_loop is not None:
            self._site_loop.after_step(optimizer)

    def finish(self) -> None:
        self._worker.finish()
        self._end()

    def ending(self) -> AbstractContextManager[None]:
        return nullcontext() if self._site_loop is None else self._site_loop.ending()
