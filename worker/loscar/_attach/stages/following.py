"""The part of `Sharing` and `Skipping` that passes a script's backward calls to its loop, and can omit its updates."""

from __future__ import annotations

import re
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakSet, ref

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.optim import Optimizer

from loscar._attach.loops.loop import BackwardCall, Loop
from loscar._attach.loops.script_source import is_library_code
from loscar._attach.model_discovery import trainable_parameters
from loscar._attach.stages.joined import Joined, Training
from loscar._attach.stages.training_hooks import TrainingHooks, retains_graph
from loscar._hooks.autograd import iter_parameters
from loscar._hooks.bytecode import is_at_raise
from loscar._hooks.frames import call_site, module_depth
from loscar._hooks.optimizer import UPDATE_RULE, find_update_rule, has_scale, is_fast_step
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import disable_dynamo, pytree
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.errors import LoscarError

STEP_IN_BACKWARD = "its optimizer steps inside the backward pass", "step after the backward pass"
"""The reason and the remedy of a refusal."""

MACHINE_ERRORS = LoscarError, OSError, MemoryError, ImportError, torch.cuda.OutOfMemoryError
MACHINE_ERROR_TEXT = re.compile(r"out of memory|allocate memory|CUDA error|DataLoader worker")
"""Errors that skipping does not cause. PyTorch reports some of them as a plain RuntimeError."""


class _SkippedStepError(Exception):
    """Leaves an optimizer's `step` after its closure, before the parameters change."""


def has_own_cause(error: Exception) -> bool:
    """Return whether an error is about the machine, or the script has raised it on purpose."""
    if isinstance(error, MACHINE_ERRORS) or MACHINE_ERROR_TEXT.search(str(error)):
        return True
    entry = error.__traceback__
    if entry is None or isinstance(error, AssertionError):  # An assertion may be about what a pass leaves behind.
        return False
    while entry.tb_next is not None:
        entry = entry.tb_next
    return is_at_raise(entry) and not is_library_code(entry.tb_frame.f_code)


def add_note(error: BaseException, note: str) -> None:
    if note not in getattr(error, "__notes__", ()):
        with suppress(AttributeError):
            error.__notes__ = [*getattr(error, "__notes__", ()), note]


def _scale_losses(tensors: Any, factor: float) -> Any:
    if factor == 1:
        return tensors
    with torch.enable_grad():
        return pytree.tree_map_only(Tensor, lambda loss: loss * factor, tensors)


class Following(Joined, ABC):
    """Follows a loop from a step of `optimizer` or a trainer's first pass on. Create it in the training thread.

    Args:
        step_depth: The `module_depth` of the optimizer's steps.
    """

    loop: Loop

    def __init__(
        self, training: Training, hooks: TrainingHooks, loop: Loop, optimizer: Optimizer, step_depth: int
    ) -> None:
        super().__init__(training)
        self.loop = loop
        self._hooks = hooks
        self._step_depth = step_depth
        self._trains_model = self._worker.flat_model.shadow_weights.trains_model
        self._thread_id = threading.get_ident()
        self._patched_cell_ids: set[int] = set()  # The patches keep these cells alive.
        self._is_in_step = False
        self._has_new_parameters = False
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        self._finished: list[ref[Optimizer]] = []  # The optimizers that have completed the latest update.
        self._num_usual_updates = sys.maxsize  # Their number in the update before it.
        self._passes_at_update = -1
        hooks.confine_to_thread()
        self._patch_update_rule(optimizer)

    @abstractmethod
    def on_step(self, optimizer: Optimizer, undo: ExitStack | None) -> bool:
        """Return whether `optimizer` should change the parameters, and prepare it for that until `undo` is closed.

        Without `undo`, a gradient scaler has omitted the step already.
        """

    def _count_update(self) -> None:
        self.loop.position.count_update()
        self.loop.unknown_sites.clear()

    def _end(self) -> None:
        super()._end()
        self.loop.end()
        self._worker.step_counter.is_step_skipped = False
        self._hooks.patches.close()

    def close(self) -> None:
        self._hooks.patches.close()
        self._worker.step_counter.is_step_skipped = False

    def explain(self, error: BaseException | None) -> None:
        note = self.loop.skip_note
        if not (self.loop.may_fail_from_skipping and isinstance(error, Exception)):
            return
        if not has_own_cause(error):
            add_note(error, note)

    # --- Passes ---------------------------------------------------------------------------------------------

    def before_loading(self) -> Loop | None:
        if threading.get_ident() != self._thread_id:
            return None
        self.loop.before_loading()
        return self.loop

    def on_new_parameter(self) -> None:
        self._has_new_parameters = True

    def on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        site = call_site()
        # Gradient caching calls backward inside the forward pass.
        if module_depth(site) > self._step_depth or self._trains_other_model(tensors):
            backward(tensors, *args, **kwargs)
            return

        def run(factor: float) -> None:
            self._hooks.run_backward(backward, _scale_losses(tensors, factor), *args, **kwargs)

        with script_clock.paused:
            self.loop.call_record.follow_call(site)
            self.loop.on_backward(BackwardCall(run, site, tensors, retains_graph(args, kwargs)))

    def _trains_other_model(self, losses: object) -> bool:
        """Return whether a backward pass reaches only a model that the script has created after joining."""
        if not (self._has_new_parameters and self.loop.may_train_other_models):
            return False
        reached = set(map(id, iter_parameters(losses)))
        return bool(reached) and reached.isdisjoint(map(id, self._worker.flat_model.parameters))

    def prepare_scaler(self, scaler: GradScaler, optimizer: Any) -> None:
        """Create the scale and the gradient that a gradient scaler needs, and lacks if all passes were skipped."""
        inner = unwrap_optimizer(optimizer)
        if self._trains_model(inner) and (parameters := trainable_parameters(inner)):
            if not has_scale(scaler):
                scaler.scale([torch.zeros((), device=parameters[0].device)])
            if all(parameter.grad is None for parameter in parameters):
                smallest = min(parameters, key=torch.numel)
                smallest.grad = torch.zeros_like(smallest)

    # --- Steps ----------------------------------------------------------------------------------------------

    @property
    def is_updating(self) -> bool:
        if self._passes_at_update != self.loop.position.num_passes or self.loop.splitter is None:
            return False
        return any(ref(optimizer) not in self._finished for optimizer in self._optimizers)

    def before_step(self, optimizer: Optimizer) -> None:
        self._check_step(optimizer, self.loop.position.step)
        self._leave_finished_run(optimizer)
        if not is_fast_step():
            self._patch_update_rule(optimizer)

    def _patch_update_rule(self, optimizer: Optimizer) -> None:
        """Put `_run_update_rule` between PyTorch's step hooks and the `step` of the optimizer's class."""
        cell = find_update_rule(type(optimizer).step)
        if cell is not None and id(cell) not in self._patched_cell_ids:
            self._patched_cell_ids.add(id(cell))
            self._hooks.patches.wrap(UPDATE_RULE, self._run_update_rule, cell)

    @disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _run_update_rule(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        """Call `step` if `on_step` says so. The passes of a closure precede that decision."""
        if not self._should_decide(optimizer):
            return step(optimizer, *args, **kwargs)
        closure: Any = args[0] if args else kwargs.get("closure")
        losses: list[Any] = []
        undo = ExitStack()

        def run_closure() -> Any:
            if losses:
                self.loop.on_closure_repeated(optimizer)
            losses.append(closure())
            if len(losses) == 1 and not self._begin_step(optimizer, undo):
                raise _SkippedStepError
            return losses[-1]

        if callable(closure):
            args, kwargs = ((run_closure, *args[1:]), kwargs) if args else (args, {**kwargs, "closure": run_closure})
        elif not self._begin_step(optimizer, undo):
            return None
        self._is_in_step = True
        try:
            return step(optimizer, *args, **kwargs)
        except _SkippedStepError:
            return losses[0]
        finally:
            self._is_in_step = False
            undo.close()

    @disable_dynamo
    def _should_decide(self, optimizer: Optimizer) -> bool:
        """Return whether this stage decides about a step. Raises ConfigError for a step inside the backward pass."""
        if self._is_in_step or not self._trains_model(optimizer):  # A wrapper's inner optimizer, or a parent class.
            return False
        if self._hooks.is_in_backward:
            self.loop.refuse(*STEP_IN_BACKWARD)
        return True

    @disable_dynamo
    def _begin_step(self, optimizer: Optimizer, undo: ExitStack | None) -> bool:
        loop, worker = self.loop, self._worker
        self._hooks.count_step()
        self._optimizers.add(optimizer)
        if self._passes_at_update != loop.position.num_passes:
            self._num_usual_updates = len(self._finished) or sys.maxsize
            self._finished = []
            self._passes_at_update = loop.position.num_passes
        with script_clock.paused:
            applies = self.on_step(optimizer, undo)
        # After the end of the run, the session still has to undo what a forward pass did to the buffers.
        was_idle = not loop.has_run_model and worker.group.acts_alone
        is_omitted = not applies and (was_idle or loop.splitter is not None)
        worker.step_counter.is_step_skipped = is_omitted or worker.is_suspended
        loop.has_run_model = False
        return applies

    def after_scaler_step(self, optimizer: Any) -> None:
        # fastai passes a callback that only records an overflow, and takes the optimizer's step afterward.
        optimizer = unwrap_optimizer(optimizer)
        if isinstance(optimizer, Optimizer) and self._trains_model(optimizer):
            self.loop.call_record.follow_step(optimizer)
            self._begin_step(optimizer, None)
            self._complete_step(optimizer, has_overflowed=True)

    def after_step(self, optimizer: Optimizer) -> None:
        self._training.frozen_writes.after_step()
        if not self._is_in_step and self._trains_model(optimizer):
            self._complete_step(optimizer)

    def after_update(self, num_stepped: int, *, is_complete: bool) -> None:
        """React to the end of an optimizer's step. `Continuation` documents the arguments."""

    def _complete_step(self, optimizer: Optimizer, *, has_overflowed: bool = False) -> None:
        self._finished.append(ref(optimizer))
        if not has_overflowed:
            self.after_update(len(self._finished), is_complete=len(self._finished) >= self._num_usual_updates)
        if self.loop.call_record.is_audited and (splitter := self.loop.splitter) is not None:
            splitter.wait_for_device()
        if self._worker.group.acts_alone or not self.is_updating:  # Ranks may end the run there.
            self.loop.after_step()
