"""Decides which optimizer steps count as a worker's steps, and when they count. Runs in the training thread.

Counting a step may merge an average into the model. That happens at the end of a PyTorch optimizer's step, so that the
loop's own clamping or normalization follows every merge. `Session.step` counts only if no such optimizer has stepped.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from torch.optim import Optimizer

from loscar._hooks.autograd import after_backward
from loscar._hooks.optimizer import find_enclosing_optimizers
from loscar._torch.flat_model import FlatModel
from loscar_core.system.critical_section import critical_section


@critical_section
class StepCounter:
    """Calls `count_step` once per training step, at a moment when the model may be changed.

    Attributes:
        optimizer: The optimizer whose steps count without a call of `Session.step`, if any.
        counts_in_hook: Whether the first optimizer step after each `Session.step` counts in place of the next call.
        is_step_skipped: Whether the optimizer's current step leaves the model unchanged.
        keeps_edits: Whether the loop may be applying its weight constraints to the final model.
        thread_id: Identifies the thread that took the last step.
    """

    def __init__(self, flat_model: FlatModel, count_step: Callable[[], None], is_finished: Callable[[], bool]) -> None:
        self.optimizer: Optimizer | None = None
        self.counts_in_hook = True
        self.is_step_skipped = False
        self.keeps_edits = False
        self.began_within_step = False  # If so, the first step has passes whose losses the session has not seen.
        self.thread_id = threading.get_ident()
        self._shadow_weights = flat_model.shadow_weights
        self._count_step = count_step
        self._is_finished = is_finished
        self._stepped: list[Optimizer] = []  # Optimizers that have stepped within the current step of a wrapper.
        self._has_counted = False  # Since the last call of `Session.step`.

    def on_session_step(self) -> None:
        """Count a call of `Session.step`, unless the optimizer hook has done so."""
        self.thread_id = threading.get_ident()
        has_counted, self._has_counted = self._has_counted, False
        if self.optimizer is None and not has_counted:
            self._count_step()
            self.keeps_edits = False

    def count_skipped_step(self) -> None:
        """Merge what has arrived, in place of an optimizer step that the loop has left out."""
        self.is_step_skipped = True
        self._count_step()

    def on_optimizer_step(self, optimizer: Optimizer) -> None:
        """Handle a step of any optimizer in this process."""
        if optimizer is not self.optimizer and not self._shadow_weights.is_tracking(optimizer):
            return
        self._stepped.append(optimizer)
        # A wrapper such as Lookahead may still overwrite the weights, so a merge must wait for the end of its step.
        if any(map(self._shadow_weights.trains_model, find_enclosing_optimizers())):
            return
        stepped, self._stepped = self._stepped, []
        is_due = self.counts_in_hook and not self._has_counted if self.optimizer is None else self.optimizer in stepped
        # After the run has finished, every step is undone at once, so that the model can be saved at any time.
        if is_due or self._is_finished():
            self.thread_id = threading.get_ident()
            after_backward(self._count_optimizer_step)

    def _count_optimizer_step(self) -> None:
        self._count_step()
        self._has_counted = True
        self.keeps_edits = self._is_finished()
