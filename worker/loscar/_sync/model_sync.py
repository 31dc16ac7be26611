"""The training thread's side of model synchronization with one server.

Between two optimizer steps, `ModelSync` merges the updates that the I/O thread has queued into the model, and copies
the parameters that the open round averages when that is due. It never blocks: it returns
`TrainingAction.WAIT`, and its caller waits.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from numbers import Integral

import numpy as np
from torch import Tensor

from loscar._sync.communicator import Communicator
from loscar._sync.round_reporter import RoundReporter
from loscar._sync.thread_mailbox import PendingRound, PreparedUpdate
from loscar._sync.training_stats import TrainingStats
from loscar._sync.value_capture import ValueCapturer
from loscar._torch.flat_model import FlatModel
from loscar.devices import copy_to_device
from loscar.round_record import RoundRecord
from loscar_core.errors import ConfigError
from loscar_core.methods.loscar_sgd import rejoin_projection_factor
from loscar_core.protocol.config import DEFAULT_SYNC_INTERVAL_S
from loscar_core.protocol.global_model_replica import Floats, slice_indexer
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import Indexer
from loscar_core.system.critical_section import critical_section
from loscar_core.worker.effects import (
    AggregateUpdate,
    CatchUpUpdate,
    ContributionsResolved,
    CorrectionUpdate,
    RunEnded,
)
from loscar_core.worker.sync_schedule import SyncSchedule, TrainingAction

log = logging.getLogger("loscar.worker")

MIN_MERGE_TIME_BUDGET_S = 0.01
"""Seconds for which a merge, and then a prefetch, may always run before pausing for the next optimizer step."""

MERGE_BUDGET_STEP_FRACTION = 0.05
"""Length of that time slice as a fraction of the last step's duration, if this is longer than the minimum."""


@dataclass(frozen=True, slots=True)
class SyncScheduleOverrides:
    """A worker's own settings for when it uploads parameters and merges the average. None means the server's.

    Attributes:
        local_steps: Steps between a merge and the next upload, or "auto" to wait for `sync_interval_s` instead.
        sync_interval_s: Seconds between a merge and the next upload if `local_steps` is "auto".
        overlap_steps: Steps between an upload and its merge, or "auto" to merge as soon as the average arrives.
    """

    local_steps: int | str | None = None
    sync_interval_s: float | None = None
    overlap_steps: int | str | None = None


class UnsentProgressTracker:
    """Tracks which parameters hold local training that no round has averaged yet, after a worker's last step.

    Attributes:
        leave_when_drained: Whether the worker stops taking part in rounds once everything is sent.
        in_flight: Coordinates of the upload that awaits its round's result, if any.
    """

    def __init__(self, num_parameters: int, *, leave_when_drained: bool, splits_work: bool) -> None:
        self._splits_work = splits_work
        self.leave_when_drained = leave_when_drained
        self._unsent = np.ones(num_parameters, np.bool_)
        self._top_k_values_left = num_parameters
        self.in_flight: Indexer | None = None

    @property
    def is_drained(self) -> bool:
        return not self._unsent.any()

    def on_contribution_resolved(self, aggregate: AggregateUpdate | None) -> None:
        """Mark the parameters that were uploaded last as sent, if the round's average includes the complete upload."""
        if self.in_flight is not None and aggregate is not None and aggregate.fully_included:
            self._mark_sent(self.in_flight, aggregate)
        self.in_flight = None

    def _mark_sent(self, indexer: Indexer, aggregate: AggregateUpdate) -> None:
        if aggregate.turn_buckets:
            for bucket in aggregate.turn_buckets:
                self._unsent[slice_indexer(indexer, slice(bucket.start, bucket.stop))] = False
            return
        num_drained = aggregate.plan.count_drained(splits_work=self._splits_work)
        self._top_k_values_left -= num_drained
        if num_drained == aggregate.plan.count or self._top_k_values_left < 0:
            self._unsent[indexer] = False

    def mark_unsent(self, indexer: Indexer) -> None:
        """Mark the coordinates in `indexer` as holding local training that must still be sent."""
        self._unsent[indexer] = True


@critical_section
class ModelSync:
    """Merges one server's updates into the model, and copies out the parameters that its rounds average.

    `flat_model` is the part of the model that this server aggregates, and `shard` is the server's index.

    Attributes:
        round: Number of the last round that was merged into the model, or 0 before the first.
        finished: Whether the server has ended the run and all updates are merged.
        final_model: The final global parameters and buffers once the run has ended, unless each worker keeps its own.
        keeps_own_model: Whether the run has ended without sending a final model.
        spreads_merges: Whether a merge or prefetch may be spread over several steps.
        copies_sweeps: Whether `advance` calls `copy_sweep`. A caller that knows when all of a step's optimizers have
            finished does that itself.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        communicator: Communicator,
        stats: TrainingStats,
        on_round: Callable[[RoundRecord], None] | None,
        shard: int = 0,
    ) -> None:
        self.communicator = communicator
        self.mailbox = communicator.mailbox
        self.copier = ValueCapturer(flat_model, communicator, stats)
        self.spreads_merges = True
        self.copies_sweeps = True
        self._step_started_s = math.inf
        self._merge_deadline_s = math.inf  # At which the current merge must pause.
        self.round = 0
        self.finished = False
        self.keeps_own_model = False
        self.final_model: tuple[Floats, Floats] | None = None
        self._flat_model = flat_model
        self.stats = stats
        self._reporter = RoundReporter(stats, on_round, shard)
        self.schedule = SyncSchedule(1, 1.0, None, 0.0)  # Replaced in `start_training`.
        self._drain: UnsentProgressTracker | None = None
        self._merge_in_progress: Iterator[None] | None = None

    @property
    def drain_started(self) -> bool:
        return self._drain is not None

    @property
    def drained(self) -> bool:
        """Whether the worker has stopped and rounds have averaged all of its training, or the run has finished."""
        return self.finished or (self._drain is not None and self._drain.is_drained)

    @property
    def has_work(self) -> bool:
        """Whether `advance` may have anything to do, although the model has taken no step since its last call."""
        mailbox = self.mailbox
        waiting = mailbox.updates, mailbox.pending_round, mailbox.run_end, mailbox.failure, mailbox.rejected_round
        is_busy = self._merge_in_progress is not None or not self.copier.is_current
        return any(waiting) or is_busy or self.schedule.in_final_round or self.communicator.status.run_finished

    @property
    def _is_ready_to_leave(self) -> bool:
        return self._drain is not None and self._drain.leave_when_drained and self._drain.is_drained

    # --- Start and end --------------------------------------------------------------------------------------

    def start_training(self, overrides: SyncScheduleOverrides) -> None:
        """Decide when to upload and merge, from the server's settings and the worker's `overrides` of them.

        Raises:
            ConfigError: If the run's training method is unknown or forbids the overrides.
        """
        config = self.communicator.status.config
        method = self.communicator.method
        for name, value in (("local_steps", overrides.local_steps), ("overlap_steps", overrides.overlap_steps)):
            if value is not None and value != method.fixed.get(name, value):
                raise ConfigError(f"method {method.name} determines {name}: leave out {name}={value}")
        self.schedule = make_sync_schedule(
            overrides, config.local_steps, config.sync_interval_s, config.overlap_steps, self.stats.clock()
        )
        self.schedule.is_explicit = method.syncs_explicitly
        if self.schedule.is_automatic:
            self.communicator.enable_prefetch(overrides.sync_interval_s)

    def stop_stepping(self) -> None:
        """Send parameters for every further round as soon as it opens, because the worker takes no more steps."""
        self.schedule.drain()
        self.communicator.disable_prefetch()

    def start_drain(self, *, leave_when_drained: bool) -> None:
        """Stop training, and send the local training that has not been averaged yet over the following rounds.

        Do not pass `leave_when_drained` if the worker stays connected afterward, because rounds would wait for it.
        """
        self.stop_stepping()
        config = self.communicator.status.config
        self._drain = UnsentProgressTracker(
            self._flat_model.layout.num_parameters, leave_when_drained=leave_when_drained, splits_work=config.split_work
        )

    def load_final_model(self) -> None:
        """Load the final global model, unless the run lets each worker keep its own."""
        if self.final_model is not None:
            parameters, buffers = self.final_model
            self._flat_model.load_parameters(parameters)
            self._flat_model.load_buffers(buffers)

    def _on_run_end(self, run_end: RunEnded) -> None:
        if run_end.vector is not None:
            assert run_end.buffers is not None
            self.final_model = run_end.vector, run_end.buffers
        self.keeps_own_model = run_end.vector is None
        self.finished = True

    # --- Between two steps ----------------------------------------------------------------------------------

    def record_step(self) -> None:
        self.schedule.on_step()
        self.copier.on_step()

    def advance(self) -> tuple[TrainingAction, int]:
        """Merge received updates and copy out parameters for the open round, as far as is due before the next step.

        Returns:
            An action, and the mailbox's version. The action is TRAIN if the next step may be taken or the run has
                finished. It is WAIT if the caller must first wait until that version increases.
        """
        mailbox = self.mailbox
        schedule = self.schedule
        clock = self.stats.clock
        slice_s = math.inf  # For which merging may delay the next optimizer step.
        if self.spreads_merges and schedule.overlap_steps is None and not schedule.in_final_round:
            slice_s = max(MIN_MERGE_TIME_BUDGET_S, MERGE_BUDGET_STEP_FRACTION * (clock() - self._step_started_s))
        # Allow one time slice per waiting update, so that merging keeps up with the rounds.
        backlog = len(mailbox.updates) + (self._merge_in_progress is not None)
        deadline_s = clock() + slice_s * max(1, backlog)

        while not (self.finished or self._is_ready_to_leave):
            mailbox.raise_if_failed()
            if self._merge_in_progress is not None:
                if self.continue_merge(deadline_s):
                    continue
                self.copier.prefetch(slice_s, schedule, is_merging=True)
                break

            with mailbox.condition:  # Read atomically: the open round may build on an update that is not merged yet.
                prepared = mailbox.updates[0] if mailbox.updates else None
                pending = mailbox.pending_round
                run_end = mailbox.run_end
                version = mailbox.version
                rejected_round, mailbox.rejected_round = mailbox.rejected_round, None

            if run_end is not None and prepared is None:
                self._on_run_end(run_end)
                break
            if rejected_round is not None:
                schedule.on_capture_rejected(rejected_round)
            if prepared is None and self.communicator.status.run_finished:
                return TrainingAction.WAIT, version  # The final model is on its way and would overwrite further steps.

            # The schedule decides between training, merging, copying for the round, and waiting.
            update = None if prepared is None else prepared.update
            announcement = None if pending is None else pending.announcement
            match schedule.next_action(update, announcement, clock()):
                case TrainingAction.TRAIN:
                    self.copier.prefetch(slice_s, schedule, is_merging=False)
                    if self.copies_sweeps:
                        self.copy_sweep()
                    break
                case TrainingAction.MERGE:
                    self._merge_in_progress = self._merge_next_update()
                case TrainingAction.CAPTURE:
                    assert pending is not None
                    self._capture(pending)
                case TrainingAction.WAIT:
                    return TrainingAction.WAIT, version

        self._step_started_s = clock()
        return TrainingAction.TRAIN, mailbox.version

    def copy_sweep(self) -> bool:
        """Copy the whole model if a lone worker's sweep begins, and return whether it does."""
        return self.copier.copy_sweep(self.schedule, is_merging=self._merge_in_progress is not None)

    def continue_merge(self, deadline_s: float = math.inf) -> bool:
        """Continue applying a partially merged update until about `deadline_s`, and return whether it is complete."""
        # Clear the attribute first, because a callback at the end of the merge may call this method again.
        merge, self._merge_in_progress = self._merge_in_progress, None
        if merge is None:
            return True
        self._merge_deadline_s = deadline_s
        for _ in merge:
            self._merge_in_progress = merge
            return False
        return True

    def _capture(self, pending: PendingRound) -> None:
        with self.mailbox.condition:
            if self.mailbox.pending_round is pending:
                self.mailbox.pending_round = None
        if self._drain is not None:  # No step follows the latest merge, so the loop cannot apply its constraints.
            self._flat_model.apply_constraints()
        self.copier.capture(pending, self.schedule)
        self._reporter.record_capture(self.schedule.steps_since_merge)
        self.schedule.on_capture(pending.announcement.plan)
        if self._drain is not None:
            self._drain.in_flight = pending.announcement.indexer

    def _merge_next_update(self) -> Iterator[None]:
        """Apply the oldest queued update to the model. Yield whenever the training loop should take a step."""
        clock = self.stats.clock
        started_s = clock()
        with self.mailbox.condition:
            prepared = self.mailbox.updates.popleft()
        update = prepared.update
        observer = self.communicator.observer
        observer.before_merge(update)

        # The steps between two slices do not count toward the duration of the merge.
        for _ in self._update_parameters(prepared):
            paused_s = clock()
            yield
            started_s += clock() - paused_s

        # Update the state other than the parameters.
        match update:
            case CorrectionUpdate(indices) if self._drain is not None:
                self._drain.mark_unsent(indices)
            case ContributionsResolved(round_number):
                self._resolve_contribution(round_number)
        if isinstance(update, AggregateUpdate | CatchUpUpdate) and update.buffers is not None:
            self.copier.save_buffers()
            self._flat_model.load_buffers(update.buffers, only_changed=True)

        observer.after_merge(update)
        if isinstance(update, AggregateUpdate):
            self._finish_round(prepared, update, started_s)

    def _update_parameters(self, prepared: PreparedUpdate) -> Iterator[None]:
        """Apply an update to the parameters. Yield whenever the time allowed between two steps has run out."""
        update = prepared.update
        model = self._flat_model
        if isinstance(update, CatchUpUpdate) and update.long_absence:
            beta = project_local_progress_after_catch_up(model, prepared)
            log.info("%s is back after a long absence and has caught up", self.communicator.status.name)
            log.debug("the projection of the unsent progress has beta %.3f", beta)
            return
        if isinstance(update, CatchUpUpdate | CorrectionUpdate) and self.communicator.method.ignores_catch_up:
            return
        is_final = isinstance(update, AggregateUpdate) and update.plan.kind is RoundKind.FINAL
        # Never pause while overwriting, because a step in between would be partially lost.
        yield from model.update_incrementally(
            prepared.selection,
            prepared.apply_to,
            lambda: not is_final and self.stats.clock() >= self._merge_deadline_s,
            in_place=bool(prepared.encoded_terms),
        )
        if is_final:
            model.reset_shadow_weights()

    def _resolve_contribution(self, round_number: int, aggregate: AggregateUpdate | None = None) -> bool:
        """Record that all rounds up to `round_number` have ended. Return whether an upload awaited their result."""
        was_in_flight = self.schedule.on_round_resolved(round_number, self.stats.clock())
        if was_in_flight and self._drain is not None:
            self._drain.on_contribution_resolved(aggregate)
        return was_in_flight

    def _finish_round(self, prepared: PreparedUpdate, aggregate: AggregateUpdate, merge_started_s: float) -> None:
        """Update the step counts after a round's average was merged into the model, and call the user's callbacks."""
        self.round = aggregate.plan.round
        has_contribution = aggregate.contributed and self._resolve_contribution(aggregate.plan.round, aggregate)
        if prepared.staged_values is not None:
            self.schedule.last_overlap_steps = self.stats.steps - prepared.staged_values.steps
        overlap_steps = self.schedule.last_overlap_steps if has_contribution else None
        merge_s = self.stats.clock() - merge_started_s
        self._reporter.report(prepared, self.communicator.status, overlap_steps, merge_s)


def project_local_progress_after_catch_up(flat_model: FlatModel, catch_up: PreparedUpdate) -> float:
    """Merge the global model after a long absence without counting twice what other workers have learned as well.

    With the old global model a, the new global model c and the unsent local progress u, the model becomes
    c + u - beta * (c - a), where beta is the projection coefficient of u onto c - a.

    Returns:
        The coefficient beta.
    """
    dot_product = squared_norm = 0.0
    for local_values, segment_number, chunk in flat_model.read_chunks(catch_up.selection):
        replica, delta = catch_up.replica_and_delta(segment_number, chunk)
        delta = delta.double()  # On the host, because some devices do not support float64.
        dot_product += float(((local_values.cpu() - replica).double() * delta).sum())
        squared_norm += float(delta.square().sum())
    beta = rejoin_projection_factor(dot_product, squared_norm)

    def rejoin(local_values: Tensor, segment_number: int, chunk: slice) -> Tensor:
        replica, delta = catch_up.replica_and_delta(segment_number, chunk)
        replica = copy_to_device(replica, local_values.device)
        delta = copy_to_device(delta, local_values.device)
        return replica + delta * (1 - beta) + (local_values - replica)

    flat_model.update_values(catch_up.selection, rejoin)
    return beta


def make_sync_schedule(
    overrides: SyncScheduleOverrides,
    local_steps: int | None,
    sync_interval_s: float | None,
    overlap_steps: int | None,
    now: float,
) -> SyncSchedule:
    """Create the schedule of uploads and merges from the server's settings and the worker's `overrides` of them.

    Raises:
        ConfigError: If a setting is invalid.
    """

    def resolve(override: int | str | None, server_value: int | None, name: str) -> int | None:
        if override is None:
            return server_value
        if override == "auto":
            return None
        if not isinstance(override, Integral) or override < 0:
            raise ConfigError(f"{name} must be an integer >= 0 or 'auto', got {override!r}")
        return int(override)

    local_steps = resolve(overrides.local_steps, local_steps, "local_steps")
    overlap_steps = resolve(overrides.overlap_steps, overlap_steps, "overlap_steps")
    if local_steps == 0 and overlap_steps == 0:
        raise ConfigError("local steps 0 with overlap steps 0 would average without ever training")
    interval_s = overrides.sync_interval_s
    if interval_s is None:
        interval_s = DEFAULT_SYNC_INTERVAL_S if sync_interval_s is None else sync_interval_s
    elif not isinstance(interval_s, int | float) or not 0 <= interval_s < math.inf:
        raise ConfigError(f"sync_interval_s must be a finite number of seconds >= 0, got {interval_s!r}")
    return SyncSchedule(local_steps, interval_s, overlap_steps, now)
