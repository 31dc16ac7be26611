"""Notifies listeners before and after each step of any optimizer in this process.

PyTorch fails if a global hook is added or removed while it iterates over its hooks, which another thread or the garbage
collector could cause. This module therefore registers one permanent hook of each kind and keeps its own listeners.

Most listeners only need to see each optimizer once at each place in a script. A step on a loop's fast path therefore
reaches only the *guards*, which are the listeners that need every step.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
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


class _ThreadState(threading.local):
    """The fast path of the calling thread.

    Attributes:
        follow_step: Returns whether the step that an optimizer is about to take is on the fast path.
        is_fast: The answer for the latest step. It is False from the beginning of a step inside another step on.
    """

    follow_step: Callable[[Optimizer], bool] | None = None
    is_fast = False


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

        @disable_dynamo  # Otherwise torch.compile(optimizer.step) would trace the listeners.
        def hook(optimizer: Optimizer, *_: Any) -> None:
            with script_clock.paused:
                if begins_step:
                    _thread.is_fast = False  # `follow_step` may have to search the call stack.
                    _thread.is_fast = _thread.follow_step is not None and _thread.follow_step(optimizer)
                references = (self._guards if _thread.is_fast else self._listeners).copy().values()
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


def set_fast_path(follow_step: Callable[[Optimizer], bool]) -> Callable[[], None]:
    """Let `follow_step` choose the path of the calling thread's steps, and return a function that ends this."""
    state = vars(_thread)  # Another thread may call the result.
    state["follow_step"] = follow_step
    return state.clear


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def find_enclosing_optimizers() -> Sequence[Optimizer]:
    """Return the optimizers within whose `step` the step of the calling listener runs, innermost first.

    A counter of open steps would be wrong after a step that raised an exception, so this inspects the call stack.
    """
    if _thread.is_fast:
        return ()
    frames = iter_frames(sys._getframe())
    steps = [frame for frame in frames if ((code := frame.f_code).co_name, code.co_filename) == STEP_WRAPPER_LOCATION]
    return [frame.f_locals["self"] for frame in steps[1:]]


pre_step_hook = OptimizerStepHook(register_optimizer_step_pre_hook, begins_step=True)
post_step_hook = OptimizerStepHook(register_optimizer_step_post_hook, begins_step=False)
