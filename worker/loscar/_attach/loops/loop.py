"""Follows the passes of a script's training loop, and skips those of other workers.

A pass is one forward and one backward computation over a micro-batch. In a run that splits a script's work, the worker
skips the passes of other workers. After the end of any run it skips all of them, so that the script soon reaches its
own evaluation and saving code. The loop's counters, data position and learning rate advance as usual.

Each kind of script has a subclass of `Loop`, which knows where its passes begin and where it ends. The script's stage
decides about the optimizer's steps. The training thread owns these objects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from loscar._attach.deferred.stand_in import has_stand_ins, load_stand_ins
from loscar._attach.loops.call_record import CallRecord
from loscar._attach.loops.discarded_evaluations import DiscardedEvaluations
from loscar._attach.loops.end_detector import EndDetector
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.plateau_schedule import PlateauSchedule
from loscar._attach.loops.skipping_cost import SkippingCost
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.random_numbers import EpochStarts, OwnRandomNumbers
from loscar._attach.splitting.local_state import LocalState
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.frames import CallSite
from loscar._hooks.script_clock import script_clock
from loscar._sync.splitting.batch_fingerprint import MicroBatch, digest_indices, has_tensors
from loscar._sync.splitting.work_splitting import ASK_REMEDY, cannot_split_error
from loscar._sync.worker import Worker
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


class LoopStart(NamedTuple):
    """What has to be known about a loop before a run can split its work.

    Attributes:
        first_step: The script's step at which this process has started.
        settings: What must be equal on all machines.
        supports_ranks: Whether a trainer asks before a pass begins, so that several ranks can skip it together.
    """

    make_loop: Callable[[LoopSetup], Loop]
    first_step: int
    settings: dict[str, object]
    supports_ranks: bool = False


class Loop:
    """Decides which passes of a script are computed.

    Attributes:
        call_record: Chooses the path of each step, while the run splits the work.
        unknown_sites: The backward calls since the last optimizer step that no pass accounts for.
        is_skipping: Whether the latest pass was skipped, so that its outputs are missing or belong to another batch.
        has_run_model: Whether the model may have changed its buffers since the stage last reset this attribute.
        has_ended: Whether `end` has been called.
        random_numbers: The generators for code that only some machines run.
        epoch_starts: The script's generators at the beginning of its latest epochs.
        evaluations: Answers the model's calls in the evaluations that a snapshot will replace.
        remedy: What the user should change if the loop is refused because its passes depend on each other.
        skip_note: What to tell the user about an exception while `may_fail_from_skipping` is true.
        plateau: Shares the decisions of schedulers that follow the evaluations, or None unless work is split.
        end_detector: Finds the end of a loop without a trainer, or None unless work is split.
    """

    skip_note: str
    remedy = ASK_REMEDY

    def __init__(self, setup: LoopSetup, position: StepPosition) -> None:
        self.worker = worker = setup.worker
        self.position = position
        self.call_record = CallRecord()
        self.unknown_sites = list(setup.first_step.backward_sites)
        self.is_skipping = False
        self.has_run_model = True
        self.has_ended = False
        self.random_numbers = OwnRandomNumbers(1 + worker.status.slot, worker.flat_model.parameters[0].device)
        self.epoch_starts = EpochStarts()
        self.evaluations = DiscardedEvaluations()
        self.skipping_cost = SkippingCost()
        self.plateau: PlateauSchedule | None = None
        self.end_detector: EndDetector | None = None
        self._script = setup.script
        self._optimizer = setup.optimizer
        self._batches = setup.batches
        self._splitter = setup.splitter
        self._latest_indices: object = None
        self._has_shared_passes = False
        self._has_to_restore_files = setup.splitter is not None
        self._device_random_state = _read_random_state(worker)
        self._has_device_noise = False  # Two kinds of GPU draw other numbers from the same seed.
        self._is_training_mode = True  # Of the model in the latest pass.

        if (splitter := setup.splitter) is not None:
            # A trainer counts its steps itself, and earlier overflows belong to its search for a learning rate.
            num_omitted_steps = 0 if setup.source_loops is None else setup.first_step.num_omitted_steps
            position.begin_step(splitter.settings.first_step + num_omitted_steps)
            self.plateau = PlateauSchedule(splitter, position, worker.flat_model.parameters)
            self.plateau.watch(setup.patches, setup.schedulers)
            if setup.source_loops is not None:
                self.end_detector = EndDetector(setup, splitter, setup.source_loops, position, self._is_own_use)

    # --- State ----------------------------------------------------------------------------------------------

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
        if self._splitter is not None and self.position.locate(max(0, distance))[0] in self._splitter.repeated_steps:
            return False
        if (splitter := self.splitter) is None:
            return True
        return distance >= 0 and not splitter.needs_batch(*self.position.locate(distance), distance)

    def digest_latest_batch(self) -> int:
        """Return a hash of the indices of the latest pass's samples, or 0 if they are unknown."""
        return 0 if self._latest_indices is None else digest_indices(self._latest_indices)

    def after_restore(self) -> None:
        """Record that the script has received the state that it had at this step before a restart."""
        self.evaluations.close()
        if self.plateau is not None:
            self.plateau.after_restore()
        if self.end_detector is not None:
            self.end_detector.restart.forget_skipping()

    def refuse(self, reason: str, remedy: str = "") -> None:
        """Raise ConfigError, unless the run has finished so that nothing can go wrong anymore."""
        if self.splitter is not None:
            raise cannot_split_error(reason, remedy or self.remedy)

    # --- Passes ---------------------------------------------------------------------------------------------

    def begin_pass(self, inputs: object, num_samples: int) -> float:
        """Begin the next pass of the current step, and return the factor for its gradient, or 0 if it is skipped."""
        position = self.position
        if self.end_detector is not None:
            self.end_detector.on_pass()
        self._is_training_mode = self.worker.flat_model.module.training

        # After the end of the run, every pass is skipped.
        splitter = self.splitter
        with script_clock.paused:
            if splitter is not None and not position.index:
                self.call_record.begin_step(position.step, splitter.may_compute)
            batch = self._describe_batch(inputs, num_samples)
            if self._splitter is not None and self._splitter.begin_repetition(position.step):
                position.count_pass(1.0)
                if splitter is not None:
                    splitter.repeat_pass(batch)
            else:
                position.count_pass(0.0 if splitter is None else splitter.begin_pass(batch))
            self._update_files()
            if splitter is not None and self.plateau is not None and self.plateau.is_used:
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
        is_timed &= splitter is not None and splitter.exact_step is None
        if splitter is not None and is_timed and (position.weight or self.skipping_cost.forward):
            splitter.tell(lambda work: self.skipping_cost.report_once(work.timer))
        return position.weight

    def _update_files(self) -> None:
        """Pass the step to the record of files. Once the script has caught up, undo what its skipping did to them."""
        if (watcher := file_watcher.watcher) is None:
            return
        watcher.script_step = self.position.step + 1
        if self._has_to_restore_files and not (self.is_behind or self.worker.is_suspended):
            self._has_to_restore_files = False
            with watcher.paused():
                restore_skipped_files(watcher.record)

    def _describe_batch(self, inputs: object, num_samples: int) -> MicroBatch:
        """Describe the next pass for the comparison with other machines, and forget the batch that was loaded."""
        position, (loaded, samples) = self.position, self._batches.take()
        self._latest_indices = samples and samples.indices
        if position.num_passes < NUM_FIRST_STEPS:
            self._has_device_noise |= self._device_random_state != _read_random_state(self.worker)
        if self._has_device_noise:
            inputs = None
        elif position.num_passes < NUM_FIRST_STEPS or loaded is None:
            inputs = self._select_compared_inputs(inputs)
        data, model_inputs = inputs, None
        if has_tensors(loaded):  # The model's inputs may contain noise, or an encoder's results.
            data = loaded
            if position.num_passes < NUM_FIRST_STEPS and not has_stand_ins(inputs):
                model_inputs = inputs
        elif has_tensors(inputs):
            samples = None  # Equal indices would make other inputs count as augmentation.

        rate = self._read_compared_rate()
        data = None if has_stand_ins(data) else data
        per_step = position.read_per_step()
        flags = self.call_record.is_audited, self.end_detector is not None and self.end_detector.is_last_pass()
        return MicroBatch(
            position.step, position.index, per_step, data, num_samples, samples, rate, model_inputs, *flags
        )

    def _read_compared_rate(self) -> float:
        """Return a plain loop's highest learning rate. A change would show that it acts on skipped evaluations."""
        if self.end_detector is None or (self.plateau is not None and self.plateau.is_used):
            return 0.0
        rates = [group.get("lr") for group in self._optimizer.param_groups]
        return max([rate for rate in rates if isinstance(rate, float)], default=0.0)

    def _set_between_passes(self, *, is_between: bool) -> None:
        if self.end_detector is not None:
            self.end_detector.set_between_passes(is_between=is_between)

    def end(self) -> None:
        """Record that the script's loop has ended, and that nothing is skipped anymore."""
        self.has_ended = True
        self._update_files()

    # --- What each kind of loop may do differently ----------------------------------------------------------

    def should_compute(self, batch: object) -> bool:
        """Answer the script's call of `loscar.should_compute`."""
        return True

    def before_loading(self) -> None:
        """Prepare for a loader's sampler, which draws from the script's generators."""

    def on_backward(self, call: BackwardCall) -> None:
        """Run or skip a backward call that is part of no other one, and of no forward pass."""
        self.unknown_sites.append(call.site)
        # A call before the step's first pass may belong to an evaluation, so it is not scaled.
        call.run(self.position.weight if self.position.num_pending else 1.0)

    @property
    def may_train_other_models(self) -> bool:
        """Whether the next backward call may belong to a model that the script has created after joining."""
        return False

    def on_closure_repeated(self, optimizer: Optimizer) -> None:
        self.refuse(f"{type(optimizer).__name__} evaluates its closure more than once per step")

    @contextmanager
    def counting_step(self, optimizer: Optimizer) -> Iterator[None]:
        """Enclose the stage's decision about the step that `optimizer` is about to take."""
        yield

    def after_step(self) -> None:
        """Prepare for the end of the script's training, which may follow any step."""
        if self.end_detector is not None:
            self.end_detector.after_step()

    def view_state(self) -> dict[str, object]:
        """Return the parts of the script's state that its variables do not show."""
        return {}

    def list_machinery(self) -> list[object]:
        """Return the objects that belong to this process, and not to the script's state."""
        return []

    def before_end(self) -> None:
        """Complete the last pass, before the model receives its final values."""

    def _select_compared_inputs(self, inputs: object) -> object:
        """Return those of a pass's inputs that must be equal on all machines."""
        return inputs

    def _is_own_use(self) -> bool:
        """Return whether LOSCAR and not the script is using the model."""
        return False


def _read_random_state(worker: Worker) -> list[int]:
    """Return the state of the generator of the model's accelerator, which is empty for a CPU."""
    device = worker.flat_model.parameters[0].device
    with suppress(AttributeError, RuntimeError):
        return list(torch.get_device_module(device).get_rng_state(device).tolist())
    return []
