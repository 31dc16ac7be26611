"""Notices that a script begins to train another model, as in each fold of a cross-validation."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

import wrapt
from torch import Tensor
from torch.nn.parameter import Parameter, is_lazy
from torch.optim import LBFGS, Optimizer

from loscar._attach.attach import TRAINERS, AttachContext
from loscar._attach.loops.script_source import Line, current_stack
from loscar._hooks.optimizer import OPTIMIZER_INIT, parameters_of
from loscar._hooks.patches import Patches

MIN_SIZE_FRACTION = 0.05
"""Other code that trains fewer parameters than this fraction of the run's is a part of the evaluation, like a probe."""


class Trainings(Protocol):
    """The process whose script is watched."""

    def find_joined_block(self) -> AttachContext | None: ...

    def begin_next_training(self) -> None: ...


class TrainingDetector:
    """Watches the creation of optimizers and the start of trainers, which precede a training's first pass."""

    def __init__(self, trainings: Trainings) -> None:
        self._trainings = trainings
        self._owner = os.getpid(), threading.get_ident()
        self._stacks: WeakKeyDictionary[Optimizer, list[Line]] = WeakKeyDictionary()
        self._trained_stack: list[Line] = []  # Where the optimizer of the current run was created.
        self._trained: WeakValueDictionary[int, Tensor] = WeakValueDictionary()  # The run's parameters, by ID.
        self._num_parameters = 0
        Patches().wrap(OPTIMIZER_INIT, self._on_optimizer)
        for name in TRAINERS:
            wrapt.register_post_import_hook(self._watch_trainer, name)

    def on_join(self, optimizer: Optimizer | None, parameters: list[Tensor]) -> None:
        self._owner = os.getpid(), threading.get_ident()
        self._trained_stack = [] if optimizer is None else self._stacks.get(optimizer, [])
        self._trained = WeakValueDictionary({id(parameter): parameter for parameter in parameters})
        self._num_parameters = sum(parameter.numel() for parameter in parameters)

    def _find_block(self) -> AttachContext | None:
        return self._trainings.find_joined_block() if self._owner == (os.getpid(), threading.get_ident()) else None

    def _on_optimizer(self, init: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        init(optimizer, *args, **kwargs)
        stack = self._stacks[optimizer] = current_stack()
        if (block := self._find_block()) is None:
            return
        parameters = parameters_of(optimizer)
        is_other_model = not any(id(parameter) in self._trained for parameter in parameters)
        is_repeated = stack == self._trained_stack
        if not block.stage.has_ended:  # A script may never use a model after its loop.
            is_next = is_repeated and is_other_model
        else:
            is_large = sum(map(_count_values, parameters)) >= MIN_SIZE_FRACTION * self._num_parameters
            is_next = is_repeated or (is_other_model and is_large and not isinstance(optimizer, LBFGS))
        if is_next:
            self._trainings.begin_next_training()

    def _watch_trainer(self, module: ModuleType) -> None:
        def train(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            if (block := self._find_block()) is not None and block.stage.has_ended:
                self._trainings.begin_next_training()
            return original(*args, **kwargs)

        Patches().wrap(TRAINERS[module.__name__][0], train, module.Trainer)


def _count_values(parameter: Tensor) -> int:
    return parameter.numel() if isinstance(parameter, Parameter) and not is_lazy(parameter) else 0
