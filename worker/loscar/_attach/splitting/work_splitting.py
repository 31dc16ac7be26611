"""A worker's part in a run that splits a script's work: which micro-batches it computes, and what it reports.

A `Loop` observes the script and calls `WorkSplitter` in the training thread. The I/O thread sends the splitter's
reports with the heartbeats and stores the server's assignments.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from enum import Enum, auto
from weakref import WeakKeyDictionary, WeakSet

from torch.optim import Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._attach.splitting.batch_fingerprint import DataComparison, MicroBatch
from loscar._attach.splitting.local_state import LocalState
from loscar._attach.splitting.pass_timing import PassTimer
from loscar._attach.splitting.step_scaling import OptimizerScaler, scale_running_statistics
from loscar._attach.splitting.work_requests import WorkRequester
from loscar._sync.critical_section import critical_section
from loscar._sync.server_group import ServerGroup
from loscar._torch.flat_model import FlatModel
from loscar._torch.private_api import NormBase
from loscar._torch.shadow_weights import averaged_weights
from loscar.session import Session
from loscar_core.errors import NO_SPLIT_REMEDY, ConfigError, LoscarError
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.split_work.micro_batches import (
    MAX_MICRO_BATCHES_PER_STEP,
    TICKS_PER_STEP,
    MicroBatchReport,
    PauseForecast,
    ScriptSetting,
)
from loscar_core.units import ceil_div

log = logging.getLogger("loscar.worker")

ASK_REMEDY = "put each batch's computation under `if loscar.should_compute():`, and counters and schedulers after it"

DRAIN_TIMEOUT_S = 20.0
"""Seconds for which a script that ends early sends its remaining progress. Kubernetes kills a process after 30."""


def cannot_split_error(reason: str, remedy: str) -> LoscarError:
    """Return the error for a script whose work cannot be split correctly."""
    return ConfigError(f"cannot split the work of this script: {reason}").with_hint(
        f"{remedy}, or {NO_SPLIT_REMEDY} (docs/guides/split-work.md)"
    )


class _Phase(Enum):
    """How a loop stands to the run's training."""

    AT_RUN = auto()  # It has joined at the run's step, so the step that it computed before joining counts.
    CATCHING_UP = auto()  # It has joined later, and skips all passes up to its first own one.
    TRAINING = auto()


@critical_section
class WorkSplitter:
    """Follows a loop's position, decides which micro-batches it computes, and reports what it has trained.

    Args:
        session: The open session of a run with `split_work`, to which `servers` and `model` belong.
        finish_loop: Waits for the final model until its argument returns True, and returns whether it has arrived.
        first_step: The script's step at which this process has started.
        settings: What the server compares with the other workers.

    Attributes:
        expected_steps: The server's `--steps`, or None.
        total_steps: Number of steps that the script is expected to take, or 0 if it is unknown.
        takes_whole_steps: Whether the loop can only compute or skip all micro-batches of a step together.
        steps_per_group: If above 1, each group of this many steps should go to one worker.
        owns_next_step: Whether this worker computes at least a whole step after the current pass.
        local_state: The files with which this machine continues after a restart.
    """

    def __init__(
        self,
        session: Session,
        servers: ServerGroup,
        model: FlatModel,
        finish_loop: Callable[[Callable[[], bool]], bool],
        first_step: int,
        settings: tuple[ScriptSetting, ...],
    ) -> None:
        config = servers.primary.communicator.status.config
        assert config is not None
        self.expected_steps = config.steps
        self.total_steps = config.steps or 0
        self.takes_whole_steps = False
        self.steps_per_group = 0
        self.owns_next_step = False
        self.local_state = LocalState(session, config.generation)
        self._model = model
        self._finish_loop = finish_loop
        self._session = session
        self._connection = servers.primary_connection
        self._sync = servers.primary
        self._sync.copies_sweeps = False
        self._stats = servers.primary.stats
        self._generation = config.generation
        self._policy = TrainingPolicy.for_run(config)
        self._settings = settings
        self._mailbox = self._connection.micro_batches
        self._cursor = self._mailbox.cursor
        self._cursor.position = first_step * TICKS_PER_STEP
        is_at_run = first_step == self._sync.communicator.status.global_steps
        # A run may resume from a checkpoint that has rounds, but no step yet.
        applies_first_step = session.status.joined_at_start or (is_at_run and (first_step > 0 or self.is_main))
        self._phase = _Phase.AT_RUN if applies_first_step else _Phase.CATCHING_UP
        self._leftovers_end = 0  # The run's step when this loop began with leftovers; 0 once it gets later work.
        self._per_step = 1
        self._first_step = first_step
        self.timer = PassTimer(model, self._stats)
        self._comparison = DataComparison(first_step)
        self._requester = WorkRequester(session, servers, self.timer)
        self._pauses = PauseForecast()
        self._pauses.start_at(self._cursor.position)
        self._next_pause = 0  # As last reported.
        self._step_weights: list[float] = []  # The results of `begin_pass` in the current step.
        self._step_share = 0.0
        self._scalers: WeakKeyDictionary[Optimizer, OptimizerScaler] = WeakKeyDictionary()
        self._norm_layers = WeakSet(m for m in model.module.modules() if isinstance(m, NormBase))
        self._scaled_statistics = ExitStack()
        self._mailbox.follows_micro_batches = True

    @property
    def is_main(self) -> bool:
        return self._sync.communicator.status.is_main_worker

    @property
    def has_peers(self) -> bool:
        return self._sync.communicator.status.has_peers

    @property
    def _step(self) -> int:
        """Number of the script's steps that have begun."""
        return ceil_div(self._cursor.position, TICKS_PER_STEP)

    def is_behind(self, step: int) -> bool:
        """Return whether the run has trained at least `step` steps before this loop has caught up with it."""
        assignment = self._cursor.assignment
        if self._phase is _Phase.TRAINING and not self._leftovers_end:
            return False
        if assignment.loop_end:
            return step * TICKS_PER_STEP < assignment.loop_end
        run_step = max(assignment.ledger.end // TICKS_PER_STEP, self._sync.communicator.status.global_steps)
        return step < run_step or (0 < step == run_step and not self._session.finished)

    def _has_run_passed(self) -> bool:
        assignment = self._cursor.assignment
        return not (self.is_main or assignment.loop_end) and assignment.run_position > self._step * TICKS_PER_STEP

    def pause(self) -> None:
        """Announce an evaluation or a checkpoint, during which the other workers train on up to the next one."""
        with self._mailbox.condition:
            self._pauses.record(self._cursor.position, is_announced=True)
        self._connection.request_heartbeat()

    # --- Passes ---------------------------------------------------------------------------------------------

    def try_advance_run(self) -> bool:
        """Move a new or restarted run forward to this script, if that has a later checkpoint than the server."""
        run = self._sync.communicator.status
        is_restart = run.welcome is not None and (run.welcome.recovering or run.welcome.pending_workers > 0)
        run_position = max(run.global_steps, run.step_offset or 0) * TICKS_PER_STEP
        # In a later term, even the model of round 0 is from the server's checkpoint and not from this script.
        has_old_start = run.position.round == 0 and run.welcome is not None and run.welcome.term > 1
        has_own_model = self._phase is _Phase.AT_RUN and not has_old_start
        continues_run = is_restart and not has_own_model and self._cursor.position >= run_position
        # The other workers may lack the checkpoint, and must not train its steps again.
        begins_run = self.is_main and self._session.status.joined_at_start and run_position == 0 < self._first_step
        if not (continues_run or begins_run):
            return False
        self._cursor.position = run_position  # The first step marks the steps in between as done.
        self._phase = _Phase.TRAINING
        return True

    def record_first_step(self, step: int, per_step: int) -> bool:
        """Account for the step that the script has computed before joining, and return whether it should be applied."""
        applies = self._phase is not _Phase.CATCHING_UP
        self._per_step = min(per_step, MAX_MICRO_BATCHES_PER_STEP)
        self.timer.skipped.count += per_step  # Only passes after joining count as computed.
        with self._mailbox.condition:
            if applies:
                self._cursor.pass_empty_ticks(step * TICKS_PER_STEP)  # A gradient scaler has omitted these steps.
            for index in range(per_step):
                self._cursor.begin(step, index, self._per_step, is_own=applies)
        return applies

    def begin_pass(self, batch: MicroBatch) -> float:
        """Begin the script's next micro-batch, and return the factor for its gradient, or 0 if it is skipped.

        The script divides its loss by the number of micro-batches per step. The factor makes up for the skipped ones,
        so that gradient clipping and the optimizer see a gradient of the usual scale.

        Raises:
            LoscarError: If the session fails while it waits for the server.
        """
        self.timer.stop()
        if not batch.index:
            if 0 < self._cursor.assignment.loop_end <= self._step * TICKS_PER_STEP:
                self.finish()
                return 0.0
            self._begin_step(batch.step)
        if self._cursor.assignment.has_other_values and self._comparison.rules_out_augmentation(batch):
            raise cannot_split_error(
                "its dataset has other samples than the run's at the same indices",
                "use the same data on all machines, sort lists of files, and seed random splits",
            )
        self._comparison.record(batch)
        with self._mailbox.condition:
            is_own = self._wait_for_assignment(batch)
            if not any(self._step_weights[: batch.index]):
                self._step_share = self._cursor.share_of_step(batch.step)
            self._cursor.begin(batch.step, batch.index, self._per_step, is_own=is_own)
            stride = self._cursor.stride if is_own else 0.0
            start, stop = next(iter(self._cursor.upcoming), (0, 0))
            self.owns_next_step = start == self._cursor.position and stop >= start + 2 * TICKS_PER_STEP
            self._model.buffers.keeps_moving_averages = is_own or (stop > 0 and self.timer.computed.count > 0)
        if self.is_main and 0 < self._next_pause <= self._cursor.position:
            self._next_pause = 0
            self._connection.request_heartbeat()  # The other workers may be waiting here.
        self._scaled_statistics.close()
        scale_running_statistics(self._norm_layers, round(stride), self._scaled_statistics)
        self.timer.start(batch.step, self._per_step, is_own=is_own)
        weight = is_own / self._step_share if self._step_share else stride
        weight = min(weight, 1.0 if self.takes_whole_steps else float(self._cursor.assignment.cells_per_step))
        self._step_weights[batch.index :] = [weight]
        return weight

    def _wait_for_assignment(self, batch: MicroBatch) -> bool:
        """Move to a micro-batch, and return whether it is this worker's. The caller holds the mailbox's lock."""
        self._per_step = min(batch.per_step, MAX_MICRO_BATCHES_PER_STEP)
        self._mailbox.make_micro_batch_report = self._make_report
        self._cursor.pass_empty_ticks(batch.step * TICKS_PER_STEP)
        # All micro-batches of a whole step follow its first one.
        index = self._per_step if self.takes_whole_steps and batch.index else batch.index
        if self._phase is not _Phase.TRAINING:
            if not self._requester.ask(batch.step, index, self._per_step):
                return False
            # The server checks the skipped steps before this loop may change the model.
            self._requester.wait_until_reported(self._comparison.ended_steps)
            self._pauses.start_at(self._cursor.position)
            if self._phase is _Phase.CATCHING_UP:
                # The first micro-batches may be leftovers, far before the step to which the model belongs.
                self._leftovers_end = self._cursor.assignment.ledger.end // TICKS_PER_STEP
            self._phase = _Phase.TRAINING
        is_own = self._requester.ask(batch.step, index, self._per_step)
        if is_own and batch.step >= self._leftovers_end:
            self._leftovers_end = 0
        return is_own

    def _begin_step(self, step: int) -> None:
        if self.timer.has_paused:
            with self._mailbox.condition:
                self._pauses.record(self._cursor.position)
        with self._stats.count_overhead():
            self._save_step(step)

    def _save_step(self, step: int) -> None:
        """Copy a lone worker's model and save the optimizers as far as that is due, after `step` complete steps."""
        has_copied = self._sync.copy_sweep()
        if has_copied:
            self._connection.request_heartbeat()  # The checkpoint's ledger needs all steps of the copy.
        if time.perf_counter() < self.local_state.save_due_s:
            return
        # A lone worker's run resumes from one of its copies, so the optimizers should be from the same step.
        if has_copied or not self._sync.communicator.is_in_lone_sweep:
            self.local_state.save_optimizers(step, self._cursor.assignment.checkpoint_step)

    def needs_batch(self, step: int, index: int, distance: int) -> bool:
        """Return whether to load a micro-batch that follows the next one after `distance` passes."""
        self._requester.prefetch_distance = distance
        if not index and self._comparison.needs_values(step, self._cursor.assignment.ledger.end // TICKS_PER_STEP):
            return True
        with self._mailbox.condition:
            if self.takes_whole_steps and index:
                index = self._per_step if step < self._step else 0
            return self._cursor.is_own(step, index, self._per_step) is not False

    def ignore_pass_duration(self) -> None:
        """Leave the current pass out of the speed estimates, because it does not do what its kind usually does."""
        self.timer.running = None

    def _make_report(self) -> MicroBatchReport:
        self._next_pause = self._pauses.next_after(self._cursor.position) if self._phase is _Phase.TRAINING else 0
        return replace(
            self._cursor.make_report(self._per_step),
            total_steps=self.total_steps,
            takes_whole_steps=self.takes_whole_steps,
            steps_per_group=self.steps_per_group,
            generation=self._generation,
            compute_s=self.timer.computed.mean_s,
            skip_s=self.timer.skipped.mean_s,
            lookahead_s=self._requester.lookahead_s,
            is_interrupted=self._requester.is_interrupted,
            next_pause=self._next_pause,
            steps=self._comparison.pop_ended_steps(),
            settings=self._settings if self._mailbox.needs_settings else (),
        )

    # --- Steps ----------------------------------------------------------------------------------------------

    def on_update(self, *, applies: bool) -> None:
        """Record that an optimizer is about to use the gradients of the passes so far, or to discard them."""
        self.timer.on_update(applies=applies)
        self._scaled_statistics.close()
        self._stats.pass_weights = tuple(self._step_weights)
        with self._mailbox.condition:
            self._cursor.on_update(applies=applies)
            if applies:  # This replaces the entry of a step that a gradient scaler has omitted.
                self._stats.script_steps[self._stats.steps :] = [self._step]
                self._phase = _Phase.TRAINING
            self._mailbox.make_micro_batch_report = self._make_report
        if self._requester.is_run_ending:
            self._connection.request_heartbeat()  # The server is about to log the final counts.

    def scale_step(self, optimizer: Optimizer, undo: ExitStack) -> None:
        """Let the optimizer make up for the steps that this worker omits, until `undo` is closed."""
        if optimizer not in self._scalers:
            self.local_state.restore_optimizer(optimizer, self._step - 1, self._first_step)
            missed_steps = 0 if has_stepped(optimizer) else max(0, self._stats.script_steps[0] - 1)
            self._scalers[optimizer] = OptimizerScaler(optimizer, missed_steps)
        if not self._policy.scales_optimizer:
            return
        with self._mailbox.condition:
            assignment = self._cursor.assignment
            own_stride = max(1.0, self._cursor.stride / assignment.cells_per_step)
        rate_factor = self._policy.learning_rate_factor(1 / assignment.largest_share, assignment.fastest_stride)
        self._scalers[optimizer].scale(optimizer, rate_factor, own_stride, undo, assignment.rate_backoff)
        self._stats.has_unknown_momentum |= self._scalers[optimizer].has_unknown_momentum

    def on_interrupt(self) -> None:
        """Give the remaining micro-batches back before the others pass them, and save the optimizers."""
        self._requester.is_interrupted = True
        self._connection.request_heartbeat()
        if self._stats.script_steps:
            self.local_state.save_optimizers(self._stats.script_steps[-1], self._cursor.assignment.checkpoint_step)

    def log_share(self) -> None:
        """Say how much of the script this worker has computed, once its loop has ended."""
        log.info(
            "%s computed %d of the script's %d micro-batches after joining; computing one took %.3g s and skipping one "
            "%.3g s",
            self._session.name,
            self.timer.computed.count,
            self.timer.computed.count + self.timer.skipped.count,
            self.timer.computed.mean_s,
            self.timer.skipped.mean_s,
        )

    def finish(self) -> None:
        """Report that the script's loop has ended. Wait for the final model, or leave if the run goes on."""
        self._scaled_statistics.close()
        if self._session.finished or self._session.closed or self._stats.draining:
            return
        with self._mailbox.condition:
            self._cursor.pass_empty_ticks(self._step * TICKS_PER_STEP)
        with averaged_weights(self._scalers):
            has_finished = self._finish_loop(self._has_run_passed)
        if not has_finished and self._has_run_passed():
            log.warning("this script has ended at step %d, and the run continues on the other machines", self._step)
            self.on_interrupt()
            self._session.drain(DRAIN_TIMEOUT_S)
            self._session.close()
