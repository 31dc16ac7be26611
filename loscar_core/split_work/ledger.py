"""Accounts for the micro-batches of a run: which are done, and how many were trained twice or never.

Only the server and its checkpoints have the ledger. Workers keep a `Watermark` and their own micro-batches above it,
from which a server without a checkpoint continues.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from typing import NamedTuple

from loscar_core.split_work.micro_batches import MAX_TICK, TICKS_PER_STEP, MicroBatchLedger, TickRange, Watermark
from loscar_core.split_work.ranges import (
    add_range,
    merge_ranges,
    split_ranges,
    subtract_ranges,
    total_length,
)

MAX_OLD_GAPS = 256
"""Number of untrained ranges that the ledger remembers, in case a disconnected worker has trained them after all."""

MAX_HARMLESS_UNTRAINED_FRACTION = 0.02
"""Fraction of untrained micro-batches above which a run is incomplete. Every worker that dies takes a few with it."""

MAX_DONE_RANGES = 30_000
"""Limit of all ranges in a ledger, with which it still fits into a checkpoint."""

ESTIMATE_NOTE = (
    "The number of trained samples is an estimate, because the run was restarted, lost a worker, or could not confirm "
    "that all workers read the same batches."
)


class MicroBatchCounts(NamedTuple):
    """The account of a run. If it is an estimate, `repeated` is unknown.

    Example:
        >>> MicroBatchCounts(96, 0, 4, is_estimate=True).describe()
        'about 96 trained, about 4 never trained'
    """

    trained: int
    repeated: int = 0
    never_trained: int = 0
    is_estimate: bool = False

    @property
    def known(self) -> dict[str, int]:
        """The numbers that may be shown, by name. An estimate of 0 would read as a guarantee."""
        if not self.is_estimate:
            return {"trained": self.trained, "repeated": self.repeated, "never_trained": self.never_trained}
        return {"trained": self.trained} | ({"never_trained": self.never_trained} if self.never_trained else {})

    @property
    def is_incomplete(self) -> bool:
        return self.never_trained > MAX_HARMLESS_UNTRAINED_FRACTION * (self.trained + self.never_trained)

    def describe(self) -> str:
        prefix = "about " if self.is_estimate else ""
        return ", ".join(f"{prefix}{count} {name.replace('_', ' ')}" for name, count in self.known.items())


class Ledger:
    """The changing form of a `MicroBatchLedger`, which describes the attributes of the same names.

    Attributes:
        per_step: Number of micro-batches per step, by which ticks are converted to counts until any are recorded.
        watermark: The latest summary for the workers.
    """

    def __init__(self, saved: MicroBatchLedger, per_step: int = 1) -> None:
        self.done = merge_ranges(saved.done)
        self.position = saved.position
        self.num_trained = saved.num_trained
        self.num_repeated = saved.num_repeated
        self.lost_ticks = saved.lost_ticks
        self.num_dropped = saved.num_dropped
        self.is_estimate = saved.is_estimate
        self.per_step = per_step
        self.watermark = Watermark()
        # The micro-batches that this server has recorded, and their ticks. Each worker may have its own size.
        self._num_recorded = 0
        self._recorded_ticks = 0

    @property
    def end(self) -> int:
        """The tick after the last one that is done."""
        return self.done[-1][1] if self.done else 0

    @property
    def trained_steps(self) -> float:
        """The script's steps that have been trained, without repetitions."""
        return (total_length(self.done) - self.lost_ticks) / TICKS_PER_STEP

    def record(self, trained: tuple[TickRange, ...], empty: tuple[TickRange, ...]) -> None:
        """Add one range for each newly trained micro-batch, and the ticks at which the script has no micro-batch."""
        new = [(start, stop) for start, stop in trained if not self._is_done(start)]
        self.num_trained += len(new)
        self.num_repeated += len(trained) - len(new)
        self._num_recorded += len(new)
        self._recorded_ticks += total_length(new)
        for start, stop in trained + empty:
            add_range(self.done, start, stop)

        # Forget the oldest gaps.
        num_old = bisect_right(self.done, (self.position, MAX_TICK)) - 1
        num_forgotten = max(num_old - MAX_OLD_GAPS, len(self.done) - MAX_DONE_RANGES)
        if num_forgotten > 0:
            self._close_gaps(self.done[num_forgotten][0])

    def drop(self, num_micro_batches: float) -> None:
        """Record that the updates of trained micro-batches did not reach the model."""
        self.num_dropped = min(self.num_trained, self.num_dropped + round(num_micro_batches))

    def move_watermark(self, tick: int) -> None:
        """Summarize the ticks before `tick`, of which none is assigned or will be."""
        self.watermark = Watermark(tick, min(tick, self._count_untrained_ticks(tick)), self.num_dropped)

    def inherit(self, watermark: Watermark) -> None:
        """Add what a previous server has told a worker, unless this ledger has got further."""
        self.is_estimate = True
        self.num_dropped = max(self.num_dropped, watermark.num_dropped)
        if watermark.tick > self.watermark.tick:
            self._close_gaps(watermark.tick)
            found_ticks = max(0, self.lost_ticks - watermark.lost_ticks)
            self.lost_ticks -= found_ticks
            self.num_trained += self._to_micro_batches(found_ticks)
            self.watermark = watermark

    def count(self, stop: int) -> MicroBatchCounts:
        """Return the account of a script that ends at the tick `stop`."""
        untrained_ticks = self._count_untrained_ticks(stop)
        never_trained = max(self._to_micro_batches(untrained_ticks), min(untrained_ticks, 1)) + self.num_dropped
        trained = max(0, self.num_trained - self.num_dropped)
        return MicroBatchCounts(trained, self.num_repeated, never_trained, self.is_estimate)

    def save_finished(self, stop: int) -> MicroBatchLedger:
        """Return the ledger of a run whose loop has ended at `stop`, or at its last micro-batch if that is 0."""
        if not stop:
            return self._save(MAX_TICK)
        return replace(self._save(stop), done=((0, stop),), lost_ticks=min(stop, self._count_untrained_ticks(stop)))

    def save_at(self, stop: int, *, is_alone: bool) -> MicroBatchLedger:
        """Return the ledger of a model that contains the ticks before `stop`, whatever was trained since.

        Args:
            is_alone: Whether the run has one worker. The model then also has the ticks that it has not reported yet.
        """
        unreported = [(self.end, max(self.end, stop))] if is_alone else []
        done = subtract_ranges(merge_ranges([*self.done, *unreported]), [(stop, MAX_TICK)])
        num_undone = self._to_micro_batches(total_length(self.done) - total_length(done))
        return replace(self._save(stop), done=tuple(done), num_trained=max(0, self.num_trained - num_undone))

    def _save(self, stop: int) -> MicroBatchLedger:
        return MicroBatchLedger(
            done=tuple(self.done),
            position=min(self.position, stop),
            num_trained=self.num_trained,
            num_repeated=self.num_repeated,
            lost_ticks=self.lost_ticks,
            num_dropped=self.num_dropped,
            is_estimate=self.is_estimate,
        )

    def _is_done(self, tick: int) -> bool:
        index = bisect_right(self.done, (tick, MAX_TICK))
        return index > 0 and tick < self.done[index - 1][1]

    def _close_gaps(self, stop: int) -> None:
        self.lost_ticks = self._count_untrained_ticks(stop)
        add_range(self.done, 0, stop)

    def _count_untrained_ticks(self, stop: int) -> int:
        return stop - total_length(split_ranges(self.done, stop)[0]) + self.lost_ticks

    def _to_micro_batches(self, ticks: int) -> int:
        """Convert ticks by the mean size of the trained micro-batches, so that counts have the ratio of their ticks."""
        if self._recorded_ticks:
            return round(ticks * self._num_recorded / self._recorded_ticks)
        return round(ticks * self.per_step / TICKS_PER_STEP)
