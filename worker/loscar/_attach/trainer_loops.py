"""Skips whole calls of `training_step` in the trainers of Transformers and Lightning, without replaying anything.

That also skips the reference models, cached losses and metrics of their descendants. In place of a skipped
micro-batch's loss, the trainer logs the recent loss of the workers that compute those micro-batches.
"""

from __future__ import annotations

import logging
import math
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._attach.batch_fingerprint import count_samples
from loscar._attach.loop import Loop, ScriptHistory
from loscar._attach.side_effects import DataFlowTracker, ModuleState
from loscar._attach.stand_in import has_stand_ins, use_templates
from loscar._torch.patches import Patches
from loscar.session import Session

log = logging.getLogger("loscar.worker")

LIGHTNING_PACKAGES = frozenset({"lightning", "pytorch_lightning"})

STATE_CHECK_PASSES = 3
"""Number of first computed passes in which the worker looks for a tensor that one pass leaves to the next."""


def is_tuning() -> bool:
    """Return whether the caller is Lightning's search for a learning rate or a batch size, which restores the model."""
    names = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(name.partition(".")[0] in LIGHTNING_PACKAGES and ".tuner." in name for name in names)


class _TrainerLoop(Loop):
    """The part that both trainers share. A subclass calls `_start`, and `_begin_pass` and `_compute` in each pass."""

    skip_note = (
        "This error occurred after a skipped micro-batch, for which LOSCAR has not called `training_step`. Callbacks "
        "and hooks must not rely on what that method leaves behind (docs/guides/split-work.md)."
    )
    closure_remedy = "use another optimizer"

    def __init__(
        self, trainer: Any, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory
    ) -> None:
        super().__init__(session, optimizer, patches, history)
        self._trainer = trainer
        self._step = self.steps_taken
        self._own_loss: Tensor | None = None  # Of the last computed micro-batch, as a mean over its samples.
        self._num_checked_passes = 0
        self._changed_attributes: list[str] = []  # By the last computed pass.
        self.is_first_step = False  # The callback joins before the first pass.

    def _start(self, total_steps: int, settings: dict[str, object]) -> None:
        """Start splitting the trainer's `total_steps` (0 if unknown). `settings` should be equal on all machines."""
        splitter = self._start_splitting(self._step, settings)
        if total_steps and splitter.expected_steps not in (None, total_steps):
            log.warning("ignoring --steps %d, because the trainer takes %d", splitter.expected_steps, total_steps)
        splitter.total_steps = total_steps
        if splitter.is_behind(self._step + 1):
            log.info("catching up: the trainer skips the steps that the run has already trained")

    def _begin_pass(self, batch: object, num_samples: int) -> None:
        """Decide whether the trainer's next micro-batch is this worker's, and set `_weight`."""
        step = self.steps_taken
        if step < self._step or (step == self._step and self._index and not self._has_new_passes):
            self.refuse(
                "its trainer has started again, as for a second training or a smaller batch size",
                "train once for each run, with a fixed batch size",
            )
        if step != self._step:
            self._step, self._index = step, 0
        self._decide(batch, num_samples)

    @property
    def _recent_loss(self) -> Tensor | float | None:
        """The loss to log for a skipped micro-batch, or None if no worker has computed one yet."""
        others = None if self.splitter is None else self.splitter.loss_of_others
        return self._own_loss if others is None else others

    def _compute(self, model: nn.Module, training_step: Callable[[], Any]) -> Any:
        """Call `training_step`, and refuse a model whose loss depends on what the previous pass has left in it."""
        self.has_run_model = True
        self.is_skipping = False
        splitter = self.splitter
        if splitter is not None and not self._weight:
            splitter.ignore_pass_duration()
        if splitter is None or self._num_checked_passes >= STATE_CHECK_PASSES:
            with self.random_numbers:
                return training_step()
        self._num_checked_passes += 1
        before = ModuleState(model, with_buffers=False)
        tensors = [(name, tensor) for name in self._changed_attributes for tensor in before.tensors_of(name)]
        tracker = DataFlowTracker(tensors) if tensors else None
        with self.random_numbers, tracker or nullcontext():
            output = training_step()
        earlier_changes = self._changed_attributes
        self._changed_attributes = ModuleState(model, with_buffers=False).changed_since(before)
        loss = output.get("loss") if isinstance(output, Mapping) else output
        for name in self._changed_attributes:
            if name in earlier_changes and before.is_number(name):
                self.refuse(
                    f"`training_step` changes and reads `{name}`, which would then differ between machines",
                    "derive that number from the trainer's global_step",
                )
            if tracker is not None and name in tracker.sources_of(loss):
                self.refuse(
                    f"its loss depends on `{name}`, which the previous micro-batch has left in the model",
                    "make the micro-batches independent",
                )
        return output

    def _record_loss(self, loss: Tensor) -> None:
        self._own_loss = loss.detach().float().mean()
        self._session.report_loss(self._own_loss)


class TransformersLoop(_TrainerLoop):
    """The loop of `transformers.Trainer` and its descendants."""

    def __init__(
        self, trainer: Any, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory
    ) -> None:
        super().__init__(trainer, session, optimizer, patches, history)
        names = "lr_scheduler_type", "warmup_steps", "max_grad_norm", "data_seed"
        settings: dict[str, object] = {f"the trainer's {name}": getattr(trainer.args, name, None) for name in names}
        self._start(int(trainer.state.max_steps), settings)
        if (getattr(trainer.args, "steps_per_generation", None) or 1) * getattr(trainer.args, "num_iterations", 1) > 1:
            self.refuse(
                "its trainer generates the samples of several micro-batches at once",
                "set steps_per_generation and num_iterations to 1",
            )
        self._num_operations = 0
        patches.replace(trainer, "training_step", self._training_step)
        patches.replace(trainer, "floating_point_ops", self._count_operations)
        if hasattr(trainer, "_get_num_items_in_batch"):
            patches.replace(trainer, "_get_num_items_in_batch", _count_labels)

    def _count_operations(self, count: Callable[..., int], inputs: Any) -> int:
        """Repeat the last estimate for a skipped micro-batch, because the trainer's own visits all modules."""
        if not self.is_skipping:
            self._num_operations = count(inputs)
        return self._num_operations

    @property
    def steps_taken(self) -> int:
        return int(self._trainer.state.global_step)

    @property
    def _per_step(self) -> int:
        return int(self._trainer.args.gradient_accumulation_steps)

    def _training_step(
        self, training_step: Callable[..., Tensor], model: Any, inputs: Any, *args: Any, **kw: Any
    ) -> Any:
        self._begin_pass(inputs, self._trainer.args.train_batch_size)
        fraction = self._fraction_of_step(inputs, *args, **kw)
        recent_loss = self._recent_loss
        if not self._weight and recent_loss is not None:
            self.is_skipping = True
            return torch.as_tensor(recent_loss * fraction, dtype=torch.float32, device=self._trainer.args.device)
        loss = self._compute(self._trainer.model, lambda: training_step(model, inputs, *args, **kw))
        self._record_loss(loss / fraction)
        return loss

    def _fraction_of_step(self, inputs: Any, num_items_in_batch: Any = None, *_: Any, **__: Any) -> Any:
        """Return the weight of a micro-batch in its step's loss, which the trainer logs as the sum of the results."""
        trainer = self._trainer
        count_labels = getattr(trainer, "_get_num_items_in_batch", None)
        if num_items_in_batch is not None and count_labels is not None and trainer.args.world_size == 1:
            count = count_labels([inputs], trainer.args.device)
            if count is not None:
                total = torch.as_tensor(num_items_in_batch).sum().clamp(min=1)
                return torch.as_tensor(count).sum().clamp(min=1) / total
        return 1 / getattr(trainer, "current_gradient_accumulation_steps", self._per_step)

    def after_step(self) -> None:
        if self.steps_taken + 1 >= int(self._trainer.state.max_steps):
            self.finish()


def _count_labels(count: Callable[..., Any], batch_samples: list[Any], *args: Any, **kwargs: Any) -> Any:
    """Count the labels of a step, assuming that a batch which was not loaded has as many as an earlier one."""
    batches = [use_templates(dict(b)) if isinstance(b, Mapping) and has_stand_ins(b) else b for b in batch_samples]
    return count(batches, *args, **kwargs)


class LightningLoop(_TrainerLoop):
    """The loop of Lightning's `Trainer` with automatic optimization."""

    def __init__(
        self, trainer: Any, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory
    ) -> None:
        super().__init__(trainer, session, optimizer, patches, history)
        estimate = trainer.estimated_stepping_batches
        total_steps = int(estimate) if 0 < estimate < math.inf else 0
        self._start(total_steps, {"the trainer's gradient_clip_val": trainer.gradient_clip_val})
        self._computed_epoch = -1
        self._other_outputs: dict[str, Any] | None = None  # If `training_step` returns a dictionary.
        self._loss_logs: list[tuple[str, Any, Any]] = []  # The calls of `log` with the loss, without their value.
        self._logged: list[tuple[Any, tuple[str, Any, Any]]] | None = None  # During `training_step`.
        patches.replace(trainer.strategy, "training_step", self._training_step)
        patches.replace(type(trainer.lightning_module), "log", self._log)  # An instance's attribute would be pickled.

    @property
    def steps_taken(self) -> int:
        return int(self._trainer.global_step)

    @property
    def _per_step(self) -> int:
        return int(self._trainer.accumulate_grad_batches)

    def _training_step(self, training_step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        module = self._trainer.lightning_module
        self._begin_pass(batch, count_samples(batch))
        recent_loss = self._recent_loss
        # Hooks at the end of an epoch expect that `training_step` has collected or logged something.
        if not self._weight and recent_loss is not None and self._computed_epoch == self._trainer.current_epoch:
            self.is_skipping = True
            estimate = torch.as_tensor(recent_loss, dtype=torch.float32, device=module.device).clone()
            for name, log_args, log_kwargs in self._loss_logs:
                module.log(name, estimate, *log_args, **log_kwargs)
            estimate.requires_grad_()
            return estimate if self._other_outputs is None else {**self._other_outputs, "loss": estimate}

        logged: list[tuple[Any, tuple[str, Any, Any]]] = []
        self._logged = logged
        try:
            output = self._compute(module, lambda: training_step(batch, *args, **kwargs))
        finally:
            self._logged = None
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if isinstance(loss, Tensor):
            self._computed_epoch = self._trainer.current_epoch
            self._record_loss(loss)
            self._loss_logs = [call for value, call in logged if _is_value_of(value, loss)]
            self._other_outputs = {**output, "loss": None} if isinstance(output, Mapping) else None
        return output

    def _log(self, log_value: Callable[..., None], module: Any, name: str, value: Any, *args: Any, **kw: Any) -> None:
        if self._logged is not None:
            self._logged.append((value, (name, args, kw)))
        log_value(module, name, value, *args, **kw)

    def after_step(self) -> None:
        trainer = self._trainer
        is_last_batch = (
            trainer.is_last_batch or trainer.fit_loop.epoch_loop.batch_idx + 1 == trainer.num_training_batches
        )
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if trainer.global_step + 1 == trainer.max_steps or (is_last_batch and is_last_epoch):
            self.finish()


def _is_value_of(value: object, loss: Tensor) -> bool:
    """Return whether a logged value is the loss itself, its detached view or its `item()`."""
    if isinstance(value, Tensor):
        return value.data_ptr() == loss.data_ptr()
    return isinstance(value, float) and loss.numel() == 1 and value == loss.item()
