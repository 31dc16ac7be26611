"""Tells of the steps of all optimizers in this process.

PyTorch goes through its hooks while it calls them, and fails if one is added or taken away meanwhile, be it by another
thread or by the garbage collector. So it gets one of each kind here, which stays.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType, MethodType
from typing import Any
from weakref import ref

from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

STEP_WRAPPER_LOCATION = "wrapper", Optimizer.profile_hook_step.__code__.co_filename
"""The function in which PyTorch calls an optimizer's `step` and the hooks."""


class OptimizerStepHook:
    """Whose methods are called with the optimizer at each step. They may come and go at any time, in any thread."""

    def __init__(self, register: Callable[[Callable[..., None]], object]) -> None:
        self._told: dict[ref[object], Callable[[Any, Optimizer], None]] = {}

        @_disable_dynamo  # or `torch.compile` of an optimizer's step would try to compile this
        def hook(optimizer: Optimizer, *_: Any) -> None:
            self._tell(optimizer)

        register(hook)

    def add_listener(self, method: Callable[[Optimizer], None]) -> None:
        """Until `leave`, or until its object is gone: one method of each."""
        assert isinstance(method, MethodType)
        self._told[ref(method.__self__, lambda gone: self._told.pop(gone, None))] = method.__func__

    def remove_listener(self, method: Callable[[Optimizer], None]) -> None:
        assert isinstance(method, MethodType)
        self._told.pop(ref(method.__self__), None)

    def _tell(self, optimizer: Optimizer) -> None:
        told = list(self._told.items())
        if told and not _is_part_of_a_step(optimizer):
            for of, method in told:
                if (its := of()) is not None:
                    method(its, optimizer)


def _is_part_of_a_step(optimizer: Optimizer) -> bool:
    """Whether an optimizer's `step` has called that of its parent class: PyTorch may tell of both.

    It does if an optimizer of the parent class was made before. A count of open steps would be wrong after one that
    failed, so this looks at who has called PyTorch's wrapper.
    """
    frame: FrameType | None = sys._getframe()
    steps = 0
    while frame is not None:
        code = frame.f_code
        if (code.co_name, code.co_filename) == STEP_WRAPPER_LOCATION and frame.f_locals["self"] is optimizer:
            steps += 1
        frame = frame.f_back
    return steps > 1


pre_step_hook = OptimizerStepHook(register_optimizer_step_pre_hook)
post_step_hook = OptimizerStepHook(register_optimizer_step_post_hook)
