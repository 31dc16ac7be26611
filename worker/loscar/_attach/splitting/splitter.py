"""Follows the decisions of the worker's `Leader` about a script's passes and updates, on each of its processes.

A script may ask about the run on only some ranks, so all answers come from `Group.view`. The training thread owns this
object.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, TypeVar
from weakref import WeakSet, ref

from torch.optim import Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._attach.splitting.local_state import LocalState
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import NormBase
from loscar._sync.leader import Leader
from loscar._sync.splitting.batch_fingerprint import DatasetReader, MicroBatch
from loscar._sync.splitting.step_scaling import scale_running_statistics, scale_update
from loscar._sync.splitting.work_splitting import LoopSettings, WorkSplitter
from loscar._sync.worker import Worker
from loscar._torch.shadow_weights import averaged_weights
from loscar_core.split_work.rate_decisions import RateDecisions
from loscar_core.system.critical_section import critical_section

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

DRAIN_TIMEOUT_S = 20.0
"""Seconds for which a script that ends early sends its remaining progress. Kubernetes kills a process after 30."""


@critical_section
class Splitter:
    """A loop's access to a run that splits its work. `Leader` documents the members that have the same names there.

    Args:
        worker: A worker that has just joined such a run.
        find_datasets: Returns the datasets that the loop is reading.

    Attributes:
        settings: The loop's settings, which `configure` changes.
        expected_steps: The server's `--steps`, or None.
        local_state: The files with which this machine continues after a restart.
        owns_next_step: Whether this worker computes at least a whole step after the current pass.
        is_last_pass: Whether the ranks have agreed that no pass follows the current one.
        has_ended: Whether the script's loop has ended.
        repeated_steps: The steps that this worker computes outside of the run, which has trained them already.
        exact_step: The step from which a restarted script has the state of an uninterrupted one, or None.
        saves_optimizers: Whether this object saves the optimizers, because no snapshots include them.
    """

    def __init__(
        self, worker: Worker, settings: LoopSettings, find_datasets: Callable[[], list[DatasetReader]]
    ) -> None:
        self._worker = worker
        self._group = worker.group
        self.expected_steps = self._group.ask(
            f"a loop that starts at step {settings.first_step}",
            Leader.start_splitting,
            settings.first_step,
            find_datasets,
        )
        self.settings = settings
        self.configure(total_steps=self.expected_steps or 0)
        self.local_state = LocalState(worker)
        self.owns_next_step = False
        self.is_last_pass = False
        self.has_ended = False
        self.repeated_steps = range(0)
        self.exact_step: int | None = None
        self.saves_optimizers = True
        self._updated: WeakSet[Optimizer] = WeakSet()
        self._norm_layers = [ref(m) for m in worker.flat_model.module.modules() if isinstance(m, NormBase)]
        self._scaled_statistics = ExitStack()
        self._is_on_cpu = all(storage.is_cpu for storage in worker.flat_model.storages)

    # --- Questions and reports, which any process may make by itself ----------------------------------------

    @property
    def is_active(self) -> bool:
        """Whether anything is left to train, because neither the run nor the script's loop has ended."""
        return not (self.has_ended or self._group.view.finished)

    @property
    def is_main(self) -> bool:
        return self._group.view.is_main

    @property
    def has_peers(self) -> bool:
        return self._group.view.has_peers

    @property
    def rate_decisions(self) -> RateDecisions | None:
        return self._group.view.rate_decisions

    def is_behind(self, step: int) -> bool:
        """Return whether the run has trained at least `step` steps before this loop has caught up with it."""
        return not self.has_ended and self.exact_step is None and step < self._group.view.catch_up_step

    def may_compute(self, step: int) -> bool:
        return self._group.view.may_compute(step)

    def needs_batch(self, step: int, index: int, distance: int) -> bool:
        """Return whether to load a micro-batch that follows the next one after `distance` passes."""
        is_needed = self._group.tell(lambda leader: leader.splitter.needs_batch(step, index, distance))
        return self.may_compute(step) if is_needed is None else is_needed

    def tell(self, report: Callable[[WorkSplitter], T]) -> T | None:
        """Call `Group.tell` with the leader's splitter."""
        return self._group.tell(lambda leader: report(leader.splitter))

    def configure(self, **changes: Any) -> None:
        """Change fields of `settings`."""
        self.settings = replace(self.settings, **changes)
        reported = replace(self.settings, takes_whole_steps=True) if self._group.needs_whole_steps else self.settings
        self.tell(lambda splitter: splitter.configure(reported))

    def on_update(self, *, applies: bool) -> None:
        """Record that an optimizer is about to use the gradients of the passes so far, or to discard them."""
        self._scale_statistics(1)
        self._group.tell(lambda leader: leader.splitter.on_update(applies=applies))

    def begin_repetition(self, step: int) -> bool:
        """Return whether a pass of `step` is repeated. The worker takes no part in the run while it repeats steps."""
        self._worker.set_suspended(is_suspended=step in self.repeated_steps)
        return self._worker.is_suspended

    def wait_for_device(self) -> None:
        """Let the device finish its work. An audited step does so before each pass, and before and after its update."""
        if not self._is_on_cpu:
            with script_clock.running:
                self._worker.flat_model.synchronize_devices()

    def _scale_statistics(self, stride: int) -> None:
        """Let each further batch count as `stride` batches in normalization layers. A stride of 1 undoes that."""
        if self._norm_layers:
            self._scaled_statistics.close()
            layers = (layer for reference in self._norm_layers if (layer := reference()) is not None)
            scale_running_statistics(layers, stride, self._scaled_statistics)

    # --- Decisions, in which all processes take part --------------------------------------------------------

    def try_advance_run(self) -> bool:
        return self._group.ask("a start from its own checkpoint", Leader.try_advance_run)

    def repeat_pass(self, batch: MicroBatch) -> None:
        self._group.ask(f"pass {batch.index} of the repeated step {batch.step}", Leader.repeat_pass, batch)

    def record_first_step(self, step: int, per_step: int) -> bool:
        return self._group.ask(f"a first step of {per_step} passes", Leader.record_first_step, step, per_step)

    def begin_pass(self, batch: MicroBatch) -> float:
        """Begin the script's next micro-batch, and return the factor for its gradient, or 0 if it is skipped.

        Raises:
            LoscarError: If the session fails while it waits for the server.
        """
        if batch.is_audited:
            self.wait_for_device()
        is_save_due = self.saves_optimizers and time.perf_counter() >= self.local_state.save_due_s
        description = f"pass {batch.index} of step {batch.step}"
        plan = self._group.ask(description, Leader.plan_pass, batch, is_save_due=is_save_due)
        self.owns_next_step, self.is_last_pass = plan.owns_next_step, plan.is_last
        self._scale_statistics(plan.stride)
        if plan.save is not None:
            started_s = time.perf_counter()
            self.local_state.save_optimizers(plan.save)
            self.local_state.schedule_save(duration_s := time.perf_counter() - started_s, is_snapshot=False)
            self.tell(lambda splitter: splitter.timer.record_saving(duration_s))
        if plan.ends_loop:
            self._wait_for_end()
        return plan.weight

    def restore_optimizer(self, optimizer: Optimizer) -> bool:
        """Before an optimizer's first update, load its saved state. Return whether it has skipped earlier steps."""
        if optimizer in self._updated:
            return False
        self._updated.add(optimizer)
        if self.exact_step is not None:
            self.local_state.adopt(optimizer)
            self.tell(lambda splitter: splitter.optimizers.add(optimizer, has_state=True))
            return False
        step = self._group.ask("the first update", Leader.find_current_step)
        age = step - self.local_state.restore_optimizer(optimizer, step, self.settings.first_step)
        self.tell(lambda splitter: splitter.optimizers.add(optimizer, has_state=has_stepped(optimizer), state_age=age))
        return step > self.settings.first_step

    def scale_update(self, optimizer: Optimizer, undo: ExitStack) -> None:
        """Let the optimizer make up for the steps that this worker omits, until `undo` is closed."""
        scale_update(optimizer, self._group.ask("an update", Leader.plan_update, optimizer), undo)

    def on_interrupt(self) -> None:
        """Give the remaining micro-batches back, and save the optimizers."""
        save = self._group.ask("an early end", Leader.interrupt_loop)
        # A pause saves its snapshot after this worker's last update, possibly in a later step that it has skipped.
        # Saving the earlier step would delete the snapshot's optimizers.
        if save is not None and save.step > max(self.local_state.list_snapshots(), default=0):
            self.local_state.save_optimizers(save)

    def finish(self) -> None:
        """End the script's loop."""
        self._worker.set_suspended(is_suspended=False)
        self._wait_for_end()
        self.has_ended = True

    def _wait_for_end(self) -> None:
        """Report that no further pass follows. Wait for the final model, or leave if the run goes on."""
        worker = self._worker
        self._scale_statistics(1)
        if worker.finished or worker.closed:
            return
        with averaged_weights(self._updated):
            early_step = self._group.ask("the end of the loop", Leader.end_loop)
        worker.step_counter.keeps_edits = True  # The rest of the last step may apply a constraint.
        if early_step is not None:
            log.warning("this script ends at step %d without the final model, and the run waits for others", early_step)
            self.on_interrupt()
            worker.drain(DRAIN_TIMEOUT_S)
            worker.close()
