"""`Leader`, the part of a worker that only its first process has. The training thread owns it.

Its section "Decisions" lists everything that the first process decides for all. Beside these, the processes only pool
facts of their own with `Group.gather`, such as whether their weights are finite and which saved states they can load.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, TypeVar

from torch.optim import Optimizer

from loscar._sync.drift_correction import CorrectionChange, DriftCorrection, GradientExchange
from loscar._sync.loop_reporter import LoopReporter
from loscar._sync.model_lender import ModelLender
from loscar._sync.model_sync import SyncScheduleOverrides
from loscar._sync.server_group import ServerGroup
from loscar._sync.splitting.batch_fingerprint import DatasetReader, MicroBatch
from loscar._sync.splitting.loop_health import LoopHealth
from loscar._sync.splitting.split_optimizers import SavePlan
from loscar._sync.splitting.step_scaling import UpdatePlan
from loscar._sync.splitting.work_splitting import LoopSettings, PassPlan, WorkSplitter
from loscar._sync.status import SessionStatus
from loscar._sync.synchronizer import Synchronizer
from loscar._sync.wait_log import WaitLogger
from loscar._torch.constraints import ConstraintObserver
from loscar._torch.last_saves import LastSaves
from loscar._torch.loop_observer import EditObserver
from loscar_core.errors import NO_SPLIT_REMEDY, ConfigError, SessionFailedError, SlowLinkError, StopDeniedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, TickRange
from loscar_core.split_work.rate_decisions import RateDecisions

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

NUM_FULLY_CHECKED_STEPS = 16
"""After these steps, the model's structure is checked only when values are copied for a round."""


class LeaderSnapshot(NamedTuple):
    """The facts of a `Leader` at the end of a decision, which that class documents.

    Attributes:
        possible_work: Ranges that include all later ticks that this worker will compute.
    """

    status: SessionStatus
    finished: bool
    steps: int
    round: int
    progress: float | None
    is_main: bool
    has_peers: bool
    catch_up_step: int = -1
    rate_decisions: RateDecisions | None = None
    possible_work: tuple[TickRange, ...] = ()
    is_snapshot_due: bool = False
    is_leaving: bool = False

    def may_compute(self, step: int) -> bool:
        first, end = step * TICKS_PER_STEP, (step + 1) * TICKS_PER_STEP
        return any(start < end and first < stop for start, stop in self.possible_work)


class Leader:
    """Takes part in the run for all processes of a worker. Other code reaches it only through its `Group`.

    Args:
        is_step_skipped: Returns whether the optimizer's current step leaves the model unchanged.
        on_finished: Called whenever the model is found to have its final values.

    Attributes:
        servers: The worker's side of the run.
        synchronizer: Waits for the run.
        reporter: Tells the server about the loop's losses and samples.
        constraints: Finds the parameters that the loop keeps editing.
        lender: Shows a site's script the global model.
        needs_final_model: Whether the script goes on after the run, so that it must fail without the final model.
        snapshot_due_s: The `time.perf_counter()` from which the script's state should be saved.
    """

    def __init__(
        self,
        servers: ServerGroup,
        num_ranks: int,
        last_saves: LastSaves,
        is_step_skipped: Callable[[], bool],
        on_finished: Callable[[], None],
    ) -> None:
        model = servers.flat_model
        self.servers = servers
        self.synchronizer = Synchronizer(servers, model, self._on_finished)
        self.reporter = LoopReporter(servers, model, num_ranks)
        self.constraints = ConstraintObserver(model, is_step_skipped, self.reporter.on_constraints)
        self.lender = ModelLender(servers, self.synchronizer, self.constraints)
        self.needs_final_model = True
        self.snapshot_due_s = math.inf
        self._edits = EditObserver(model, self.reporter.on_edit, is_step_skipped)
        self._gradients = GradientExchange(model, servers)
        self._splitter: WorkSplitter | None = None
        self._model = model
        self._num_ranks = num_ranks
        self._last_saves = last_saves
        self._report_finished = on_finished
        self._final_model_writers: list[Callable[[ServerGroup], None]] = []
        self._global_model = ExitStack()
        self._pid = os.getpid()
        self._warned_about_late_steps = False
        for sync in servers.model_syncs:
            sync.spreads_merges = num_ranks == 1  # A time slice may be shorter than one exchange of the ranks.

    @property
    def splitter(self) -> WorkSplitter:
        """The worker's part in a run that splits the work, after `start_splitting`."""
        assert self._splitter is not None
        return self._splitter

    # --- Facts, which every process reads in `Group.view` ---------------------------------------------------

    @property
    def status(self) -> SessionStatus:
        return self.servers.status

    @property
    def finished(self) -> bool:
        return self.servers.finished

    @property
    def steps(self) -> int:
        return self.servers.stats.steps

    @property
    def round(self) -> int:
        return self.servers.primary.round

    @property
    def progress(self) -> float | None:
        return self.servers.stats.progress

    @property
    def is_main(self) -> bool:
        return self.servers.primary.communicator.status.is_main_worker

    @property
    def has_peers(self) -> bool:
        return self.servers.primary.communicator.status.has_peers

    @property
    def catch_up_step(self) -> int:
        """The loop is behind the run at the steps before this one."""
        return self.splitter.catch_up_step

    @property
    def rate_decisions(self) -> RateDecisions | None:
        """The main worker's learning rates, or None if it is not there to choose them."""
        return self.splitter.rate_decisions

    @property
    def is_snapshot_due(self) -> bool:
        return time.perf_counter() >= self.snapshot_due_s

    @property
    def is_leaving(self) -> bool:
        """Whether the loop trains its last micro-batches after a signal."""
        return self.splitter.handover.has_begun

    def may_compute(self, step: int) -> bool:
        """Return whether a micro-batch of the step that is about to begin is this worker's, or is not assigned yet."""
        return self.splitter.may_compute(step)

    def take_snapshot(self) -> LeaderSnapshot:
        facts = self.status, self.finished, self.steps, self.round, self.progress, self.is_main, self.has_peers
        if self._splitter is None:
            return LeaderSnapshot(*facts)
        work = self.catch_up_step, self.rate_decisions, self._splitter.list_possible_work()
        return LeaderSnapshot(*facts, *work, self.is_snapshot_due, self.is_leaving)

    # --- Decisions, which all processes make with `Group.ask` -----------------------------------------------

    def join(self, overrides: SyncScheduleOverrides) -> RunConfig:
        """Connect, receive the run's model, and wait for the start of the run."""
        servers = self.servers
        servers.connect(WaitLogger(servers).log_if_due)
        servers.start_training(overrides)
        self.synchronizer.synchronize()  # With `local_steps=0`, a contribution is due before the first step.
        return servers.primary.communicator.status.config

    def record_step(self, correction: DriftCorrection | None) -> list[CorrectionChange] | None:
        """Count a computed step and synchronize. Return the changes of the drift correction, if one is wanted."""
        servers, stats = self.servers, self.servers.stats
        if servers.has_left:
            raise SessionFailedError("step() after the session was closed")
        self.synchronizer.require_local_model(visits_all=stats.steps < NUM_FULLY_CHECKED_STEPS)
        if not stats.steps and servers.status.splits_work and self._splitter is None:
            raise ConfigError("this run splits the work of a script, but this worker would train all of it").with_hint(
                f"replace the script's call of loscar.join by loscar.attach or a LoscarCallback, or {NO_SPLIT_REMEDY}"
            )
        with stats.count_overhead():
            self.reporter.count_samples()
            servers.record_step()
            if stats.steps.bit_count() == 1:  # Only at powers of two, because it may wait for a GPU.
                self._model.shadow_weights.reject_trained_copies()
            self._synchronize_after_step()
            self.synchronizer.keep_pace()
            return None if correction is None else self._gradients.exchange(correction, stats.steps)

    def record_skipped_step(self) -> None:
        """Synchronize after a step that another worker has computed, and that does not count here."""
        with self.servers.stats.count_overhead():
            self.synchronizer.require_local_model(visits_all=False)
            self._synchronize_after_step()

    def run_round(self) -> bool:
        if not self.status.method.syncs_explicitly:
            raise ConfigError(f"sync() is not for method {self.status.method.name}, whose rounds follow the steps")
        self._require_open("sync")
        return self.synchronizer.run_round()

    def load_global_model(self) -> None:
        self._global_model.enter_context(self.synchronizer.swap_in_global_model())

    def unload_global_model(self) -> None:
        self._global_model.close()

    def restore_final_model(self, *, keep_parameters: bool) -> None:
        """Undo changes to the model since the end of the run, or with `keep_parameters` only those of its buffers."""
        final = self.servers.final_model()
        # With `--final-round none`, each worker keeps its own model. A released model has no parameters.
        if final is None or not self._model.parameters:
            return
        parameters, buffers = final
        has_changed = self._model.restore(None if keep_parameters else parameters, buffers)
        if has_changed and not self._warned_about_late_steps:
            self._warned_about_late_steps = True
            log.warning(
                "%s: steps after the run's end are undone. The model keeps the run's final values until the "
                "session is closed",
                self.status.name,
            )

    def read_run_steps(self) -> int:
        """Return the run's step count, as last reported by the server."""
        return self.servers.primary.communicator.status.global_steps

    def read_local_values(self) -> Floats:
        return self._model.read_values()

    def read_modification_time(self, path: Path) -> float | None:
        """Return the time of a file on the first process's disk, which the others may not share, or None."""
        return path.stat().st_mtime if path.exists() else None

    def load_trainer_results(self, load: Callable[[], T]) -> T:
        """Return the evaluations of an earlier process, which only the first one has saved."""
        return load()

    def drain(self, timeout_s: float) -> bool:
        return self.synchronizer.drain(timeout_s)

    def finish(self, timeout_s: float | None, should_leave: Callable[[], bool] = lambda: False) -> bool:
        """Wait for the final model, at most until `should_leave` returns True. Return whether it has arrived."""
        self._require_open("finish")
        # With split work, the server takes the constrained parameters of the final model from the main worker.
        status = self.status
        keeps_constraints = self._num_ranks == 1 and (status.is_main_worker or not status.splits_work)
        with ExitStack() as stack:
            stack.enter_context(self._last_saves.updating(self._model.module, lambda: self.finished))
            self.synchronizer.loan.end()
            if keeps_constraints:
                stack.enter_context(self.constraints.kept(holds_values=status.splits_work))
            return self.synchronizer.finish(timeout_s, should_leave)

    def finish_unless_leaving(self) -> None:
        if self._is_open and not self.synchronizer.is_interrupted and not self.servers.primary.drain_started:
            self.finish(timeout_s=None)

    def start_splitting(self, first_step: int, find_datasets: Callable[[], list[DatasetReader]]) -> int | None:
        """Begin to follow a loop that starts at `first_step`, and return the server's `--steps`."""
        health = LoopHealth(self.servers, self.reporter.backward_losses.peek_losses)
        self._splitter = WorkSplitter(self.servers, LoopSettings(first_step), self._num_ranks, find_datasets, health)
        return self.servers.primary.communicator.status.config.steps

    def try_advance_run(self) -> bool:
        """Move a new or restarted run forward to this script, if that has a later checkpoint than the server."""
        return self.splitter.try_advance_run()

    def record_first_step(self, step: int, per_step: int) -> bool:
        """Account for the step that the script has computed before joining, and return whether it should be applied."""
        return self.splitter.record_first_step(step, per_step)

    def plan_pass(self, batch: MicroBatch, *, is_save_due: bool) -> PassPlan:
        """Begin the script's next micro-batch. This may have to wait for the server."""
        return self.splitter.plan_pass(batch, is_save_due=is_save_due)

    def repeat_pass(self, batch: MicroBatch) -> None:
        self.splitter.repeat_pass(batch)

    def end_repetition(self) -> None:
        """Give the model its final values, if the run has finished while the script repeated its steps."""
        if (final := self.servers.final_model()) is not None:
            self._model.restore(*final)

    def count_trained_steps(self) -> int:
        return self.splitter.num_trained_steps

    def wait_until_checked(self) -> None:
        self.splitter.wait_until_checked()

    def plan_snapshot(self, step: int) -> SavePlan:
        self.snapshot_due_s = math.inf
        return SavePlan(step, self.splitter.checkpoint_step)

    def announce_signal(self) -> None:
        """Do nothing. Each decision tells all processes the first one's `Group.received_signal`."""

    def find_current_step(self) -> int:
        """Return the number of the script's steps before the one whose passes have just ended."""
        return self.splitter.num_begun_steps - 1

    def plan_update(self, optimizer: Optimizer) -> UpdatePlan:
        """Return how to scale a step. Each rank may see other gradients, but all must use the same learning rate."""
        return self.splitter.optimizers.plan_update(optimizer)

    def interrupt_loop(self) -> SavePlan | None:
        """Give the remaining micro-batches back before the others pass them. Return which optimizer states to save."""
        self.splitter.on_interrupt()
        return self.splitter.optimizers.plan_last_save()

    def end_loop(self) -> int | None:
        """Wait for the final model after the script's loop. Return the loop's step if the run goes on without it."""
        splitter = self.splitter
        if self.servers.stats.draining:
            return None
        splitter.complete_step()
        has_finished = self.finish(timeout_s=None, should_leave=splitter.has_run_passed)
        return splitter.num_begun_steps if not has_finished and splitter.has_run_passed() else None

    # --- Reports and questions, which concern only this process (`Group.tell`) ------------------------------

    def before_step(self, optimizer: Optimizer) -> None:
        """Look for the loop's edits of the weights since the previous step."""
        self._edits.before_step(optimizer)
        self.constraints.before_step(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record the weights after a step and its merges."""
        self._edits.after_step(optimizer)
        self.constraints.after_step(optimizer)

    @property
    def has_merges(self) -> bool:
        return self._is_paused() or any(sync.has_work for sync in self.servers.model_syncs)

    def schedule_snapshot(self, due_s: float) -> None:
        self.snapshot_due_s = due_s

    def set_addresses(self, addresses: Sequence[str]) -> None:
        for connection, address in zip(self.servers.connections, addresses, strict=True):
            connection.address = address

    def interrupt(self) -> None:
        self.synchronizer.is_interrupted = True

    def stop_run(self, reason: str) -> None:
        communicator = self.servers.primary.communicator
        welcome = communicator.status.welcome
        assert welcome is not None  # The worker has joined.
        if welcome.stop_denied:
            raise StopDeniedError(f"the join URL of worker {self.status.name} may not stop the run")
        communicator.stop_run(reason)

    def lacks_final_model(self) -> bool:
        """Return whether the script needs the run's final model and does not have it."""
        return self.needs_final_model and (not self.finished or self.servers.has_missed_final_model)

    def waive_final_model(self) -> None:
        self.needs_final_model = False

    def keep_final_model(self, write: Callable[[ServerGroup], None]) -> None:
        """Call `write` when the final model arrives, and again before `free_final_model`."""
        self._final_model_writers.append(write)

    def free_final_model(self) -> None:
        """Leave the module with its own values after `disconnect`, and free the copy of a finished run's model."""
        self.synchronizer.loan.end()
        if self.finished:
            self._write_final_model()
            self.servers.free_final_model()

    def disconnect(self, reason: LeaveReason | None, detail: str) -> None:
        servers = self.servers
        if reason is None:
            reason = LeaveReason.FINISHED if servers.finished else LeaveReason.LEFT
            if servers.stats.started and not servers.finished:
                name = servers.primary.communicator.status.name
                log.warning("%s has left before the run's end, so its own copy of the model is not final", name)
        servers.disconnect(reason, detail)

    # --- Helpers --------------------------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        return not self.servers.has_left and os.getpid() == self._pid

    def _is_paused(self) -> bool:
        return self._splitter is not None and self._splitter.handover.is_paused

    def _require_open(self, method: str) -> None:
        if not self._is_open:
            raise SessionFailedError(f"{method}() after the session was closed, or in a forked process")

    def _synchronize_after_step(self) -> None:
        """Synchronize, and check that training changes no tensor that would then differ between the workers."""
        self.synchronizer.synchronize()
        if self._is_paused():
            self.synchronizer.pause(self._is_paused)
        self._model.frozen_check.on_step(is_last=self.finished)
        # The main worker of a split run can train on alone, and then has the right model.
        status = self.servers.primary.communicator.status
        if not status.is_main_worker or (status.has_peers and not status.config.split_work):
            self._model.unshared_state.require_none()

    def _write_final_model(self) -> None:
        for write in self._final_model_writers:
            write(self.servers)

    def _on_finished(self) -> None:
        self.reporter.samples.stop_observing()
        self._report_finished()
        self._write_final_model()
        if self.lacks_final_model():
            raise SlowLinkError(
                "this machine's training is in the run's final model, but its connection is too slow to receive that "
                "model, so its script ends before it evaluates or saves another one"
            ).with_hint("take the model and the script's files from the main worker")
