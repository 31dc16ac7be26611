"""The stage after a script's training loop, in which nothing is skipped anymore."""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager

from torch.optim import Optimizer

from loscar._attach.optimizer_roles import OptimizerRoles, new_parameters_error
from loscar._attach.stages.stage import Stage
from loscar._sync.worker import Worker
from loscar._torch.shadow_weights import unwrap_optimizer

log = logging.getLogger("loscar.worker")

MAX_UNUSED_STEPS = 1
"""A loop may take this many steps that nothing uses after its last save. Any further one begins another training."""


class Ended(Stage):
    """Lets a script evaluate and save the final model, and leaves the run if it trains again.

    Args:
        previous: The stage that has ended. It is closed with this one, or when the model is released.
    """

    def __init__(self, worker: Worker, roles: OptimizerRoles, previous: Stage) -> None:
        super().__init__(has_ended=True)
        self.loop = previous.loop
        self._worker = worker
        self._roles = roles
        self._previous = previous
        self._num_late_steps = 0

    def before_step(self, optimizer: Optimizer) -> None:
        optimizer = unwrap_optimizer(optimizer)
        # A further optimizer may only be completing the last step, whereas any other begins another.
        if self._num_late_steps > MAX_UNUSED_STEPS or self._roles.is_further_optimizer(optimizer):
            return
        self._worker.close()  # A further training must be free to change the model.
        is_training = self._num_late_steps == MAX_UNUSED_STEPS
        if is_training and self._worker.status.splits_work and self._roles.trains_unfrozen_parameters(optimizer):
            raise new_parameters_error()

        self._num_late_steps += 1
        if is_training:
            log.warning(
                "the script trains again after the end of the run, and this machine does that alone, so the run's "
                "model lacks these steps. Launch one run for each model. If plain loops train one model in stages, "
                "give --steps for all stages together"
            )

    def should_compute(self, batch: object) -> bool:
        if self.loop is not None and not (self._worker.group.acts_alone or self._num_late_steps):
            log.warning("the run has ended, and this machine trains on alone; if it has ended too early, give --steps")
        return True

    def release_model(self) -> None:
        if self._worker.can_release_model:
            self.close()
            self._worker.release_model()

    def ending(self) -> AbstractContextManager[None]:
        return self._previous.ending()

    def close(self) -> None:
        self._previous.close()
        self._previous = Stage()
        self.loop = None
