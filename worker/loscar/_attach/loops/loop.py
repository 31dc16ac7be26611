"""The base classes of the objects that follow a script's training loop, and skip the micro-batches of other workers.

A pass is one forward and one backward computation over a micro-batch. In a run that splits a script's work, the worker
skips the passes of other workers. After the end of any run it skips all of them, so that the script soon reaches its
own evaluation and saving code. The loop's counters, data position and learning rate advance as usual.

The training thread owns these objects.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from types import FrameType
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from loscar._attach.deferred.stand_in import has_stand_ins, load_stand_ins
from loscar._attach.loops.interception import CallSite, ModuleInterceptor, iter_frames
from loscar._attach.loops.loop_end import Line, TrainingLoops
from loscar._attach.loops.skipping_cost import SkippingCost
from loscar._attach.model_discovery import has_stepped, live_instances
from loscar._attach.random_numbers import OwnRandomNumbers
from loscar._attach.splitting.batch_fingerprint import MicroBatch, SampleSelection, has_tensors
from loscar._attach.splitting.local_state import POSITION_KEY, LocalState
from loscar._attach.splitting.script_settings import describe_script, scheduled_steps
from loscar._attach.splitting.work_splitting import ASK_REMEDY, WorkSplitter, cannot_split_error
from loscar._torch.patches import Patches
from loscar._torch.private_api import pytree
from loscar._torch.script_clock import script_clock
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session
from loscar_core.errors import ConfigError
from loscar_core.split_work.micro_batches import behind_run_error

log = logging.getLogger("loscar.worker")

CATCHING_UP_WARNING = (
    "catching up: the script skips forward from step %d with the run's latest model. Its own variables, such as a "
    "moving average or a history, are not restored, so what it computes, logs and saves for the skipped steps is "
    "wrong. Copies of its earlier files are kept. Leave out such code while `loscar.is_catching_up()`. To keep the "
    "variables, save them with the model in a checkpoint of your own, and resume from that (docs/guides/runs.md)"
)

ESTIMATE_INTERVAL_STEPS = 16
"""Steps between two estimates of the script's length, after the first ones."""

MODEL_READERS = "state_dict", "__getstate__", "load_state_dict", "eval", "named_modules", "named_children"
"""The methods of `nn.Module` through which scripts save, replace, search, evaluate, cast or move their model."""

MODEL_WRITERS = (torch, "save"), (safetensors.torch, "serialize_file")
"""The functions through which scripts write their weights. The second argument is the file."""

MIN_SKIPPED_PASSES, MIN_COMPUTED_PASSES = 16, 4
"""The cost of skipping is known after so many passes."""


class BackwardCall(NamedTuple):
    """A script's call of `backward`. `run` performs it, with the losses multiplied by the given factor."""

    run: Callable[[float], None]
    site: CallSite
    losses: object
    retains_graph: bool


class LoopPhase(Enum):
    FIRST_STEP = auto()  # It began before joining, so all of its passes are computed.
    TRAINING = auto()
    BETWEEN_PASSES = auto()  # The loop may have ended.
    ENDED = auto()  # Nothing is skipped or patched anymore.


@dataclass(slots=True)
class ScriptHistory:
    """What a script has done, as far as a loop needs to know it when it starts and later.

    Attributes:
        setup_stacks: The script's call stacks when it was attached, and when it created its first parameter.
        started_at: The `time.time()` at which it was attached.
        backward_sites: The backward calls since the last optimizer step that no loop has accounted for.
        num_omitted_steps: Number of steps before joining, which a gradient scaler has omitted because of overflows.
        early_passes: Number of backward calls before joining, by the ID of their thread.
        num_further_losses: Number of the first step's `backward_sites` that have reused a retained graph.
        num_questions: Number of calls of `should_compute`.
        asks_if_catching_up: Whether the script has called `is_catching_up`.
        latest_dataset: The dataset that a `DataLoader` has read most recently, or None.
        loaded_batch: What a `DataLoader` has yielded since the last pass began, or None.
        loaded_samples: The samples of that batch, or None if they are unknown.
        is_interrupted: Whether a signal has asked the script to stop, so that the end of its loop is not the run's.
        loader_position: The index of a `DataLoader`'s latest batch and its number of batches, or None if unknown.
        on_training_end: Called when a plain loop has ended, and the script is about to use its model.
    """

    setup_stacks: list[list[Line]]
    started_at: float = field(default_factory=time.time)
    backward_sites: list[CallSite] = field(default_factory=list)
    num_omitted_steps: int = 0
    early_passes: Counter[int] = field(default_factory=Counter)
    num_further_losses: int = 0
    num_questions: int = 0
    asks_if_catching_up: bool = False
    latest_dataset: object = None
    loaded_batch: object = None
    loaded_samples: SampleSelection | None = None
    is_interrupted: bool = False
    loader_position: tuple[int, int] | None = None
    on_training_end: Callable[[], None] = lambda: None


class Loop:
    """Decides which passes of a script are computed, and which optimizer steps change the model.

    Args:
        optimizer: The script's optimizer, just before a step or before the first pass.

    Attributes:
        num_passes: Number of training passes so far, computed or skipped.
        num_skipped: Number of those passes that were not this worker's.
        num_reweighted: Number of passes that were skipped, or whose gradient was scaled for expected skips.
        is_skipping: Whether the latest pass was skipped, so that its outputs are missing or belong to another batch.
        has_run_model: Whether the model may have changed its buffers since the gate last reset this attribute.
        random_numbers: The generators for code that only some machines run.
        skip_note: What to tell the user about an exception while `may_fail_from_skipping` is true.
        log_note: What to tell the user once about the numbers that the script logs while it shares its passes.
        remedy: What the user should change if the loop is refused because its passes depend on each other.
    """

    skip_note = ""
    log_note = "means and totals that the script computes with its model cover only this machine's batches"
    remedy = ASK_REMEDY

    def __init__(self, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory) -> None:
        self.num_passes = 0
        self.num_skipped = 0
        self.num_reweighted = 0
        self.is_skipping = False
        self.phase = LoopPhase.FIRST_STEP
        self.has_run_model = True
        self.skipping_cost = SkippingCost()
        self._session = session
        self._optimizer = optimizer
        self._patches = patches
        self._history = history
        self._splitter: WorkSplitter | None = None
        self._schedulers: list[LRScheduler] = []
        self._step = 0  # The script's current step, counting those before it was resumed.
        self._index = 0  # Of the next pass in its step.
        self._weight = 1.0  # Of the latest pass's gradient; 0 if the pass is skipped.
        self._passes_at_update = self._passes_before_joining = 0
        self._num_computed = 0  # Since the last update.
        self._applies_update = False
        self._num_steps_after_end = 0
        self._is_training_mode = True  # Of the model in the latest pass.
        device = session.internals.flat_model.parameters[0].device
        self.random_numbers = OwnRandomNumbers(1 + session.slot, device)

    @property
    def is_first_step(self) -> bool:
        return self.phase is LoopPhase.FIRST_STEP

    @property
    def has_ended(self) -> bool:
        return self.phase is LoopPhase.ENDED

    @property
    def splitter(self) -> WorkSplitter | None:
        """The object that assigns passes, or None if there is nothing left to train."""
        return None if self._session.finished or self.has_ended else self._splitter

    @property
    def local_state(self) -> LocalState | None:
        """The files with which a restarted script continues, even after the run's end. None unless work is split."""
        return None if self._splitter is None else self._splitter.local_state

    @property
    def is_behind(self) -> bool:
        """Whether the script still skips forward to the run, so that the model does not belong to its step."""
        return not self.has_ended and self._splitter is not None and self._splitter.is_behind(self.steps_taken)

    @property
    def is_within_run(self) -> bool:
        """Whether the run, which may have finished, extends to the script's current step."""
        return self.splitter is not None or bool(self._splitter and self._splitter.is_behind(self.steps_taken - 1))

    @property
    def skips_earlier_training(self) -> bool:
        """Whether the script skips steps that the run has trained without it, as after a restart."""
        return self.is_behind and not self._session.status.joined_at_start

    @property
    def steps_taken(self) -> int:
        return self._step

    @property
    def total_passes(self) -> int:
        """Number of training passes, including those before joining."""
        return self._passes_before_joining + self.num_passes

    @property
    def may_fail_from_skipping(self) -> bool:
        """Whether the latest pass was skipped, and the script has not gone on to an evaluation."""
        is_same_mode = self._session.internals.flat_model.module.training == self._is_training_mode
        return self.is_skipping and is_same_mode and not self.has_ended

    @property
    def may_skip(self) -> bool:
        """Whether skipped passes are likely, because the run has finished, has other workers, or is ahead."""
        return self.splitter is None or self.splitter.has_peers or not self._weight

    def will_skip(self, distance: int) -> bool:
        """Return whether the batch of a pass is expected to be unused. The next pass has the `distance` 0."""
        if self.splitter is None:
            return True
        steps, index = divmod(distance + (self._index if self.steps_taken == self._step else 0), self._per_step)
        return distance >= 0 and not self.splitter.needs_batch(self.steps_taken + steps, index, distance)

    @property
    def _learning_rate(self) -> float:
        return 0.0

    @property
    def _has_new_passes(self) -> bool:
        """Whether a pass has begun since the last optimizer step."""
        return self.num_passes != self._passes_at_update

    def _advance(self, old: LoopPhase, new: LoopPhase) -> None:
        if self.phase is old:
            self.phase = new

    @property
    def awaits_update(self) -> bool:
        """Whether the latest passes are no more than one step, and no optimizer of the model has used them yet."""
        return 0 < self.num_passes - self._passes_at_update <= self._per_step

    def _start_splitting(self, first_step: int, settings: dict[str, object]) -> WorkSplitter:
        """Create the splitter for a script that has started at `first_step`, with a trainer's further `settings`."""
        trains_model = self._session.internals.flat_model.shadow_weights.trains_model
        schedulers = (scheduler for scheduler in live_instances(LRScheduler) if hasattr(scheduler, "optimizer"))
        self._schedulers = [s for s in schedulers if trains_model(unwrap_optimizer(s.optimizer))]
        if any(isinstance(scheduler, ReduceLROnPlateau) for scheduler in self._schedulers):
            raise cannot_split_error(
                "ReduceLROnPlateau would choose different learning rates on different machines", "use a fixed schedule"
            )
        if any(type(other).__module__.startswith("opacus.") for other in live_instances(Optimizer)):
            raise ConfigError(
                "Opacus is not supported, because each machine would count only a part of the privacy cost"
            )
        has_begun = first_step + self._history.num_omitted_steps > 0  # Only some machines may have had overflows.
        description = describe_script(self._optimizer, self._schedulers, settings, has_begun=has_begun)
        internals = self._session.internals
        assert internals.servers is not None
        self._splitter = WorkSplitter(
            self._session, internals.servers, internals.flat_model, internals.finish_loop, first_step, description
        )
        self._splitter.local_state.record_first_start(self._history.started_at)
        return self._splitter

    def refuse(self, reason: str, remedy: str = "") -> None:
        """Raise ConfigError, unless the run has finished so that nothing can go wrong anymore."""
        if self.splitter is not None:
            raise cannot_split_error(reason, remedy or self.remedy)

    @property
    def _per_step(self) -> int:
        """Number of micro-batches that a step is expected to have."""
        raise NotImplementedError

    def _decide(self, data: object, num_samples: int) -> None:
        """Begin the next pass of the current step, and set `_weight`. `MicroBatch` describes the arguments."""
        inputs, samples = data, self._history.loaded_samples
        if has_tensors(self._history.loaded_batch):  # The model's inputs may contain noise, or an encoder's results.
            data = self._history.loaded_batch
        elif has_tensors(inputs):
            samples = None  # Equal indices would make other inputs count as augmentation.
        data = None if has_stand_ins(data) else data
        batch = MicroBatch(self._step, self._index, self._per_step, data, num_samples, samples, self._learning_rate)
        self._index += 1
        self.num_passes += 1
        self._is_training_mode = self._session.internals.flat_model.module.training
        self._history.loaded_batch = self._history.loaded_samples = None
        splitter = self.splitter
        with script_clock.paused():
            self._weight = 0.0 if splitter is None else splitter.begin_pass(batch)
        self.num_reweighted += self._weight != 1
        if self._weight:
            self._num_computed += 1
            load_stand_ins(inputs)
        else:
            self.num_skipped += 1
            if self.num_skipped == 1 and self._splitter is not None:
                log.info("%s (docs/guides/split-work.md#logged-numbers)", self.log_note)
        is_timed = self.num_skipped >= MIN_SKIPPED_PASSES and self.num_passes - self.num_skipped >= MIN_COMPUTED_PASSES
        # A worker that repeats the forward passes may fall behind, and get no further batch.
        if splitter is not None and is_timed and (self._weight or self.skipping_cost.forward):
            self.skipping_cost.report_once(splitter.timer)

    def on_backward(self, call: BackwardCall) -> None:
        """Run or skip a backward call that is part of no other one, and of no forward pass."""
        self._history.backward_sites.append(call.site)
        call.run(self._weight if self._has_new_passes else 1.0)  # Otherwise it may belong to an evaluation.

    def on_closure_repeated(self, optimizer: Optimizer) -> None:
        self.refuse(f"{type(optimizer).__name__} evaluates its closure more than once per step")

    def on_step(self, optimizer: Optimizer) -> bool:
        """Account for a step of `optimizer` after its passes, and return whether it should change the parameters.

        A step without a computed pass is omitted. With a zero gradient, it would move the weights by their momentum
        and decay, and some optimizers would take it for convergence.
        """
        if self._splitter is not None:
            self._splitter.local_state.register(optimizer)
        if self.is_first_step or self._has_new_passes:
            splitter = self.splitter
            if splitter is not None and self.is_first_step:
                self._num_computed = splitter.record_first_step(self._step, self._per_step)
                self._passes_before_joining = self._per_step * (1 + self._history.num_omitted_steps)
            self._applies_update = splitter is not None and self._num_computed > 0
            if splitter is not None:
                splitter.on_update(applies=self._applies_update)
            elif self._splitter is not None and not self.is_behind:
                self._num_steps_after_end += 1
        elif self._history.backward_sites and self.num_passes and not self._applies_update:
            self.refuse("it trains on a batch that the run has not assigned", "train all batches in the same way")
        self._advance(LoopPhase.FIRST_STEP, LoopPhase.TRAINING)
        self._passes_at_update = self.num_passes
        self._num_computed = 0
        self._history.backward_sites.clear()
        return self._applies_update

    def after_step(self) -> None:
        """Prepare for the end of the script's training, which may follow any step."""

    def on_interrupt(self) -> None:
        if self.splitter is not None:
            self.splitter.on_interrupt()

    def on_script_end(self) -> None:
        """End the training of a script that is about to exit normally."""
        self.finish()

    def finish(self) -> None:
        """Wait for the run's final model, because the script's loop has ended, and leave the script alone."""
        if self.has_ended:
            return
        if self._splitter is not None and (self._session.steps or not self._session.finished):
            self._splitter.log_share()
        if self.splitter is not None:
            self.splitter.finish()
        if self._num_steps_after_end and self._session.status.is_main_worker:
            log.warning("the run ended before this script, which skipped its last %d steps", self._num_steps_after_end)
        self.phase = LoopPhase.ENDED
        self._session.internals.step_counter.is_step_skipped = False
        self._patches.close()

    def close(self) -> None:
        if self._splitter is not None and self._session.finished:
            self._splitter.local_state.remove()


def scale_losses(tensors: Any, factor: float) -> Any:
    if factor == 1:
        return tensors
    with torch.enable_grad():
        return pytree.tree_map_only(Tensor, lambda loss: loss * factor, tensors)


def _is_in_recursive_conversion(frame: FrameType) -> bool:
    """Return whether `frame` belongs to a submodule's part of a call such as `model.train()` or `model.to()`."""
    # A model that overrides `train` calls `super().train()`, so equal names would not prove a recursion.
    callers = [caller.f_code for caller in islice(iter_frames(frame), 1, 3)]
    return callers in ([nn.Module.train.__code__] * 2, [nn.Module._apply.__code__] * 2)


class ScriptLoop(Loop):
    """A loop that the script has written itself, so that its position and its end have to be inferred."""

    def __init__(self, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory) -> None:
        super().__init__(session, optimizer, patches, history)
        self._first_step = 0
        self._saved_at_step: int | None = None  # When the script has last saved its unfinished model.
        self._skipped_until = 0
        self._may_stop_by_mistake = False  # Because it has evaluated one model in all the steps that it has skipped.
        self._owner = os.getpid(), threading.get_ident()
        self._start_id = session.status.start_id
        self._loops = TrainingLoops(history.setup_stacks, history.started_at)
        self._interceptor = ModuleInterceptor(session.internals.flat_model.parameters, self._call_module)
        patches.callback(self._interceptor.close)

    def _call_module(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Call a trained module, which may be the script's first use of its final model."""
        self._on_read()
        return call(*args, **kwargs)

    def _start_at_saved_position(self) -> WorkSplitter:
        """Start splitting at the step that the optimizer's loaded state shows, or else at the script's first step."""
        start_id, _, position = self._optimizer.param_groups[0].get(POSITION_KEY, "").partition(":")
        if start_id != self._start_id and has_stepped(self._optimizer):
            raise cannot_split_error(
                "it resumes from a checkpoint that this run did not write, so its step is unknown",
                "start the script from its first step with a new optimizer, and it will skip forward",
            )
        first_step = self._first_step = int(position) if start_id == self._start_id else 0
        self._loops.record_step()
        epochs = None if first_step else self._loops.outermost_range(accumulates=len(self._history.backward_sites) > 1)
        splitter = self._start_splitting(first_step, {"the loop": epochs} if epochs else {})
        self._step = first_step + self._history.num_omitted_steps
        is_behind = splitter.is_behind(first_step + 1)
        if is_behind and (splitter.is_main or splitter.local_state.created_at is not None):
            log.warning(CATCHING_UP_WARNING, first_step)
        elif is_behind:
            log.info("catching up: the script skips the steps that the run has already trained")
        for name in MODEL_READERS:
            self._watch_reads(name)
        for owner, name in MODEL_WRITERS:
            self._patches.replace(owner, name, self._on_write)
        self._patches.callback(self._optimizer.register_state_dict_post_hook(self._add_position).remove)
        return splitter

    def _add_position(self, _: Optimizer, state_dict: dict[str, Any]) -> None:
        # In the optimizer itself, a changing value would make `torch.compile` compile every step again.
        state_dict["param_groups"][0][POSITION_KEY] = f"{self._start_id}:{self._step}"

    @property
    def _learning_rate(self) -> float:
        rates = (group.get("lr") for group in self._optimizer.param_groups)
        return max((rate for rate in rates if isinstance(rate, float)), default=0.0)

    def _decide(self, data: object, num_samples: int) -> None:
        self._advance(LoopPhase.BETWEEN_PASSES, LoopPhase.TRAINING)
        splitter = self.splitter
        if splitter is not None and 0 < splitter.total_steps <= self._step:
            log.info("the script takes more than %d steps, so the run continues until it ends", splitter.total_steps)
            splitter.total_steps = 0
        super()._decide(data, num_samples)

    def on_step(self, optimizer: Optimizer) -> bool:
        self._advance(LoopPhase.BETWEEN_PASSES, LoopPhase.TRAINING)
        if self._splitter is not None:
            self._loops.record_step()
            if self.is_behind:
                self._skipped_until = self._step + 1
            is_recent = self._step - self._skipped_until < self._skipped_until - self._first_step
            self._may_stop_by_mistake = is_recent and self._loops.may_stop_early()
        if self.splitter is not None:
            self._estimate_total_steps()
        return super().on_step(optimizer)

    def _estimate_total_steps(self) -> None:
        """Extrapolate the number of steps from the script's loops, or else its schedule. It never ends the run."""
        assert self._session.internals.servers is not None
        work = self._session.internals.servers.stats.work
        steps = (work.position or 0) - self._first_step
        if steps > 0 and (steps < ESTIMATE_INTERVAL_STEPS or steps % ESTIMATE_INTERVAL_STEPS == 0):
            fraction = self._loops.completed_fraction(self._history.loader_position)
            per_step = (s for s in self._schedulers if 2 * getattr(s, "last_epoch", 0) >= self._step)
            lengths = (length for length in map(scheduled_steps, per_step) if length and length >= self._step)
            work.total_steps = self._first_step + round(steps / fraction) if fraction else max(lengths, default=0)

    def after_step(self) -> None:
        self._advance(LoopPhase.TRAINING, LoopPhase.BETWEEN_PASSES)
        if self.splitter is not None and self._step == self.splitter.expected_steps and not self._loops.has_source:
            self.finish()

    def _watch_reads(self, name: str) -> None:
        """Call `_on_read` before a method of any module. A function of `Patches` would break a compiled graph."""
        method = getattr(nn.Module, name)

        @functools.wraps(method)
        def read(*args: Any, **kwargs: Any) -> Any:
            if not torch.compiler.is_compiling() and self.phase is LoopPhase.BETWEEN_PASSES:
                caller = sys._getframe(1)
                is_recursive = caller.f_code is method.__code__ or _is_in_recursive_conversion(caller)
                if not is_recursive:
                    self._on_read(is_save=name in ("state_dict", "__getstate__"))
            return method(*args, **kwargs)

        setattr(nn.Module, name, read)
        self._patches.callback(setattr, nn.Module, name, method)

    def _on_read(self, *, is_save: bool = False) -> None:
        """End the run before the script uses its model, if no optimizer step can follow."""
        splitter = self._splitter
        if splitter is None or self.phase is not LoopPhase.BETWEEN_PASSES or self._history.is_interrupted:
            return
        if (os.getpid(), threading.get_ident()) != self._owner:  # A loader's forked process has the same call stack.
            return
        if self._step < (splitter.expected_steps or 0):  # The user has said that the script goes on.
            return
        # A loop that counts from 0 to its limit inclusive, as in nanoGPT, saves before a last step that nothing uses.
        is_expected_end = is_save and self._step == splitter.expected_steps and not self._num_computed
        if is_expected_end or not self._loops.may_step_again():
            with torch.inference_mode(mode=False):
                self.finish()
            self._history.on_training_end()

    def _on_write(self, write: Callable[..., Any], obj: object, f: object, *args: Any, **kwargs: Any) -> Any:
        self._on_read(is_save=True)
        if self.local_state is not None:
            self.local_state.record_output(f)
        splitter = self.splitter
        if splitter is not None and not self.is_behind and os.getpid() == self._owner[0]:
            if self._step > 1:  # After a first step with a learning rate of 0, the weights are those of a new start.
                splitter.local_state.record_position(self._optimizer, f"{self._start_id}:{self._step}")
            if splitter.has_peers and self._saved_at_step is None:
                log.info("checkpoints before the last step hold this machine's local model, which is near the run's")
            self._saved_at_step = self._step if splitter.has_peers else self._saved_at_step
        return write(obj, f, *args, **kwargs)

    def finish(self) -> None:
        self._advance(LoopPhase.BETWEEN_PASSES, LoopPhase.TRAINING)
        splitter = self.splitter
        is_suspect = self._may_stop_by_mistake and not self._history.asks_if_catching_up
        if is_suspect and splitter is not None and splitter.is_main and self._step != splitter.expected_steps:
            if self.is_behind:  # The server cannot judge a loop that ends exactly at the run's position.
                raise behind_run_error(f"has ended at step {self._step}")
            log.warning(
                "the script has left its loop at step %d. If that is early stopping, the evaluations of the skipped "
                "steps have used up some of its patience; see loscar.is_catching_up",
                self._step,
            )
        super().finish()

    def on_script_end(self) -> None:
        splitter = self.splitter
        if splitter is not None and self._step < (splitter.expected_steps or 0):
            log.warning(
                "the script took %d steps, not %d, so it used its model before the run's final round; use the run's "
                "final model, and next time omit --steps (`loscar server` then needs --split-work)",
                self._step,
                splitter.expected_steps,
            )
        elif splitter is not None and splitter.is_main and splitter.has_peers and not self.is_behind:
            is_recent = self._saved_at_step is not None and self._step - self._saved_at_step <= 1
            log.warning(
                "the end of the script's training was not visible before its exit, so its own results lack the other "
                "workers' last updates. Use the run's final model, and next time %s",
                f"--steps {self._saved_at_step}" if is_recent else "call model.eval() after the loop",
            )
        self.finish()
