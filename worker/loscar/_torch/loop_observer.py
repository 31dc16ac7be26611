"""Observes two things that a training loop does not tell the session: its loss, and edits of its weights.

The server's divergence guard judges a large update by the loss that follows it, unless the loop has changed the weights
on purpose. This module runs in the training thread.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from loscar._hooks.autograd import OBSERVED_LOSSES, RUN_BACKWARD, SCALER_SCALE, identify_scaler_step, is_in_backward
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import disable_dynamo
from loscar._torch.flat_model import FlatModel

MAX_PASSES_PER_STEP = 4096
MIN_STEPS_BETWEEN_EDITS = 32
"""More frequent edits are a part of the loop's steps, such as clamping."""

MAX_EDIT_FACTOR = 3.0
"""If each of n workers multiplies a weight by m in turn, the global model's grows by (1 + (m - 1) / n)ⁿ. That is near m
for a small m, but grows exponentially with a large one."""

MIN_SCALED_MAGNITUDE = 0.01


class BackwardLossObserver:
    """Takes the loss of each step from the scalars that the loop backpropagates, without waiting for a GPU."""

    def __init__(self) -> None:
        self._losses: list[Tensor] = []
        self._scaler_step: object = None
        self._scale: Tensor | None = None
        self._previous: tuple[Tensor, int] | None = None  # The last step's sum of losses and number of passes.
        self._first_count = 0
        self._undivided_votes: Tensor | int = 0
        self._thread_id = threading.get_ident()

    def watch(self, patches: Patches) -> None:
        # This function lies below `torch.autograd.backward`, so it does not see the passes that a `Loop` skips.
        if not OBSERVED_LOSSES.obstacle:
            patches.wrap(RUN_BACKWARD, self._on_backward)
            patches.wrap(SCALER_SCALE, self._on_scale)

    def peek_losses(self) -> Sequence[Tensor]:
        """Return the losses that `pop_losses` would, and keep them."""
        return self._losses

    def pop_losses(self) -> list[Tensor]:
        """Return the losses of the backward passes since the last call."""
        self._thread_id = threading.get_ident()  # A loop may run in another thread than the call of `join`.
        losses, self._losses = self._losses, []
        return losses

    def combine(self, losses: Sequence[Tensor], pass_weights: Sequence[float]) -> Tensor:
        """Return the loss of a step, on a scale that does not change with the number of its passes.

        Some loops divide their losses by that number, and others do not. When the number changes, this method assumes
        whichever keeps the loss more continuous.

        Args:
            pass_weights: The factor by which each pass's loss was multiplied, or nothing if all passes were computed.
        """
        weights = pass_weights if any(pass_weights) else [1.0] * len(losses)
        count = len(weights)
        total = losses[0].float()
        if len(losses) > 1 or count != sum(weights):
            total = torch.stack([loss.to(total) for loss in losses]).sum() * (count / sum(weights))
        (previous, previous_count), self._previous = self._previous or (total, count), (total, count)
        self._first_count = self._first_count or count
        if count != previous_count:
            previous = previous.to(total.device)
            is_undivided = (total * (previous_count / count) - previous).abs() < (total - previous).abs()
            self._undivided_votes += 2 * is_undivided - 1
        if count == self._first_count:
            return total
        return total * (self._first_count / count) ** (self._undivided_votes > 0)

    @disable_dynamo
    def _on_backward(self, run: Callable[..., Any], outputs: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
        # `autograd.grad` does not accumulate, and reentrant checkpointing runs passes inside of a pass.
        is_training = (
            kwargs.get("accumulate_grad") and threading.get_ident() == self._thread_id and not is_in_backward()
        )
        if is_training and len(self._losses) < MAX_PASSES_PER_STEP:
            for output in outputs:
                # The losses of fastai and MONAI are subclasses, but unlike a sharded tensor, they hold their values.
                is_local = getattr(type(output), "__torch_dispatch__", None) is Tensor.__torch_dispatch__
                if is_local and output.numel() == 1 and output.is_floating_point():
                    is_usual = type(output) is Tensor and not output.dim()
                    loss = output.detach() if is_usual else output.as_subclass(Tensor).detach().reshape(())
                    self._losses.append(loss if self._scale is None else loss / self._scale)
            self._scale = None
        return run(outputs, *args, **kwargs)

    @disable_dynamo
    def _on_scale(self, scale: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        if scaler.is_enabled() and isinstance(outputs, Tensor) and threading.get_ident() == self._thread_id:
            self._scale = scale(scaler, torch.ones((), device=outputs.device))  # `get_scale` would wait for the GPU.
            if (step := identify_scaler_step(scaler)) is not self._scaler_step:
                self._scaler_step = step
                self._losses = []  # If the scaler has omitted the last step, no call has taken its losses.
        return scale(scaler, outputs)


def find_enlargement(before: Tensor, after: Tensor) -> float | None:
    """Return the factor if `after` is a much larger multiple of `before`. Both are float32 of shape (n,)."""
    # Training alone can multiply values that are close to zero within one round.
    if not before.square().mean() > MIN_SCALED_MAGNITUDE**2 or not torch.cosine_similarity(before, after, 0) > 0.9:
        return None
    factor = float(after.norm() / before.norm())
    return factor if MAX_EDIT_FACTOR < factor < math.inf else None


class EditObserver:
    """Notices when the loop writes to parameters between two optimizer steps.

    It reports only rare edits. `ConstraintObserver` looks for constant ones.

    Args:
        on_edit: Called before an optimizer step, after an edit. Its argument has the indices of the parameters that
            were written to only once, unlike those that the loop has swapped out and restored.
        is_step_skipped: Returns whether the latest step has left the model alone.
    """

    def __init__(
        self, model: FlatModel, on_edit: Callable[[list[int]], None], is_step_skipped: Callable[[], bool]
    ) -> None:
        self._parameters = model.parameters
        self._trains_model = model.shadow_weights.trains_model
        self._on_edit = on_edit
        self._is_step_skipped = is_step_skipped
        self._versions: list[int] | None = None
        self._steps = 0
        self._edited_at = [-MIN_STEPS_BETWEEN_EDITS] * len(model.parameters)

    def after_step(self, optimizer: Optimizer) -> None:
        if self._trains_model(optimizer):
            self._steps += 1
            if self._versions is None or not self._is_step_skipped():
                self._versions = list(map(attrgetter("_version"), self._parameters))

    def before_step(self, optimizer: Optimizer) -> None:
        if self._versions is None or not self._trains_model(optimizer):
            return
        versions = list(map(attrgetter("_version"), self._parameters))
        if versions == self._versions:
            return
        edited = {}
        for index, (old, new) in enumerate(zip(self._versions, versions, strict=True)):
            if old != new:
                if self._steps - self._edited_at[index] >= MIN_STEPS_BETWEEN_EDITS:
                    edited[index] = new - old
                self._edited_at[index] = self._steps
        self._versions = versions
        if edited:
            self._on_edit([index for index, num_writes in edited.items() if num_writes == 1])
