"""Lets all machines follow the main worker's `ReduceLROnPlateau`.

Each machine evaluates another local model, or none, so its own scheduler would choose other learning rates. The main
worker therefore publishes its changes, and another worker that calls its scheduler waits until the main worker has
passed that step. A worker that does not call it adopts the rates when they arrive. The training thread owns these
objects.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.optimizer import PLATEAU_STEP, parameters_of
from loscar._hooks.patches import Patches
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.split_work.rate_decisions import MAX_RATE_CHANGES, RateChange, RateDecisions

NUM_KEPT_CHANGES = 8
"""Number of an optimizer's changes that are published, for the workers that are behind the main worker."""


class PlateauSchedule:
    """Publishes or follows the decisions of a script's schedulers that react to its evaluations.

    Args:
        parameters: The parameters of the run's model.

    Attributes:
        is_used: Whether the script has such a scheduler.
    """

    def __init__(self, splitter: Splitter, position: StepPosition, parameters: Sequence[Tensor]) -> None:
        self.is_used = False
        self._splitter = splitter
        self._position = position
        self._parameter_indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._schedulers: dict[int, ReduceLROnPlateau] = {}  # By `RateChange.optimizer`.
        self._changes: list[RateChange] = []  # That this worker has published or adopted.
        self._followed: tuple[RateChange, ...] = ()  # The received changes, if all of them have been adopted.
        self._has_published = False
        self._common_rates: dict[int, tuple[float, ...]] = {}  # Before this worker's steps of its own schedulers.

    def watch(self, patches: Patches, schedulers: Iterable[object]) -> None:
        """Intercept the steps of these and of all later schedulers until `patches` is closed."""
        patches.wrap(PLATEAU_STEP, self._on_step)
        for scheduler in schedulers:
            if isinstance(scheduler, ReduceLROnPlateau):
                self._register(scheduler)

    def _register(self, scheduler: ReduceLROnPlateau) -> int | None:
        """Return the `RateChange.optimizer` of a scheduler, or None if it does not belong to the run."""
        optimizer = unwrap_optimizer(scheduler.optimizer)
        indices = map(self._parameter_indices.get, map(id, parameters_of(optimizer)))
        key = next((index for index in indices if index is not None), None)
        if key is not None:
            self.is_used = True
            self._schedulers[key] = scheduler
            self._splitter.local_state.restores_rates.add(optimizer)
        return key

    @property
    def _is_deciding(self) -> bool:
        """Whether this is the main worker. While it skips forward, its evaluations all see the same model."""
        return self._splitter.is_main and not self._splitter.is_behind(self._position.steps_taken)

    def _on_step(self, step: Callable[..., None], scheduler: ReduceLROnPlateau, /, *args: Any, **kwargs: Any) -> None:
        splitter = self._splitter
        key = self._register(scheduler) if splitter.is_active else None
        if key is None:
            step(scheduler, *args, **kwargs)
            return

        old_rates = _read_rates(scheduler.optimizer)
        if self._is_deciding:
            step(scheduler, *args, **kwargs)
            self._publish([key] if _read_rates(scheduler.optimizer) != old_rates else [])
            return

        # The scheduler keeps its own state, so that this worker can decide for itself if the main worker fails.
        metric = args[0] if args else kwargs["metrics"]
        if not splitter.is_behind(self._position.steps_taken) and not math.isnan(float(metric)):
            step(scheduler, *args, **kwargs)
            splitter.tell(lambda work: work.wait_for_rates(self._position.steps_taken))  # Ranks follow with a pass.
        self._common_rates.setdefault(key, old_rates)
        if splitter.rate_decisions is not None:
            self._follow(splitter.rate_decisions.changes)

    def on_pass(self) -> None:
        """Adopt the changes that have arrived, or publish the rates with which the main worker has begun to train."""
        if not self._is_deciding:
            if (decisions := self._splitter.rate_decisions) is not None:
                self._follow(decisions.changes)
        elif not self._has_published:
            self._publish([])

    def after_restore(self) -> None:
        """Publish the rates that a restarted main worker has just loaded with its optimizer."""
        self._common_rates.clear()
        if self.is_used and self._splitter.is_main and self._splitter.is_active:
            self._publish(self._schedulers)

    def _publish(self, changed: Iterable[int]) -> None:
        step = self._position.steps_taken
        for key in changed:
            own = [change for change in self._changes if change.optimizer == key]
            if len(own) >= NUM_KEPT_CHANGES:
                self._changes.remove(own[0])
            self._changes.append(RateChange(step, key, _read_rates(self._schedulers[key].optimizer)))
        self._has_published = True
        decisions = RateDecisions(step, tuple(self._changes[-MAX_RATE_CHANGES:]))
        self._splitter.tell(lambda work: work.publish_rates(decisions))

    def _follow(self, changes: tuple[RateChange, ...]) -> None:
        """Undo this worker's own decisions, also those from the main worker's absence, and adopt `changes`."""
        while self._common_rates:
            key, rates = self._common_rates.popitem()
            _write_rates(self._schedulers[key], rates)
        if changes == self._followed:
            return
        due = [change for change in changes if change.step <= self._position.steps_taken]
        for change in due:
            if change not in self._changes and change.optimizer in self._schedulers:
                _write_rates(self._schedulers[change.optimizer], change.rates)
        self._changes = due
        self._followed = tuple(due)


def _read_rates(optimizer: Optimizer) -> tuple[float, ...]:
    return tuple(float(group["lr"]) for group in optimizer.param_groups)


def _write_rates(scheduler: ReduceLROnPlateau, rates: Sequence[float]) -> None:
    groups = scheduler.optimizer.param_groups
    for group, rate in zip(groups, rates, strict=False):
        group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate
    scheduler._last_lr = [group["lr"] for group in groups]
