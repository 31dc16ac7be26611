"""A worker's part in a run that splits a script's work: which micro-batches it computes, and what it reports.

The worker's `Leader` owns a `WorkSplitter`, and calls it in the training thread. The I/O thread sends its
reports with the heartbeats and stores the server's assignments.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from loscar._sync.server_group import ServerGroup
from loscar._sync.splitting.assignment_waiter import AssignmentWaiter
from loscar._sync.splitting.batch_fingerprint import DataComparison, DatasetReader, MicroBatch
from loscar._sync.splitting.handover import Handover
from loscar._sync.splitting.loop_health import LoopHealth
from loscar._sync.splitting.pass_timing import PassTimer
from loscar._sync.splitting.split_optimizers import SavePlan, SplitOptimizers
from loscar_core.errors import NO_SPLIT_REMEDY, ConfigError, LoscarError
from loscar_core.split_work.loop_comparison import OTHER_SAMPLES
from loscar_core.split_work.micro_batches import (
    MAX_MICRO_BATCHES_PER_STEP,
    MAX_PASS_S,
    MAX_PROBED_DATASETS,
    MAX_REPORTED_SETTINGS,
    MAX_TICK,
    MIN_WINDOW_S,
    TICKS_PER_STEP,
    MicroBatchReport,
    PauseForecast,
    ScriptSetting,
    TickRange,
)
from loscar_core.split_work.rate_decisions import RateDecisions
from loscar_core.split_work.script_comparison import AUGMENTATION_SETTING, NO_AUGMENTATION
from loscar_core.system.critical_section import critical_section
from loscar_core.units import ceil_div

log = logging.getLogger("loscar.worker")

ASK_REMEDY = "put each batch's computation under `if loscar.should_compute():`, and counters and schedulers after it"

MAX_VIEWED_RANGES = 32
"""Number of the next assigned ranges that the other ranks learn. Their loaders load all batches beyond these."""


def cannot_split_error(reason: str, remedy: str) -> LoscarError:
    """Return the error for a script whose work cannot be split correctly."""
    return ConfigError(f"cannot split the work of this script: {reason}").with_hint(
        f"{remedy}, or {NO_SPLIT_REMEDY} (docs/scripts.md)"
    )


@dataclass(frozen=True, slots=True)
class LoopSettings:
    """What a loop tells the server about itself.

    Attributes:
        first_step: The script's step at which this process has started.
        script: The settings that the server compares with those of the other workers.
        total_steps: Number of steps that the script is expected to take, or 0 if it is unknown.
        takes_whole_steps: Whether the loop can only compute or skip all micro-batches of a step together.
        steps_per_group: If above 1, each group of this many steps should go to one worker.
        samples_per_step: Number of samples in a full step on all ranks together, or 0 if only the batches show it.
    """

    first_step: int
    script: tuple[ScriptSetting, ...] = ()
    total_steps: int = 0
    takes_whole_steps: bool = False
    steps_per_group: int = 0
    samples_per_step: int = 0


class PassPlan(NamedTuple):
    """What all processes of a worker do with a micro-batch.

    The script divides its loss by the number of micro-batches per step. The weight makes up for the skipped ones, so
    that gradient clipping and the optimizer see a gradient of the usual scale.

    Attributes:
        weight: The factor for its gradient, or 0 if it is skipped.
        stride: Number of the script's batches for which it stands in running statistics.
        owns_next_step: Whether this worker computes at least a whole step after it.
        is_last: The first process's `MicroBatch.is_last`.
        save: Whether to save the optimizers first.
        ends_loop: Whether the main worker's loop has ended before it, so that this one must end too.
    """

    weight: float = 0.0
    stride: int = 0
    owns_next_step: bool = False
    is_last: bool = False
    save: SavePlan | None = None
    ends_loop: bool = False


class _Phase(Enum):
    JOINED = auto()  # At the run's step, and before the first own micro-batch.
    CATCHING_UP = auto()  # The run has trained beyond the script's step.
    TRAINING = auto()


@critical_section
class WorkSplitter:
    """Follows a loop's position, decides which micro-batches it computes, and reports what it has trained.

    `Leader` documents the members that have the same names there.

    Args:
        servers: The side of a worker that has just joined a run with `split_work`.
        find_datasets: Returns the datasets that the loop is reading. A trainer joins before it reads any.
    """

    def __init__(
        self,
        servers: ServerGroup,
        settings: LoopSettings,
        num_ranks: int,
        find_datasets: Callable[[], list[DatasetReader]],
        health: LoopHealth,
    ) -> None:
        run = servers.primary.communicator.status
        self.optimizers = SplitOptimizers(servers)
        self.timer = PassTimer(servers.flat_model, servers.stats)
        self.handover = Handover(servers, lambda: self._phase is _Phase.TRAINING)
        self._settings = settings
        self._servers = servers
        self._num_ranks = num_ranks
        self._find_datasets = find_datasets
        self._health = health
        self._connection = servers.primary_connection
        self._sync = servers.primary

        # The loop's position, which the I/O thread reports.
        self._mailbox = self._connection.micro_batches
        self._cursor = self._mailbox.cursor
        self._cursor.position = settings.first_step * TICKS_PER_STEP
        self._leftovers_end = 0  # The run's step when this loop began with leftovers; 0 once it gets later work.
        self._comparison = DataComparison(settings.first_step, num_ranks)
        self._waiter = AssignmentWaiter(servers)
        self._num_prefetched = 0
        self._is_interrupted = False  # Whether an error or a signal has ended the loop.
        self._ended_ns = 0  # A `time.perf_counter_ns()` from which all reports say that the loop has ended, or 0.
        self._pauses = PauseForecast()
        self._pauses.start_at(self._cursor.position)
        self._next_pause = 0  # As last reported.
        self._published_s = 0.0

        # The current step.
        self._per_step = 1
        self._step_weights: list[float] = []  # The results of `plan_pass`.
        self._step_share = 0.0

        # The step that the script has computed before joining counts only if the run is at that step. A run may resume
        # from a checkpoint that has rounds but no step yet, and then the first step is the main worker's.
        is_at_run = settings.first_step == run.global_steps and (settings.first_step > 0 or self._is_main)
        self._phase = _Phase.JOINED if servers.status.joined_at_start or is_at_run else _Phase.CATCHING_UP

    def configure(self, settings: LoopSettings) -> None:
        self._settings = settings  # The I/O thread reads them, so they are replaced as a whole.

    @property
    def _is_main(self) -> bool:
        return self._sync.communicator.status.is_main_worker

    @property
    def num_begun_steps(self) -> int:
        return ceil_div(self._cursor.position, TICKS_PER_STEP)

    @property
    def catch_up_step(self) -> int:
        if self._phase is _Phase.TRAINING and not self._leftovers_end:
            return -1
        run_step = self.num_trained_steps
        return run_step + (run_step > 0 and not (self._servers.finished or self._cursor.assignment.loop_end))

    @property
    def num_trained_steps(self) -> int:
        """Number of the script's steps that the run has trained, as far as this worker knows."""
        assignment = self._cursor.assignment
        if assignment.loop_end:
            return ceil_div(assignment.loop_end, TICKS_PER_STEP)
        return max(assignment.trained_end // TICKS_PER_STEP, self._sync.communicator.status.global_steps)

    @property
    def checkpoint_step(self) -> int:
        return self._cursor.receipt.checkpoint_step

    def repeat_pass(self, batch: MicroBatch) -> None:
        """Pass a micro-batch that the loop computes outside of the run. The server still compares it with the run's."""
        self.ignore_pass_duration()
        self._sync.mailbox.raise_if_failed()
        self._probe_datasets_once()
        self._comparison.record(batch)
        with self._mailbox.condition:
            self._per_step = min(batch.per_step, MAX_MICRO_BATCHES_PER_STEP)
            self._mailbox.start_reporting(self._make_report)
            self._cursor.begin(batch.step, batch.index, self._per_step, is_own=False)

    def wait_until_checked(self) -> None:
        """Raise ConfigError if the server refuses what the loop has done so far."""
        with self._mailbox.condition:
            self._waiter.wait_until_checked()

    def list_possible_work(self) -> tuple[TickRange, ...]:
        """Return ranges that include all later ticks that this worker will compute."""
        with self._mailbox.condition:
            ranges = list(islice(self._cursor.upcoming, MAX_VIEWED_RANGES))
            horizon = ranges[-1][1] if len(ranges) == MAX_VIEWED_RANGES else self._cursor.assignment.frontier
        return *ranges, (horizon, MAX_TICK)

    def has_run_passed(self) -> bool:
        """Return whether the run goes on beyond this ended loop, and has no main worker for which it could wait."""
        if not self._sync.stats.draining:
            return False
        # Any lagging loop is behind `run_position`, until the server has learned that it has ended.
        self._ended_ns = self._ended_ns or time.perf_counter_ns()
        is_answered = self._mailbox.answered_ns >= self._ended_ns
        assignment = self._cursor.assignment
        return (
            is_answered
            and not (self._is_main or assignment.loop_end)
            and assignment.run_position > self.num_begun_steps * TICKS_PER_STEP
        )

    def pause(self) -> None:
        """Announce an evaluation or a checkpoint, during which the other workers train on up to the next one."""
        with self._mailbox.condition:
            self._pauses.record(self._cursor.position, is_announced=True)
        self._connection.request_heartbeat()

    # --- Learning rates -------------------------------------------------------------------------------------

    @property
    def rate_decisions(self) -> RateDecisions | None:
        return self._cursor.assignment.rate_decisions

    def publish_rates(self, decisions: RateDecisions) -> None:
        """Send the main worker's learning rates. A script may decide after each step, which regular reports cover."""
        self._mailbox.rate_decisions = decisions
        if time.monotonic() >= self._published_s + MIN_WINDOW_S:
            self._published_s = time.monotonic()
            self._connection.request_heartbeat()

    def wait_for_rates(self, step: int) -> None:
        """Wait until the main worker has chosen its learning rates after `step` steps."""
        with self._mailbox.condition:
            self._waiter.wait_until(lambda: self.rate_decisions is None or self.rate_decisions.decided_step >= step)

    # --- Passes ---------------------------------------------------------------------------------------------

    def try_advance_run(self) -> bool:
        run = self._sync.communicator.status
        is_restart = run.welcome is not None and (run.welcome.recovering or run.welcome.pending_workers > 0)
        run_position = max(run.global_steps, run.step_offset or 0) * TICKS_PER_STEP

        # In a later term, even the model of round 0 is from the server's checkpoint and not from this script.
        has_old_start = run.position.round == 0 and run.welcome is not None and run.welcome.term > 1
        has_own_model = self._phase is _Phase.JOINED and not has_old_start
        continues_run = is_restart and not has_own_model and self._cursor.position >= run_position
        # The other workers may lack the checkpoint, and must not train its steps again.
        begins_run = (
            self._is_main and self._servers.status.joined_at_start and run_position == 0 < self._settings.first_step
        )
        if not (continues_run or begins_run):
            return False

        self._cursor.position = run_position  # The first step marks the steps in between as done.
        self._phase = _Phase.TRAINING
        return True

    def record_first_step(self, step: int, per_step: int) -> bool:
        self._probe_datasets_once()
        applies = self._phase is not _Phase.CATCHING_UP
        self._per_step = min(per_step, MAX_MICRO_BATCHES_PER_STEP)
        self.timer.skipped.count += per_step  # Only passes after joining count as computed.
        with self._mailbox.condition:
            if applies:
                self._cursor.pass_empty_ticks(step * TICKS_PER_STEP)  # A gradient scaler has omitted these steps.
            for index in range(per_step):
                self._cursor.begin(step, index, self._per_step, is_own=applies)
            if applies and not self._is_main:  # The server compares the datasets before this loop may change the model.
                self._mailbox.start_reporting(self._make_report)
                self._waiter.wait_for_first_assignment()
        return applies

    def _probe_datasets_once(self) -> None:
        if not self._comparison.has_probed:
            self._comparison.probe_datasets(self._find_datasets()[:MAX_PROBED_DATASETS])

    def plan_pass(self, batch: MicroBatch, *, is_save_due: bool) -> PassPlan:
        self.timer.stop()
        self.handover.on_pass()
        save = None
        if not batch.index:
            if 0 < self._cursor.assignment.loop_end <= self.num_begun_steps * TICKS_PER_STEP:
                return PassPlan(ends_loop=True)
            self._record_pause()
            self._check_health(batch.step)
            save = self.optimizers.plan_save(batch.step, is_due=is_save_due)

        # Let the server compare this batch with those of the other workers.
        self._probe_datasets_once()
        if self._comparison.rules_out_augmentation(batch, self._cursor.receipt.different_tensors):
            raise cannot_split_error(
                OTHER_SAMPLES, "use the same data on all machines, sort lists of files, and seed random splits"
            )
        self._comparison.record(batch)

        # Find out whose micro-batch this is, which may have to wait for the server.
        with self._mailbox.condition:
            is_own = self._wait_for_assignment(batch)
            if not any(self._step_weights[: batch.index]):
                self._step_share = self._cursor.share_of_step(batch.step)
            self._cursor.begin(batch.step, batch.index, self._per_step, is_own=is_own)
            stride = self._cursor.stride if is_own else 0.0
            start, stop = next(iter(self._cursor.upcoming), (0, 0))
            owns_next_step = start == self._cursor.position and stop >= start + 2 * TICKS_PER_STEP
            has_own_pass = is_own or any(self._step_weights[: batch.index])
            will_compute_again = stop > 0 and self.timer.computed.count > 0
            self._servers.flat_model.buffers.keeps_moving_averages = has_own_pass or will_compute_again
        if 0 < self._next_pause <= self._cursor.position and self._is_main:
            self._next_pause = 0
            self._connection.request_heartbeat()  # The other workers may be waiting here.

        # This pass stands for the skipped passes around it.
        self.timer.start(batch.step, self._per_step, is_own=is_own, is_audited=batch.is_audited)
        weight = is_own / self._step_share if self._step_share else stride
        weight = min(weight, 1.0 if self._settings.takes_whole_steps else float(self._cursor.assignment.cells_per_step))
        self._step_weights[batch.index :] = [weight]
        return PassPlan(weight, round(stride), owns_next_step, batch.is_last, save)

    def _wait_for_assignment(self, batch: MicroBatch) -> bool:
        """Move to a micro-batch, and return whether it is this worker's. The caller holds the mailbox's lock."""
        self._per_step = min(batch.per_step, MAX_MICRO_BATCHES_PER_STEP)
        self._mailbox.start_reporting(self._make_report)
        self._cursor.pass_empty_ticks(batch.step * TICKS_PER_STEP)
        # All micro-batches of a whole step follow its first one.
        index = self._per_step if self._settings.takes_whole_steps and batch.index else batch.index
        if self._phase is not _Phase.TRAINING:
            if not self._waiter.ask(batch.step, index, self._per_step):
                return False
            # The server checks the skipped steps before this loop may change the model.
            self._waiter.wait_until_checked()
            self._pauses.start_at(self._cursor.position)
            if self._phase is _Phase.CATCHING_UP:
                # The first micro-batches may be leftovers, far before the step to which the model belongs.
                self._leftovers_end = self._cursor.assignment.trained_end // TICKS_PER_STEP
                self.optimizers.num_model_steps = self._leftovers_end
            self._phase = _Phase.TRAINING
        is_own = self._waiter.ask(batch.step, index, self._per_step)
        if is_own and batch.step >= self._leftovers_end:
            self._leftovers_end = 0
        return is_own

    def _record_pause(self) -> None:
        if self.timer.has_paused:
            with self._mailbox.condition:
                self._pauses.record(self._cursor.position)
            self._connection.request_heartbeat()  # The server assigns nothing to a loop that has stalled.

    def _check_health(self, step: int) -> None:
        was_failing = self._health.is_failing
        self._health.begin_step(step)
        if self._health.is_failing != was_failing:
            self._connection.request_heartbeat()  # The other loops are about to pass this one's micro-batches.

    def may_compute(self, step: int) -> bool:
        with self._mailbox.condition:
            return not self._cursor.skips_until((step + 1) * TICKS_PER_STEP)

    def needs_batch(self, step: int, index: int, distance: int) -> bool:
        """Return whether to load a micro-batch that follows the next one after `distance` passes."""
        self._num_prefetched = distance
        if not index and self._comparison.needs_values(step, self._cursor.assignment.trained_end // TICKS_PER_STEP):
            return True
        with self._mailbox.condition:
            if self._settings.takes_whole_steps and index:
                index = self._per_step if step < self.num_begun_steps else 0
            return self._cursor.is_own(step, index, self._per_step) is not False

    def abandon_pass(self) -> None:
        """Record that the script has left out the micro-batch that this worker has computed last."""
        self.ignore_pass_duration()
        self._health.on_abandoned_pass(self.num_begun_steps)
        with self._mailbox.condition:
            self._cursor.abandon()

    def ignore_pass_duration(self) -> None:
        """Leave the current pass out of the speed estimates, because it does not do what its kind usually does."""
        self.timer.running = None

    def _make_report(self) -> MicroBatchReport:
        self._next_pause = self._pauses.next_after(self._cursor.position) if self._phase is _Phase.TRAINING else 0
        report = replace(
            self._cursor.make_report(self._per_step),
            total_steps=self._settings.total_steps,
            takes_whole_steps=self._settings.takes_whole_steps,
            steps_per_group=self._settings.steps_per_group,
            num_ranks=self._num_ranks,
            samples_per_step=self._settings.samples_per_step,
            compute_s=min(max(0.0, self.timer.compute_s), MAX_PASS_S),
            num_timed=self.timer.computed.num_timed,
            skip_s=min(max(0.0, self.timer.skipped.mean_s), MAX_PASS_S),
            busy_s=self.timer.current_pass_s,
            num_prefetched=self._num_prefetched,
            has_ended=self._sync.stats.draining and not self._is_interrupted,
            is_interrupted=self._is_interrupted,
            is_failing=self._health.is_failing,
            num_spoiled=self._health.num_spoiled,
            next_pause=self._next_pause,
            steps=self._comparison.pop_ended_steps(is_sample=not self._is_main and self._phase is _Phase.TRAINING),
        )
        if self._mailbox.needs_settings:
            augmentation = "random" if self._comparison.is_augmented else NO_AUGMENTATION
            settings = (ScriptSetting(AUGMENTATION_SETTING, augmentation), *self._settings.script)[
                :MAX_REPORTED_SETTINGS
            ]
            return replace(report, settings=settings, probes=self._comparison.probes)
        return report

    # --- Steps ----------------------------------------------------------------------------------------------

    def on_update(self, *, applies: bool) -> None:
        """Record that an optimizer is about to use the gradients of the passes so far, or to discard them."""
        self.timer.on_update(applies=applies)
        self._sync.stats.pass_weights = tuple(self._step_weights)
        with self._mailbox.condition:
            self._cursor.on_update(applies=applies)
            if applies:  # This replaces the entry of a step that a gradient scaler has omitted.
                self._sync.stats.script_steps[self._sync.stats.steps :] = [self.num_begun_steps]
                self._phase = _Phase.TRAINING
                self._health.on_update(sum(map(bool, self._step_weights)))
            self._mailbox.start_reporting(self._make_report)
            # The first report thereby travels while the loop computes the pass in which its model's call is found.
            self._waiter.report_early_if_due()
        if self._waiter.is_run_ending:  # At the end, the server is about to log the final counts.
            self._connection.request_heartbeat()

    def on_interrupt(self) -> None:
        self._is_interrupted = True
        self._connection.request_heartbeat()

    def log_share(self) -> None:
        """Say how much of the script this worker has computed, once its loop has ended."""
        log.info(
            "%s computed %d of the script's %d micro-batches after joining; computing one took %.3g s and skipping one "
            "%.3g s",
            self._servers.status.name,
            self.timer.computed.count,
            self.timer.computed.count + self.timer.skipped.count,
            self.timer.computed.mean_s,
            self.timer.skipped.mean_s,
        )

    def complete_step(self) -> None:
        """Record that no further pass of the current step follows."""
        with self._mailbox.condition:
            self._cursor.pass_empty_ticks(self.num_begun_steps * TICKS_PER_STEP)
