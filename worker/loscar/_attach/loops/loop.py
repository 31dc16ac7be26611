"""Follows a script's training loop, and skips the micro-batches of other workers.

A pass is one forward and one backward computation over a micro-batch. In a run that splits a script's work, the worker
skips the passes of other workers. After the end of any run it skips all of them, so that the script soon reaches its
own evaluation and saving code. The loop's counters, data position and learning rate advance as usual.

A `Loop` consists of a `StepPosition` and a `Splitter`. A `PlainLoop` also infers where the script has started and
where it ends. A `LoopAdapter` knows where the passes of one kind of script begin. The training thread owns these
objects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.deferred.stand_in import has_stand_ins, load_stand_ins
from loscar._attach.life_cycle import Phase
from loscar._attach.loops.call_record import CallRecord
from loscar._attach.loops.interception import CallSite
from loscar._attach.loops.plateau_schedule import PlateauSchedule
from loscar._attach.loops.script_history import ScriptHistory
from loscar._attach.loops.skipping_cost import SkippingCost
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.model_discovery import live_instances
from loscar._attach.random_numbers import OwnRandomNumbers
from loscar._attach.splitting.local_state import LocalState
from loscar._attach.splitting.script_settings import describe_script
from loscar._attach.splitting.splitter import Splitter
from loscar._sync.splitting.batch_fingerprint import MicroBatch, has_tensors
from loscar._sync.splitting.work_splitting import ASK_REMEDY, LoopSettings, WorkSplitter, cannot_split_error
from loscar._sync.worker import Worker
from loscar._torch.optimizer_hooks import set_fast_path
from loscar._torch.patches import Patches
from loscar._torch.private_api import pytree
from loscar._torch.script_clock import script_clock
from loscar._torch.shadow_weights import is_schedule_free, unwrap_optimizer
from loscar_core.errors import ConfigError
from loscar_core.project import file_watcher
from loscar_core.project.earlier_files import restore_skipped_files
from loscar_core.split_work.micro_batches import NUM_FIRST_STEPS
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

LOGGED_NUMBERS_NOTE = "the training losses and metrics that the script logs cover only this machine's batches"


MIN_SKIPPED_PASSES, MIN_COMPUTED_PASSES = 16, 4
"""The cost of skipping is known after so many passes."""

MIN_TURN_STEPS = 3
"""Optimizers *take turns* if one takes fewer steps in a row. Longer runs of steps are stages or evaluations."""


class BackwardCall(NamedTuple):
    """A script's call of `backward`. `run` performs it, with the losses multiplied by the given factor."""

    run: Callable[[float], None]
    site: CallSite
    losses: object
    retains_graph: bool


class Loop:
    """Decides which passes of a script are computed, and which optimizer steps change the model.

    Args:
        optimizer: The script's optimizer, just before a step or before the first pass.
        patches: The gate's patches, which the end of the loop closes.

    Attributes:
        call_record: Chooses the path of each step, while the run splits the work.
        is_skipping: Whether the latest pass was skipped, so that its outputs are missing or belong to another batch.
        has_run_model: Whether the model may have changed its buffers since the gate last reset this attribute.
        random_numbers: The generators for code that only some machines run.
        remedy: What the user should change if the loop is refused because its passes depend on each other.
        schedulers: The schedulers of the model's optimizers.
        plateau: Shares the decisions of those that follow the evaluations. It exists once the work is split.
        before_finish: Called when the loop ends, before the model receives its final values.
        select_compared_inputs: Returns those of a pass's inputs that must be equal on all machines.
    """

    plateau: PlateauSchedule

    def __init__(
        self,
        worker: Worker,
        optimizer: Optimizer,
        patches: Patches,
        history: ScriptHistory,
        position: StepPosition,
    ) -> None:
        self.position = position
        self.call_record = CallRecord()
        self.is_skipping = False
        self.has_run_model = True
        self.random_numbers = OwnRandomNumbers(1 + worker.status.slot, worker.flat_model.parameters[0].device)
        self.remedy = ASK_REMEDY
        self.skipping_cost = SkippingCost()
        self.schedulers: list[LRScheduler] = []
        self.before_finish: Callable[[], None] = lambda: None
        self.select_compared_inputs: Callable[[object], object] = lambda inputs: inputs
        self.worker = worker
        self._optimizer = optimizer
        self._patches = patches
        self._history = history
        self._splitter: Splitter | None = None
        self._has_shared_passes = False
        self._has_to_restore_files = False
        self._applies_update = False
        self._num_steps_after_end = 0
        self._device_random_state = _read_random_state(worker)
        self._has_device_noise = False  # Two kinds of GPU draw other numbers from the same seed.
        self._is_training_mode = True  # Of the model in the latest pass.

    def start_splitting(self, first_step: int, settings: dict[str, object]) -> Splitter:
        """Share the work of a script that has started at `first_step`. All machines must have the same `settings`."""
        if self.worker.group.size > 1 and is_schedule_free(self._optimizer):
            raise cannot_split_error("its ranks use a schedule-free optimizer", "use another optimizer")
        self.schedulers = _find_schedulers(self.worker)
        model = self.worker.flat_model
        has_begun = first_step + self._history.num_omitted_steps > 0  # Only some machines may have had overflows.
        script = describe_script(self._optimizer, self.schedulers, settings, model.excluded_keys, has_begun=has_begun)
        self._splitter = Splitter(self.worker, LoopSettings(first_step, script), self._history.find_datasets)
        self._has_to_restore_files = True
        self.plateau = PlateauSchedule(self._splitter, self.position, model.parameters)
        self.plateau.watch(self._patches, self.schedulers)
        self._patches.callback(set_fast_path(self.call_record.follow_step))
        return self._splitter

    # --- State ----------------------------------------------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        return self._history.life.has_ended

    @property
    def splitter(self) -> Splitter | None:
        """The object that assigns passes, or None if there is nothing left to train."""
        return self._splitter if self._splitter is not None and self._splitter.is_active else None

    @property
    def local_state(self) -> LocalState | None:
        """The files with which a restarted script continues, even after the run's end. None unless work is split."""
        return None if self._splitter is None else self._splitter.local_state

    def _is_behind_at(self, step: int) -> bool:
        return self._splitter is not None and self._splitter.is_behind(step)

    @property
    def is_behind(self) -> bool:
        """Whether the script still skips forward to the run, so that the model does not belong to its step."""
        return self._is_behind_at(self.position.steps_taken)

    @property
    def is_within_run(self) -> bool:
        """Whether the run, which may have finished, extends to the script's current step."""
        return self.splitter is not None or self._is_behind_at(self.position.steps_taken - 1)

    @property
    def skips_earlier_training(self) -> bool:
        """Whether the script skips steps that the run has trained without it, as after a restart."""
        return self.is_behind and not self.worker.status.joined_at_start

    @property
    def may_fail_from_skipping(self) -> bool:
        """Whether the latest pass was skipped, and the script has not gone on to an evaluation."""
        is_same_mode = self.worker.flat_model.module.training == self._is_training_mode
        return self.is_skipping and is_same_mode and not self.has_ended

    @property
    def may_skip(self) -> bool:
        """Whether skipped passes are likely, because the run has finished, has other workers, or is ahead."""
        return not self.position.weight or (splitter := self.splitter) is None or splitter.has_peers

    def will_skip(self, distance: int) -> bool:
        """Return whether the batch of a pass is expected to be unused. The next pass has the `distance` 0."""
        if (splitter := self.splitter) is None:
            return True
        return distance >= 0 and not splitter.needs_batch(*self.position.locate(distance), distance)

    def refuse(self, reason: str, remedy: str = "") -> None:
        """Raise ConfigError, unless the run has finished so that nothing can go wrong anymore."""
        if self.splitter is not None:
            raise cannot_split_error(reason, remedy or self.remedy)

    # --- Passes and steps -----------------------------------------------------------------------------------

    def begin_pass(self, inputs: object, num_samples: int) -> float:
        """Begin the next pass of the current step, and return the factor for its gradient, or 0 if it is skipped."""
        position = self.position
        self._is_training_mode = self.worker.flat_model.module.training

        # After the end of the run, every pass is skipped.
        splitter = self.splitter
        with script_clock.paused:
            if splitter is not None and not position.index:
                self.call_record.begin_step(position.step, splitter.may_compute)
            batch = self._describe_batch(inputs, num_samples)
            position.count_pass(0.0 if splitter is None else splitter.begin_pass(batch))
            self._update_files()
            if splitter is not None and self.plateau.is_used:
                self.plateau.on_pass()
        if position.weight:
            load_stand_ins(inputs)
        elif splitter is not None and not (self._has_shared_passes or splitter.is_behind(position.step + 1)):
            self._has_shared_passes = True
            log.info(LOGGED_NUMBERS_NOTE, extra=KEY_FACT)

        # Report the cost of skipping in a computed pass. A worker that repeats the forward passes may fall behind and
        # get no further batch, so it does not wait for one.
        num_computed = position.num_passes - position.num_skipped
        is_timed = position.num_skipped >= MIN_SKIPPED_PASSES and num_computed >= MIN_COMPUTED_PASSES
        if splitter is not None and is_timed and (position.weight or self.skipping_cost.forward):
            splitter.tell(lambda work: self.skipping_cost.report_once(work.timer))
        return position.weight

    def _update_files(self) -> None:
        """Pass the step to the record of files. Once the script has caught up, undo what its skipping did to them."""
        if (watcher := file_watcher.watcher) is None:
            return
        watcher.script_step = self.position.step + 1
        if self._has_to_restore_files and not self.is_behind:
            self._has_to_restore_files = False
            with watcher.paused():
                restore_skipped_files(watcher.record)

    def _describe_batch(self, inputs: object, num_samples: int) -> MicroBatch:
        """Describe the next pass for the comparison with other machines, and forget the batch that was loaded."""
        history, position = self._history, self.position
        if position.num_passes < NUM_FIRST_STEPS:
            self._has_device_noise |= self._device_random_state != _read_random_state(self.worker)
        if self._has_device_noise:
            inputs = None
        elif position.num_passes < NUM_FIRST_STEPS or history.loaded_batch is None:
            inputs = self.select_compared_inputs(inputs)
        data, samples, model_inputs = inputs, history.loaded_samples, None
        if has_tensors(history.loaded_batch):  # The model's inputs may contain noise, or an encoder's results.
            data = history.loaded_batch
            if position.num_passes < NUM_FIRST_STEPS and not has_stand_ins(inputs):
                model_inputs = inputs
        elif has_tensors(inputs):
            samples = None  # Equal indices would make other inputs count as augmentation.
        history.loaded_batch = history.loaded_samples = None

        rate = self._read_compared_rate()
        data = None if has_stand_ins(data) else data
        per_step = position.read_per_step()
        flags = self.call_record.is_audited, self._is_last_pass()
        return MicroBatch(
            position.step, position.index, per_step, data, num_samples, samples, rate, model_inputs, *flags
        )

    def _is_last_pass(self) -> bool:
        return False

    def _read_compared_rate(self) -> float:
        """Return the learning rate that the server compares between the machines, or 0 for no comparison."""
        return 0.0

    def wait_if_audited(self) -> None:
        """Let the device finish its work if the current step is an audit, which is timed."""
        if self.call_record.is_audited and (splitter := self.splitter) is not None:
            splitter.wait_for_device()

    def set_between_passes(self, is_between: bool) -> None:
        """Record whether the latest pass is complete. Only a `PlainLoop` needs to know that."""

    def on_step(self, optimizer: Optimizer) -> bool:
        """Account for a step of `optimizer` after its passes, and return whether it should change the parameters.

        A step without a computed pass is omitted. With a zero gradient, it would move the weights by their momentum
        and decay, and some optimizers would take it for convergence.
        """
        position = self.position
        if not self.call_record.is_fast and self.local_state is not None:
            self.local_state.register(optimizer)

        # Without a new pass, this is a further optimizer of the same step, which follows the first one's decision.
        if position.is_first_step or position.num_pending:
            self._applies_update = self._begin_update()
        elif self._history.backward_sites and position.num_passes and not self._applies_update:
            self.refuse("it trains on a batch that the run has not assigned", "train all batches in the same way")
        position.count_update()
        self._history.backward_sites.clear()
        return self._applies_update

    def _begin_update(self) -> bool:
        splitter, position = self.splitter, self.position
        if splitter is None:
            if self._splitter is not None and not self.is_behind:
                self._num_steps_after_end += 1
                if self._num_steps_after_end == 1 and self.worker.status.is_main_worker:
                    log.info("the run has finished, so the script skips its remaining steps", extra=KEY_FACT)
            return False
        applies = position.num_pending_computed > 0
        if position.is_first_step:
            applies = splitter.record_first_step(position.step, position.read_per_step())
            position.num_early_passes = position.read_per_step() * (1 + self._history.num_omitted_steps)
        self.wait_if_audited()
        splitter.on_update(applies=applies)
        if applies:
            self.call_record.count_computed_step()
        return applies

    def after_step(self) -> None:
        """Prepare for the end of the script's training, which may follow any step."""

    # --- The end --------------------------------------------------------------------------------------------

    def _check_end(self) -> None:
        """Raise ConfigError if the loop must not end the run here. A trainer's own end needs no check."""

    def finish(self) -> None:
        """Wait for the run's final model, because the script's loop has ended, and leave the script alone."""
        if self.has_ended:
            return
        self.set_between_passes(False)  # The following uses of the model must not end the loop again.
        if self.splitter is not None:
            self.before_finish()
            self._check_end()

        if self._splitter is not None and (self.worker.steps or not self.worker.finished):
            self._splitter.tell(WorkSplitter.log_share)
        if self.splitter is not None:
            self.splitter.finish()
        if self._num_steps_after_end and self.worker.status.is_main_worker:
            log.warning("the run ended before this script, which skipped its last %d steps", self._num_steps_after_end)

        self._history.life.enter(Phase.ENDED)
        if self._splitter is not None:
            self._splitter.has_ended = True
        self._update_files()
        self.worker.step_counter.is_step_skipped = False
        self._patches.close()

    def close(self) -> None:
        self.worker.step_counter.is_step_skipped = False
        if self._splitter is not None and self.worker.finished:
            self._splitter.local_state.remove()


class LoopAdapter:
    """Translates the calls of one kind of script into the passes and steps of a `Loop`. `LoopGate` calls it.

    Attributes:
        skip_note: What to tell the user about an exception while `may_fail_from_skipping` is true.
        supports_ranks: Whether the loop asks before a pass begins, so that several ranks can skip it together.
    """

    skip_note: str
    supports_ranks = False

    def __init__(self, loop: Loop, history: ScriptHistory) -> None:
        self.loop = loop
        self._position = loop.position
        self._history = history

    @property
    def may_fail_from_skipping(self) -> bool:
        return self.loop.may_fail_from_skipping

    def on_backward(self, call: BackwardCall) -> None:
        """Run or skip a backward call that is part of no other one, and of no forward pass."""
        self._history.backward_sites.append(call.site)
        # A call before the step's first pass may belong to an evaluation, so it is not scaled.
        call.run(self._position.weight if self._position.num_pending else 1.0)

    def on_closure_repeated(self, optimizer: Optimizer) -> None:
        self.loop.refuse(f"{type(optimizer).__name__} evaluates its closure more than once per step")

    def on_step(self, optimizer: Optimizer) -> bool:
        """Return whether the step that `optimizer` is about to take should change the parameters."""
        return self.loop.on_step(optimizer)

    def after_step(self) -> None:
        """Prepare for the end of the script's training, which may follow any step."""
        self.loop.after_step()


def _find_schedulers(worker: Worker) -> list[LRScheduler]:
    """Return the schedulers of the model's optimizers. Raises ConfigError if machines could not share their steps."""
    trains_model = worker.flat_model.shadow_weights.trains_model
    schedulers = (scheduler for scheduler in live_instances(LRScheduler) if hasattr(scheduler, "optimizer"))
    own = [s for s in schedulers if trains_model(unwrap_optimizer(s.optimizer))]
    if any(type(other).__module__.startswith("opacus.") for other in live_instances(Optimizer)):
        raise ConfigError("Opacus is not supported, because each machine would count only a part of the privacy cost")
    return own


def _read_random_state(worker: Worker) -> list[int]:
    """Return the state of the generator of the model's accelerator, which is empty for a CPU."""
    device = worker.flat_model.parameters[0].device
    with suppress(AttributeError, RuntimeError):
        return list(torch.get_device_module(device).get_rng_state(device).tolist())
    return []


def scale_losses(tensors: Any, factor: float) -> Any:
    if factor == 1:
        return tensors
    with torch.enable_grad():
        return pytree.tree_map_only(Tensor, lambda loss: loss * factor, tensors)
