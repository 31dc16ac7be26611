"""Finds what one call of a trainer's `training_step` leaves in the model for the next, and a skipped call would not."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from contextlib import nullcontext
from typing import Any

from torch import nn

from loscar._attach.answers import Question, decide
from loscar._attach.loops.loop import Loop
from loscar._attach.loops.side_effects import Change, DataFlowTracker, ModuleState, find_counter
from loscar._attach.loops.skipping_cost import Obstacle

NUM_CHECKED_PASSES = 3
"""Number of first computed passes that are checked. So is each power of two, and the pass after a new state."""

REMEDY = "derive it from the trainer's global_step, or update it in a callback"


def find_loss(output: Any) -> Any:
    """Return the loss in a result of `training_step`."""
    return output.get("loss") if isinstance(output, Mapping) else output


class CarriedState:
    """Checks the computed passes of a trainer, and says whether the worker has to compute the others' too.

    Args:
        can_repeat: Whether the trainer allows a forward pass for a micro-batch of another worker.

    Attributes:
        needs_all_passes: Whether the next pass has to be computed, even if it is another worker's.
        has_skipped: Whether any pass has been left out. The trainer's loop sets it.
    """

    def __init__(self, loop: Loop, model: nn.Module, *, can_repeat: bool) -> None:
        flat_model = loop.worker.flat_model
        self._loop = loop
        self._model = model
        self._can_repeat = can_repeat
        self._averaged_names = {spec.name for spec in flat_model.layout.buffers}
        self._num_passes = 0
        self._changes: dict[str, Change] = {}  # By the previous computed pass, if it was checked.
        self._states: list[ModuleState] = []  # Before and after the forward pass that is being checked.
        self._has_new_state = False
        self._counter: str | None = None  # A number that any checked pass after the first has changed.
        self.has_skipped = False
        self.needs_all_passes = can_repeat and decide(Question.KEEPS_STATE, self._read_state().keeps_state())
        flat_model.unshared_state.follows_all_passes = can_repeat

    def _read_state(self) -> ModuleState:
        return ModuleState(self._model, with_buffers=self._can_repeat)

    def end_forward_pass(self) -> None:
        """Call this before a backward pass, whose hooks follow the gradients of only this worker in any case."""
        if len(self._states) == 1:
            self._states.append(self._read_state())

    def compute(self, training_step: Callable[[], Any]) -> Any:
        """Call `training_step`. Raises ConfigError if it depends on a state that this worker cannot keep up to date."""
        self._num_passes += 1
        if not (self._num_passes <= NUM_CHECKED_PASSES or self._num_passes.bit_count() == 1 or self._has_new_state):
            self._changes = {}
            return training_step()

        # Trace whether the tensors that the previous pass has stored flow into the loss.
        before, earlier = self._read_state(), self._changes
        stored = [
            (name, tensor)
            for name, change in earlier.items()
            for tensor in before.tensors_of(name)
            if not (change.is_buffer or self.needs_all_passes or id(tensor) in change.constant_ids)
        ]
        tracker = DataFlowTracker(stored)
        self._states = [before]
        try:
            with tracker if stored else nullcontext():
                output = training_step()
            self.end_forward_pass()
            after = self._states[1]
        finally:
            self._states = []
        self._changes = after.changed_since(before)
        for name in tracker.sources_of(find_loss(output)) & self._changes.keys():
            self._loop.refuse(
                f"its loss depends on `{name}`, which the previous micro-batch has left in the model",
                "make the micro-batches independent",
            )

        # Any other state stays right if all workers compute all forward passes.
        names = [name for name, change in self._changes.items() if _is_state(name, change, after, self._averaged_names)]
        for name in names:
            is_lost = self.has_skipped or not self._can_repeat
            if is_lost and name in earlier and not self._changes[name].has_arrays:
                reason = f"`training_step` changes and reads `{name}`, which would then differ between machines"
                self._loop.refuse(reason, REMEDY)
        self._has_new_state = not all(name in earlier for name in names)
        if self._num_passes > 1:  # The first pass may initialize the model.
            self._counter = self._counter or find_counter(self._changes)
        name = next(iter(names), self._counter or "")
        self.needs_all_passes = self._can_repeat and bool(name)
        obstacle = Obstacle(f"`training_step` changes and reads `{name}`", REMEDY)
        self._loop.skipping_cost.forward = obstacle if self.needs_all_passes else None
        return output


def _is_state(name: str, change: Change, state: ModuleState, averaged_names: Container[str]) -> bool:
    """Return whether a changed variable is a number or an object that is read, or a buffer that no round averages."""
    if not (change.is_read and change.has_arrays):
        return change.is_read
    tensors = state.tensors_of(name)
    is_number = len(tensors) == 1 and tensors[0].numel() == 1 and not tensors[0].requires_grad
    return is_number or not tensors or (change.is_buffer and name not in averaged_names)
