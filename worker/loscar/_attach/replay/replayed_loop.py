"""Skips the passes of an unchanged loop, by replaying the model's outputs and omitting the backward calls.

A backward call counts as training once an optimizer step has followed its call site. Other backward calls, such as
those of an adversarial evaluation, always run.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from statistics import mode
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import nn
from torch.optim import LBFGS, Optimizer

from loscar._attach.deferred.deferred_batch import count_samples
from loscar._attach.loops.interception import ModuleInterceptor
from loscar._attach.loops.loop import MIN_SKIPPED_PASSES, MIN_TURN_STEPS, BackwardCall, Loop
from loscar._attach.loops.loop_setup import LoopSetup
from loscar._attach.loops.script_source import find_loop_library
from loscar._attach.loops.skipping_cost import Obstacle
from loscar._attach.loops.step_position import StepPosition
from loscar._attach.model_discovery import all_parameters
from loscar._attach.replay.abandoned_passes import IterationDetector
from loscar._attach.replay.model_pass import ModelPass, ReplayContext
from loscar._attach.replay.output_replay import OutputReplay
from loscar._attach.replay.zero_gradients import ZeroGradients
from loscar._hooks.autograd import release_saved_tensors
from loscar._hooks.frames import CallSite, call_site
from loscar._hooks.heap import live_instances
from loscar._hooks.optimizer import parameters_of
from loscar._hooks.script_clock import script_clock
from loscar._sync.splitting.work_splitting import WorkSplitter

log = logging.getLogger("loscar.worker")

NUM_DISCOVERY_PASSES = 3
"""Number of first passes in which the calls that are part of training are usually found."""


class _UnreplayedPass(NamedTuple):
    """A skipped pass without a call that can be replayed."""

    reason_to_compute: str


class ReplayedLoop(Loop):
    """A loop that knows nothing of the run."""

    def __init__(self, setup: LoopSetup) -> None:
        worker, patches, model = setup.worker, setup.patches, setup.worker.flat_model.module
        super().__init__(setup, StepPosition(lambda: self._per_step))
        self._context = ReplayContext(self.random_numbers, {len(p) for p in model.parameters() if p.dim()})
        self._first_optimizers: WeakSet[Optimizer] = WeakSet()  # Those that the model has when it joins.
        if setup.splitter is not None:
            worker.flat_model.unshared_state.follows_all_passes = True
            trains_model = worker.flat_model.shadow_weights.trains_model
            self._first_optimizers.update(filter(trains_model, live_instances(Optimizer)))
        self._num_further_losses = setup.first_step.num_further_losses
        self._choose_advice()
        self._parameters = list(worker.flat_model.parameters)
        self._training_sites: set[CallSite] = set()
        self._sites_before_step: set[CallSite] = set()  # Of the model's calls that cannot end the run.
        self._is_decided = False  # Whether `position.weight` belongs to the current pass.
        self._recent_lengths: deque[int] = deque(maxlen=2)  # The last step of an epoch may be short.
        self._version: int | None = None  # Of a parameter, at the end of the last pass of the current step.
        self._weight_sums: list[float] | None = None  # At the same moment, if a check is due.
        self._zero_gradients = ZeroGradients(self._parameters)
        self._stepped: list[Optimizer] = []  # The optimizers that have used the latest gradients.
        self._leaders: list[Optimizer] = []  # Each optimizer that has been the first to use a step's gradients.
        self._num_turn_steps = 0  # Number of steps in a row that the last of these has begun.
        self._computed_calls_at_step = 0
        self._is_graph_retained = False  # By the latest backward call of the current step.
        self._calls_modules = False  # Whether training passes reach the weights through intercepted calls.
        self._skipped: deque[ModelPass | _UnreplayedPass] = deque(maxlen=MIN_SKIPPED_PASSES)
        self._replay = OutputReplay(
            model,
            self._context,
            self.call_record,
            should_skip=lambda site, inputs: not self._begin_call(site, inputs),
            needs_recording=lambda: self.splitter is None or not self.splitter.owns_next_step,
        )
        patches.callback(self._replay.close)
        self._iterations = IterationDetector(setup.batches, self._training_sites, self._replay.repeated_sites)
        self._follows_new_iteration = False  # Whether the current pass has another batch than the previous one.
        self._has_failed = False  # Whether the latest backward call has raised an exception.
        self._interceptor = ModuleInterceptor(worker.flat_model.parameters, self._call_module)
        patches.callback(self._interceptor.close)
        self._zero_gradients.watch(patches, worker.flat_model)

    def _is_own_use(self) -> bool:
        return self._context.is_suspended  # A deferred call uses the model too.

    def _select_compared_inputs(self, inputs: object) -> object:
        return self._replay.select_data(inputs)

    def before_end(self) -> None:
        if self._is_decided:
            self._discard_pass()
        self._replay.close_passes()  # No further pass would close them.

    def _choose_advice(self) -> None:
        """Recommend `should_compute` only to a user who can edit the loop."""
        self.skipping_cost.remedy = self.remedy
        if (library := find_loop_library()) is not None:
            self.remedy = f"turn off any option or callback of {library} that causes this"
            self.skipping_cost.remedy = f"{self.remedy}, such as a score on the training batches"
        self.skip_note = (
            "This error occurred in a skipped micro-batch, which LOSCAR leaves to another machine. The model then "
            "returns stand-ins, and neither its hooks nor the backward pass run. If the script needs them, "
            f"{self.remedy} (docs/scripts.md)."
        )

    def _call_module(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        with script_clock.paused:
            site = None if self._context.is_suspended or not torch.is_grad_enabled() else call_site()
            if site is not None:
                self.call_record.follow_call(site)
            if (detector := self.end_detector) is not None:
                if site is not None and site not in self._sites_before_step and detector.loops.is_before_step():
                    self._sites_before_step.add(site)
                # A training call at its usual place in the loop cannot be the first use of the final model.
                is_usual = self.call_record.is_fast and site in self._sites_before_step
                if not (is_usual and self._replay.is_training_call(module, site)):
                    detector.on_read()
            if self.evaluations.is_active and not self._context.is_suspended:
                compute = partial(self._replay.call_module, module, call, site, args, kwargs)
                return self.evaluations.call(module, (args, kwargs), compute)
            return self._replay.call_module(module, call, site, args, kwargs)

    # --- Passes ---------------------------------------------------------------------------------------------

    @property
    def _per_step(self) -> int:
        return max(self._recent_lengths, default=1)

    @property
    def may_fail_from_skipping(self) -> bool:
        index, length = self._batches.position or (0, 0)
        is_between_epochs = index + 1 == length and not self.position.num_pending
        return super().may_fail_from_skipping and not is_between_epochs

    @property
    def may_train_other_models(self) -> bool:
        return not self._replay.has_called_model

    def _begin_call(self, site: CallSite, inputs: object) -> float:
        """Return `_pass_weight` for a training call of the model, which may show that the loop has left out a batch."""
        position = self.position
        may_have_left = self._is_decided or position.index >= self._per_step
        is_next_iteration = may_have_left and self._iterations.is_next_iteration(site)
        if self._is_decided and is_next_iteration:
            self._replay.abandon_pass(site)
            self._discard_pass()
            self._is_decided = False
            if position.index >= self._per_step:
                self._pass_step()
        elif is_next_iteration and (self._has_failed or not self._zero_gradients.has_gradients):
            self._discard_step()

        if not self._is_decided:
            self._iterations.on_pass(site, is_fast=self.call_record.is_fast)
            self._follows_new_iteration = is_next_iteration
        return self._pass_weight(inputs)

    def _discard_pass(self) -> None:
        if self.position.weight and self.position.num_pending and self.splitter is not None:
            self.splitter.tell(WorkSplitter.abandon_pass)
        self.position.discard_pass()

    def _discard_step(self) -> None:
        """Count a step whose gradients the loop has discarded, as for an infinite norm."""
        if (splitter := self.splitter) is not None:
            for _ in range(self.position.num_pending_computed):
                splitter.tell(WorkSplitter.abandon_pass)
        self.position.count_update()
        self._pass_step()

    def _pass_step(self) -> None:
        self.position.begin_step(self.position.step + 1)
        self._version = self._weight_sums = None

    def _pass_weight(self, inputs: object = None) -> float:
        """Return the factor for the gradient of the current pass, which is 0 if the pass is skipped."""
        if not self._is_decided:
            has_changed = self._weight_sums is not None and self._weight_sums != self._sum_weights()
            if has_changed or self._version not in (None, self._parameters[0]._version):
                self.refuse("it changes the weights between two backward passes of one step, as SAM and FGM do")
            self.begin_pass(inputs, count_samples(inputs))
            self._is_decided = True
            self._has_failed = False
            if self.end_detector is not None:
                self.end_detector.await_backward()
            self.is_skipping = not self.position.weight
            if self.position.weight:
                self._zero_gradients.remove()
        return self.position.weight

    def _sum_weights(self) -> list[float]:
        """Return a checksum of the weights. Their version counters miss changes through `.data`."""
        sums = [storage.sum(dtype=torch.float32) for storage in self.worker.flat_model.storages]
        return torch.stack([value.to(sums[0].device) for value in sums]).nan_to_num().tolist()

    def on_backward(self, call: BackwardCall) -> None:
        replay = self._replay

        # No optimizer step has followed this line of the script so far. It may not be training, so it runs as it is.
        if replay.open_pass is None and call.site not in self._training_sites:
            self.unknown_sites.append(call.site)
            replay.end_pass(None)
            self._zero_gradients.remove()
            with self._context.suspend():
                call.run(1.0)
            return

        # Several losses of one forward pass make up one micro-batch.
        is_further_loss = not replay.has_called_model and (self._calls_modules or self._is_graph_retained)
        is_replayable = replay.open_pass is not None or (is_further_loss and bool(replay.passes))
        if not (is_further_loss and self.position.index):
            self._end_forward_pass(call.losses)
        self._is_graph_retained = call.retains_graph

        # After the end of a run without split work, the script may still use its gradients for anything.
        if self.position.weight or (self.end_detector is None and not is_replayable):
            self._zero_gradients.remove()
            self._has_failed = True
            with self._context.suspend():
                call.run(self.position.weight or 1.0)
            self._has_failed = False
        else:
            if not self.position.num_pending_computed:  # Otherwise the step has true gradients already.
                self._zero_gradients.fill()
            if not call.retains_graph:
                release_saved_tensors(call.losses)

        self._set_between_passes(is_between=True)  # The last passes may not make up a step.

    def _end_forward_pass(self, losses: object) -> None:
        replay, weight, position = self._replay, self._pass_weight(), self.position
        open_pass = replay.open_pass

        # A loop that clears its gradients only now shows late that it has left out the previous step.
        if self._follows_new_iteration and position.index > self._per_step and not self._zero_gradients.has_gradients:
            self._pass_step()
            position.index = 1
        self._follows_new_iteration = False

        # If most of the recently skipped passes had to be computed anyway, remember the most frequent reason.
        reasons = list(filter(None, map(attrgetter("reason_to_compute"), self._skipped)))
        is_usual = 2 * len(reasons) > len(self._skipped)
        self.skipping_cost.forward = Obstacle(mode(reasons)) if is_usual else None
        if not weight:
            self._skipped.append(open_pass or _UnreplayedPass(replay.obstacle))

        is_first_pass = self.position.num_passes <= NUM_DISCOVERY_PASSES
        if is_first_pass and open_pass is None and self.splitter is not None:
            # If the next pass is replayed, its time lacks the forward pass.
            self.splitter.tell(WorkSplitter.ignore_pass_duration)

        # An audit takes checksums that reveal whether the script changes weights between two micro-batches.
        is_due = weight and self.call_record.is_audited and self.position.index < self._per_step
        self._weight_sums = self._sum_weights() if is_due else None
        self._version = self._parameters[0]._version

        self._is_decided = False
        self._calls_modules = replay.has_called_model
        replay.end_pass(losses)
        if not self.call_record.is_fast:
            self._interceptor.descend()

    # --- Optimizer steps ------------------------------------------------------------------------------------

    @contextmanager
    def counting_step(self, optimizer: Optimizer) -> Iterator[None]:
        unknown_sites = self.unknown_sites

        # Several optimizers may step one after another on the same gradients, which counts as one step.
        if self._stepped and not self.position.index and not unknown_sites and optimizer not in self._stepped:
            self._stepped.append(optimizer)
            yield
            return
        self._check_turns(optimizer)

        # No micro-batch was recognized in this step, so its calls of `backward` are new places of training.
        if not self.position.index:
            if not unknown_sites:
                self.refuse("it takes an optimizer step without a call of backward()")
            self._training_sites.update(unknown_sites)
            if not self.position.is_first_step:
                for _ in unknown_sites:  # Every machine has computed these passes, but only their owner applies them.
                    self.begin_pass(None, 0)

        self._zero_gradients.on_step(was_computed=self.position.num_pending_computed > 0 or self.position.is_first_step)
        self._recent_lengths.append(max(1, self.position.index or len(unknown_sites) - self._num_further_losses))
        yield

        # Prepare for the next step.
        has_run_model = self._replay.num_computed_calls != self._computed_calls_at_step
        self.has_run_model = has_run_model or not self._replay.passes
        self._computed_calls_at_step = self._replay.num_computed_calls
        self._pass_step()
        self._stepped = [optimizer]

    def _check_turns(self, optimizer: Optimizer) -> None:
        """Count a step that `optimizer` begins, and refuse optimizers that take turns."""
        if self._leaders[-1:] != [optimizer]:
            if optimizer in self._leaders:
                if self._num_turn_steps < MIN_TURN_STEPS:
                    self.refuse("its optimizers take turns, as in a GAN, so its passes depend on each other")
                self._leaders.remove(optimizer)
            self._leaders.append(optimizer)
            self._num_turn_steps = 0
        self._num_turn_steps += 1
        if self._num_turn_steps == MIN_TURN_STEPS:
            self._warn_about_idle_optimizers()

    def _warn_about_idle_optimizers(self) -> None:
        """Warn once about an optimizer whose later steps may cause a refusal."""
        # An optimizer for parameters that are being trained already is usually a part of a wrapper.
        trained = set(all_parameters([*self._leaders, *self._stepped]))
        idle = [o for o in self._first_optimizers if isinstance(o, LBFGS) or not trained.issuperset(parameters_of(o))]
        self._first_optimizers.clear()
        if idle:
            log.warning(
                "the script's further optimizer %s has not taken a step yet, and its steps will be split too. If it "
                "belongs to an evaluation, create it after the first step. If it will take turns with another, as in "
                "a GAN, or repeat its closure, as LBFGS does, the script is refused then, unless you %s",
                min(type(optimizer).__name__ for optimizer in idle),
                self.remedy,
            )
