"""Notifies listeners before and after each step of any optimizer in this process.

PyTorch fails if a global hook is added or removed while it iterates over its hooks, which another thread or the garbage
collector could cause. This module therefore registers one permanent hook of each kind and keeps its own listeners.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from loscar._torch.frames import iter_frames
from loscar._torch.private_api import disable_dynamo
from loscar._torch.script_clock import script_clock

STEP_WRAPPER_LOCATION = "wrapper", Optimizer.profile_hook_step.__code__.co_filename
"""Name and file of the PyTorch function that calls an optimizer's `step` and the hooks."""

StepListener = Callable[[Optimizer], object]


class OptimizerStepHook:
    """Dispatches one of PyTorch's global optimizer hooks to a set of listeners that any thread may change.

    Args:
        register: `register_optimizer_step_pre_hook` or `register_optimizer_step_post_hook`.
    """

    def __init__(self, register: Callable[[Callable[..., None]], object]) -> None:
        self._listeners: WeakValueDictionary[object, StepListener] = WeakValueDictionary()

        @disable_dynamo  # Otherwise torch.compile(optimizer.step) would trace the listeners.
        def hook(optimizer: Optimizer, *_: Any) -> None:
            listeners = [reference() for reference in self._listeners.valuerefs()]
            if listeners and not _is_nested_step(optimizer):
                with script_clock.paused():
                    for listener in filter(None, listeners):
                        listener(optimizer)

        register(hook)

    @contextmanager
    def listening(self, listener: StepListener) -> Iterator[None]:
        """Call `listener(optimizer)` at every step, after the earlier listeners. Only the context keeps it alive."""
        key = object()
        self._listeners[key] = listener
        try:
            yield
        finally:
            self._listeners.pop(key, None)  # The garbage collector may have removed it first.


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _is_nested_step(optimizer: Optimizer) -> bool:
    """Return whether the current hook call comes from `super().step()` inside the same optimizer's `step`.

    PyTorch runs the hooks for both calls if the parent class has been instantiated before. A counter of open steps
    would be wrong after a step that raised an exception, so this function inspects the call stack.
    """
    return sum(other is optimizer for other in iter_stepping_optimizers()) > 1


def iter_stepping_optimizers() -> Iterator[Optimizer]:
    """Yield the optimizer of each `step` call that encloses the caller and runs PyTorch's hooks, innermost first."""
    for frame in iter_frames(sys._getframe()):
        code = frame.f_code
        if (code.co_name, code.co_filename) == STEP_WRAPPER_LOCATION:
            yield frame.f_locals["self"]


pre_step_hook = OptimizerStepHook(register_optimizer_step_pre_hook)
post_step_hook = OptimizerStepHook(register_optimizer_step_post_hook)
