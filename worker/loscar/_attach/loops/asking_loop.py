"""Follows a loop that calls `loscar.should_compute` before each micro-batch, and that skips the others by itself.

Such a loop may skip its optimizer steps too, so its position is the number of its calls. Each group of as many calls
as preceded the first optimizer step counts as a step.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from loscar._attach.deferred.deferred_batch import count_samples
from loscar._attach.loops.interception import ModuleInterceptor
from loscar._attach.loops.loop import BackwardCall, Loop
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.step_position import StepPosition
from loscar_core.split_work.micro_batches import ScriptSetting
from loscar_core.split_work.script_comparison import UNSEEN_BATCHES_SETTING

MAX_SCHEDULER_LAG = 3
"""Number of skipped steps after which a scheduler that has missed all of them is refused."""

MAX_LONG_STEPS = 3
"""Number of computed steps in a row without an optimizer step at which the loop is refused. A NaN may cause one."""


class AskingLoop(Loop):
    """A loop that asks whether a micro-batch is this worker's."""

    skip_note = (
        "This error occurred after `loscar.should_compute` had returned False. It may do so for a whole epoch, so the "
        "script must not rely on what the loop's body leaves behind (docs/scripts.md)."
    )

    def __init__(self, setup: LoopSetup) -> None:
        super().__init__(setup, StepPosition(lambda: self._per_step))
        first_step, patches, splitter = setup.first_step, setup.patches, self._splitter
        assert splitter is not None
        self._interceptor = ModuleInterceptor(self.worker.flat_model.parameters, self._call_module)
        patches.callback(self._interceptor.close)
        # If the loop skips the line with the optimizer's step, gradients must not be left over from a part of a step.
        self._skips_updates = True  # So far, after each skipped pass.
        splitter.configure(takes_whole_steps=True)
        if first_step.has_unseen_batches:
            splitter.configure(script=(ScriptSetting(UNSEEN_BATCHES_SETTING, ""), *splitter.settings.script))
        self._per_step: int = max(1, first_step.num_questions // (1 + first_step.num_omitted_steps))
        self._own_generators = ExitStack()  # Open from the answer to the end of the pass's last backward call.
        self._num_backward_calls = len(first_step.backward_sites) // self._per_step  # In the current pass.
        self._backward_calls_per_pass = sys.maxsize
        self._has_own_pass = True  # In the current step.
        self._num_long_steps = 0
        self._counts = {s: s.last_epoch for s in setup.schedulers if hasattr(s, "last_epoch")}
        self._advances: Counter[tuple[object, bool]] = Counter()  # By scheduler, and whether the step was computed.
        self._num_steps: Counter[bool] = Counter()
        self.skipping_cost.remedy = "move all use of a batch under `if loscar.should_compute():`"
        patches.callback(self._use_script_random_numbers)

    def _call_module(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Call a trained module, which may be the script's first use of its final model."""
        if self.end_detector is not None:
            self.end_detector.on_read()
        return call(*args, **kwargs)

    def should_compute(self, batch: object) -> bool:
        """Begin the next micro-batch, and return whether it is this worker's."""
        self._use_script_random_numbers()
        self._set_between_passes(is_between=False)
        if self._num_backward_calls:
            self._backward_calls_per_pass = min(self._backward_calls_per_pass, self._num_backward_calls)
        self._num_backward_calls = 0
        if not self.position.index:
            self._end_step()

        data = self._batches.batch if batch is None else batch
        self.begin_pass(data, count_samples(data))
        if self.position.index == self._per_step:
            self.position.begin_step(self.position.step + 1)

        # The code under the `if` runs on only one machine, so it must not advance the shared generators.
        self.is_skipping = not self.position.weight
        if self.position.weight:
            self.has_run_model = self._has_own_pass = True
            self._own_generators.enter_context(self.random_numbers)
        elif self.worker.group.acts_alone or (self._skips_updates and self.position.index == 0):
            self.after_step()  # Ranks end the run here, which must not be followed by a part of the step.
        return self.position.weight > 0

    def before_loading(self) -> None:
        if torch.is_grad_enabled():
            self._use_script_random_numbers()  # The loop may have abandoned its pass, as after a NaN.

    def _use_script_random_numbers(self) -> None:
        """Give the script its random numbers back, because code that every machine runs may follow."""
        self._own_generators.close()

    def _check_schedulers(self) -> None:
        """Refuse a scheduler that advances in most computed steps, and in no skipped ones."""
        self._num_steps[self._has_own_pass] += 1
        for scheduler, count in self._counts.items():
            self._advances[scheduler, self._has_own_pass] += scheduler.last_epoch != count
            self._counts[scheduler] = scheduler.last_epoch
            follows_steps = 2 * self._advances[scheduler, True] > self._num_steps[True]
            if follows_steps and not self._advances[scheduler, False] and self._num_steps[False] >= MAX_SCHEDULER_LAG:
                self.refuse(f"its {type(scheduler).__name__} falls behind in the steps that this machine skips")

    def _end_step(self) -> None:
        """Do what the loop has left out in the step that has just ended, and check that it had the expected length."""
        has_updated = self.position.num_pending < self._per_step
        if self._has_own_pass:
            self._num_long_steps = 0 if has_updated else self._num_long_steps + 1
        elif not has_updated:
            self.worker.step_counter.count_skipped_step()
        self._check_schedulers()
        self._has_own_pass = False
        if self._num_long_steps >= MAX_LONG_STEPS:
            self.refuse(
                f"its later steps have more micro-batches than the {self._per_step} of its first step",
                "take the first optimizer step after as many micro-batches as the others",
            )

    def on_backward(self, call: BackwardCall) -> None:
        if (
            self._batches.batch is not None
            and self.position.weight
            and self.position.num_passes
            and not self._num_backward_calls
        ):
            self.refuse(
                "it loads a batch only if should_compute() is true, so all machines would train the same batches",
                "load each batch before that call",
            )
        super().on_backward(call)
        self._num_backward_calls += 1
        if self._num_backward_calls >= self._backward_calls_per_pass:
            self._use_script_random_numbers()
        self._set_between_passes(is_between=True)  # The last passes may not make up a step.

    def on_closure_repeated(self, optimizer: Optimizer) -> None:
        """Allow it, because the whole step belongs to one worker."""
        if self.position.num_passes:
            self._use_script_random_numbers()
            self._own_generators.enter_context(self.random_numbers)
        self._num_backward_calls -= 1  # The number of repetitions varies.

    @contextmanager
    def counting_step(self, optimizer: Optimizer) -> Iterator[None]:
        # If the loop takes its optimizer step after a skipped pass, several workers can share a step after all.
        if self._skips_updates and not self.position.weight and self._splitter is not None:
            self._skips_updates = False
            self._splitter.configure(takes_whole_steps=False)
        was_first_step = self.position.is_first_step
        yield
        if was_first_step:
            self.position.begin_step(self.position.step + 1)
