"""Finds the end of a plain loop, so that the script evaluates and saves the run's final model.

Such a loop does not say when it has taken its last step. But the script uses its model afterward, so each use of a
module between two passes asks `TrainingLoops` whether another optimizer step can still follow. A script may also use
its parameters directly, which autograd allows only through `data`, `detach` or a block without gradients.

If several ranks form the worker, one of them may save the model while the others wait at a barrier. They therefore end
the run at the last step, where all of them are, if the script's loops show which one that is.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from itertools import islice
from types import FrameType
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.loops.interception import is_called_from
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_history import ScriptHistory
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.script_settings import scheduled_steps
from loscar._attach.splitting.splitter import Splitter
from loscar._sync.worker import Worker
from loscar._torch.frames import iter_frames
from loscar._torch.last_saves import LastSaves
from loscar._torch.patches import Patches
from loscar._torch.private_api import NormBase, disable_dynamo
from loscar._torch.weight_files import MODEL_WRITERS
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar.worker")

NUM_RECURSIVE_ARGUMENTS = 4

MODEL_READERS = "state_dict", "__getstate__", "load_state_dict", "eval", "named_modules", "named_children"
"""The methods of `nn.Module` through which scripts save, replace, search, evaluate, cast or move their model."""

OWN_USERS = "loscar._sync.", "loscar._torch.flat_model", "loscar._attach.attach", "loscar._attach.process."
"""The modules that read a model without the script, as they do when it has failed."""


class ModelUseWatcher(ABC):
    """Calls `on_read` whenever a script uses a model between two passes.

    Attributes:
        loops: The loops of the script's source that enclose its optimizer steps.
        last_saves: The files that the script has saved with a local model since its latest pass.
        is_between_passes: Whether the latest pass is complete, so that the loop may have ended. The owner sets it.
    """

    def __init__(self, worker: Worker, loops: TrainingLoops) -> None:
        self.loops = loops
        self.last_saves = LastSaves()
        self.is_between_passes = False
        self._worker = worker
        self._owner = os.getpid(), threading.get_ident()
        self._has_saved = False

    @abstractmethod
    def on_read(self, *, is_save: bool = False) -> None:
        """End the run before the script uses its model, if no optimizer step can follow."""

    def on_use(self, method: str) -> None:  # noqa: B027
        """Prepare for a call of this method of a module, or "" for a direct use, after the search for the end."""

    @property
    @abstractmethod
    def _is_at_estimated_end(self) -> bool: ...

    @property
    @abstractmethod
    def _shares_training(self) -> bool:
        """Whether other workers may be training too, so that the local model lacks their latest updates."""

    @property
    @abstractmethod
    def _remedy(self) -> str:
        """How the user can make the end of the loop visible."""

    @property
    def _may_have_ended(self) -> bool:
        return self.is_between_passes

    @property
    def _is_owner(self) -> bool:
        """Whether the caller is the training thread. A loader's forked process has the same call stack."""
        return (os.getpid(), threading.get_ident()) == self._owner

    def _awaits_constraints(self, *, is_save: bool) -> bool:
        """Return whether the loop has yet to edit its constrained parameters, which the final model keeps."""
        has_constraints = self._worker.group.tell(lambda leader: leader.constraints.indices)
        return bool(has_constraints) and not is_save and self.loops.is_in_innermost_loop()

    def watch(self, patches: Patches) -> None:
        """Observe the uses of all modules until `patches` is closed."""
        for name in MODEL_READERS:
            self._watch_reads(nn.Module, name, patches)
        self._watch_reads(NormBase, "reset_running_stats", patches)  # Or the final model would undo the reset.
        for owner, name in MODEL_WRITERS:
            patches.replace(owner, name, partial(self._on_write, owner is torch))

        patches.replace(nn.Parameter, "detach", self._on_direct_use)
        patches.replace(torch.set_grad_enabled, "__init__", self._on_direct_use)  # `no_grad` calls it.
        patches.replace(torch.inference_mode, "__enter__", self._on_direct_use)
        data: Any = torch.Tensor.data
        read, write = (disable_dynamo(partial(self._on_direct_use, use)) for use in (data.__get__, data.__set__))
        nn.Parameter.data = property(read, write)  # type: ignore[assignment]
        patches.callback(delattr, nn.Parameter, "data")

    def _on_direct_use(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Look for the end only where it is likely, because a step may make thousands of these calls."""
        if self._may_have_ended:
            is_likely = self._is_at_estimated_end or not self.loops.is_in_innermost_loop()
            if is_likely and not is_called_from(*OWN_USERS):
                self.on_read()
            self.on_use("")
        return function(*args, **kwargs)

    def _watch_reads(self, owner: type, name: str, patches: Patches) -> None:
        """Call `on_read` before a method of any module. A function of `Patches` would break a compiled graph."""
        method = getattr(owner, name)

        @wraps(method)
        def read(*args: Any, **kwargs: Any) -> Any:
            # `named_modules` calls itself for each submodule, and only these calls have so many arguments.
            if len(args) < NUM_RECURSIVE_ARGUMENTS and not torch.compiler.is_compiling() and self._may_have_ended:
                caller = sys._getframe(1)
                is_recursive = caller.f_code is method.__code__ or _is_in_recursive_conversion(caller)
                if not is_recursive:
                    self.on_read(is_save=name in ("state_dict", "__getstate__"))
                    self.on_use(name)
            return method(*args, **kwargs)

        setattr(owner, name, read)
        patches.callback(setattr, owner, name, method)

    def _on_write(self, is_pickle: bool, write: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        self.on_read(is_save=True)
        result = write(obj, f, *args, **kwargs)
        if self._shares_training and os.getpid() == self._owner[0]:
            if not self._has_saved:
                log.info("checkpoints before the last step lack the other machines' latest updates")
            self._has_saved = True
            self.last_saves.record(f, is_pickle=is_pickle)
        return result

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Give the files that the script has saved since its last pass the final model, which the block awaits.

        Raises:
            ConfigError: If there are such files, and only all ranks together could write them again.
        """
        self.is_between_passes = False
        model = self._worker.flat_model
        if not (model.is_sharded and self.last_saves.files):
            with self.last_saves.updating(model.module):
                yield
            return
        yield
        raise ConfigError(
            "the script has saved its model before the end of its training was visible, so these files lack the other "
            "workers' last updates"
        ).with_hint(f"use the run's final model, and next time {self._remedy}")


class EndDetector(ModelUseWatcher):
    """Calls `on_end` when a script that splits its work uses its model at a line that no optimizer step can follow.

    Attributes:
        estimated_steps: The latest result of `estimate_total_steps`. The owner sets it.
        awaits_backward: Whether a pass has only called the model so far. The loop may leave out its last batch.
        is_own_use: Returns whether LOSCAR and not the script is using the model.
    """

    def __init__(
        self,
        splitter: Splitter,
        position: StepPosition,
        loops: TrainingLoops,
        history: ScriptHistory,
        on_end: Callable[[], None],
        worker: Worker,
    ) -> None:
        super().__init__(worker, loops)
        self._acts_alone = worker.group.acts_alone
        self.estimated_steps = 0
        self.awaits_backward = False
        self.is_own_use: Callable[[], bool] = lambda: False
        self._splitter = splitter
        self._position = position
        self._history = history
        self._on_end = on_end

    @property
    def _is_at_estimated_end(self) -> bool:
        return self._position.step == self.estimated_steps

    @property
    def _remedy(self) -> str:
        return f"add --steps {self._position.step}"

    @property
    def _may_have_ended(self) -> bool:
        if self.awaits_backward and not self.is_own_use():
            return not self.loops.is_in_innermost_loop()
        return self.is_between_passes

    def on_read(self, *, is_save: bool = False) -> None:
        """End the run before the script uses its model, if no optimizer step can follow.

        Raises:
            SystemExit: If the loop has ended early in the main worker's absence, so that there is no final model.
        """
        if not (self._may_have_ended and self._acts_alone) or self._history.is_interrupted or self.is_own_use():
            return
        if not self._is_owner or self._awaits_constraints(is_save=is_save):
            return

        # The user's number of steps outweighs the source code, except where another worker would save its local model.
        if self._expects_further_steps and (self._splitter.is_main or not is_save):
            return

        # A loop that counts from 0 to its limit inclusive, as in nanoGPT, saves before a last step that nothing uses.
        step, expected_steps = self._position.step, self._splitter.expected_steps
        is_expected_end = is_save and step == expected_steps and not self._position.num_pending_computed
        if is_expected_end or not self.loops.may_step_again():
            self.is_between_passes = self.awaits_backward = False
            with torch.inference_mode(mode=False):
                self._on_end()
            if not self._worker.finished:  # The script would evaluate and save its local model as the result.
                raise SystemExit
            self._history.on_training_end()

    @property
    def _expects_further_steps(self) -> bool:
        """Whether the user has said that the script goes on."""
        return self._position.step < (self._splitter.expected_steps or 0)

    @property
    def _shares_training(self) -> bool:
        splitter = self._splitter
        return splitter.is_active and splitter.has_peers and not splitter.is_behind(self._position.step)

    def on_pass(self) -> None:
        """Record that the loop goes on, possibly beyond the length that the user has given."""
        self.is_between_passes = False
        self.last_saves.files.clear()
        settings = self._splitter.settings
        if 0 < settings.total_steps <= self._position.step and self._splitter.is_active:
            log.info("the script takes more than %d steps, so the run continues until it ends", settings.total_steps)
            self._splitter.configure(total_steps=0)

    def is_last_pass(self) -> bool:
        """Return whether ranks should end the run after the pass that is about to begin."""
        if self._acts_alone or not self._splitter.is_active:
            return False
        position = self._history.loader_position
        if position is not None:  # A script may load ahead of its passes, as Accelerate does.
            position = min(position[0], self._position.total_passes - self._history.loader_first_pass), position[1]
        return self._splitter.expected_steps is None and self.loops.is_last_iteration(position)

    def after_step(self) -> None:
        """End the run after the last step if no later use of the model can do so, as in an interactive session."""
        is_last = self._splitter.is_last_pass or self._position.step == self._splitter.expected_steps
        if is_last and self._splitter.is_active and not (self._acts_alone and self.loops.has_source):
            self._on_end()

    def estimate_total_steps(self, num_steps: int, schedulers: Sequence[LRScheduler]) -> int | None:
        """Extrapolate the script's length after `num_steps` steps, for the progress bar. It never ends the run.

        Returns:
            The number of steps, 0 if it is unknown, or None before the first step.
        """
        first_step, step = self._splitter.settings.first_step, self._position.step
        own_steps = num_steps - first_step
        if own_steps <= 0:
            return None
        if fraction := self.loops.completed_fraction(self._history.loader_position):
            return first_step + round(own_steps / fraction)

        # The loops do not show their length, but a scheduler that advances with each step may.
        per_step = (scheduler for scheduler in schedulers if 2 * getattr(scheduler, "last_epoch", 0) >= step)
        return max((length for length in map(scheduled_steps, per_step) if length and length >= step), default=0)


def _is_in_recursive_conversion(frame: FrameType) -> bool:
    """Return whether `frame` belongs to a submodule's part of a call such as `model.train()` or `model.to()`."""
    # A model that overrides `train` calls `super().train()`, so equal names would not prove a recursion.
    callers = [caller.f_code for caller in islice(iter_frames(frame), 1, 3)]
    return callers in ([nn.Module.train.__code__] * 2, [nn.Module._apply.__code__] * 2)
