"""`Worker`, which implements a `Session`. `loscar.attach` and the integrations use it directly.

The training thread owns it. If several ranks form one worker, only rank 0 has servers: `Worker.call` runs an operation
there, and gives the other ranks its result, the new status and their parts of the model.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

import torch
from torch.optim import Optimizer

from loscar._sync.drift_correction import CorrectionChange, DriftCorrection
from loscar._sync.identical_batches import NUM_OBSERVED_STEPS, BatchFingerprinter
from loscar._sync.loop_reporter import LoopReporter
from loscar._sync.model_sync import SyncScheduleOverrides
from loscar._sync.ranks import RankGroup
from loscar._sync.sample_counter import SampleCounter
from loscar._sync.server_group import ServerGroup
from loscar._sync.status import SessionStatus
from loscar._sync.step_counter import StepCounter
from loscar._sync.synchronizer import Synchronizer
from loscar._sync.wait_log import WaitLogger
from loscar._torch.constraints import ConstraintObserver
from loscar._torch.flat_model import FlatModel
from loscar._torch.last_saves import LastSaves
from loscar._torch.loop_observer import EditObserver
from loscar._torch.merge_check import MergeCheck
from loscar._torch.patches import Patches
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.sharding import reshard
from loscar._torch.validation import watch_validation
from loscar_core.errors import (
    NO_SPLIT_REMEDY,
    ConfigError,
    SessionFailedError,
    SlowLinkError,
)
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.redaction import redact_message

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

MAX_ERROR_DETAIL_LENGTH = 500

NUM_FULLY_CHECKED_STEPS = 16
"""After these steps, the model's structure is checked only when values are copied for a round."""


def _is_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


class Worker:
    """Joins a run with a model, synchronizes after each optimizer step, and leaves the run.

    `Session` documents the methods and properties that have the same names there.

    Attributes:
        ranks: The ranks that form the worker, or None if this process is a worker by itself.
        servers: The worker's side of the run. None on all ranks but the first, which alone has the next three ones.
        synchronizer: Waits for the run.
        reporter: Tells the server about the loop's losses and samples.
        constraints: Finds the parameters that the loop keeps editing.
        last_saves: Without split work, the files that the script has saved since its latest step.
        on_step: Called after each computed step.
        on_final_model: Called when the model has received its final values, and again before `close` frees their copy.
        needs_final_model: Whether the script goes on after the run, so that it must fail without the final model.
        total_steps: An estimate of the steps that this process takes in a run without split work, or 0.
        is_in_block: Whether a `with` block will close the worker.
    """

    synchronizer: Synchronizer
    reporter: LoopReporter
    constraints: ConstraintObserver

    def __init__(
        self,
        flat_model: FlatModel,
        ranks: RankGroup | None,
        make_servers: Callable[[], ServerGroup],
        overrides: SyncScheduleOverrides,
        optimizer: Optimizer | None,
        project: Callable[[], object] | None,
    ) -> None:
        self.closed = False
        self.flat_model = flat_model
        self.ranks = ranks
        self.servers: ServerGroup | None = None
        self.step_counter = StepCounter(flat_model, self._count_step_of_all_ranks, lambda: self.finished)
        self.samples = SampleCounter(flat_model.parameters)
        self.last_saves = LastSaves()
        self.on_step: Callable[[], None] = lambda: None
        self.on_final_model: Callable[[], None] = lambda: None
        self.needs_final_model = True
        self.total_steps = 0
        self.is_in_block = False
        self._merge_check = MergeCheck(flat_model, has_replicas=ranks is not None)
        self._batches = BatchFingerprinter(lambda: self.steps)
        self._pid = os.getpid()
        self._warned_about_late_steps = False
        self._patches = Patches()
        self._drift_correction: DriftCorrection | None = None

        def join() -> RunConfig:
            if ranks is not None:  # Rewriting all values gives every replica those of the first one.
                flat_model.round_to_float32()
            servers = self.servers = make_servers()
            self.synchronizer = Synchronizer(servers, flat_model, self._on_finished)
            self.reporter = LoopReporter(servers, flat_model, self.samples, self.num_ranks)
            for sync in servers.model_syncs:
                sync.apply_constraints = flat_model.apply_constraints  # A shard's view has no `project`.
                sync.spreads_merges = ranks is None  # A time slice may be shorter than one exchange of the ranks.
            servers.connect(WaitLogger(servers).log_if_due)
            servers.start_training(overrides)
            self.synchronizer.synchronize()  # With `local_steps=0`, a contribution is due before the first step.
            return servers.primary.communicator.status.config

        if ranks is not None:
            ranks.set_model(flat_model)
            if not ranks.is_leader:  # The first rank speaks for the worker.
                log.addFilter(_is_error)
                self._patches.callback(log.removeFilter, _is_error)
        try:
            config = self.call("join", join)
            if config.drift_correction and flat_model.is_sharded:
                raise ConfigError("--drift-correction does not work with FSDP2")
            may_correct = config.drift_correction or TrainingPolicy.for_run(config).detects_different_data
            if may_correct and not flat_model.is_sharded:
                self._drift_correction = DriftCorrection(flat_model, self.servers, is_required=config.drift_correction)
        except BaseException as error:
            self._close_after(error)
            raise

        # This also keeps the worker and its optimizer hook alive if the caller drops the result of `join`. Exit
        # handlers run in reverse order, so this one runs before the I/O thread stops.
        atexit.register(self._disconnect)
        self._watch_loop(optimizer, project)

    def _watch_loop(self, optimizer: Optimizer | None, project: Callable[[], object] | None) -> None:
        """Start all observers of the training loop. They see each optimizer step in this order."""
        model, patches = self.flat_model, self._patches
        model.shadow_weights.watch(patches)
        if self.ranks is not None:
            self.ranks.uneven_inputs.watch(patches, self._undo_uneven_steps)
        if self.servers is not None:
            self.reporter.watch(patches)
        if self._drift_correction is not None:
            self._drift_correction.watch(patches, lambda: self.finished)
            patches.callback(setattr, self, "_drift_correction", None)  # Frees its tensors.
        self._merge_check.watch(patches)
        patches.after_step(self.step_counter.on_optimizer_step, is_guard=True)
        if self.servers is not None:
            is_step_skipped = partial(getattr, self.step_counter, "is_step_skipped")
            EditObserver(model, self.reporter.on_edit, is_step_skipped).watch(patches)
            self.constraints = ConstraintObserver(model, is_step_skipped, self.reporter.on_constraints)
            self.constraints.watch(patches)
        if not (self.status.splits_work or self.finished):
            self._batches.start_observing()
            patches.callback(self._batches.stop_observing)
            if not model.is_sharded:  # Only all ranks together could write its files again.
                self.last_saves.watch(patches)
        model.project = project
        if optimizer is not None:
            model.shadow_weights.match_memory_order(unwrap_optimizer(optimizer))  # It may be about to take a step.
            self.step_counter.optimizer = unwrap_optimizer(optimizer)

    def call(self, description: str, function: Callable[[], T]) -> T:
        """Call `function` in the process that talks to the servers. With several ranks, all get rank 0's result."""
        reshard(self.flat_model.fsdp_modules)
        if self.ranks is None:
            return function()
        if self.closed:
            raise SessionFailedError("the session was closed")
        return self.ranks.call(description, function, lambda: self._servers.status)

    def gather(self, value: T) -> list[T]:
        """Return the `value` of each of the worker's processes, all of which must call this method."""
        return [value] if self.ranks is None else self.ranks.gather(value)

    @property
    def num_ranks(self) -> int:
        return 1 if self.ranks is None else len(self.ranks.global_ranks)

    @property
    def _servers(self) -> ServerGroup:
        """The servers, for code that runs within `call`."""
        assert self.servers is not None
        return self.servers

    @property
    def _is_open(self) -> bool:
        """Whether the worker has not left, and this is the process that joined rather than a forked child."""
        return not self.closed and os.getpid() == self._pid

    @property
    def _can_call(self) -> bool:
        """Whether `call` is still possible. A script may destroy its process group before the session."""
        return not self.closed and (self.ranks is None or torch.distributed.is_initialized())

    @property
    def can_drain(self) -> bool:
        """Whether a script that ends early can still send its training. Its ranks must have stopped together."""
        return self._can_call and not self.finished and (self.ranks is None or self.ranks.stops_together)

    @property
    def status(self) -> SessionStatus:
        return self._servers.status if self.ranks is None else self.ranks.status

    @property
    def finished(self) -> bool:
        return self._servers.finished if self.ranks is None else self.ranks.status.finished

    @property
    def steps(self) -> int:
        return self._servers.stats.steps if self.ranks is None else self.ranks.status.steps

    @property
    def round(self) -> int:
        return self._servers.primary.round if self.ranks is None else self.ranks.status.round

    @property
    def progress(self) -> float | None:
        return self._servers.stats.progress if self.ranks is None else self.ranks.status.progress

    # --- Training -------------------------------------------------------------------------------------------

    def expect_steps(self, total_steps: int) -> None:
        """Set `total_steps`, by which the server paces the sites. In a run that splits work, this has no effect."""
        if not self.status.splits_work:
            self.total_steps = total_steps
            if self.servers is not None:
                self.servers.stats.work.total_steps = total_steps

    def sync(self) -> bool:
        def sync() -> bool:
            if not self.status.method.syncs_explicitly:
                raise ConfigError(f"sync() is not for method {self.status.method.name}, whose rounds follow the steps")
            self._require_open("sync")
            return self.synchronizer.run_round()

        return self.call("sync", sync)

    def _require_open(self, method: str) -> None:
        if not self._is_open:
            raise SessionFailedError(f"{method}() after the session was closed, or in a forked process")

    def _count_step_of_all_ranks(self) -> None:
        try:
            self._count_step()
        except ConfigError:
            # The steps that only some ranks take stay in the model, and the next common step sends them.
            if self.ranks is None or not self.ranks.uneven_inputs.has_rank_ended:
                raise

    def _undo_uneven_steps(self) -> None:
        if self.finished:
            self._restore_final_model(keep_parameters=False)

    @property
    def can_replay(self) -> bool:
        """Whether the ranks can skip passes without agreeing on it. FSDP2 and `Join` communicate in a forward pass."""
        return not self.flat_model.is_sharded and not (self.ranks and self.ranks.uneven_inputs.is_possible)

    def _count_step(self) -> None:
        self.last_saves.files.clear()
        if self.servers is not None:
            self.reporter.collect_losses(self.step_counter)

        # Another worker has computed this step, so it does not count here. The rounds must go on nevertheless.
        if self.step_counter.is_step_skipped:
            if not self.finished and (self.ranks or any(sync.has_work for sync in self._servers.model_syncs)):
                with self._checking_merges(self.steps):
                    self.call("a skipped step", self._record_skipped_step)
            return

        if self.finished:
            self._restore_final_model(keep_parameters=False)
        else:
            with self._checking_merges(self.steps + 1):
                changes = self.call("step" if self.ranks is None else self.ranks.describe_step(), self._record_step)
            if self._drift_correction is not None:
                self._drift_correction.apply(changes)
            if self.steps == NUM_OBSERVED_STEPS and not self.status.splits_work:
                self._report_batches()
        self.on_step()

    def _report_batches(self) -> None:
        fingerprint = self._batches.finish(self.gather)
        if fingerprint and self.servers is not None:
            self.servers.stats.batch_fingerprint = fingerprint
            self.servers.primary_connection.request_heartbeat()

    def _record_skipped_step(self) -> None:
        with self._servers.stats.count_overhead():
            self.synchronizer.require_local_model(visits_all=False)
            self._synchronize_after_step()

    def _record_step(self) -> list[CorrectionChange] | None:
        """Count a step and synchronize. Return the changes of the drift correction, which all ranks need."""
        if self.closed:
            raise SessionFailedError("step() after the session was closed")
        servers = self._servers
        stats = servers.stats
        self.synchronizer.require_local_model(visits_all=stats.steps < NUM_FULLY_CHECKED_STEPS)
        micro_batches = servers.primary_connection.micro_batches
        if not stats.steps and servers.status.splits_work and not micro_batches.follows_micro_batches:
            raise ConfigError("this run splits the work of a script, but this worker would train all of it").with_hint(
                f"replace the script's call of loscar.join by loscar.attach or a LoscarCallback, or {NO_SPLIT_REMEDY}"
            )
        with stats.count_overhead():
            self.reporter.count_samples()
            servers.record_step()
            if stats.steps.bit_count() == 1:  # Only at powers of two, because it may wait for a GPU.
                self.flat_model.shadow_weights.reject_trained_copies()
            self._synchronize_after_step()
            self.synchronizer.keep_pace()
            return None if self._drift_correction is None else self._drift_correction.exchange(stats.steps)

    def _synchronize_after_step(self) -> None:
        """Synchronize, and check that training changes no tensor that would then differ between the workers."""
        self.synchronizer.synchronize()
        self.flat_model.frozen_check.on_step(is_last=self._servers.finished)
        # The main worker of a split run can train on alone, and then has the right model.
        status = self._servers.primary.communicator.status
        if not status.is_main_worker or (status.has_peers and not status.config.split_work):
            self.flat_model.unshared_state.require_none()

    @contextlib.contextmanager
    def _checking_merges(self, steps: int) -> Iterator[None]:
        """Check that the next optimizer step keeps what the block merges after `steps` steps."""
        with self._merge_check.observe_merges(steps):
            yield
        if self.finished:
            self._merge_check.forget_merges()

    def _on_finished(self) -> None:
        self.samples.stop_observing()
        self._batches.stop_observing()
        self.on_final_model()
        if self.needs_final_model and self._servers.has_missed_final_model:
            raise SlowLinkError(
                "this machine's training is in the run's final model, but its connection is too slow to receive that "
                "model, so its script ends before it evaluates or saves another one"
            ).with_hint("take the model and the script's files from the main worker")

    def _restore_final_model(self, *, keep_parameters: bool) -> None:
        """Undo changes to the model since the end of the run, because some libraries take a few more steps.

        With `keep_parameters`, only the buffers are restored, so that the loop's clamping or normalization stays.
        """

        def restore() -> None:
            final = self._servers.final_model()
            # With `--final-round none`, each worker keeps its own model. A released model has no parameters.
            if final is None or not self.flat_model.parameters:
                return
            parameters, buffers = final
            has_changed = self.flat_model.restore(None if keep_parameters else parameters, buffers)
            if has_changed and not self._warned_about_late_steps:
                self._warned_about_late_steps = True
                log.warning(
                    "%s: steps after the run's end are undone. The model keeps the run's final values until the "
                    "session is closed",
                    self.status.name,
                )

        if self._can_call:
            self.call("the end", restore)

    @contextlib.contextmanager
    def global_model(self) -> Iterator[None]:
        if self.finished:
            self._restore_final_model(keep_parameters=self.step_counter.keeps_edits)
        with contextlib.ExitStack() as stack:
            self.call("global_model", lambda: stack.enter_context(self.synchronizer.swap_in_global_model()))
            yield
            self.call("the end of global_model", stack.close)

    def read_run_steps(self) -> int:
        """Return the run's step count, as last reported by the server."""
        return self.call("the run's steps", lambda: self._servers.primary.communicator.status.global_steps)

    def read_local_values(self) -> Floats:
        model = self.flat_model
        return self.call("copy_local_values", model.read_values) if model.is_sharded else model.read_values()

    # --- Leaving --------------------------------------------------------------------------------------------

    def drain(self, timeout_s: float) -> bool:
        return self.call("drain", lambda: self.synchronizer.drain(timeout_s))

    def finish(self, timeout_s: float | None = None, should_leave: Callable[[], bool] = lambda: False) -> bool:
        """Wait for the final model, at most until `should_leave` returns True. Return whether it has arrived."""

        def finish() -> bool:
            self._require_open("finish")
            return self._wait_for_end(timeout_s, should_leave)

        return self.finished or self.call("finish", finish)

    def exit_block(self, error: BaseException | None) -> None:
        """Leave the run at the end of a `with` block: after an error at once, and otherwise after the run's end."""
        self.is_in_block = False
        try:
            if error is not None:
                return
            if self.finished:
                # A split loop skips its late passes, so it has changed its buffers on purpose, as with `update_bn`.
                if not (self.status.splits_work and self.step_counter.keeps_edits):
                    self._restore_final_model(keep_parameters=self.step_counter.keeps_edits)
            elif self._can_call:
                self.call("the end of the block", self._finish_unless_leaving)
            elif self.servers is not None:  # Rank 0 finishes without the other ranks.
                self._finish_unless_leaving()
        except BaseException as exit_error:
            error = exit_error
            raise
        finally:
            self._close_after(error)

    def finish_before_teardown(self) -> None:
        """Wait for the final model now, because the script is about to destroy the process group of its ranks."""
        if self._can_call and not self.finished:
            self.call("the end of the block", self._finish_unless_leaving)

    def _finish_unless_leaving(self) -> None:
        if self._is_open and not self.synchronizer.is_interrupted and not self._servers.primary.drain_started:
            self._wait_for_end(timeout_s=None)

    def _wait_for_end(self, timeout_s: float | None, should_leave: Callable[[], bool] = lambda: False) -> bool:
        # With split work, the server takes the constrained parameters of the final model from the main worker.
        status = self.status
        keeps_constraints = self.ranks is None and (status.is_main_worker or not status.splits_work)
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.last_saves.updating(self.flat_model.module, lambda: self.finished))
            self.synchronizer.loan.end()
            if keeps_constraints:
                stack.enter_context(self.constraints.kept(holds_values=status.splits_work))
            return self.synchronizer.finish(timeout_s, should_leave)

    def close(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        if reason is None and self._is_open and self.servers is not None:
            self.flat_model.frozen_check.finish_comparison()
        atexit.unregister(self._disconnect)
        self._patches.close()
        if not self._is_open:
            return
        self._disconnect(reason, detail)
        servers = self.servers
        if servers is not None:
            self.synchronizer.loan.end()
        if servers is not None and servers.finished:
            self.on_final_model()
            servers.free_final_model()  # First, because unflattening temporarily needs more memory.
        self.flat_model.unflatten()

    def release_model(self) -> None:
        """Let go of the model of a finished run. The session still reports validation losses and writes its file."""
        self._patches.close()
        self._patches = Patches()
        watch_validation(self._patches, self.reporter.report_validation_loss)
        self.step_counter.optimizer = None
        self.flat_model.release()

    def _close_after(self, error: BaseException | None) -> None:
        """Close the session, and report `error` to the server as the reason unless it is no fault of the script."""
        if error is None or isinstance(error, KeyboardInterrupt | SlowLinkError):
            self.close()
        else:
            detail = redact_message(f"{type(error).__name__}: {error}", sys.argv, os.environ)
            self.close(LeaveReason.FAILED, detail[:MAX_ERROR_DETAIL_LENGTH])

    def _disconnect(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        """Leave the run without touching the model. Does nothing if already closed, or in a forked child."""
        if not self._is_open:
            return
        self.closed = True
        servers = self.servers
        if servers is None:
            return
        if reason is None:
            reason = LeaveReason.FINISHED if servers.finished else LeaveReason.LEFT
            if servers.stats.started and not servers.finished:
                name = servers.primary.communicator.status.name
                log.warning("%s has left before the run's end, so its own copy of the model is not final", name)
        servers.disconnect(reason, detail)
