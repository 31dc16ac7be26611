"""The stage of a script whose run splits no work, and has finished before the script's loop."""

from __future__ import annotations

import logging
from contextlib import ExitStack

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from loscar._attach.loops.first_step import FirstStep
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.replay.replayed_loop import ReplayedLoop
from loscar._attach.stages.following import Following
from loscar._attach.stages.joined import Training
from loscar._attach.stages.training_hooks import TrainingHooks
from loscar._hooks.heap import live_instances
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")


class Skipping(Following):
    """Skips all passes and updates from the step that `optimizer` is about to take."""

    def __init__(self, training: Training, optimizer: Optimizer) -> None:
        log.info(
            "the run has finished, so the script's remaining training steps are skipped; "
            "`loscar join --exit-on-finish` would end the script now, without its own evaluation and saving",
            extra=KEY_FACT,
        )
        if training.worker.group.needs_whole_steps:
            for ddp in live_instances(DistributedDataParallel):
                ddp.broadcast_buffers = False  # Ranks whose batches differ in shape do not replay the same calls.
        hooks, first_step = TrainingHooks(training.block), FirstStep()
        setup = LoopSetup(training.block, training.worker, optimizer, hooks.patches, hooks.batches, first_step)
        super().__init__(training, hooks, ReplayedLoop(setup), optimizer, first_step.depth)

    def on_step(self, optimizer: Optimizer, undo: ExitStack | None) -> bool:
        with self.loop.counting_step(optimizer):
            self._count_update()
        return False

    def finish(self) -> None:
        self._end()
