"""Notifies listeners before and after each step of any optimizer in this process.

PyTorch fails if a global hook is added or removed while it iterates over its hooks, which another thread or the garbage
collector could cause. This module therefore registers one permanent hook of each kind and keeps its own listeners.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from types import FrameType, MethodType
from typing import Any
from weakref import ref

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from loscar._torch.private_api import disable_dynamo

STEP_WRAPPER_LOCATION = "wrapper", Optimizer.profile_hook_step.__code__.co_filename
"""Name and file of the PyTorch function that calls an optimizer's `step` and the hooks."""


class OptimizerStepHook:
    """Dispatches one of PyTorch's global optimizer hooks to a set of listeners that any thread may change.

    Args:
        register: `register_optimizer_step_pre_hook` or `register_optimizer_step_post_hook`.
    """

    def __init__(self, register: Callable[[Callable[..., None]], object]) -> None:
        self._listeners: dict[ref[object], Callable[[Any, Optimizer], None]] = {}

        @disable_dynamo  # Otherwise torch.compile(optimizer.step) would trace the listeners.
        def hook(optimizer: Optimizer, *_: Any) -> None:
            self._dispatch(optimizer)

        register(hook)

    def add_listener(self, method: Callable[[Optimizer], None]) -> None:
        """Call the bound `method(optimizer)` at every step, replacing any listener of the same object.

        The object is referenced weakly, so listening does not keep it alive.
        """
        assert isinstance(method, MethodType)
        self._listeners[ref(method.__self__, lambda dead_ref: self._listeners.pop(dead_ref, None))] = method.__func__

    def remove_listener(self, method: Callable[[Optimizer], None]) -> None:
        """Remove the listener of the object that `method` is bound to, if there is one."""
        assert isinstance(method, MethodType)
        self._listeners.pop(ref(method.__self__), None)

    def _dispatch(self, optimizer: Optimizer) -> None:
        listeners = list(self._listeners.items())
        if listeners and not _is_nested_step(optimizer):
            for owner_ref, function in listeners:
                if (owner := owner_ref()) is not None:
                    function(owner, optimizer)


def _is_nested_step(optimizer: Optimizer) -> bool:
    """Return whether the current hook call comes from `super().step()` inside the same optimizer's `step`.

    PyTorch runs the hooks for both calls if the parent class has been instantiated before. A counter of open steps
    would be wrong after a step that raised an exception, so this function inspects the call stack.
    """
    return sum(other is optimizer for other in iter_stepping_optimizers()) > 1


def iter_stepping_optimizers() -> Iterator[Optimizer]:
    """Yield the optimizer of each `step` call that encloses the caller and runs PyTorch's hooks, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        if (code.co_name, code.co_filename) == STEP_WRAPPER_LOCATION:
            yield frame.f_locals["self"]
        frame = frame.f_back


pre_step_hook = OptimizerStepHook(register_optimizer_step_pre_hook)
post_step_hook = OptimizerStepHook(register_optimizer_step_post_hook)
