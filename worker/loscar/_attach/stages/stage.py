"""The events of an attached script, and what a stage does with them by default.

    Observing --+--> Sharing ----------------+--> Ended
                +--> OwnPace --> Skipping ---+
                        +--------------------+

A stage makes each transition itself, by passing its successor to `Block.enter`. The training thread owns these objects.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from torch.amp import GradScaler
from torch.optim import Optimizer

from loscar._attach.loops.loop import Loop
from loscar._attach.loops.loop_setup import Script
from loscar._attach.restarts.continuation import Continuation
from loscar._hooks.patches import Patches


class Block(Script, Protocol):
    """The `attach` block that holds a stage. `AttachContext` documents the members."""

    stage: Stage
    patches: Patches

    @property
    def exits_on_finish(self) -> bool: ...

    def enter(self, stage: Stage) -> None: ...


class Stage:
    """Leaves the script alone. A block has such a stage before it is entered and after it is closed.

    Attributes:
        has_ended: Whether the script has reached the end of the training with which it joined.
        loop: Follows the script's passes, or None if nothing is skipped.
        continuation: Saves and restores the script's state, or None unless this is the main worker.
    """

    loop: Loop | None = None
    continuation: Continuation | None = None

    def __init__(self, *, has_ended: bool = False) -> None:
        self.has_ended = has_ended

    @property
    def is_updating(self) -> bool:
        """Whether only some of the parameters may have received the current step."""
        return False

    # --- Events that every stage receives -------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare for a step of any optimizer, before the worker does."""

    def after_step(self, optimizer: Optimizer) -> None:
        """React to a step of any optimizer, after the worker has counted it."""

    def should_compute(self, batch: object) -> bool:
        return True

    def finish(self) -> None:
        """Wait for the run's final model, because the script's loop has ended."""

    def release_model(self) -> None:
        """Let the script free its model, if its training has ended."""

    def explain(self, error: BaseException | None) -> None:
        """Add a note to an exception that a skipped pass may have caused."""

    def ending(self) -> AbstractContextManager[None]:
        """Return a context whose final model replaces the local one in the files saved after a site's last step."""
        return nullcontext()

    def close(self) -> None:
        """Undo the stage's patches, because the block ends."""

    # --- Events of `TrainingHooks` --------------------------------------------------------------------------

    def before_loading(self) -> Loop | None:
        """Prepare for a loader's next batch, and return the loop if it runs in the calling thread."""
        return None

    def on_new_parameter(self) -> None:
        """React to the creation of a module's parameter."""

    def on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        backward(tensors, *args, **kwargs)

    def prepare_scaler(self, scaler: GradScaler, optimizer: Any) -> None:
        """Prepare for a gradient scaler's use of the gradients of `optimizer`."""

    def after_scaler_step(self, optimizer: Any) -> None:
        """React to a gradient scaler's `step` that has not called the optimizer's, as after an overflow."""
