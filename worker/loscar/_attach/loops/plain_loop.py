"""Shares the work of a loop that the script has written itself, whose start and end have to be inferred.

The training thread owns these objects.
"""

from __future__ import annotations

from torch.optim import Optimizer

from loscar._attach.loops.end_detector import EndDetector
from loscar._attach.loops.loop import Loop
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.restart_state import RestartState, find_first_step
from loscar._attach.loops.script_history import ScriptHistory
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.splitter import Splitter
from loscar._sync.leader import Leader
from loscar._sync.worker import Worker
from loscar._torch.patches import Patches


class PlainLoop(Loop):
    """A `Loop` without a trainer, in a run that splits the work. Create it just before the optimizer's first step.

    Attributes:
        end_detector: Finds the end of the loop.
    """

    _splitter: Splitter

    def __init__(
        self, worker: Worker, optimizer: Optimizer, patches: Patches, history: ScriptHistory, position: StepPosition
    ) -> None:
        super().__init__(worker, optimizer, patches, history, position)
        first_step = find_first_step(optimizer, worker.status.start_id)
        loops = TrainingLoops(history.setup_stacks, history.started_at)
        loops.record_step()
        epochs = None if first_step else loops.outermost_range(accumulates=len(history.backward_sites) > 1)
        splitter = self.start_splitting(first_step, {"the loop": epochs} if epochs else {})
        position.begin_step(first_step + history.num_omitted_steps)

        self._restart = RestartState(worker, splitter, position, optimizer)
        self._restart.watch(patches)
        self.end_detector = EndDetector(splitter, position, loops, history, self.finish, worker)
        self.end_detector.watch(patches)

    @property
    def takes_whole_steps(self) -> bool:
        """Whether all micro-batches of a step must go to one worker."""
        return self._splitter.settings.takes_whole_steps

    @takes_whole_steps.setter
    def takes_whole_steps(self, value: bool) -> None:
        if value != self.takes_whole_steps:
            self._splitter.configure(takes_whole_steps=value)

    def begin_pass(self, inputs: object, num_samples: int) -> float:
        self.end_detector.on_pass()
        return super().begin_pass(inputs, num_samples)

    def _is_last_pass(self) -> bool:
        return self.end_detector.is_last_pass()

    def _read_compared_rate(self) -> float:
        """Return the highest learning rate. A change would show that the loop acts on skipped steps' evaluations."""
        groups = [] if self.plateau.is_used else self._optimizer.param_groups
        return max([rate for group in groups if isinstance(rate := group.get("lr"), float)], default=0.0)

    def set_between_passes(self, is_between: bool) -> None:
        """Record whether the latest pass is complete. Only then can the loop have ended."""
        self.end_detector.awaits_backward = False
        self.end_detector.is_between_passes = is_between and not (self.position.is_first_step or self.has_ended)

    def on_step(self, optimizer: Optimizer) -> bool:
        """Also record in which loops of the script's source the optimizer is taking its step."""
        detector = self.end_detector
        self.set_between_passes(False)
        if not self.call_record.is_fast:
            detector.loops.record_step()
        self._restart.on_step(detector.loops.may_stop_early)
        if self.call_record.is_audited and self.splitter:
            self.worker.group.tell(self._estimate_total_steps)
        return super().on_step(optimizer)

    def _estimate_total_steps(self, leader: Leader) -> None:
        work, detector = leader.servers.stats.work, self.end_detector
        if (total := detector.estimate_total_steps(work.position or 0, self.schedulers)) is not None:
            work.total_steps = detector.estimated_steps = total

    def after_step(self) -> None:
        self.set_between_passes(True)
        self.end_detector.after_step()

    def finish(self) -> None:
        self.end_detector.awaits_backward = False
        with self.end_detector.ending():
            super().finish()

    def _check_end(self) -> None:
        if not self._history.asks_if_catching_up:
            self._restart.check_end()
