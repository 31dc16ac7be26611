"""The checks that each step needs while a script trains in its run, whether or not the run splits the work."""

from __future__ import annotations

import logging
from typing import NamedTuple

from torch.optim import Optimizer

from loscar._attach.loops.endless_loop import EndlessLoopCheck, expects_interrupt
from loscar._attach.optimizer_roles import OptimizerRoles, new_parameters_error
from loscar._attach.stages.ended import Ended
from loscar._attach.stages.stage import Block, Stage
from loscar._attach.unfreezing import FrozenWriteCheck
from loscar._sync.worker import RunFinishedExit, Worker
from loscar._torch.cuda_graphs import refuse_capture
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")


class RunFinishedInterrupt(RunFinishedExit, KeyboardInterrupt):
    """Leaves the endless loop of a script that saves its results after Ctrl+C."""


class Training(NamedTuple):
    """What the stages between the join and the end of the loop share."""

    block: Block
    worker: Worker
    roles: OptimizerRoles
    endless_loop: EndlessLoopCheck
    frozen_writes: FrozenWriteCheck


class Joined(Stage):
    """The common part of `Sharing`, `OwnPace` and `Skipping`."""

    def __init__(self, training: Training) -> None:
        super().__init__()
        self._training = training
        self._block = training.block
        self._worker = training.worker

    def _check_step(self, optimizer: Optimizer, script_step: int) -> None:
        """Raise ConfigError or ModelChangedError if the run cannot follow the upcoming step of `optimizer`."""
        refuse_capture()
        optimizer = unwrap_optimizer(optimizer)
        self._refuse_new_parameters(optimizer)
        self._training.roles.before_step(optimizer, script_step)
        self._training.frozen_writes.before_step()

    def _refuse_new_parameters(self, optimizer: Optimizer | None) -> None:
        """Finish the run and raise ModelChangedError if `optimizer` trains parameters that the run does not average."""
        if optimizer is None or not self._training.roles.trains_new_parameters(optimizer):
            return

        # If the run was stopped earlier, the main worker skips all remaining steps, whatever they would train.
        was_stopped = self.loop is not None and not self.loop.is_within_run and self._worker.status.is_main_worker
        if not was_stopped:
            # A corrected script has other parameters and cannot resume this run. Finishing the run saves its model.
            self._worker.flat_model.stop_checks()
            self.finish()
            raise new_parameters_error()

    def _leave_finished_run(self, optimizer: Optimizer) -> None:
        """After the run, exit a script that should not go on, or that would skip its steps forever."""
        if not self._worker.finished or unwrap_optimizer(optimizer) in self._training.roles.unrelated:
            return
        if self._block.exits_on_finish:
            raise RunFinishedExit
        # With uneven inputs, only some ranks reach this step, so the check would wait for the others forever.
        group = self._worker.group
        if not group.may_have_uneven_inputs and self._training.endless_loop.is_endless(group.gather):
            log.info("the run has finished, and the script's loop has no end, so it is interrupted", extra=KEY_FACT)
            raise RunFinishedInterrupt if expects_interrupt() else RunFinishedExit

    def _end(self) -> None:
        self._block.enter(Ended(self._worker, self._training.roles, self))
