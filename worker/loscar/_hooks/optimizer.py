"""The hooks into optimizers. The open `attach` blocks and workers are called before and after each step.

PyTorch fails if a global hook is added or removed while it iterates over its hooks, which another thread or the garbage
collector could cause. This module therefore registers one permanent hook of each kind.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from operator import itemgetter
from types import CellType
from typing import Any, Protocol
from weakref import ref

from torch import Tensor
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from loscar._hooks.declarations import Feature, Patch
from loscar._hooks.frames import iter_callers
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import disable_dynamo


def find_update_rule(step: Callable[..., Any]) -> CellType | None:
    """Return the variable through which PyTorch's hook runner calls the `step` that an optimizer's class defines.

    Schedulers and Accelerate keep their own references to `step`, so replacing the attribute would not reach them. All
    of those references lead to the function that runs the hooks, which holds the update rule in its closure.
    """
    hook_runner = inspect.unwrap(step, stop=lambda function: "func" in function.__code__.co_freevars)
    cells = dict(zip(hook_runner.__code__.co_freevars, hook_runner.__closure__ or (), strict=True))
    return cells.get("func")


def _find_missing_attributes() -> Iterator[str]:
    if find_update_rule(Optimizer.profile_hook_step(parameters_of)) is None:
        yield "the variable `func` in torch.optim.Optimizer.profile_hook_step"
    if not hasattr(GradScaler("cpu"), "_scale"):
        yield "torch.amp.GradScaler._scale"


OMITTED_UPDATES = Feature("splitting a script's work", (), _find_missing_attributes)

OPTIMIZER_INIT = Patch("torch.optim:Optimizer.__init__", "Records the order and the first state of optimizers.")
UPDATE_RULE = Patch("types:CellType.cell_contents", "Omits an optimizer's update rule, but runs its hooks.")
PLATEAU_STEP = Patch("torch.optim.lr_scheduler:ReduceLROnPlateau.step", "Follows the main worker's rates.")
SCALER_STEP = Patch("torch.amp:GradScaler.step", "Counts a step that overflows or has no gradients.")
SCALER_UNSCALE = Patch("torch.amp:GradScaler.unscale_", "Accepts a step whose passes were all skipped.")
CLIP_GRAD_NORM = Patch("torch.nn.utils:clip_grad_norm_", "Repeats the last norm in a skipped step.")

STEP_WRAPPER_LOCATION = "wrapper", Optimizer.profile_hook_step.__code__.co_filename
"""Name and file of the PyTorch function that calls an optimizer's `step` and the hooks."""


class StepObserver(Protocol):
    """Sees the steps of all threads. Observers nest: the earliest is called first before a step, and last after it."""

    def before_step(self, optimizer: Optimizer, /) -> None: ...

    def after_step(self, optimizer: Optimizer, /) -> None: ...


class _ThreadState(threading.local):
    """What the calling thread's loop knows about its steps.

    Attributes:
        follow_step: Returns whether the step that an optimizer is about to take is on the fast path.
        is_fast: The answer for the latest step. It is False from the beginning of a step inside another step on.
    """

    follow_step: Callable[[Optimizer], bool] | None = None
    is_fast = False


_thread = _ThreadState()
_observers: dict[object, ref[StepObserver]] = {}


@contextmanager
def observing_steps(observer: StepObserver) -> Iterator[None]:
    """Call `observer` during the block, whose context alone keeps it alive."""
    key = object()
    _observers[key] = ref(observer)
    try:
        yield
    finally:
        del _observers[key]


def _list_observers(optimizer: Optimizer) -> list[StepObserver]:
    # PyTorch also runs the hooks for `super().step()` if the parent class has been instantiated before.
    if not _observers or optimizer in find_enclosing_optimizers():
        return []
    return [observer for reference in _observers.copy().values() if (observer := reference()) is not None]


@disable_dynamo  # Otherwise torch.compile(optimizer.step) would trace the observers.
def _before_step(optimizer: Optimizer, *_: Any) -> None:
    with script_clock.paused:
        _thread.is_fast = False  # `follow_step` may have to search the call stack.
        _thread.is_fast = _thread.follow_step is not None and _thread.follow_step(optimizer)
        for observer in _list_observers(optimizer):
            observer.before_step(optimizer)


@disable_dynamo
def _after_step(optimizer: Optimizer, *_: Any) -> None:
    with script_clock.paused:
        for observer in reversed(_list_observers(optimizer)):
            observer.after_step(optimizer)


def set_fast_path(follow_step: Callable[[Optimizer], bool]) -> Callable[[], None]:
    """Let `follow_step` choose the path of the calling thread's steps, and return a function that ends this."""
    state = vars(_thread)  # Another thread may call the result.
    state["follow_step"] = follow_step
    return state.clear


def is_fast_step() -> bool:
    """Return whether the same optimizer has taken the current step at the same place before, outside of an audit."""
    return _thread.is_fast


def has_scale(scaler: GradScaler) -> bool:
    """Return whether a gradient scaler has scaled a loss yet. `get_scale` would wait for the GPU."""
    return scaler._scale is not None


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return list(chain.from_iterable(map(itemgetter("params"), optimizer.param_groups)))


def find_enclosing_optimizers() -> Sequence[Optimizer]:
    """Return the optimizers within whose `step` the step of the calling observer runs, innermost first.

    A counter of open steps would be wrong after a step that raised an exception, so this inspects the call stack.
    """
    if _thread.is_fast:
        return ()
    frames = iter_callers()
    steps = [frame for frame in frames if ((code := frame.f_code).co_name, code.co_filename) == STEP_WRAPPER_LOCATION]
    return [frame.f_locals["self"] for frame in steps[1:]]


register_optimizer_step_pre_hook(_before_step)
register_optimizer_step_post_hook(_after_step)
