"""Decides which optimizer's steps count as a script's steps, and finds optimizers that train what the run lacks."""

from __future__ import annotations

import logging
import operator
from collections.abc import Container, Iterable, Mapping
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._attach.loops.loop import MIN_TURN_STEPS
from loscar._attach.model_discovery import all_parameters, trainable_parameters
from loscar._attach.unfreezing import UNFREEZING_DOCS
from loscar._hooks.optimizer import parameters_of
from loscar._sync.worker import Worker
from loscar_core.errors import ConfigError, LoscarError, ModelChangedError

log = logging.getLogger("loscar.worker")


class OptimizerRoles:
    """Classifies the optimizers that take steps after a script has joined.

    One optimizer is *counted*. Others alternate with it, as in a GAN, or replace it in a later stage of the training.
    An *unrelated* optimizer trains no parameter of the run, such as that of a linear probe in an evaluation.

    Args:
        frozen: The IDs of the parameters that were frozen when the script joined.
        first_loss_inputs: The tensors to which the script's first step has given a gradient, by ID.
    """

    def __init__(self, worker: Worker, frozen: Container[int], first_loss_inputs: Mapping[int, Tensor]) -> None:
        self.unrelated: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()  # The `script_step` of its last step.
        self._worker = worker
        self._frozen = frozen
        self._synced_ids = set(map(id, worker.flat_model.parameters))
        self._checked_parameters: WeakKeyDictionary[Optimizer, list[Tensor]] = WeakKeyDictionary()  # All are synced.
        self._first_loss_inputs = first_loss_inputs
        self._last_step_of: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()  # Values of `worker.steps`.

    def warn_about_untrained_inputs(self, optimizers: Iterable[Optimizer]) -> None:
        """Warn if the first step has given gradients to parameters that no later optimizer will be allowed to train."""
        known = self._synced_ids.union(map(id, all_parameters(optimizers)))
        unknown = [p for key, p in self._first_loss_inputs.items() if key not in known and isinstance(p, nn.Parameter)]
        if unknown and not self._worker.flat_model.is_sharded:  # FSDP2 computes with copies of its parameters.
            log.warning(
                "%d parameters receive gradients but have no optimizer yet, so the script is refused if it trains them "
                "later. Give them to an optimizer before the first step, or freeze them if they are never trained",
                len(unknown),
            )

    def is_further_optimizer(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` has taken steps beside the counted one."""
        return optimizer in self._last_step_of

    def trains_new_parameters(self, optimizer: Optimizer) -> bool:
        """Return whether the script has unfrozen or added parameters that the run does not average."""
        # Most steps need only this comparison. It avoids `id`, each call of which runs the hook of `FileWatcher`.
        parameters, checked = parameters_of(optimizer), self._checked_parameters.get(optimizer, ())
        if len(parameters) == len(checked) and all(map(operator.is_, parameters, checked)):
            return False
        if self._synced_ids.issuperset(map(id, parameters)):
            self._checked_parameters[optimizer] = parameters
            return False
        trained = set(map(id, trainable_parameters(optimizer)))
        unsynced = trained - self._synced_ids
        return 0 < len(unsynced) < len(trained) or any(key in self._frozen for key in unsynced)

    def trains_unfrozen_parameters(self, optimizer: Optimizer) -> bool:
        """Return whether the script trains parameters that were frozen when it joined."""
        return any(id(parameter) in self._frozen for parameter in trainable_parameters(optimizer))

    def before_step(self, optimizer: Optimizer, script_step: int) -> None:
        """Update the roles. Raises ConfigError if `optimizer` trains a part of the model that has not joined.

        `script_step` counts the steps of the run's optimizers, including those that this machine has skipped.
        """
        if optimizer in self.unrelated:
            # An evaluation may fit its own model now and then, whereas a part of the training takes turns with the run.
            takes_turns = 0 < script_step - self.unrelated[optimizer] < MIN_TURN_STEPS
            self.unrelated[optimizer] = script_step
            if takes_turns and trainable_parameters(optimizer):
                raise _partial_average_error(optimizer)
        elif optimizer is not self._worker.step_counter.optimizer:
            self._on_other_optimizer(optimizer, script_step)

    def _on_other_optimizer(self, optimizer: Optimizer, script_step: int) -> None:
        """Handle a step of an optimizer other than the one whose steps count as the worker's training steps.

        An optimizer that shares parameters with the counted optimizer replaces it immediately. Any other optimizer is
        assumed to alternate with it, as in a GAN, and replaces it only after two steps in a row.
        """
        counted = self._worker.step_counter.optimizer
        assert counted is not None
        previous_step = self._last_step_of.get(optimizer)
        self._last_step_of[optimizer] = self._worker.steps
        if previous_step is None:
            trained_ids = set(map(id, trainable_parameters(optimizer)))
            synced_ids = self._synced_ids
            if unsynced_ids := trained_ids - synced_ids:
                if not unsynced_ids.isdisjoint(self._first_loss_inputs):
                    raise _partial_average_error(optimizer)
                log.warning(
                    "%s trains parameters that the run does not average, because no optimizer had them when the model "
                    "joined",
                    type(optimizer).__name__,
                )
            if trained_ids.isdisjoint(synced_ids):
                self.unrelated[optimizer] = script_step
            if trained_ids.isdisjoint(map(id, trainable_parameters(counted))):
                return
        elif previous_step != self._worker.steps:
            return
        self._last_step_of.pop(optimizer)
        self._worker.step_counter.optimizer = optimizer


def _partial_average_error(optimizer: Optimizer) -> LoscarError:
    return ConfigError(
        "the run would average only some of the trained parameters, because the script has created a further "
        f"optimizer ({type(optimizer).__name__}) after its first step"
    ).with_hint(
        "create all optimizers before the first step, also with --no-split-work. With Pyro, replace `SVI` by a "
        "PyTorch optimizer (docs/libraries.md#pyro)"
    )


def new_parameters_error() -> LoscarError:
    return ModelChangedError(
        "the script now trains parameters that were frozen or missing when it joined, which the run cannot average"
    ).with_hint(
        "give these layers to the optimizer from the start, unfrozen and with a learning rate of 0. Or load the "
        "run's final model, which has all steps so far, and launch the next stage as a new run "
        f"({UNFREEZING_DOCS})"
    )
