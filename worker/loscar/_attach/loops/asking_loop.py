"""Follows a loop that calls `loscar.should_compute` before each micro-batch, and that skips the others by itself.

Such a loop may skip its optimizer steps too, so its position is the number of its calls. Each group of as many calls
as preceded the first optimizer step counts as a step.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter
from contextlib import ExitStack

from torch.optim import Optimizer

from loscar._attach.deferred.deferred_batch import count_samples
from loscar._attach.loops.loop import BackwardCall, LoopPhase, ScriptHistory, ScriptLoop
from loscar._torch.patches import Patches
from loscar.session import Session

log = logging.getLogger("loscar.worker")

MAX_SCHEDULER_LAG = 3
"""Number of skipped steps after which a scheduler that has missed all of them is refused."""

MAX_LONG_STEPS = 3
"""Number of computed steps in a row without an optimizer step at which the loop is refused. A NaN may cause one."""


class AskingLoop(ScriptLoop):
    """A loop that asks whether a micro-batch is this worker's."""

    skip_note = (
        "This error occurred after `loscar.should_compute` had returned False. It may do so for a whole epoch, so the "
        "script must not rely on what the loop's body leaves behind (docs/guides/split-work.md)."
    )

    def __init__(self, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory) -> None:
        super().__init__(session, optimizer, patches, history)
        splitter = self._start_at_saved_position()
        # If the loop skips the line with the optimizer's step, gradients must not be left over from a part of a step.
        splitter.takes_whole_steps = True
        self._questions_per_step = max(1, history.num_questions // (1 + history.num_omitted_steps))
        self._own_generators = ExitStack()  # Open from the answer to the end of the pass's last backward call.
        self._num_backward_calls = len(history.backward_sites) // self._per_step  # In the current pass.
        self._backward_calls_per_pass = sys.maxsize
        self._has_own_pass = True  # In the current step.
        self._num_long_steps = 0
        self._counts = {s: s.last_epoch for s in self._schedulers if hasattr(s, "last_epoch")}
        self._advances: Counter[tuple[object, bool]] = Counter()  # By scheduler, and whether the step was computed.
        self._num_steps: Counter[bool] = Counter()
        self.skipping_cost.remedy = "move all use of a batch under `if loscar.should_compute():`"
        patches.callback(self.use_script_random_numbers)

    @property
    def _per_step(self) -> int:
        return self._questions_per_step

    def should_compute(self, batch: object) -> bool:
        """Begin the next micro-batch, and return whether it is this worker's."""
        self.use_script_random_numbers()
        self._advance(LoopPhase.BETWEEN_PASSES, LoopPhase.TRAINING)
        if self._num_backward_calls:
            self._backward_calls_per_pass = min(self._backward_calls_per_pass, self._num_backward_calls)
        self._num_backward_calls = 0
        if not self._index:
            self._end_step()
        data = self._history.loaded_batch if batch is None else batch
        if not self.num_passes and data is None:
            log.warning(
                "should_compute() sees no batch, so the machines cannot check their data. If the script loads a batch "
                "only after that call, they all train the same ones. Load it first, and call should_compute(batch)"
            )
        self._decide(data, count_samples(data))
        if self._index == self._per_step:
            self._step += 1
            self._index = 0
        self.is_skipping = not self._weight
        if self._weight:
            self.has_run_model = self._has_own_pass = True
            self._own_generators.enter_context(self.random_numbers)
        else:
            self.after_step()
        return self._weight > 0

    def use_script_random_numbers(self) -> None:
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
        has_updated = self.num_passes - self._passes_at_update < self._per_step
        if self._has_own_pass:
            self._num_long_steps = 0 if has_updated else self._num_long_steps + 1
        elif not has_updated:
            self._session.internals.step_counter.count_skipped_step()
        self._check_schedulers()
        self._has_own_pass = False
        if self._num_long_steps >= MAX_LONG_STEPS:
            self.refuse(
                f"its later steps have more micro-batches than the {self._per_step} of its first step",
                "take the first optimizer step after as many micro-batches as the others",
            )

    def on_backward(self, call: BackwardCall) -> None:
        if self._history.loaded_batch is not None and self._weight and self.num_passes and not self._num_backward_calls:
            self.refuse(
                "it loads a batch only if should_compute() is true, so all machines would train the same batches",
                "load each batch before that call",
            )
        super().on_backward(call)
        self._num_backward_calls += 1
        if self._num_backward_calls >= self._backward_calls_per_pass:
            self.use_script_random_numbers()
        self._advance(LoopPhase.TRAINING, LoopPhase.BETWEEN_PASSES)  # The last passes may not make up a step.

    def on_closure_repeated(self, optimizer: Optimizer) -> None:
        """Allow it, because the whole step belongs to one worker."""
        if self.num_passes:
            self.use_script_random_numbers()
            self._own_generators.enter_context(self.random_numbers)
        self._num_backward_calls -= 1  # The number of repetitions varies.

    def on_step(self, optimizer: Optimizer) -> bool:
        splitter = self.splitter
        if splitter is not None and not self._weight:  # The loop takes its optimizer steps also if it skips a pass.
            splitter.takes_whole_steps = False
        was_first_step = self.is_first_step
        applies = super().on_step(optimizer)
        self._step += was_first_step
        return applies
