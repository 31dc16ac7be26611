"""Skips whole calls of `training_step` in the trainers of Transformers and Lightning, without replaying anything.

That also skips the reference models, cached losses and metrics of their descendants. `transformers_logs` and
`lightning_logs` keep the skipped micro-batches out of the trainers' logs.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._attach.deferred.deferred_batch import count_samples
from loscar._attach.deferred.stand_in import has_stand_ins, load_stand_ins
from loscar._attach.loops.loop import BackwardCall, Loop, LoopStart
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.splitter import Splitter
from loscar._attach.trainers.carried_state import CarriedState, find_loss
from loscar._attach.trainers.lightning_logs import LightningLogs
from loscar._attach.trainers.trainer_state import Attributes, list_machinery, view_lightning, view_transformers
from loscar._attach.trainers.transformers_logs import TransformersLogs
from loscar._hooks.autograd import release_saved_tensors
from loscar._hooks.tensors import pytree
from loscar._hooks.trainers import COUNT_LABELS, STRATEGY_STEP, TRAINING_STEP
from loscar._sync.splitting.work_splitting import WorkSplitter
from loscar._torch.buffers import keep_statistics
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

LIGHTNING_PACKAGES = frozenset({"lightning", "pytorch_lightning"})


def has_epoch_hook(trainer: Any) -> bool:
    """Return whether the script has defined `on_train_epoch_end` in Lightning's module or in a callback."""
    hooks = (type(owner).on_train_epoch_end for owner in (trainer.lightning_module, *trainer.callbacks))
    return any(hook.__module__.partition(".")[0] not in LIGHTNING_PACKAGES for hook in hooks)


class _TrainerLoop(Loop):
    """The part that both trainers share. A subclass calls `_start`, and `_begin_pass` and `_compute` in each pass."""

    _state: CarriedState

    remedy = "use another optimizer"
    skip_note = (
        "This error occurred after a skipped micro-batch, for which LOSCAR has not called `training_step`. Callbacks "
        "and hooks must not rely on what that method leaves behind (docs/scripts.md)."
    )

    def __init__(self, trainer: Any, setup: LoopSetup) -> None:
        self._trainer = trainer
        # The callback joins before the first pass, so no step has begun yet.
        super().__init__(setup, StepPosition(lambda: self._per_step, lambda: self.steps_taken, is_first_step=False))
        self._repeats_pass = False  # Whether the current micro-batch is another worker's, but changes a state.

    @property
    def steps_taken(self) -> int:
        raise NotImplementedError

    @property
    def _per_step(self) -> int:
        raise NotImplementedError

    def _start(self, total_steps: int, samples_per_step: int = 0) -> None:
        """Report the trainer's `total_steps`, which is 0 if it is unknown."""
        splitter = self._splitter
        assert splitter is not None
        if total_steps and splitter.expected_steps not in (None, total_steps):
            log.warning("ignoring --steps %d, because the trainer takes %d", splitter.expected_steps, total_steps)
        splitter.configure(total_steps=total_steps, samples_per_step=samples_per_step)
        if splitter.is_behind(self.position.step + 1):
            log.info("catching up: the trainer skips the steps that the run has already trained", extra=KEY_FACT)

    def _begin_pass(self, batch: object, num_samples: int) -> None:
        """Decide whether the trainer's next micro-batch is this worker's, and set the position's weight."""
        step = self.steps_taken
        if step < self.position.step or (
            step == self.position.step and self.position.index and not self.position.num_pending
        ):
            self.refuse(
                "its trainer has started again, as for a second training or a smaller batch size",
                "train once for each run, with a fixed batch size",
            )
        if step != self.position.step:
            self.position.begin_step(step)
        is_own = self.begin_pass(batch, num_samples)
        self._repeats_pass = not is_own and self._state.needs_all_passes and self.splitter is not None

    def _skip(self) -> None:
        self.is_skipping = self._state.has_skipped = True

    def _compute(self, batch: object, training_step: Callable[[], Any]) -> Any:
        """Call `training_step`, and check what it leaves in the model."""
        self.has_run_model = True
        self.is_skipping = False
        splitter = self.splitter
        if self._repeats_pass:
            load_stand_ins(batch)
        elif splitter is not None and not self.position.weight:
            splitter.tell(WorkSplitter.ignore_pass_duration)
        with self.random_numbers:
            return training_step() if splitter is None else self._state.compute(training_step)

    def on_backward(self, call: BackwardCall) -> None:
        self._state.end_forward_pass()
        if self._repeats_pass and self.position.num_pending:
            self.unknown_sites.append(call.site)
            release_saved_tensors(call.losses)
        else:
            super().on_backward(call)


class TransformersLoop(_TrainerLoop):
    """The loop of `transformers.Trainer` and its descendants."""

    @classmethod
    def describe(cls, trainer: Any) -> LoopStart:
        names = "lr_scheduler_type", "warmup_steps", "max_grad_norm", "data_seed"
        settings: dict[str, object] = {f"the trainer's {name}": getattr(trainer.args, name, None) for name in names}
        return LoopStart(partial(cls, trainer), int(trainer.state.global_step), settings, supports_ranks=True)

    def __init__(self, trainer: Any, setup: LoopSetup) -> None:
        super().__init__(trainer, setup)
        group = self.worker.group
        self._batch_size = trainer.args.train_batch_size // (group.size if trainer.accelerator.split_batches else 1)
        self._start(int(trainer.state.max_steps), self._batch_size * self._per_step * group.size)
        self._has_buffer = hasattr(trainer, "_buffered_inputs")  # TRL generates several micro-batches at once.
        if self._has_buffer and self.splitter is not None:
            self._assign_whole_generations(self.splitter)
        can_repeat = not (group.needs_whole_steps or self._has_buffer)
        self._state = CarriedState(self, trainer.model, can_repeat=can_repeat)
        self.logs = TransformersLogs(trainer)
        self._count_step_labels: Callable[[], Any] | None = None  # If counting has been postponed.
        if type(trainer.lr_scheduler).__name__ == "GreedyLR":
            self.refuse("GreedyLR follows the evaluations, which only the main worker runs", "use a fixed schedule")
        if trainer.args.auto_find_batch_size:
            log.warning(
                "the script is refused if auto_find_batch_size restarts its trainer, which any step that runs out of "
                "memory may cause. To rule that out, use a fixed batch size"
            )
        setup.patches.wrap(TRAINING_STEP, self._training_step, trainer)
        if hasattr(trainer, "_get_num_items_in_batch"):
            setup.patches.wrap(COUNT_LABELS, self._count_labels, trainer)

    def _assign_whole_generations(self, splitter: Splitter) -> None:
        """Ask that the worker which generates samples gets all micro-batches that use them."""
        args, per_step = self._trainer.args, self._per_step
        num_passes = getattr(args, "steps_per_generation", per_step) * getattr(args, "num_iterations", 1)
        if num_passes % per_step and per_step % num_passes:
            self.refuse(
                f"each generation serves {num_passes} micro-batches, which does not line up with steps of {per_step}",
                f"set steps_per_generation to a multiple of {per_step}",
            )
        splitter.configure(takes_whole_steps=num_passes > 1, steps_per_group=num_passes // per_step)

    def _count_labels(self, count: Callable[..., Any], batches: list[Any], *args: Any, **kwargs: Any) -> Any:
        """Count the labels of a step, which loads its batches. Postpone that if the whole step may be skipped."""
        count_step = partial(count, batches, *args, **kwargs)
        # The count adds up the ranks' labels, so it must not depend on which batches each of them has loaded.
        if self.worker.group.needs_whole_steps or all(map(has_stand_ins, batches)):
            self._count_step_labels = cache(count_step)
            return None
        self._count_step_labels = None
        return count_step()

    @property
    def steps_taken(self) -> int:
        return int(self._trainer.state.global_step)

    @property
    def _per_step(self) -> int:
        return int(self._trainer.args.gradient_accumulation_steps)

    def _training_step(
        self, training_step: Callable[..., Tensor], model: Any, inputs: Any, num_items_in_batch: Any = None
    ) -> Tensor:
        self._begin_pass(inputs, self._batch_size)
        if not (self.position.weight or self._repeats_pass):
            self._skip()
            if self._has_buffer:  # If this worker takes over within a generation, TRL repeats it, as after resuming.
                self._trainer._buffered_inputs = None
                self._trainer._step = getattr(self._trainer, "_step", 0) + 1
            return self._log_skipped_pass()
        if num_items_in_batch is None and self._count_step_labels is not None:
            num_items_in_batch = self._count_step_labels()
        fraction = self._fraction_of_step(inputs, num_items_in_batch)
        with self.logs.find_counters(), ExitStack() as undo:
            if self._repeats_pass:
                keep_statistics(model.modules(), undo)
            loss: Tensor = self._compute(inputs, lambda: training_step(model, inputs, num_items_in_batch))
        if not self.position.weight:
            return self._log_skipped_pass()
        mean_loss = loss.detach().to(torch.float32, copy=True)
        self.worker.group.average([mean_loss])
        self.logs.on_computed_pass(mean_loss, fraction, is_scaled=self.position.weight != 1)
        self.worker.group.tell(lambda leader: leader.reporter.report_loss(mean_loss / fraction))
        return loss

    def _log_skipped_pass(self) -> Tensor:
        """Record a micro-batch that this worker does not train, and return the result of its `training_step`."""
        self.logs.on_skipped_pass(is_earlier_training=self.skips_earlier_training)
        return torch.zeros((), device=self._trainer.args.device)

    def _fraction_of_step(self, inputs: Any, num_items_in_batch: Any) -> Any:
        """Return the weight of a micro-batch in its step's loss, which the trainer logs as the sum of the results."""
        trainer = self._trainer
        count_labels = getattr(type(trainer), "_get_num_items_in_batch", None)  # The instance's method is patched.
        is_per_label = num_items_in_batch is not None and getattr(trainer, "loss_is_scaled_for_ga", None) is not False
        if is_per_label and count_labels is not None:
            count = count_labels(trainer, [inputs], trainer.args.device)
            if count is not None:
                total = torch.as_tensor(num_items_in_batch).sum().clamp(min=1)
                return torch.as_tensor(count).sum().clamp(min=1) / total
        return 1 / getattr(trainer, "current_gradient_accumulation_steps", self._per_step)

    def view_state(self) -> dict[str, object]:
        return {**view_transformers(self._trainer), "logs": self.logs}

    def list_machinery(self) -> list[object]:
        return list_machinery(self._trainer, self._trainer.callback_handler.callbacks)

    def after_step(self) -> None:
        if self.steps_taken + 1 >= int(self._trainer.state.max_steps):
            self._script.end_loop()


class LightningLoop(_TrainerLoop):
    """The loop of Lightning's `Trainer` with automatic optimization."""

    @classmethod
    def describe(cls, trainer: Any) -> LoopStart:
        settings = {"the trainer's gradient_clip_val": trainer.gradient_clip_val}
        return LoopStart(partial(cls, trainer), int(trainer.global_step), settings)

    def __init__(self, trainer: Any, setup: LoopSetup) -> None:
        super().__init__(trainer, setup)
        estimate = trainer.estimated_stepping_batches
        self._start(int(estimate) if 0 < estimate < math.inf else 0)
        self._state = CarriedState(self, trainer.lightning_module, can_repeat=True)
        self._computed_epoch = -1
        self._other_outputs: dict[str, Any] | None = None  # If `training_step` returns a dictionary.
        self._own_loss = torch.zeros(())  # Of the last computed micro-batch.
        self._averaged_state: dict[str, Any] | None = None
        self.logs: LightningLogs | None = None  # The callback creates it, because it outlasts the last step.
        setup.patches.wrap(STRATEGY_STEP, self._training_step, trainer.strategy)

    @property
    def steps_taken(self) -> int:
        return int(self._trainer.global_step)

    @property
    def _per_step(self) -> int:
        return int(self._trainer.accumulate_grad_batches)

    @property
    def _completes_weight_average(self) -> bool:
        """Whether `StochasticWeightAveraging` is recomputing the statistics for the weights that this worker will save.

        Each machine has loaded its own average, which the final round would move away from its statistics. The main
        worker therefore computes all forward passes of this epoch, and keeps the result.
        """
        splitter = self.splitter
        return getattr(self._trainer.fit_loop, "_skip_backward", False) and splitter is not None and splitter.is_main

    def _needs_results(self) -> bool:
        """Return whether a hook or a monitor may expect results of `training_step` that this epoch still lacks."""
        trainer = self._trainer
        if self._computed_epoch == trainer.current_epoch:
            return False
        if self._computed_epoch < 0 or has_epoch_hook(trainer):
            return True
        results = trainer.fit_loop.epoch_loop._results.values()
        names = tuple(result.meta.name for result in results)  # Lightning may append `_step` or `_epoch`.
        return any(str(getattr(callback, "monitor", "")).startswith(names) for callback in trainer.callbacks)

    def _training_step(self, training_step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        module = self._trainer.lightning_module
        self._begin_pass(batch, count_samples(batch))
        is_used = self.position.weight or self._completes_weight_average
        if not (is_used or self._repeats_pass or self._needs_results()):
            self._skip()
            previous = self._own_loss.clone().requires_grad_()  # Callbacks expect the usual outputs.
            return previous if self._other_outputs is None else {**self._other_outputs, "loss": previous}

        with ExitStack() as undo:
            if not is_used:
                keep_statistics(module.modules(), undo)
            output = self._compute(batch, lambda: training_step(batch, *args, **kwargs))
        loss = find_loss(output)
        if isinstance(loss, Tensor):
            self._computed_epoch = self._trainer.current_epoch
            self._own_loss = loss.detach().float().mean()
            self.worker.group.tell(lambda leader: leader.reporter.report_loss(self._own_loss))
            self._other_outputs = {**output, "loss": None} if isinstance(output, Mapping) else None
        return output

    @contextmanager
    def counting_step(self, optimizer: Optimizer) -> Iterator[None]:
        if self._completes_weight_average:
            state = self._trainer.lightning_module.state_dict()
            self._averaged_state = pytree.tree_map_only(Tensor, lambda value: value.to("cpu", copy=True), dict(state))
        yield

    def view_state(self) -> dict[str, object]:
        return {**view_lightning(self._trainer), "logs": self.logs, "loop": Attributes(self, ["_own_loss"])}

    def list_machinery(self) -> list[object]:
        return list_machinery(self._trainer, self._trainer.callbacks)

    def after_step(self) -> None:
        trainer = self._trainer
        is_last_batch = (
            trainer.is_last_batch or trainer.fit_loop.epoch_loop.batch_idx + 1 == trainer.num_training_batches
        )
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if trainer.global_step + 1 == trainer.max_steps or (is_last_batch and is_last_epoch):
            self._script.end_loop()
            if self._averaged_state is not None:
                trainer.lightning_module.load_state_dict(self._averaged_state, strict=False)
