"""`Worker`, which implements a `Session`. `loscar.attach` and the integrations use it directly.

The training thread owns it. Each process of a worker has one, and reaches the run through its `Group`.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial

from torch.optim import Optimizer

from loscar._hooks.optimizer import is_fast_step
from loscar._hooks.patches import Patches
from loscar._sync.drift_correction import DriftCorrection
from loscar._sync.group import Group, LeaderFactory
from loscar._sync.identical_batches import NUM_OBSERVED_STEPS, BatchFingerprinter
from loscar._sync.leader import Leader
from loscar._sync.model_sync import SyncScheduleOverrides
from loscar._sync.server_group import ServerGroup
from loscar._sync.status import SessionStatus
from loscar._sync.step_counter import StepCounter
from loscar._torch.flat_model import FlatModel
from loscar._torch.last_saves import LastSaves
from loscar._torch.merge_check import MergeCheck
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.validation import watch_validation
from loscar_core.errors import ConfigError, SlowLinkError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.redaction import redact_message

log = logging.getLogger("loscar.worker")

MAX_ERROR_DETAIL_LENGTH = 500


class RunFinishedExit(SystemExit):
    """Exits an `attach` block or the process when the run finishes. Libraries do not catch a `SystemExit`."""


def _is_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


class Worker:
    """Joins a run with a model, synchronizes after each optimizer step, and leaves the run.

    `Session` documents the methods and properties that have the same names there.

    Attributes:
        group: The processes that form the worker.
        last_saves: Without split work, the files that the script has saved since its latest step.
        exits_on_finish: Whether a step at the end of the run closes the worker and raises `RunFinishedExit`.
        total_steps: An estimate of the steps that this process takes in a run without split work, or 0.
        is_suspended: Whether the model is behind the run's, so that its steps are neither counted nor sent.
        is_in_block: Whether a `with` block will close the worker.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        make_group: Callable[[LeaderFactory], Group],
        make_servers: Callable[[], ServerGroup],
        overrides: SyncScheduleOverrides,
        optimizer: Optimizer | None,
        project: Callable[[], object] | None,
    ) -> None:
        self.flat_model = flat_model
        self.step_counter = StepCounter(flat_model, self._count_step_of_all_ranks, lambda: self.finished)
        self.last_saves = LastSaves()
        self.exits_on_finish = False
        self.total_steps = 0
        self.is_suspended = False
        self.is_in_block = False
        self._batches = BatchFingerprinter(lambda: self.steps)
        self._pid = os.getpid()
        self._patches = Patches()
        self._drift_correction: DriftCorrection | None = None

        def make_leader(size: int) -> Leader:
            is_step_skipped = partial(getattr, self.step_counter, "is_step_skipped")
            return Leader(make_servers(), size, self.last_saves, is_step_skipped, self._batches.stop_observing)

        try:
            self.group = group = make_group(make_leader)
        except BaseException:
            flat_model.unflatten()
            raise
        self._merge_check = MergeCheck(flat_model, has_replicas=group.size > 1)
        if not group.is_leader:  # The first rank speaks for the worker.
            log.addFilter(_is_error)
            self._patches.callback(log.removeFilter, _is_error)
        try:
            config = group.ask("join", Leader.join, overrides)
            if config.drift_correction and flat_model.is_sharded:
                raise ConfigError("--drift-correction does not work with FSDP2")
            may_correct = config.drift_correction or TrainingPolicy.for_run(config).detects_different_data
            if may_correct and not flat_model.is_sharded:
                self._drift_correction = DriftCorrection(flat_model, is_required=config.drift_correction)
        except BaseException as error:
            self._close_after(error)
            raise

        # This also keeps the worker and its optimizer hook alive if the caller drops the result of `join`. Exit
        # handlers run in reverse order, so this one runs before the I/O thread stops.
        atexit.register(self._disconnect)
        self._watch_loop(optimizer, project)

    def _watch_loop(self, optimizer: Optimizer | None, project: Callable[[], object] | None) -> None:
        """Observe the training loop until the worker closes or releases its model."""
        model, patches = self.flat_model, self._patches
        patches.observe_steps(self)
        patches.callback(self._merge_check.forget_merges)
        patches.callback(setattr, self, "_drift_correction", None)  # Frees its tensors.
        self.group.watch(patches, self._undo_uneven_steps)
        self.group.tell(lambda leader: leader.reporter.watch(patches))
        if not (self.status.splits_work or self.finished):
            self._batches.start_observing()
            patches.callback(self._batches.stop_observing)
            if not model.is_sharded:  # Only all ranks together could write its files again.
                self.last_saves.watch(patches)
        model.set_projection(project)
        if optimizer is not None:
            model.shadow_weights.match_memory_order(unwrap_optimizer(optimizer))  # It may be about to take a step.
            self.step_counter.optimizer = unwrap_optimizer(optimizer)

    @property
    def closed(self) -> bool:
        return self.group.is_closed

    @property
    def _is_open(self) -> bool:
        """Whether the worker has not left, and this is the process that joined rather than a forked child."""
        return not self.closed and os.getpid() == self._pid

    @property
    def can_drain(self) -> bool:
        """Whether a script that ends early can still send its training. Its ranks must have stopped together."""
        return self.group.can_ask and not (self.finished or self.is_suspended) and self.group.stops_together

    @property
    def can_replay(self) -> bool:
        """Whether the ranks can skip passes without agreeing on it. FSDP2 and `Join` communicate in a forward pass."""
        return not (self.flat_model.is_sharded or self.group.may_have_uneven_inputs)

    @property
    def status(self) -> SessionStatus:
        return self.group.view.status

    @property
    def finished(self) -> bool:
        return self.group.view.finished

    @property
    def steps(self) -> int:
        return self.group.view.steps

    @property
    def round(self) -> int:
        return self.group.view.round

    @property
    def progress(self) -> float | None:
        return self.group.view.progress

    # --- Training -------------------------------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare for a step of any optimizer in this process."""
        if not is_fast_step():  # The optimizer may be new.
            self.flat_model.shadow_weights.before_step(optimizer)
            self.group.tell(lambda leader: leader.reporter.record_optimizer(optimizer))
            if self._drift_correction is not None:
                self._drift_correction.register(optimizer, self._patches, lambda: self.finished)
        self._merge_check.before_step(optimizer)
        self.group.tell(Leader.before_step, optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Count a step of any optimizer in this process if it trains the model, and exchange values with the run."""
        if not is_fast_step():
            self.flat_model.shadow_weights.after_step(optimizer)
        self._merge_check.after_step(optimizer)
        self.step_counter.on_optimizer_step(optimizer)  # It calls `_count_step`.
        self.group.tell(Leader.after_step, optimizer)

    def set_suspended(self, *, is_suspended: bool) -> None:
        """Set `is_suspended` in all processes. After a finished run, the model gets its final values."""
        if is_suspended != self.is_suspended:
            self.is_suspended = is_suspended
            self._merge_check.forget_merges()
            if not is_suspended and self.group.can_ask:
                self.group.ask("the end of the repeated steps", Leader.end_repetition)

    def expect_steps(self, total_steps: int) -> None:
        """Set `total_steps`, by which the server paces the sites. In a run that splits work, this has no effect."""
        if not self.status.splits_work:
            self.total_steps = total_steps
            self.group.tell(lambda leader: leader.reporter.report_total_steps(total_steps))

    def sync(self) -> bool:
        return self.group.ask("sync", Leader.run_round)

    def _count_step_of_all_ranks(self) -> None:
        try:
            self._count_step()
        except ConfigError:
            # The steps that only some ranks take stay in the model, and the next common step sends them.
            if not self.group.has_rank_ended:
                raise

    def _undo_uneven_steps(self) -> None:
        if self.finished:
            self._restore_final_model(keep_parameters=False)

    def _count_step(self) -> None:
        group = self.group
        self.last_saves.files.clear()
        group.tell(lambda leader: leader.reporter.collect_losses(self.step_counter))

        # Another worker has computed this step, so it does not count here. The rounds must go on nevertheless.
        if self.step_counter.is_step_skipped:
            if not (self.finished or self.is_suspended) and group.may_have_merges:
                with self._checking_merges(self.steps):
                    group.ask("a skipped step", Leader.record_skipped_step)
            return

        if self.finished:
            self._restore_final_model(keep_parameters=False)
        else:
            with self._checking_merges(self.steps + 1):
                changes = group.ask(group.describe_step(), Leader.record_step, self._drift_correction)
            if self._drift_correction is not None:
                self._drift_correction.apply(changes)
            if self.steps == NUM_OBSERVED_STEPS and not self.status.splits_work:
                fingerprint = self._batches.finish(group.gather)
                group.tell(lambda leader: leader.reporter.report_batches(fingerprint))
        if self.exits_on_finish and self.finished:
            self.close()
            raise RunFinishedExit

    @contextlib.contextmanager
    def _checking_merges(self, steps: int) -> Iterator[None]:
        """Check that the next optimizer step keeps what the block merges after `steps` steps."""
        with self._merge_check.observe_merges(steps):
            yield
        if self.finished:
            self._merge_check.forget_merges()

    def _restore_final_model(self, *, keep_parameters: bool) -> None:
        """Undo changes to the model since the end of the run, because some libraries take a few more steps.

        With `keep_parameters`, only the buffers are restored, so that the loop's clamping or normalization stays.
        """
        if self.group.can_ask:
            self.group.ask("the end", Leader.restore_final_model, keep_parameters=keep_parameters)

    @contextlib.contextmanager
    def global_model(self) -> Iterator[None]:
        if self.finished:
            self._restore_final_model(keep_parameters=self.step_counter.keeps_edits)
        self.group.ask("global_model", Leader.load_global_model)
        try:
            yield
            self.group.ask("the end of global_model", Leader.unload_global_model)
        finally:
            self.group.tell(Leader.unload_global_model)  # After an error, the other ranks may not get here.

    def read_run_steps(self) -> int:
        return self.group.ask("the run's steps", Leader.read_run_steps)

    def read_local_values(self) -> Floats:
        if self.flat_model.is_sharded:
            return self.group.ask("copy_local_values", Leader.read_local_values)
        return self.flat_model.read_values()

    # --- Leaving --------------------------------------------------------------------------------------------

    def drain(self, timeout_s: float) -> bool:
        return self.group.ask("drain", Leader.drain, timeout_s)

    def finish(self, timeout_s: float | None = None) -> bool:
        return self.finished or self.group.ask("finish", Leader.finish, timeout_s)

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
            elif self.group.can_ask:
                self.finish_unless_leaving()
            else:  # The first rank finishes without the others.
                self.group.tell(Leader.finish_unless_leaving)
        except BaseException as exit_error:
            error = exit_error
            raise
        finally:
            self._close_after(error)

    def finish_unless_leaving(self) -> None:
        """Wait for the final model, unless the worker has been interrupted or has begun to drain."""
        if self.group.can_ask and not self.finished:
            self.group.ask("the end of the block", Leader.finish_unless_leaving)

    def close(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        if reason is None and self._is_open and self.group.is_leader:
            self.flat_model.frozen_check.finish_comparison()
        atexit.unregister(self._disconnect)
        self._patches.close()
        if self._is_open:
            self._disconnect(reason, detail)
            self.group.tell(Leader.free_final_model)  # First, because unflattening temporarily needs more memory.
            self.flat_model.unflatten()

    @property
    def can_release_model(self) -> bool:
        """Whether the run has finished, and the worker has a copy of its final model."""
        if self.closed or not (self.group.acts_alone and self.finished):
            return False
        return self.group.tell(lambda leader: leader.servers.final_model()) is not None

    def release_model(self) -> None:
        """Let go of the model of a finished run. The session still reports validation losses and writes its file."""
        self._patches.close()
        self._patches = Patches()
        self.group.tell(lambda leader: watch_validation(self._patches, leader.reporter.report_validation_loss))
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
        if self._is_open:
            self.group.is_closed = True
            self.group.tell(Leader.disconnect, reason, detail)
