"""Reports each merged round to the timeline and to the user's callback. Runs in the training thread."""

from __future__ import annotations

from collections.abc import Callable

from loscar._sync.status import EngineStatus
from loscar._sync.thread_mailbox import PreparedUpdate
from loscar._sync.training_stats import TrainingStats
from loscar.round_record import RoundRecord
from loscar_core.protocol.timeline import Activity
from loscar_core.worker.effects import AggregateUpdate


class RoundReporter:
    """Reports each merged round to the user's callback, with the timing of its upload and its merge."""

    def __init__(self, stats: TrainingStats, on_round: Callable[[RoundRecord], None] | None, shard: int) -> None:
        self._shard = shard
        self._stats = stats
        self._on_round = on_round
        self._captured_s: float | None = None
        self._received_s = 0.0  # Run time at which the previous average arrived.
        self._local_steps = 0
        self._steps_at_staged_values = 0

    def record_capture(self, local_steps: int) -> None:
        """Record that parameters were just copied for a round, `local_steps` steps after the previous merge."""
        self._local_steps = local_steps
        self._captured_s = self._stats.elapsed_s

    def report(self, merged: PreparedUpdate, status: EngineStatus, overlap_steps: int | None, merge_s: float) -> None:
        """Call the user's callback for a round whose average was just merged into the model.

        Args:
            overlap_steps: Steps between copying the parameters and the merge, or None if the worker copied none.
            merge_s: Seconds for which the merge blocked the training thread.
        """
        if (staged := merged.staged_values) is not None:  # The parameters were copied in advance.
            self._captured_s = staged.elapsed_s
            self._local_steps = max(0, staged.steps - self._steps_at_staged_values)
            self._steps_at_staged_values = staged.steps
        aggregate = merged.update
        assert isinstance(aggregate, AggregateUpdate)
        plan = aggregate.plan
        stats = self._stats
        waits = stats.pop_waits()
        captured_s, local_steps = self._captured_s, self._local_steps
        if overlap_steps is None:  # The worker has not contributed to this round.
            captured_s = None
            local_steps = overlap_steps = 0
        received_s = stats.elapsed_at(merged.ready_s)
        if captured_s is not None:
            # Parameters that were copied in advance do not leave before the previous round has ended.
            in_flight_s = received_s - max(captured_s, self._received_s)
            stats.activity.add_span(Activity.IN_FLIGHT, merged.ready_s - in_flight_s, merged.ready_s)
        self._received_s = received_s

        if self._on_round is not None:
            record = RoundRecord(
                round=plan.round,
                kind=plan.kind.name.lower(),
                steps=stats.steps,
                local_steps=local_steps,
                overlap_steps=overlap_steps,
                captured_s=captured_s,
                received_s=received_s,
                merged_s=stats.elapsed_s,
                merge_s=merge_s,
                waited_s=sum(end - start for start, end in waits),
                waits=waits,
                included=aggregate.sent is not None,
                bytes_up=status.traffic.bytes_up,
                bytes_down=status.traffic.bytes_down,
                distance=merged.distance,
                shard=self._shard,
            )
            self._on_round(record)
