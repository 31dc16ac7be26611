"""Decides which optimizer steps count as a worker's steps, and when they count. Runs in the training thread.

Counting a step may merge an average into the model. That happens in `Session.step`, with two exceptions in which
PyTorch's global optimizer hook counts instead:

- The user has registered an optimizer, and the loop need not call `Session.step`.
- The loop edits its weights after each optimizer step, for example to clamp them. The merge must precede that edit.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from torch.optim import Optimizer

from loscar._torch.backward_pass import after_backward
from loscar._torch.flat_model import FlatModel
from loscar._torch.optimizer_hooks import iter_stepping_optimizers

MAX_DEFERRED_STEPS = 16
"""Number of `step` calls that may wait for an optimizer step. A gradient scaler can skip several steps in a row."""


class StepCounter:
    """Calls `count_step` once per training step, at a moment when the model may be changed.

    Attributes:
        optimizer: The optimizer whose steps count without a call of `Session.step`, if any.
        is_step_skipped: Whether the optimizer's current step leaves the model unchanged.
        keeps_edits: Whether the loop may be applying its weight constraints to the final model.
        thread_id: Identifies the thread that took the last step.
    """

    def __init__(self, flat_model: FlatModel, count_step: Callable[[], None], is_finished: Callable[[], bool]) -> None:
        self.optimizer: Optimizer | None = None
        self.is_step_skipped = False
        self.keeps_edits = False
        self.began_within_step = False  # If so, the first step has passes whose losses the session has not seen.
        self.thread_id = threading.get_ident()
        self._constraints = flat_model.constraints
        self._shadow_weights = flat_model.shadow_weights
        self._count_step = count_step
        self._is_finished = is_finished
        self._deferred_steps = 0  # Calls of `step` that are not counted yet, or -1 if the optimizer's step came first.
        self._stepped: list[Optimizer] = []  # Optimizers that have stepped within the current step of a wrapper.
        self._has_uncounted_step = False  # Whether an optimizer has stepped since the last call of `step`.

    def on_session_step(self, *, may_defer: bool) -> None:
        """Count a call of `Session.step`, unless the optimizer hook does."""
        self.thread_id = threading.get_ident()
        self._constraints.on_session_step()
        if self.optimizer is not None:
            return
        if may_defer and self._constraints.edited_after is not None:
            if self._is_finished():
                return
            if self._deferred_steps < MAX_DEFERRED_STEPS:  # Otherwise the loop no longer uses that optimizer.
                self._deferred_steps += 1
                return
        self._count_step()
        self.keeps_edits = self._is_finished() and self._has_uncounted_step
        self._has_uncounted_step = False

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
        enclosing = (other for other in iter_stepping_optimizers() if other is not optimizer)
        if any(map(self._shadow_weights.trains_model, enclosing)):
            return
        stepped, self._stepped = self._stepped, []
        for inner in stepped:
            self._handle_step(inner)

    def _handle_step(self, optimizer: Optimizer) -> None:
        self.thread_id = threading.get_ident()
        # After the run has finished, every step is undone at once, so that the model can be saved at any time.
        if optimizer is self.optimizer or (self._is_finished() and self._is_driven_by_hook):
            after_backward(self._count_step)
        elif optimizer is self._constraints.edited_after:
            # The loop edits its weights next, so this is the last safe moment for a merge.
            after_backward(self._count_deferred_steps)
        after_backward(self._record_optimizer_step)

    @property
    def _is_driven_by_hook(self) -> bool:
        return self.optimizer is not None or self._constraints.edited_after is not None

    def _count_deferred_steps(self) -> None:
        while self._deferred_steps >= 0:
            self._deferred_steps -= 1
            self._count_step()

    def _record_optimizer_step(self) -> None:
        self._has_uncounted_step = True
        self.keeps_edits = self._is_finished() and self._is_driven_by_hook
