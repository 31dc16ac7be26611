"""A worker's part in a run that splits a script's work: which micro-batches it computes, and what it reports.

A `Loop` observes the script and calls `WorkSplitter` in the training thread. The I/O thread sends the splitter's
reports with the heartbeats and stores the server's assignments.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from torch.optim import Optimizer

from loscar._attach.splitting.batch_fingerprint import BatchHasher, SampleSelection, digest_indices
from loscar._attach.splitting.local_state import LocalState
from loscar._attach.splitting.step_scaling import MAX_STEPS_PER_UPDATE, OptimizerScaler, scale_running_statistics
from loscar._sync.critical_section import critical_section
from loscar._torch.private_api import NormBase
from loscar.session import Session
from loscar_core.data.micro_batches import (
    MAX_HELD_MICRO_BATCHES,
    MAX_LOOKAHEAD_S,
    MAX_MICRO_BATCHES_PER_STEP,
    MAX_REPORTED_STEPS,
    TICKS_PER_STEP,
    MicroBatchReport,
    PauseForecast,
    ScriptSetting,
    StepFingerprint,
)
from loscar_core.data.ranges import total_length
from loscar_core.errors import NO_SPLIT_REMEDY, ConfigError, LoscarError
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.units import ceil_div

log = logging.getLogger("loscar.worker")

ASK_REMEDY = "put each batch's computation under `if loscar.should_compute():`, and counters and schedulers after it"

DRAIN_TIMEOUT_S = 20.0
"""Seconds for which a script that ends early sends its remaining progress. Kubernetes kills a process after 30."""

NUM_RELOADS = 16
"""A batch has no random augmentation if it has the same values this many times."""

NUM_FIRST_COMPARED_STEPS, COMPARISON_INTERVAL_STEPS = 6, 48
"""All machines load a batch in their first steps and at this interval, so that the server can compare their data."""

MIN_LOOKAHEAD_S = 0.2
MAX_REGULAR_LOOKAHEAD_S = 30.0
"""Bounds of how far ahead a worker knows its micro-batches. A long time hides outages, but a failure affects more."""

LOOKAHEAD_RUN_FRACTION = 0.02
"""The lookahead grows with the run's time, so that a failure or a change of speed affects little of a run.

A late joiner uses the same time. With a shorter lookahead than the others, it would get its work in bursts.
"""

TIMED_PASSES, TIMING_PERIOD_PASSES = 8, 61
"""A host runs ahead of its GPU. To measure it, the worker waits for it during this share of its computed passes."""

MIN_PAUSE_S, MIN_PAUSE_PASSES = 0.25, 3
"""A loop that needs this time plus that of so many micro-batches between two steps has evaluated or saved."""

REQUEST_INTERVAL_S = 0.025
OUTAGE_WARNING_S = 5.0

EFFICIENCY_CHECK_PASSES = 20
"""Number of computed micro-batches after which the worker checks whether the script suits this mode."""


def cannot_split_error(reason: str, remedy: str = ASK_REMEDY) -> LoscarError:
    """Return the error for a script whose work cannot be split correctly."""
    return ConfigError(f"cannot split the work of this script: {reason}").with_hint(
        f"{remedy}, or {NO_SPLIT_REMEDY} (docs/guides/split-work.md)"
    )


class MicroBatch(NamedTuple):
    """A micro-batch that a loop is about to compute or skip.

    Attributes:
        step: Number of optimizer steps of the script before the one that this micro-batch belongs to.
        index: Number of earlier micro-batches in its step.
        per_step: Number of micro-batches that the step is expected to have.
        data: Its tensors in any container, or None if they are unknown.
        num_samples: Its size, or 0 if that is unknown.
        samples: Where a `DataLoader` has taken it from, or None.
        learning_rate: The script's learning rate, or 0 if it is not compared.
    """

    step: int
    index: int  # type: ignore[assignment]
    per_step: int
    data: object = None
    num_samples: int = 0
    samples: SampleSelection | None = None
    learning_rate: float = 0.0


class _PassTimer:
    """The mean duration of recent passes. The longest is left out, because it may include an evaluation."""

    def __init__(self, default_s: float = 0.0) -> None:
        self.mean_s = default_s
        self._durations: deque[float] = deque(maxlen=32)

    def add(self, duration_s: float) -> None:
        durations = self._durations
        durations.append(duration_s)
        if len(durations) > 1:
            self.mean_s = min((sum(durations) - max(durations)) / (len(durations) - 1), MAX_LOOKAHEAD_S / 2)


@critical_section
class WorkSplitter:
    """Asks the server which of a script's micro-batches this worker computes, and reports what it has trained.

    Args:
        session: The open session of a run with `split_work`.
        first_step: The script's step at which this process has started.
        settings: What the server compares with the other workers.

    Attributes:
        expected_steps: The server's `--steps`, or None.
        total_steps: Number of steps that the script is expected to take, or 0 if it is unknown.
        takes_whole_steps: Whether the loop can only compute or skip all micro-batches of a step together.
        slow_skip_remedy: What the user can do if skipping is slow; empty if nothing helps.
        owns_next_step: Whether this worker computes at least a whole step after the current pass.
        local_state: The files with which this machine continues after a restart.
    """

    def __init__(self, session: Session, first_step: int, settings: tuple[ScriptSetting, ...]) -> None:
        servers = session.internals.servers
        assert servers is not None
        config = servers.primary.communicator.status.config
        assert config is not None
        self.expected_steps = config.steps
        self.total_steps = config.steps or 0
        self.takes_whole_steps = False
        self.slow_skip_remedy = ""
        self.owns_next_step = False
        self.local_state = LocalState(session, config.generation)
        self._has_trained = False
        self._is_interrupted = False
        self._may_have_other_data = True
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
        self._applies_first_step = session.status.joined_at_start or (is_at_run and (first_step > 0 or self.is_main))
        self._per_step = 1
        self._first_step = first_step
        self._prefetch_distance = 0
        self._hasher = BatchHasher()
        self._current_step: StepFingerprint | None = None
        self._ended_steps: deque[StepFingerprint] = deque(maxlen=MAX_REPORTED_STEPS)
        self._compute_timer = _PassTimer(MIN_LOOKAHEAD_S / 2)  # Asks for three micro-batches at first.
        self._skip_timer = _PassTimer()
        self._running_timer: _PassTimer | None = None
        self._pass_started_s = 0.0
        self._pauses = PauseForecast()
        self._pauses.start_at(self._cursor.position)
        self._next_pause = 0  # As last reported.
        self._is_synchronous = all(storage.is_cpu for storage in session.internals.flat_model.storages)
        self._min_lookahead_s = MIN_LOOKAHEAD_S
        self._num_passes = 0
        self._num_computed = 0
        self._step_weights: list[float] = []  # The results of `begin_pass` in the current step.
        self._step_share = 0.0
        self._scalers: WeakKeyDictionary[Optimizer, OptimizerScaler] = WeakKeyDictionary()
        self._norm_layers = WeakSet(m for m in session.internals.flat_model.module.modules() if isinstance(m, NormBase))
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
        """Return whether the loop has only skipped so far, and the run has trained at least `step` steps."""
        assignment = self._cursor.assignment
        if self._has_trained:
            return False
        if assignment.loop_end:
            return step * TICKS_PER_STEP < assignment.loop_end
        run_step = max(assignment.ledger.end // TICKS_PER_STEP, self._sync.communicator.status.global_steps)
        return step < run_step or (0 < step == run_step and not self._session.finished)

    @property
    def _is_at_end_of_run(self) -> bool:
        return 0 < self._cursor.assignment.loop_end <= self._step * TICKS_PER_STEP

    def _has_run_passed(self) -> bool:
        assignment = self._cursor.assignment
        return not (self.is_main or assignment.loop_end) and assignment.run_position > self._step * TICKS_PER_STEP

    @property
    def _is_run_ending(self) -> bool:
        plan = self._sync.communicator.status.plan  # None once the server of a finished run has exited.
        return self._sync.mailbox.run_end is not None or (plan is not None and plan.kind.ends_training)

    def pause(self) -> None:
        """Announce an evaluation or a checkpoint, during which the other workers train on up to the next one."""
        with self._mailbox.condition:
            self._pauses.record(self._cursor.position, is_announced=True)
        self._connection.request_heartbeat()

    def _poll_until(self, is_done: Callable[[], bool]) -> None:
        """Exchange reports with the server until `is_done`, unless it is unreachable or the run is ending."""
        started_s = time.perf_counter()
        while not is_done() and self._connection.connected and not self._is_run_ending:
            self._request_more()
            time.sleep(REQUEST_INTERVAL_S)
        self._stats.record_wait(time.perf_counter() - started_s)
        self._sync.mailbox.raise_if_failed()

    # --- Passes ---------------------------------------------------------------------------------------------

    def try_advance_run(self) -> bool:
        """Move a new or restarted run forward to this script, if that has a later checkpoint than the server."""
        run = self._sync.communicator.status
        is_restart = run.welcome is not None and (run.welcome.recovering or run.welcome.pending_workers > 0)
        run_position = max(run.global_steps, run.step_offset or 0) * TICKS_PER_STEP
        # In a later term, even the model of round 0 is from the server's checkpoint and not from this script.
        has_old_start = run.position.round == 0 and run.welcome is not None and run.welcome.term > 1
        has_own_model = self._applies_first_step and not has_old_start
        continues_run = is_restart and not has_own_model and self._cursor.position >= run_position
        # The other workers may lack the checkpoint, and must not train its steps again.
        begins_run = self.is_main and self._session.status.joined_at_start and run_position == 0 < self._first_step
        if not (continues_run or begins_run):
            return False
        self._cursor.position = run_position  # The first step marks the steps in between as done.
        self._applies_first_step = self._has_trained = True
        return True

    def record_first_step(self, step: int, per_step: int) -> bool:
        """Account for the step that the script has computed before joining, and return whether it should be applied."""
        applies = self._applies_first_step
        self._per_step = min(per_step, MAX_MICRO_BATCHES_PER_STEP)
        self._num_passes += per_step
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
        is_timed = self._is_synchronous or self._num_computed % TIMING_PERIOD_PASSES < TIMED_PASSES
        self._wait_for_device(is_needed=is_timed)
        self._stop_timer()
        usual_s = MIN_PAUSE_S + MIN_PAUSE_PASSES * self._compute_timer.mean_s
        if not batch.index and self._pass_started_s and self._busy_s() - self._pass_started_s > usual_s:
            with self._mailbox.condition:
                self._pauses.record(self._cursor.position)
        if not batch.index and self._is_at_end_of_run:
            self.finish()
            return 0.0
        if not batch.index:
            with self._stats.count_overhead():
                self._save_step(batch.step)
        self._record_fingerprint(batch)
        with self._mailbox.condition:
            self._per_step = min(batch.per_step, MAX_MICRO_BATCHES_PER_STEP)
            self._mailbox.make_micro_batch_report = self._make_report
            self._cursor.pass_empty_ticks(batch.step * TICKS_PER_STEP)
            is_first_own = not self._has_trained and self._wait_for_assignment(batch)
        if is_first_own:  # The server checks the skipped steps before this loop may change the model.
            self._poll_until(lambda: not self._ended_steps and not self._mailbox.awaits_micro_batches)
            self._pauses.start_at(self._cursor.position)
            self._has_trained = True
        with self._mailbox.condition:
            is_own = self._wait_for_assignment(batch)
            if not any(self._step_weights[: batch.index]):
                self._step_share = self._cursor.share_of_step(batch.step)
            self._cursor.begin(batch.step, batch.index, self._per_step, is_own=is_own)
            stride = self._cursor.stride if is_own else 0.0
            start, stop = next(iter(self._cursor.upcoming), (0, 0))
            self.owns_next_step = start == self._cursor.position and stop >= start + 2 * TICKS_PER_STEP
            buffers = self._session.internals.flat_model.buffers
            buffers.keeps_moving_averages = is_own or (stop > 0 and self._num_computed > 0)
        if self.is_main and 0 < self._next_pause <= self._cursor.position:
            self._next_pause = 0
            self._connection.request_heartbeat()  # The other workers may be waiting here.
        self._scaled_statistics.close()
        scale_running_statistics(self._norm_layers, round(stride), self._scaled_statistics)
        self._num_passes += 1
        self._num_computed += is_own
        if is_own and self._num_computed == EFFICIENCY_CHECK_PASSES:
            self._warn_if_inefficient()
        self._running_timer = self._compute_timer if is_own else self._skip_timer
        self._pass_started_s = self._busy_s()
        self._stats.work.on_pass(batch.step, self._per_step, is_own=is_own)
        self._stats.work.is_interval_exact = is_timed
        weight = is_own / self._step_share if self._step_share else stride
        weight = min(weight, 1.0 if self.takes_whole_steps else float(self._cursor.assignment.cells_per_step))
        self._step_weights[batch.index :] = [weight]
        return weight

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
        self._prefetch_distance = distance
        is_recent = step > self._cursor.assignment.ledger.end // TICKS_PER_STEP - MAX_REPORTED_STEPS
        is_compared = step % COMPARISON_INTERVAL_STEPS == 0 and is_recent
        if not index and (is_compared or step <= self._first_step + NUM_FIRST_COMPARED_STEPS):
            return True
        with self._mailbox.condition:
            if self.takes_whole_steps and index:
                index = self._per_step if step < self._step else 0
            return self._cursor.is_own(step, index, self._per_step) is not False

    def ignore_pass_duration(self) -> None:
        """Leave the current pass out of the speed estimates, because it does not do what its kind usually does."""
        self._running_timer = None

    def _wait_for_device(self, *, is_needed: bool = False) -> None:
        if not self._is_synchronous and (is_needed or self._stats.work.is_interval_exact):
            self._session.internals.flat_model.synchronize_devices()

    def _stop_timer(self) -> None:
        if self._running_timer is not None and self._stats.work.is_interval_exact:
            self._running_timer.add(self._busy_s() - self._pass_started_s)
            self._running_timer = None

    def _busy_s(self) -> float:
        return time.perf_counter() - self._stats.idle_s

    def _record_fingerprint(self, batch: MicroBatch) -> None:
        if batch.samples is not None and batch.data is not None:
            self._refuse_other_data(batch.data, batch.samples)
        step = self._current_step
        if step is None or step.step != batch.step:
            if step is not None:
                with self._mailbox.condition:
                    self._ended_steps.append(step)
            digest = 0 if batch.data is None else self._hasher.digest(batch.data)
            step = StepFingerprint(batch.step, digest, 0, 0, learning_rate=batch.learning_rate)
            if (samples := batch.samples) is not None:
                step = replace(step, order=digest_indices(samples.indices), dataset_size=samples.dataset_size)
        self._current_step = replace(
            step, num_micro_batches=step.num_micro_batches + 1, num_samples=step.num_samples + batch.num_samples
        )

    def _refuse_other_data(self, data: object, samples: SampleSelection) -> None:
        """Raise ConfigError if the run has other values for the same samples, and augmentation is not the reason."""
        if not (self._may_have_other_data and self._cursor.assignment.has_other_values):
            return
        self._may_have_other_data = False
        expected = copy(self._hasher).digest(data)
        with suppress(Exception):  # A dataset may fail to return a sample a second time.
            reloaded = (copy(self._hasher).digest(samples.load(samples.indices)) for _ in range(NUM_RELOADS))
            self._may_have_other_data = all(digest == expected for digest in reloaded)
        if self._may_have_other_data:
            raise cannot_split_error(
                "its dataset has other samples than the run's at the same indices",
                "use the same data on all machines, sort lists of files, and seed random splits",
            )

    def _wait_for_assignment(self, batch: MicroBatch) -> bool:
        """Return whether a micro-batch is this worker's. This waits only if the server has not said so yet."""
        started_s = time.perf_counter()
        requested_s = -math.inf
        has_waited = has_warned = False
        # All micro-batches of such a step follow its first one.
        index = self._per_step if self.takes_whole_steps and batch.index else batch.index
        while (is_own := self._cursor.is_own(batch.step, index, self._per_step)) is None:
            self._sync.mailbox.raise_if_failed()
            if self._is_run_ending or self._session.closed or self._stats.draining:
                return False
            is_outage = not self._connection.connected and time.perf_counter() > started_s + OUTAGE_WARNING_S
            if is_outage and not (has_warned or self._connection.awaits_admission):
                has_warned = True
                log.warning("training pauses until the server is reachable and assigns further micro-batches")
            # The server assigns nothing while this loop is too far ahead of the main worker's.
            if not self._mailbox.awaits_micro_batches and time.perf_counter() >= requested_s + REQUEST_INTERVAL_S:
                requested_s = time.perf_counter()
                self._request_more()
            has_waited = True
            self._mailbox.condition.wait(REQUEST_INTERVAL_S)
        queued = total_length(self._cursor.upcoming) * self._per_step / TICKS_PER_STEP
        if 2 * queued * self._compute_timer.mean_s < self._lookahead_s and 2 * queued < MAX_HELD_MICRO_BATCHES:
            self._request_more()
        if has_waited:
            self._stats.record_wait(time.perf_counter() - started_s)
            reply_s = time.perf_counter() - max(started_s, requested_s)
            self._min_lookahead_s = min(max(self._min_lookahead_s, 4 * reply_s), MAX_REGULAR_LOOKAHEAD_S)
        return is_own

    def _request_more(self) -> None:
        # Regular heartbeats carry the report too, so a lost reply delays the next request only until one of them.
        if not self._mailbox.awaits_micro_batches:
            self._mailbox.awaits_micro_batches = True
            self._connection.request_heartbeat()

    @property
    def _lookahead_s(self) -> float:
        regular_s = LOOKAHEAD_RUN_FRACTION * self._stats.elapsed_s
        network_s = max(self._min_lookahead_s, 4 * (self._connection.rtt_s or 0.0))
        compute_s = self._compute_timer.mean_s
        slow_start_s = self._num_computed * compute_s  # The first estimates of the speeds are rough.
        prefetch_s = 2 * self._prefetch_distance * compute_s  # A loader must know its batches that early.
        return max(min(max(regular_s, network_s + prefetch_s), slow_start_s, MAX_REGULAR_LOOKAHEAD_S), 2 * compute_s)

    def _make_report(self) -> MicroBatchReport:
        steps = tuple(self._ended_steps)
        self._ended_steps.clear()
        self._next_pause = self._pauses.next_after(self._cursor.position) if self._has_trained else 0
        return replace(
            self._cursor.make_report(self._per_step),
            total_steps=self.total_steps,
            takes_whole_steps=self.takes_whole_steps,
            generation=self._generation,
            compute_s=self._compute_timer.mean_s,
            skip_s=self._skip_timer.mean_s,
            lookahead_s=0.0 if self._stats.draining or self._is_interrupted else self._lookahead_s,
            is_interrupted=self._is_interrupted,
            next_pause=self._next_pause,
            steps=steps,
            settings=self._settings if self._mailbox.needs_settings else (),
        )

    # --- Steps ----------------------------------------------------------------------------------------------

    def on_update(self, *, applies: bool) -> None:
        """Record that an optimizer is about to use the gradients of the passes so far, or to discard them."""
        self._has_trained |= applies
        self._wait_for_device()
        self._stats.work.on_update(applies=applies)
        self._scaled_statistics.close()
        self._stats.pass_weights = tuple(self._step_weights)
        if applies and self._running_timer is self._skip_timer:
            self._stop_timer()  # The update is no cost of skipping.
        with self._mailbox.condition:
            self._cursor.on_update(applies=applies)
            if applies:  # This replaces the entry of a step that a gradient scaler has omitted.
                self._stats.script_steps[self._stats.steps :] = [self._step]
            self._mailbox.make_micro_batch_report = self._make_report
        if self._is_run_ending:
            self._connection.request_heartbeat()  # The server is about to log the final counts.

    def scale_step(self, optimizer: Optimizer, undo: ExitStack) -> None:
        """Let the optimizer make up for the steps that this worker omits, until `undo` is closed."""
        if optimizer not in self._scalers:
            self.local_state.restore_optimizer(optimizer, self._step - 1, self._first_step)
            self._scalers[optimizer] = OptimizerScaler(optimizer, self._cursor.position // TICKS_PER_STEP)
        if not self._policy.scales_optimizer:
            return
        with self._mailbox.condition:
            own_stride = max(1.0, self._cursor.stride / self._cursor.assignment.cells_per_step)
        self._scalers[optimizer].scale(optimizer, self._cursor.assignment.fastest_stride, own_stride, undo)

    def on_interrupt(self) -> None:
        """Give the remaining micro-batches back before the others pass them, and save the optimizers."""
        self._is_interrupted = True
        self._connection.request_heartbeat()
        if self._stats.script_steps:
            self.local_state.save_optimizers(self._stats.script_steps[-1], self._cursor.assignment.checkpoint_step)

    def log_share(self) -> None:
        """Say how much of the script this worker has computed, once its loop has ended."""
        log.info(
            "%s computed %d of the script's %d micro-batches after joining; computing one took %.3g s and skipping one "
            "%.3g s",
            self._session.name,
            self._num_computed,
            self._num_passes,
            self._compute_timer.mean_s,
            self._skip_timer.mean_s,
        )

    def finish(self) -> None:
        """Report that the script's loop has ended. Wait for the final model, or leave if the run goes on."""
        self._scaled_statistics.close()
        if self._session.finished or self._session.closed or self._stats.draining:
            return
        with self._mailbox.condition:
            self._cursor.pass_empty_ticks(self._step * TICKS_PER_STEP)
        self._session.internals.should_stop_waiting = lambda: not self._is_interrupted and self._has_run_passed()
        if not self._session.finish() and self._has_run_passed():
            log.warning("this script has ended at step %d, and the run continues on the other machines", self._step)
            self.on_interrupt()
            self._session.drain(DRAIN_TIMEOUT_S)
            self._session.close()
        self._session.internals.step_counter.keeps_edits = True  # The rest of the last step may apply a constraint.

    def _warn_if_inefficient(self) -> None:
        compute_s, skip_s = self._compute_timer.mean_s, self._skip_timer.mean_s
        if 2 * skip_s > compute_s:
            log.warning(
                "skipping a micro-batch takes %.3g s and computing one %.3g s, so more machines will gain little. "
                "Every machine loads all batches of a stream, and of any source but a map-style DataLoader%s",
                skip_s,
                compute_s,
                self.slow_skip_remedy and f". It also runs all code outside the trained model; {self.slow_skip_remedy}",
            )
        if self._cursor.assignment.fastest_stride > MAX_STEPS_PER_UPDATE + 1:
            log.warning(
                "even the fastest worker takes only one in %.1f steps, so the model learns less than on one machine. "
                "Use a smaller micro-batch with more gradient accumulation",
                self._cursor.assignment.fastest_stride,
            )
