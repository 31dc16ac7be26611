"""Notifies listeners before and after each step of any optimizer in this process.

PyTorch fails if a global hook is added or removed while it iterates over its hooks, which another thread or the garbage
collector could cause. This module therefore registers one permanent hook of each kind and keeps its own listeners.

Most listeners only need to see each optimizer once at each place in a script. A step on a loop's fast path therefore
reaches only the *guards*, which must see each step that may change or send the weights.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from typing import Any
from weakref import ref

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from loscar._torch.frames import iter_frames
from loscar._torch.private_api import disable_dynamo
from loscar._torch.script_clock import script_clock

STEP_WRAPPER_LOCATION = "wrapper", Optimizer.profile_hook_step.__code__.co_filename
"""Name and file of the PyTorch function that calls an optimizer's `step` and the hooks."""

StepListener = Callable[[Optimizer], object]


class StepPath(IntEnum):
    """The listeners that an optimizer's step reaches. Only a step on the general path can be a part of another."""

    GENERAL = 0  # All listeners.
    GUARDED = 1  # Only the guards.
    IDLE = 2  # None, because the step neither changes the weights nor synchronizes them.


PathChooser = Callable[[Optimizer, bool], StepPath]
"""Receives an optimizer that is about to take a step, and whether that step has a closure."""


class _ThreadState(threading.local):
    """The function that chooses the path of the calling thread's steps, and its choice for the latest step."""

    choose_path: PathChooser | None = None
    path = StepPath.GENERAL


_thread = _ThreadState()


class OptimizerStepHook:
    """Dispatches one of PyTorch's global optimizer hooks to a set of listeners that any thread may change.

    Args:
        register: `register_optimizer_step_pre_hook` or `register_optimizer_step_post_hook`.
        begins_step: Whether the hook runs before the step, and therefore chooses the step's path.
    """

    def __init__(self, register: Callable[[Callable[..., None]], object], *, begins_step: bool) -> None:
        self._listeners: dict[object, ref[StepListener]] = {}
        self._guards: dict[object, ref[StepListener]] = {}
        listeners_by_path: list[dict[object, ref[StepListener]]] = [self._listeners, self._guards, {}]

        @disable_dynamo  # Otherwise torch.compile(optimizer.step) would trace the listeners.
        def hook(optimizer: Optimizer, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
            with script_clock.paused:
                if begins_step:
                    _thread.path = StepPath.GENERAL
                    if _thread.choose_path is not None:
                        has_closure = any(map(callable, (*args[1:], *kwargs.values())))
                        _thread.path = _thread.choose_path(optimizer, has_closure)
                references = listeners_by_path[_thread.path].copy().values()
                # PyTorch also runs the hooks for `super().step()` if the parent class has been instantiated before.
                if references and optimizer not in find_enclosing_optimizers():
                    for listener in filter(None, list(map(ref.__call__, references))):
                        listener(optimizer)

        register(hook)

    @contextmanager
    def listening(self, listener: StepListener, *, is_guard: bool) -> Iterator[None]:
        """Call `listener(optimizer)` at the steps, after the earlier listeners. Only the context keeps it alive."""
        key = object()
        self._listeners[key] = ref(listener)
        if is_guard:
            self._guards[key] = ref(listener)
        try:
            yield
        finally:
            del self._listeners[key]
            self._guards.pop(key, None)


def set_path_chooser(choose_path: PathChooser) -> Callable[[], None]:
    """Let `choose_path` decide before each step of the calling thread, and return a function that ends this."""
    state = vars(_thread)  # Another thread may call the result.
    state["choose_path"] = choose_path
    return state.clear


def is_step_idle() -> bool:
    """Return whether the calling thread's current step reaches no listener."""
    return _thread.path is StepPath.IDLE


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def find_enclosing_optimizers() -> Sequence[Optimizer]:
    """Return the optimizers within whose `step` the step of the calling listener runs, innermost first.

    A counter of open steps would be wrong after a step that raised an exception, so this inspects the call stack.
    """
    if _thread.path is not StepPath.GENERAL:
        return ()
    frames = iter_frames(sys._getframe())
    steps = [frame for frame in frames if ((code := frame.f_code).co_name, code.co_filename) == STEP_WRAPPER_LOCATION]
    return [frame.f_locals["self"] for frame in steps[1:]]


pre_step_hook = OptimizerStepHook(register_optimizer_step_pre_hook, begins_step=True)
post_step_hook = OptimizerStepHook(register_optimizer_step_post_hook, begins_step=False)
