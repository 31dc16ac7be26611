"""A worker's part in a run that splits a script's work: which micro-batches it computes, and when it is done.

`LoopGate` observes the script and calls `WorkSplitter` in the training thread. The I/O thread sends the splitter's
reports with the heartbeats and stores the server's assignments.
"""

from __future__ import annotations

import logging
import math
import sys
import time
import traceback
from collections import deque
from dataclasses import dataclass

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from loscar._attach.model_discovery import has_stepped, live_instances
from loscar._sync.connection import Connection
from loscar._sync.model_sync import ModelSync
from loscar.session import Session
from loscar_core.data.micro_batch_schedule import MAX_LOOKAHEAD_S, MAX_QUEUED_MICRO_BATCHES, MicroBatchReport
from loscar_core.errors import ConfigError, LoscarError

log = logging.getLogger("loscar.worker")

POSITION_KEY = "loscar_position"
"""Key in an optimizer's first parameter group, which puts the run's ID and the step into the script's checkpoints."""

MIN_LOOKAHEAD_S = 0.2
MAX_REGULAR_LOOKAHEAD_S = 30.0
"""Bounds of how far ahead a worker knows its micro-batches. A long time hides outages, but a failure loses more."""

LOOKAHEAD_RUN_FRACTION = 0.05
"""The lookahead grows with the time since joining, so that a failure or a change of speed affects little of a run."""

MAX_ZERO_GRADIENT_STEPS = 32
"""Number of consecutive steps without a computed micro-batch in which the optimizer still steps, with a zero gradient.

Momentum and weight decay then follow the script's schedule, which gives a lower loss than omitting these steps. A
worker that skips forward to the run's position omits them.
"""

POLL_INTERVAL_S = 0.1
OUTAGE_WARNING_S = 5.0

EFFICIENCY_CHECK_STEP = 20
"""Number of steps after joining at which the worker checks whether the script suits this mode."""


def cannot_split_error(reason: str, remedy: str = "") -> LoscarError:
    """Return the error for a script whose work cannot be split correctly."""
    alternative = "start the server without --steps and --split-work (docs/guides/split-work.md)"
    return ConfigError(f"cannot split the work of this script: {reason}").with_hint(
        f"{remedy}, or {alternative}" if remedy else alternative
    )


@dataclass(frozen=True, slots=True)
class _TrainerState:
    total_steps: int | None
    step: int
    accumulation: int


def _find_trainer_state() -> _TrainerState | None:
    """Return the step counts of the Hugging Face or Lightning trainer that is calling, if there is one."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        trainer = frame.f_locals.get("self")
        libraries = {cls.__module__.partition(".")[0] for cls in type(trainer).__mro__ if cls.__name__ == "Trainer"}
        if trainer is not None and "transformers" in libraries:
            state = trainer.state
            return _TrainerState(state.max_steps, state.global_step, trainer.args.gradient_accumulation_steps)
        if trainer is not None and libraries & {"lightning", "pytorch_lightning"}:
            total = trainer.estimated_stepping_batches
            known_total = int(total) if 0 < total < math.inf else None
            return _TrainerState(known_total, trainer.global_step, trainer.accumulate_grad_batches)
    return None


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


class WorkSplitter:
    """Follows a script's steps, and asks the server which of its micro-batches this worker computes.

    Args:
        session: The open session of a run with `split_work`.
        optimizer: The optimizer that is about to take the script's first step in this process.
        connection: The connection to the server that assigns the micro-batches.
        sync: The synchronization with that server.

    Raises:
        ConfigError: If the number of steps or the step of a resumed script is unknown, or the script is not supported.
    """

    def __init__(self, session: Session, optimizer: Optimizer, connection: Connection, sync: ModelSync) -> None:
        if any(scheduler.optimizer is optimizer for scheduler in live_instances(ReduceLROnPlateau)):
            raise cannot_split_error(
                "ReduceLROnPlateau would choose different learning rates on different machines", "use a fixed schedule"
            )
        self._session = session
        self._connection = connection
        self._communicator = sync.communicator
        self._mailbox = sync.mailbox
        self._stats = sync.stats
        self._run_id = session.status.run_id
        self._table = connection.data_cursors
        self._cursor = self._table.micro_batches
        trainer = _find_trainer_state()
        self._total_steps = self._find_total_steps(trainer)
        self._step = self._find_saved_step(optimizer) if trainer is None else trainer.step
        self._first_step = self._step
        self._counts_own_steps = trainer is None
        self._per_step = 0 if trainer is None else trainer.accumulation
        self._passes_in_last_step = 1
        self._has_started = False
        self._compute_timer = _PassTimer(MIN_LOOKAHEAD_S / 2)  # Asks for three micro-batches at first.
        self._skip_timer = _PassTimer()
        self._running_timer: _PassTimer | None = None
        self._pass_started_s = 0.0
        self._joined_s = time.perf_counter()
        self._min_lookahead_s = MIN_LOOKAHEAD_S
        self._num_computed = 0
        self._steps_without_work = 0
        self._table.follows_micro_batches = True

    def _find_total_steps(self, trainer: _TrainerState | None) -> int:
        config = self._communicator.status.config
        assert config is not None
        known = None if trainer is None else trainer.total_steps
        if None not in (known, config.steps) and known != config.steps:
            raise ConfigError(f"the trainer takes {known} steps, but the server has --steps {config.steps}").with_hint(
                f"start the server with --steps {known}, or with --split-work instead"
            )
        total = known or config.steps
        if total is None:
            raise ConfigError("--split-work needs the script's number of optimizer steps").with_hint(
                "start the server with --steps N; only Trainer and Lightning report that number by themselves"
            )
        return total

    def _find_saved_step(self, optimizer: Optimizer) -> int:
        run_id, _, step = optimizer.param_groups[0].get(POSITION_KEY, "").partition(":")
        if run_id == self._run_id:
            return int(step)
        if has_stepped(optimizer):
            raise cannot_split_error(
                "it resumes from a checkpoint that this run did not write, so its step is unknown",
                "start the script from its first step; it will skip forward to the run's position",
            )
        return 0

    # --- Passes ---------------------------------------------------------------------------------------------

    def begin_pass(self) -> float:
        """Begin the script's next micro-batch, and return the factor for its gradient, or 0 if it is skipped.

        The script divides its loss by the number of micro-batches per step. The factor makes up for the skipped ones,
        so that gradient clipping and the optimizer see a gradient of the usual scale.

        Raises:
            LoscarError: If the session fails while it waits for the server.
        """
        if self._running_timer is not None:
            self._running_timer.add(self._busy_s() - self._pass_started_s)
        is_own = self._step < self._total_steps and self._wait_for_assignment()
        self._running_timer = self._compute_timer if is_own else self._skip_timer
        self._pass_started_s = self._busy_s()
        if not is_own:
            return 0.0
        self._num_computed += 1
        with self._table.condition:
            return min(self._cursor.stride, float(max(self._per_step, self._passes_in_last_step)))

    def ignore_pass_duration(self) -> None:
        """Leave the current pass out of the speed estimates, because its forward pass ran before `begin_pass`."""
        self._running_timer = None

    def _busy_s(self) -> float:
        return time.perf_counter() - self._stats.idle_s

    def _wait_for_assignment(self) -> bool:
        """Return whether the next micro-batch is this worker's. This waits only if the server has not said so yet."""
        table = self._table
        started_s = time.perf_counter()
        has_waited = has_warned = False
        with table.condition:
            while (is_own := self._cursor.begin_next()) is None:
                self._mailbox.raise_if_failed()
                if self._communicator.status.run_finished or self._session.closed or self._stats.draining:
                    return False
                is_outage = not self._connection.connected and time.perf_counter() > started_s + OUTAGE_WARNING_S
                if is_outage and not has_warned:
                    has_warned = True
                    log.warning("training pauses until the server is reachable and assigns further micro-batches")
                self._request_more()
                has_waited = True
                table.condition.wait(POLL_INTERVAL_S)
            queued = len(self._cursor.queue)
            if 2 * queued * self._compute_timer.mean_s < self._lookahead_s and 2 * queued < MAX_QUEUED_MICRO_BATCHES:
                self._request_more()
        if has_waited:
            waited_s = time.perf_counter() - started_s
            self._stats.record_wait(waited_s)
            self._min_lookahead_s = min(max(self._min_lookahead_s, 4 * waited_s), MAX_REGULAR_LOOKAHEAD_S)
        return is_own

    def _request_more(self) -> None:
        # Regular heartbeats carry the report too, so a lost reply delays the next request only until one of them.
        if not self._table.awaits_micro_batches:
            self._table.awaits_micro_batches = True
            self._connection.request_heartbeat()

    @property
    def _lookahead_s(self) -> float:
        regular_s = LOOKAHEAD_RUN_FRACTION * (time.perf_counter() - self._joined_s)
        network_s = max(self._min_lookahead_s, 4 * (self._connection.rtt_s or 0.0))
        compute_s = self._compute_timer.mean_s
        slow_start_s = self._num_computed * compute_s  # The first estimates of the speeds are rough.
        return max(min(max(regular_s, network_s), slow_start_s, MAX_REGULAR_LOOKAHEAD_S), 2 * compute_s)

    def _make_report(self) -> MicroBatchReport:
        cursor = self._cursor
        return MicroBatchReport(
            total_steps=self._total_steps,
            per_step=self._per_step,
            position=cursor.position,
            frontier=cursor.frontier,
            num_queued=len(cursor.queue),
            compute_s=self._compute_timer.mean_s,
            skip_s=self._skip_timer.mean_s,
            lookahead_s=self._lookahead_s,
        )

    # --- Steps ----------------------------------------------------------------------------------------------

    def on_step(self, num_passes: int, num_computed: int, *, earlier_steps: int) -> bool:
        """Record that the passes of a step have ended, and return whether the optimizers should apply their gradients.

        Args:
            num_passes: Number of micro-batches in the step.
            num_computed: How many of them this worker has computed.
            earlier_steps: Number of steps that the script has taken in this process before this one.
        """
        self._passes_in_last_step = num_passes
        self._steps_without_work = 0 if num_computed else self._steps_without_work + 1
        applies = self._steps_without_work <= MAX_ZERO_GRADIENT_STEPS
        if not self._has_started:
            self._has_started = True
            self._per_step = self._per_step or num_passes
            self._step += earlier_steps if self._counts_own_steps else 0
            applies = (
                self._session.status.joined_at_start
            )  # Otherwise the run is past this batch and this learning rate.
            self._steps_without_work = 0 if applies else MAX_ZERO_GRADIENT_STEPS
        with self._table.condition:
            self._cursor.advance_to((self._step + 1) * self._per_step)
            self._table.make_micro_batch_report = self._make_report
        if self._step == self._first_step + EFFICIENCY_CHECK_STEP:
            self._warn_if_inefficient()
        return applies

    def count_step(self, optimizer: Optimizer) -> None:
        """Count a step of the script, also after the end of the run."""
        self._step += 1
        optimizer.param_groups[0][POSITION_KEY] = f"{self._run_id}:{self._step}"

    def finish_if_done(self) -> None:
        """Wait for the run's final model if this worker has no micro-batch left."""
        with self._table.condition:
            cursor = self._cursor
            end = cursor.position + (self._total_steps - self._step) * max(self._per_step, self._passes_in_last_step)
            # A worker that is still skipping forward must not make the others wait for it.
            is_done = cursor.frontier >= end and not (cursor.queue and cursor.queue[0] < end)
        if (is_done or self._step >= self._total_steps) and not self._stats.draining:
            log.info("%s computed %d of the script's %d micro-batches", self._session.name, self._num_computed, end)
            self._session.finish()

    def check_step_count(self) -> None:
        """Warn if the script, which has ended, took another number of steps than the run expected.

        One more step is expected of a loop that counts from 0 to its limit inclusive. Such a loop, as in nanoGPT, saves
        before that step, so its file has the final model only if the run ends without it.
        """
        if self._step > self._total_steps and not self._counts_own_steps:
            log.warning(
                "the script took %d steps after its first training, and they were skipped. A run covers one training, "
                "so start a new run for each further one",
                self._step - self._total_steps,
            )
        elif self._step - self._total_steps not in (0, 1) and self._counts_own_steps:
            consequence = (
                "its last steps were skipped"
                if self._step > self._total_steps
                else "it saved its files before the run's final round"
            )
            log.warning(
                "the script took %d steps, not %d, so %s; start the server with --steps %d",
                self._step,
                self._total_steps,
                consequence,
                self._step,
            )

    def _warn_if_inefficient(self) -> None:
        compute_s, skip_s = self._compute_timer.mean_s, self._skip_timer.mean_s
        if 2 * skip_s > compute_s:
            log.warning(
                "skipping a micro-batch takes %.3g s and computing one %.3g s, so more machines will gain little. "
                "Every machine loads all batches and runs all code outside the trained model",
                skip_s,
                compute_s,
            )
        with self._table.condition:
            stride = self._cursor.stride
        if stride > 2 * self._per_step:
            log.warning(
                "this worker computes one in %.1f micro-batches, but a step has only %d, so it misses most steps. "
                "A smaller micro-batch with more gradient accumulation gives a better model",
                stride,
                self._per_step,
            )
