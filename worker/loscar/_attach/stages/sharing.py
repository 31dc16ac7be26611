"""The stage of a script in a run that splits its work. That includes the steps that it skips to catch up."""

from __future__ import annotations

import logging
from collections.abc import MutableMapping
from contextlib import ExitStack, nullcontext
from typing import Any

import torch
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.weak import WeakTensorKeyDictionary

from loscar._attach.loops.asking_loop import AskingLoop
from loscar._attach.loops.first_step import FirstStep
from loscar._attach.loops.loop import LoopStart
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.own_checkpoint import describe_loaded_state, find_first_step
from loscar._attach.loops.skipping_cost import Obstacle
from loscar._attach.replay.replayed_loop import ReplayedLoop
from loscar._attach.restarts.continuation import Continuation
from loscar._attach.splitting.script_settings import describe_script
from loscar._attach.splitting.splitter import Splitter
from loscar._attach.stages.following import STEP_IN_BACKWARD, Following, add_note, has_own_cause
from loscar._attach.stages.joined import Training
from loscar._attach.stages.training_hooks import TrainingHooks
from loscar._hooks.heap import live_instances
from loscar._hooks.loader import LOADER_CONTROL
from loscar._hooks.optimizer import OMITTED_UPDATES, set_fast_path
from loscar._sync.splitting.work_splitting import ASK_REMEDY, LoopSettings, WorkSplitter, cannot_split_error
from loscar._sync.worker import Worker
from loscar._torch.shadow_weights import is_schedule_free, unwrap_optimizer
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.project import file_watcher
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

LOOP_WITH_RANKS = (
    "its ranks can skip a step together only in the Trainer of Transformers, or in a loop that calls should_compute",
    f"{ASK_REMEDY}. To let each machine train all of its batches instead, call `loscar.join` in the script",
)
"""The reason and the remedy of a refusal."""

_joined_runs: MutableMapping[torch.Tensor, str] = WeakTensorKeyDictionary()
"""The `start_id` of the run in which a model has last trained, by the model's first parameter."""


def repeated_training_error(kind: str) -> LoscarError:
    """Return the error for a notebook cell that runs again with the "model" or the "trainer" of its first attempt.

    Its loop would begin anew, but its optimizer, its schedule and its random numbers have advanced.
    """
    return ConfigError(f"this {kind} has already trained in the run, so its training cannot start again").with_hint(
        "first run the code again that sets the seed and creates the model, the optimizer and the trainer. The run "
        "then continues at the step at which it was interrupted"
    )


class Sharing(Following):
    """Computes the passes that the run assigns to this worker, and skips the others.

    Args:
        trainer: The description of a trainer's loop, or None for a plain loop.

    Raises:
        ConfigError: If the script's work cannot be split.
    """

    def __init__(
        self,
        training: Training,
        hooks: TrainingHooks,
        optimizer: Optimizer,
        first_step: FirstStep,
        trainer: LoopStart | None,
    ) -> None:
        worker, model = training.worker, training.worker.flat_model
        OMITTED_UPDATES.require()
        _check_start(worker, first_step)
        if worker.group.needs_whole_steps and not (trainer.supports_ranks if trainer else first_step.num_questions):
            raise cannot_split_error(*LOOP_WITH_RANKS)
        start, source_loops = (trainer, None) if trainer else _describe_plain_loop(worker, optimizer, first_step)
        if worker.group.size > 1 and is_schedule_free(optimizer):
            raise cannot_split_error("its ranks use a schedule-free optimizer", "use another optimizer")

        schedulers = _find_schedulers(worker)
        has_begun = start.first_step + first_step.num_omitted_steps > 0  # Only some machines may have had overflows.
        state = describe_loaded_state(start.first_step, first_step.state_checksum, is_plain_loop=trainer is None)
        settings = {**start.settings, **state}
        script = describe_script(
            optimizer, schedulers, settings, model.excluded_keys, has_begun=has_begun, is_resumed=start.first_step > 0
        )
        self.splitter = Splitter(worker, LoopSettings(start.first_step, script), hooks.loading.find_datasets)
        setup = LoopSetup(training.block, worker, optimizer, hooks.patches, hooks.batches, first_step)
        loop = start.make_loop(setup._replace(splitter=self.splitter, schedulers=schedulers, source_loops=source_loops))
        super().__init__(training, hooks, loop, optimizer, first_step.depth)
        if LOADER_CONTROL.obstacle:
            loop.skipping_cost.loading = Obstacle(LOADER_CONTROL.obstacle)
        hooks.patches.callback(set_fast_path(loop.call_record.follow_step))
        _joined_runs[model.parameters[0]] = worker.status.start_id
        self._num_omitted_steps = first_step.num_omitted_steps
        self._applies_update = False
        self._num_steps_after_end = 0
        self.splitter.local_state.register(optimizer)
        if self.splitter.is_main and file_watcher.watcher is not None:
            self.splitter.saves_optimizers = False
            self.continuation = Continuation(loop, self.splitter, file_watcher.watcher, hooks.patches)
        if loop.end_detector is not None and (self.continuation is None or not self.continuation.is_skipping):
            loop.end_detector.restart.announce_skipping()

    def should_compute(self, batch: object) -> bool:
        self._refuse_new_parameters(self._worker.step_counter.optimizer)  # Such a loop may skip its optimizer steps.
        return self.loop.should_compute(batch)

    def prepare_scaler(self, scaler: GradScaler, optimizer: Any) -> None:
        super().prepare_scaler(scaler, optimizer)
        # The scale has grown in the skipped steps. An overflow would omit the step at whose end the state is restored.
        if self._worker.is_suspended and self.continuation is not None and self.continuation.is_skipping:
            unwrap_optimizer(optimizer).zero_grad(set_to_none=False)

    def before_step(self, optimizer: Optimizer) -> None:
        if self.continuation is not None:
            self.continuation.before_step()
        super().before_step(optimizer)

    def on_step(self, optimizer: Optimizer, undo: ExitStack | None) -> bool:
        """Decide about a step after its passes, and scale it.

        A step without a computed pass is omitted. With a zero gradient, it would move the weights by their momentum
        and decay, and some optimizers would take it for convergence.
        """
        loop, splitter, position, record = self.loop, self.splitter, self.loop.position, self.loop.call_record
        with loop.counting_step(optimizer):
            if loop.end_detector is not None:
                loop.end_detector.on_step(is_fast=record.is_fast, is_audited=record.is_audited)
            if not record.is_fast:
                splitter.local_state.register(optimizer)

            # Without a new pass, this is a further optimizer of the same step, which follows the first one's decision.
            if position.is_first_step or position.num_pending:
                if self._worker.is_suspended:
                    self._applies_update = self._decide_repeated_update()
                else:
                    self._applies_update = self._decide_update() if splitter.is_active else self._skip_late_step()
            elif loop.unknown_sites and position.num_passes and not self._applies_update:
                loop.refuse("it trains on a batch that the run has not assigned", "train all batches in the same way")
            self._count_update()

        if self.continuation is not None:
            self.continuation.before_update()
        if self._applies_update and (splitter.is_active or self._worker.is_suspended) and undo is not None:
            if not type(optimizer).__module__.startswith("torch.optim."):
                undo.enter_context(loop.random_numbers)  # Other libraries' update rules may round stochastically.
            if splitter.restore_optimizer(optimizer) and loop.plateau is not None:
                loop.plateau.after_restore()
            if not self._worker.is_suspended:
                splitter.scale_update(optimizer, undo)
        return self._applies_update

    def _decide_update(self) -> bool:
        splitter, position, record = self.splitter, self.loop.position, self.loop.call_record
        applies = position.num_pending_computed > 0
        if position.is_first_step:
            applies = splitter.record_first_step(position.step, position.read_per_step())
            position.num_early_passes = position.read_per_step() * (1 + self._num_omitted_steps)
        if record.is_audited:
            splitter.wait_for_device()
        splitter.on_update(applies=applies)
        if applies:
            record.count_computed_step()
        return applies

    def _decide_repeated_update(self) -> bool:
        if self.loop.position.is_first_step and self.splitter.is_active:
            self._decide_update()
        return self.continuation is not None and self.continuation.has_own_weights

    def after_update(self, num_stepped: int, *, is_complete: bool) -> None:
        if self.continuation is not None:
            self.continuation.after_update(num_stepped, is_complete=is_complete)

    def explain(self, error: BaseException | None) -> None:
        super().explain(error)
        if self.continuation is None or not isinstance(error, Exception) or has_own_cause(error):
            return
        if (note := self.continuation.on_failure()) is not None:
            add_note(error, note)

    def _skip_late_step(self) -> bool:
        if not self.loop.is_behind:
            self._num_steps_after_end += 1
            if self._num_steps_after_end == 1 and self.splitter.is_main:
                log.info("the run has finished, so the script skips its remaining steps", extra=KEY_FACT)
            if self.continuation is not None and self._worker.group.acts_alone:
                self.continuation.on_late_step()
        return False

    def finish(self) -> None:
        worker, splitter, detector = self._worker, self.splitter, self.loop.end_detector
        if self.continuation is not None:
            self.continuation.check_end()
        with nullcontext() if detector is None else detector.ending():
            if splitter.is_active:
                self.loop.before_end()
                if detector is not None:
                    detector.check_end()

            if worker.steps or not worker.finished:
                splitter.tell(WorkSplitter.log_share)
            splitter.finish()
            if self._num_steps_after_end and splitter.is_main:
                log.warning(
                    "the run ended before this script, which skipped its last %d steps", self._num_steps_after_end
                )
            self._end()

    def close(self) -> None:
        super().close()
        if self._worker.finished:
            self.splitter.local_state.remove()


def _check_start(worker: Worker, first_step: FirstStep) -> None:
    """Say why a script will skip all of its passes, or raise ConfigError if it cannot share them."""
    if worker.finished:
        log.info("the run has finished, so the script skips its training and gets the final model", extra=KEY_FACT)
    elif _joined_runs.get(worker.flat_model.parameters[0]) == worker.status.start_id:
        raise repeated_training_error("model")
    elif first_step.is_in_backward:
        raise cannot_split_error(*STEP_IN_BACKWARD)


def _describe_plain_loop(worker: Worker, optimizer: Optimizer, first: FirstStep) -> tuple[LoopStart, TrainingLoops]:
    """Choose the kind of a loop by what the script has done in its first step, and infer where it has started."""
    step = find_first_step(optimizer, worker.status.start_id)
    loops = TrainingLoops(first.setup_stacks, first.started_at)
    loops.record_step()
    epochs = None if step else loops.outermost_range(accumulates=len(first.backward_sites) > 1)
    kind = AskingLoop if first.num_questions else ReplayedLoop
    return LoopStart(kind, step, {"the loop": epochs} if epochs else {}), loops


def _find_schedulers(worker: Worker) -> list[LRScheduler]:
    """Return the schedulers of the model's optimizers. Raises ConfigError if machines could not share their steps."""
    trains_model = worker.flat_model.shadow_weights.trains_model
    schedulers = (scheduler for scheduler in live_instances(LRScheduler) if hasattr(scheduler, "optimizer"))
    own = [s for s in schedulers if trains_model(unwrap_optimizer(s.optimizer))]
    if any(type(other).__module__.startswith("opacus.") for other in live_instances(Optimizer)):
        raise ConfigError("Opacus is not supported, because each machine would count only a part of the privacy cost")
    return own
