"""Finds the end of a plain loop, so that the script evaluates and saves the run's final model.

Such a loop does not say when it has taken its last step. But the script uses its model afterward, so each use between
two passes asks `TrainingLoops` whether another optimizer step can still follow.

If several ranks form the worker, one of them may save the model while the others wait at a barrier. They therefore end
the run at the last step, where all of them are, if the script's loops show which one that is.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from loscar._attach.answers import Question, decide
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.model_uses import ModelUseWatcher
from loscar._attach.loops.restart_state import RestartState
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.script_settings import scheduled_steps
from loscar._attach.splitting.splitter import Splitter
from loscar._sync.leader import Leader

log = logging.getLogger("loscar.worker")


class EndDetector(ModelUseWatcher):
    """Ends the loop when a script that splits its work uses its model at a line that no optimizer step can follow.

    Args:
        is_own_use: Returns whether LOSCAR and not the script is using the model.

    Attributes:
        restart: Guards a script that skips forward.
    """

    def __init__(
        self,
        setup: LoopSetup,
        splitter: Splitter,
        loops: TrainingLoops,
        position: StepPosition,
        is_own_use: Callable[[], bool],
    ) -> None:
        super().__init__(setup.worker, loops)
        self._script = setup.script
        self._batches = setup.batches
        self._schedulers = setup.schedulers
        self._splitter = splitter
        self._position = position
        self._is_own_use = is_own_use
        self._acts_alone = setup.worker.group.acts_alone
        self._estimated_steps = 0
        self._awaits_backward = False  # Whether a pass has only called the model. The loop may leave out its batch.
        self.restart = RestartState(setup.worker, splitter, position, setup.optimizer)
        self.restart.watch(setup.patches)
        self.watch(setup.patches)

    @property
    def _is_at_estimated_end(self) -> bool:
        return self._position.step == self._estimated_steps

    @property
    def _remedy(self) -> str:
        return f"add --steps {self._position.step}"

    @property
    def _may_have_ended(self) -> bool:
        if self._awaits_backward and not self._is_own_use():
            return not self.loops.is_in_innermost_loop()
        return self.is_between_passes

    def on_read(self, *, is_save: bool = False) -> None:
        """End the run before the script uses its model, if no optimizer step can follow.

        Raises:
            SystemExit: If the loop has ended early in the main worker's absence, so that there is no final model.
        """
        if not (self._may_have_ended and self._acts_alone) or self._script.is_interrupted or self._is_own_use():
            return
        if not self._is_owner or self._awaits_constraints(is_save=is_save):
            return

        # The user's number of steps outweighs the source code, except where another worker would save its local model.
        if self._expects_further_steps and (self._splitter.is_main or not is_save):
            return

        # A loop that counts from 0 to its limit inclusive, as in nanoGPT, saves before a last step that nothing uses.
        step, expected_steps = self._position.step, self._splitter.expected_steps
        is_expected_end = is_save and step == expected_steps and not self._position.num_pending_computed
        if is_expected_end or not decide(Question.STEPS_AGAIN, self.loops.steps_again()):
            self.is_between_passes = self._awaits_backward = False
            with torch.inference_mode(mode=False):
                self._script.end_loop()
            if not self._worker.finished:  # The script would evaluate and save its local model as the result.
                raise SystemExit
            self._script.finish_training()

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
        position = self._batches.position
        if position is not None:  # A script may load ahead of its passes, as Accelerate does.
            position = min(position[0], self._position.total_passes - self._batches.first_pass), position[1]
        is_open_ended = self._splitter.expected_steps is None
        return is_open_ended and decide(Question.IS_LAST_ITERATION, self.loops.is_last_iteration(position))

    def await_backward(self) -> None:
        """Record that a pass has begun with a call of the model."""
        self._awaits_backward = True

    def set_between_passes(self, *, is_between: bool) -> None:
        """Record whether the latest pass is complete. Only then can the loop have ended."""
        self._awaits_backward = False
        self.is_between_passes = is_between and not (self._position.is_first_step or self._splitter.has_ended)

    def on_step(self, *, is_fast: bool, is_audited: bool) -> None:
        """Record in which loops of the script's source an optimizer is about to take its step."""
        self.set_between_passes(is_between=False)
        if not is_fast:
            self.loops.record_step()
        self.restart.on_step(self.loops.may_stop_early)
        if is_audited and self._splitter.is_active:
            self._worker.group.tell(self._report_length)

    def after_step(self) -> None:
        """End the run after the last step if no later use of the model can do so, as in an interactive session."""
        self.set_between_passes(is_between=True)
        is_last = self._splitter.is_last_pass or self._position.step == self._splitter.expected_steps
        if is_last and self._splitter.is_active and not (self._acts_alone and self.loops.has_source):
            self._script.end_loop()

    @contextmanager
    def ending(self) -> Iterator[None]:
        self._awaits_backward = False
        with super().ending():
            yield

    def check_end(self) -> None:
        """Raise ConfigError if the loop must not end the run here."""
        if not self._script.asks_if_catching_up:
            self.restart.check_end()

    def _report_length(self, leader: Leader) -> None:
        work = leader.servers.stats.work
        if (work.position or 0) > self._splitter.settings.first_step:
            work.total_steps = self._estimated_steps = self._estimate_total_steps(work.position or 0)

    def _estimate_total_steps(self, num_steps: int) -> int:
        """Extrapolate the script's length after `num_steps` steps for the progress bar, or return 0."""
        first_step, step = self._splitter.settings.first_step, self._position.step
        if fraction := self.loops.completed_fraction(self._batches.position):
            return first_step + round((num_steps - first_step) / fraction)

        # The loops do not show their length, but a scheduler that advances with each step may.
        per_step = (scheduler for scheduler in self._schedulers if 2 * getattr(scheduler, "last_epoch", 0) >= step)
        return max((length for length in map(scheduled_steps, per_step) if length and length >= step), default=0)
