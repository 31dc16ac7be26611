"""Takes the steps of learning rate schedulers that a loop has skipped along with its body. Runs in the training thread.

A scheduler that the body has stepped in the last computed step is stepped once for each skipped step. Schedulers that
the script steps outside the body, for example once per epoch, need no help.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.model_discovery import subclasses_of
from loscar._torch.patches import Patches

MAX_EXCESS_MISSES = 3
"""A gradient scaler's overflows make a loop omit some steps of its scheduler, especially at the start."""


@dataclass(slots=True)
class _Record:
    """How a loop has stepped one scheduler.

    Attributes:
        num_made_up: Number of skipped steps that were made up for, or that preceded the scheduler.
        first_step: Number of computed steps that preceded the scheduler.
        last_step: The last computed step in which the body has stepped it, or None.
        num_hits: Number of computed steps in which the body has done so.
    """

    num_made_up: int = 0
    first_step: int = 0
    last_step: int | None = None
    num_hits: int = 0


class SkippedSchedulers:
    """Observes all schedulers of PyTorch.

    Args:
        existing: The schedulers that exist already.
        is_in_body: Returns whether the caller is part of the code that the loop may skip.
        on_irregular: Called if the body steps a scheduler only now and then, which cannot be imitated.

    Attributes:
        num_skipped: Number of steps in which the loop has not stepped its optimizer.
    """

    def __init__(
        self,
        existing: Iterable[LRScheduler],
        patches: Patches,
        is_in_body: Callable[[], bool],
        on_irregular: Callable[[], None],
    ) -> None:
        self.num_skipped = 0
        self._records = {scheduler: _Record() for scheduler in existing}
        self._is_in_body = is_in_body
        self._on_irregular = on_irregular
        self._num_computed = 0
        self._is_stepping = False
        for cls in subclasses_of(LRScheduler):
            if "step" in vars(cls):
                patches.replace(cls, "step", self._on_step)

    @property
    def is_needed(self) -> bool:
        """Whether the loop has skipped steps, and steps a scheduler in its body."""
        return self.num_skipped > 0 and any(record.num_hits for record in self._records.values())

    def _on_step(self, step: Callable[..., Any], scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        if self._is_stepping:  # A scheduler steps its parts, or calls its base class.
            return step(scheduler, *args, **kwargs)
        record = self._records.get(scheduler)
        if record is None:  # A scheduler takes a step when it is created. It replaces those of the previous stage.
            for other, previous in self._records.items():
                if other.optimizer is scheduler.optimizer:
                    previous.last_step = None
            self._records[scheduler] = _Record(self.num_skipped, self._num_computed)
        elif not args and not kwargs and self._is_in_body():  # An argument gives the position by itself.
            record.last_step = self._num_computed
            record.num_hits += 1
            if self.num_skipped and self._num_computed - record.first_step > 2 * record.num_hits + MAX_EXCESS_MISSES:
                self._on_irregular()
        self._is_stepping = True
        try:
            return step(scheduler, *args, **kwargs)
        finally:
            self._is_stepping = False

    def on_computed_step(self) -> None:
        self._num_computed += 1
        self._make_up()

    def on_skipped_step(self) -> None:
        self.num_skipped += 1
        self._make_up()

    def _make_up(self) -> None:
        self._is_stepping = True
        try:
            for scheduler, record in self._records.items():
                while record.last_step == self._num_computed - 1 and record.num_made_up < self.num_skipped:
                    record.num_made_up += 1
                    # PyTorch warns if the optimizer has not stepped before, and `OneCycleLR` raises after its end.
                    with warnings.catch_warnings(), suppress(ValueError):
                        warnings.simplefilter("ignore")
                        scheduler.step()
        finally:
            self._is_stepping = False
