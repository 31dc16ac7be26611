"""Follows a plain loop in a run without split work: its length, by which the server paces the site, and its end.

The training thread owns these objects.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType, FrameType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer

from loscar._attach.answers import Answer, Question, decide
from loscar._attach.loops.global_reads import GlobalReads
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.loop_setup import Script
from loscar._attach.loops.model_uses import ModelUseWatcher
from loscar._attach.loops.script_source import (
    callee_name,
    is_library_code,
    is_mode_switch,
    nodes_around,
    read_value,
    script_frames,
)
from loscar._hooks.frames import read_variables
from loscar._hooks.loader import LOADER_CONTROL, NEXT_BATCH, LoaderEpoch
from loscar._hooks.patches import Patches
from loscar._sync.worker import Worker

ESTIMATE_INTERVAL_STEPS = 32

MAX_TOTAL_STEPS = 1 << 40

TRAINING_CALL = re.compile(r"(fit|train|learn|fine_?tune)(_\w+)?")
"""Matches the names under which libraries usually start a training."""


class SiteLoop(ModelUseWatcher):
    """Ends the training when a site's script uses its model after its last step. Create it before the first step."""

    _remedy = "let the loop run over a range or a DataLoader, without a break"

    def __init__(self, worker: Worker, loops: TrainingLoops, script: Script, patches: Patches) -> None:
        super().__init__(worker, loops)
        self.last_saves = worker.last_saves
        self._global_reads = GlobalReads(worker.group)
        self._script = script
        self._loader_position: tuple[int, int] | None = None  # The latest batch's index, and the number of batches.
        self._patches = patches.enter_context(Patches())
        self._epoch_lengths: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._loads_ahead = False
        self._latest_optimizer_id = 0
        self._last_optimizer_id = 0  # Of the optimizer that completes an iteration of the loop.
        self.loops.record_step()
        self.watch(self._patches)
        self._patches.callback(self._global_reads.stop_resting)
        if not LOADER_CONTROL.obstacle:
            self._patches.wrap(NEXT_BATCH, self._on_next_batch)

    def close(self) -> None:
        self.is_between_passes = False
        self._patches.close()

    @property
    def _is_at_estimated_end(self) -> bool:
        return self._worker.steps == self._worker.total_steps

    @property
    def _shares_training(self) -> bool:
        worker = self._worker
        # The files of a sharded model cannot be updated, and a lone site's lack nobody's training.
        return not worker.finished and (worker.group.view.has_peers or not worker.flat_model.is_sharded)

    def _on_next_batch(self, load: Callable[[Any], Any], iterator: Any) -> Any:
        batch = load(iterator)
        if torch.is_grad_enabled() and self._is_owner:
            loader = LoaderEpoch(iterator)
            if iterator not in self._epoch_lengths:
                self._epoch_lengths[iterator] = loader.count_batches()
                reader = script_frames()[0].f_code
                self._loads_ahead |= is_library_code(reader) and "tqdm" not in reader.co_filename
            length = self._epoch_lengths[iterator]
            self._loader_position = (loader.num_yielded - 1, length) if length else None
        return batch

    def _is_own(self, optimizer: Optimizer) -> bool:
        worker = self._worker
        return self._is_owner and not worker.closed and worker.flat_model.shadow_weights.trains_model(optimizer)

    def prepare_step(self, optimizer: Optimizer) -> None:
        """Give the module its local model back. Call this first before a step."""
        if self._is_own(optimizer):
            self._global_reads.before_step(is_counted=optimizer is self._worker.step_counter.optimizer)

    def on_use(self, method: str) -> None:
        if self.is_between_passes and self._is_owner:
            self._global_reads.on_use(method)

    def before_step(self, optimizer: Optimizer) -> None:
        if not self._is_own(optimizer):
            return
        self.is_between_passes = False
        self.loops.record_step()
        if optimizer is not self._worker.step_counter.optimizer:
            return
        self._last_optimizer_id = self._latest_optimizer_id
        steps = self._worker.steps + 1
        if steps.bit_count() == 1 or steps % ESTIMATE_INTERVAL_STEPS == 0:
            are_ranks_uneven = self._worker.group.may_have_uneven_inputs  # They would disagree on the end.
            fraction = None if are_ranks_uneven else self.loops.completed_fraction(self._loader_position)
            self._worker.expect_steps(min(MAX_TOTAL_STEPS, round(steps / fraction)) if fraction else 0)

    def after_step(self, optimizer: Optimizer) -> None:
        if not self._is_own(optimizer):
            return
        self._latest_optimizer_id = id(optimizer)
        self.is_between_passes = self._worker.steps > 1  # Not all of the first step's optimizers are known yet.
        self._global_reads.after_step()

        # One rank may save the model while the others wait at a barrier, so all of them end at the last step.
        is_near_end = 0 < self._worker.total_steps <= self._worker.steps + ESTIMATE_INTERVAL_STEPS
        if not self._worker.group.acts_alone and is_near_end and id(optimizer) == self._last_optimizer_id:
            position = None if self._loads_ahead else self._loader_position
            if decide(Question.IS_LAST_ITERATION, self.loops.is_last_iteration(position)):
                self._end_unless_training_follows()

    def on_read(self, *, is_save: bool = False) -> None:
        """End the loop before the script uses its model, if no optimizer step can follow."""
        worker = self._worker
        if not (self.is_between_passes and self._is_owner and worker.group.acts_alone) or self._script.is_interrupted:
            return
        # A script that has drained or loaded the global model looks after its session itself.
        may_finish = worker.group.tell(lambda leader: leader.synchronizer.may_finish)
        if worker.closed or not may_finish or self._awaits_constraints(is_save=is_save):
            return
        if not decide(Question.STEPS_AGAIN, self.loops.steps_again()):
            self._end_unless_training_follows()

    def _end_unless_training_follows(self) -> None:
        answers = (_trains_later(frame) for frame in script_frames() if not is_library_code(frame.f_code))
        if not any(decide(Question.STEPS_AGAIN, answer) for answer in answers):
            self.close()
            with torch.inference_mode(mode=False), self.ending():
                self._script.finish_training()


def _trains_later(frame: FrameType) -> Answer:
    """Return whether the rest of a running function holds a further stage of the training, with lines of its own."""
    nodes = nodes_around(frame.f_code.co_filename, frame.f_lineno)
    names = set()
    for call in (node for node in nodes if isinstance(node, ast.Call) and node.lineno > frame.f_lineno):
        callee: Any = None
        with suppress(Exception):
            callee = read_value(call.func, read_variables(frame))
        code, owner = getattr(callee, "__code__", None), getattr(callee, "__self__", None)
        is_estimator = type(owner).__module__.startswith("sklearn.")
        if isinstance(code, CodeType) and not is_library_code(code):
            names |= set(_iter_names(code, callee.__globals__, set()))
        elif TRAINING_CALL.fullmatch(callee_name(call)) and not (is_estimator or is_mode_switch(call, frame)):
            return Answer.UNKNOWN
        names.add(callee_name(call))
    return Answer.of({"backward", "step"} <= names)


def _iter_names(code: CodeType, variables: dict[str, Any], seen: set[CodeType]) -> Iterator[str]:
    """Yield the names in a function of the user, and in the global functions of the user that it mentions."""
    if code in seen or is_library_code(code):
        return
    seen.add(code)
    yield from code.co_names
    for name in code.co_names:
        if isinstance(function := variables.get(name), FunctionType):
            yield from _iter_names(function.__code__, function.__globals__, seen)
