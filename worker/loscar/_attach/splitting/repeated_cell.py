"""Lets an interrupted notebook cell run again, although its optimizer, schedulers and generators have advanced.

The cell's loop begins anew and skips forward, so it needs the batches and learning rates of its first attempt.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from copy import deepcopy
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.random_numbers import record_generators
from loscar._attach.splitting.local_state import SCHEDULED_OPTIONS
from loscar._torch.shadow_weights import unwrap_optimizer

log = logging.getLogger("loscar.worker")

_first_attempts: WeakKeyDictionary[object, dict[str, Any]] = WeakKeyDictionary()
"""The settings with which an optimizer, scheduler or trainer has begun, by the position in a run at which it began."""


def has_begun_at(optimizer: Optimizer, position: str) -> bool:
    """Return whether an earlier block has trained with `optimizer` from `position`, a run's `start_id` and a step."""
    return position in _first_attempts.get(optimizer, ())


def rewind_schedules(optimizer: Optimizer, schedulers: Sequence[LRScheduler], position: str) -> None:
    """Record the schedules of a loop that begins at `position`, or restore them if it has begun there before."""
    if has_begun_at(optimizer, position):
        log.warning("this training runs again with its first learning rates; its own counters must begin anew too")
    for owner in {optimizer, *(unwrap_optimizer(scheduler.optimizer) for scheduler in schedulers)}:
        options = [{name: group[name] for name in SCHEDULED_OPTIONS if name in group} for group in owner.param_groups]
        for group, first_options in zip(owner.param_groups, _recall(owner, position, options) or (), strict=False):
            group.update(first_options)
    for scheduler in schedulers:
        # Unlike `state_dict`, this leaves out the objects that a scheduler refers to, which may include the model.
        counters = {name: value for name, value in vars(scheduler).items() if isinstance(value, int | float)}
        vars(scheduler).update(_recall(scheduler, position, counters) or {})


def rewind_lightning(trainer: Any) -> None:
    """Reset an interrupted trainer's counters. It would keep its step, but begin its epoch and its schedule anew."""
    if not trainer.interrupted:
        _first_attempts.pop(trainer, None)
    # A callback opens its `attach` block only after the first shuffle.
    if first_attempt := _recall(trainer, "fit", (trainer.fit_loop.state_dict(), record_generators())):
        progress, rewind_generators = first_attempt
        rewind_generators()
        trainer.fit_loop.load_state_dict(progress)


def _recall(owner: object, position: str, settings: object) -> Any:
    """Return the settings of the first attempt at `position`. In that attempt, record `settings` and return None."""
    attempts = _first_attempts.setdefault(owner, {})
    if position in attempts:
        return deepcopy(attempts[position])
    attempts[position] = deepcopy(settings)
    return None
