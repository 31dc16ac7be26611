"""Turns captured values into a contribution: the local model minus the replica, encoded as messages."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import NonFiniteError
from loscar_core.protocol.buckets import Turn
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_buffers import MAX_MAGNITUDE, RunningStatistics, diff_buffers
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.units import ceil_div
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.low_precision_rounding import LowPrecisionRounder
from loscar_core.worker.replica import WorkerReplica
from loscar_core.worker.run_steps import RunSteps, to_run_steps


class _Portion(NamedTuple):
    size: int
    total_steps: int


class UnsentSteps:
    """Remembers at which step count each portion of the model was last included in a round.

    Rounds visit the coordinates in turn, so a round covers the coordinates that have waited longest. A queue of
    (number of coordinates, step count) therefore replaces a count per coordinate. The result is exact if the rounds
    cover each coordinate once per cycle, and otherwise correct on average.
    """

    def __init__(self, num_parameters: int) -> None:
        self._num_parameters = num_parameters
        self._queue = deque([_Portion(num_parameters, 0)])

    def steps_in(self, count: int, total_steps: int) -> int:
        """Return the mean number of unsent steps of the next `count` coordinates, at step count `total_steps`."""
        remaining, included_steps = count, 0
        for size, steps in self._queue:
            taken = min(size, remaining)
            included_steps += taken * steps
            remaining -= taken
            if remaining == 0:
                break
        return max(0, total_steps - included_steps // count)

    def steps_left_after(self, count: int, total_steps: int) -> int:
        """Return the mean number of unsent steps of the whole model, once the next `count` coordinates are sent."""
        size = self._num_parameters
        return max(0, self.steps_in(size, total_steps) - ceil_div(self.steps_in(count, total_steps) * count, size))

    def on_included(self, count: int, total_steps: int) -> None:
        """Record that a round has included `count` coordinates as of step count `total_steps`."""
        remaining = count
        while remaining > 0:
            size, steps = self._queue.popleft()
            if size > remaining:
                self._queue.appendleft(_Portion(size - remaining, steps))
            remaining -= size
        if self._queue and self._queue[-1].total_steps == total_steps:  # Keeps the queue short during a long step.
            count += self._queue.pop().size
        self._queue.append(_Portion(count, total_steps))


class ContributionBuilder:
    """Encodes a worker's contributions: the differences between its local model and the global model.

    Attributes:
        rounder: Rounds values of the global model to the precision of the model's tensors.
        unsent_steps: Counts the optimizer steps that a contribution contains.
        run_steps: Places the worker's steps in the run's step count.
        bytes_up: Payload bytes of all contributions.
        loss, first_loss, num_edits, is_leaving, is_quarantined: These fields of the next contribution.
        has_unknown_momentum, has_averaged_momentum: Its fields that describe the optimizers.
        upload_dtype: The latest `HeartbeatReply.upload_dtype`.
        turn: The turn from the latest `MicroBatchAssignment`.
        script_steps: In a run that splits work, the script's step count after each of the worker's own steps.
    """

    def __init__(self, layout: Layout) -> None:
        self.rounder = LowPrecisionRounder(layout.parameters)
        self._buffer_rounder = LowPrecisionRounder(layout.buffers)
        self._statistics = RunningStatistics(layout.buffers)
        self.unsent_steps = UnsentSteps(layout.num_parameters)
        self.run_steps = RunSteps()
        self.bytes_up = 0
        self.loss: float | None = None
        self.first_loss: float | None = None
        self.num_edits = 0
        self.has_unknown_momentum = False
        self.has_averaged_momentum = False
        self.is_leaving = False
        self.is_quarantined = False
        self.upload_dtype: WireDtype | None = None
        self.turn = Turn()
        self.script_steps: list[int] = []

    def build(
        self,
        open_round: WorkerRound,
        replica: WorkerReplica,
        values: Floats | None,
        buffers: Floats,
        *,
        number: int,
        local_steps: int,
        overlap_steps: int,
        total_steps: int,
        samples_per_step: int,
    ) -> ContributionRecord:
        """Encode the local model minus the replica. `WorkerStateMachine.make_contribution` describes the arguments.

        Raises:
            NonFiniteError: If the local model contains NaN or infinity.
        """
        plan = open_round.plan
        if values is not None:
            indexer = open_round.indexer
            self.rounder.subtract_rounded(indexer, replica.gather(indexer), values)
        buffers = self._statistics.without_resets(buffers, replica.buffers)
        buffer_changes = _buffer_changes(plan, self._without_rounding(buffers, replica.buffers), replica.buffers)
        try:
            record = open_round.contribute(values, buffer_changes, number, self.upload_dtype, self.turn)
        except NonFiniteError as error:
            raise NonFiniteError(f"round {plan.round}: {error}; nothing was sent") from None
        update_steps = run_steps = 0
        if values is not None:
            update_steps = self.unsent_steps.steps_in(record.count, total_steps)
            run_steps = self._count_run_steps(record.count, total_steps)
        first = replace(
            record.messages[0],
            local_steps=local_steps,
            overlap_steps=overlap_steps,
            total_steps=total_steps,
            update_steps=update_steps,
            samples_per_step=samples_per_step,
            run_steps=run_steps,
            missed_steps=self.run_steps.missed,
            loss=self.loss,
            num_edits=self.num_edits,
            has_unknown_momentum=self.has_unknown_momentum,
            first_loss=self.first_loss,
            has_averaged_momentum=self.has_averaged_momentum,
            is_leaving=self.is_leaving,
            is_quarantined=self.is_quarantined,
            num_turns=self.turn.num_turns if record.turn_buckets else 0,
        )
        record.messages = (first, *record.messages[1:])
        self.bytes_up += sum(len(message.values) for message in record.messages)
        return record

    def on_contribution_included(self, record: ContributionRecord, open_round: WorkerRound, model_steps: int) -> None:
        """Count the optimizer steps of an included contribution as sent, unless it had no parameter values."""
        num_buckets, total_steps = len(open_round.parameter_buckets), record.messages[0].total_steps
        has_values = any(message.values for message in record.messages if message.bucket < num_buckets)
        self.run_steps.on_included(model_steps, total_steps if has_values else None)
        if has_values:
            self.unsent_steps.on_included(record.count, total_steps)

    def _count_run_steps(self, count: int, total_steps: int) -> int:
        """Return the run's step count once the next `count` coordinates are included as of `total_steps`."""
        sent_steps = total_steps - self.unsent_steps.steps_left_after(count, total_steps)
        if 0 < sent_steps <= len(self.script_steps):
            return self.script_steps[sent_steps - 1]
        return to_run_steps(sent_steps, self.run_steps.offset)

    def _without_rounding(self, buffers: Floats, replica_buffers: Floats) -> Floats:
        """Return the model's buffers, with the global value wherever the model has merely rounded that value."""
        if not self._buffer_rounder.is_needed:
            return buffers
        finite = np.where(np.abs(replica_buffers) <= MAX_MAGNITUDE, replica_buffers, np.float32(0))
        rounded = self._buffer_rounder.round_in_place(slice(0, finite.size), finite.copy())
        is_rounded = (buffers == rounded) & (finite == replica_buffers)
        return np.where(is_rounded, replica_buffers, buffers)


def _buffer_changes(plan: RoundPlan, buffers: Floats, replica_buffers: Floats) -> Floats | None:
    """Return the model's buffers with NaN for unchanged values, or None if no buffers are sent in this round.

    Large buffers skip regular rounds, so that on average they take no more bandwidth than the parameters.
    """
    changes = diff_buffers(buffers, replica_buffers)
    return changes if changes is not None and plan.carries_buffers(int(np.count_nonzero(~np.isnan(changes)))) else None
