"""The worker's side of dynamic data assignment: turns assigned sample ranges into batches and reports trained ones.

A sample number (`sample_ranges.py`) has three stages: it is queued after the server assigned it, pending after
the data loader took it in a batch, and trained after the optimizer step for that batch. The server reassigns every
number that a report omits, so a report lists the numbers of all three stages.

The classes are not thread-safe. The caller must serialize access.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import replace

from loscar_core.data.sample_ranges import (
    MAX_ASSIGNED_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    DataAssignment,
    SampleRange,
    merge_ranges,
    subtract_ranges,
    total_length,
)
from loscar_core.units import ceil_div

INITIAL_PREFETCH_BATCHES = 8
"""Number of batches that a worker requests from the server at first."""

_RANDOM = random.Random()
"""A private generator, so that network failures do not change the training loop's random numbers."""


class _SampleQueue:
    """Sample ranges that the server has assigned and that the data loader has not taken yet.

    Attributes:
        ranges: The queued ranges, in the order in which they are trained.
        target_size: Number of samples to keep in the queue; 0 after training has ended.
        refill_requested: Whether the queue ran low and the reply to the early request is still outstanding.
    """

    def __init__(self, target_size: int) -> None:
        self.ranges: list[SampleRange] = []
        self.target_size = target_size
        self.refill_requested = False

    @property
    def size(self) -> int:
        return total_length(self.ranges)

    def pop(self, max_samples: int, epoch_length: int) -> SampleRange:
        """Remove and return up to `max_samples` consecutive samples of one epoch from the front."""
        start, stop = self.ranges.pop(0)
        epoch_end = (start // epoch_length + 1) * epoch_length
        split = min(stop, start + max_samples, epoch_end)
        if split < stop:
            self.ranges.insert(0, (split, stop))
        return start, split

    def push_front(self, ranges: list[SampleRange]) -> None:
        self.ranges[:0] = ranges

    def raise_target(self, target_size: int) -> None:
        """Raise the number of samples to keep queued to `target_size`, unless training has ended."""
        if self.target_size:
            self.target_size = max(self.target_size, target_size)

    def close(self) -> None:
        """Drop the queued samples and request no more."""
        self.ranges = []
        self.target_size = 0


class _PendingBatches:
    """Batches that the data loader has taken and that are not trained yet, oldest first.

    A loader prefetches a constant number of batches. The number of batches that it takes between two optimizer steps is
    therefore the number that one step consumes, except before the first step of a pass and at the end of a pass.
    """

    def __init__(self) -> None:
        self._batches: deque[list[SampleRange]] = deque()
        self._before_first_step = False
        self._taken_since_step = 0
        self._batches_per_step = 1

    @property
    def ranges(self) -> list[SampleRange]:
        return [sample_range for batch in self._batches for sample_range in batch]

    @property
    def is_at_pass_start(self) -> bool:
        """Whether the current iteration over the data loader has had neither a batch nor an optimizer step."""
        return self._before_first_step and not self._taken_since_step

    def restart(self) -> None:
        """Begin a pass."""
        self._batches.clear()
        self._before_first_step = True
        self._taken_since_step = 0

    def append(self, batch: list[SampleRange]) -> None:
        self._batches.append(batch)
        self._taken_since_step += 1

    def count_step(self, pass_exhausted: bool) -> int:
        """Record an optimizer step and return the estimated number of batches that it consumed.

        `pass_exhausted` is whether the data loader has taken its last batch.
        """
        taken = self._taken_since_step
        if taken and not self._before_first_step:
            self._batches_per_step = taken
        self._taken_since_step = 0
        self._before_first_step = False
        return self._batches_per_step if taken or pass_exhausted else 0

    def pop(self, num_batches: int) -> list[SampleRange]:
        """Remove up to `num_batches` of the oldest batches and return their ranges."""
        ranges: list[SampleRange] = []
        for _ in range(min(num_batches, len(self._batches))):
            ranges += self._batches.popleft()
        return ranges

    def clear(self) -> None:
        self._batches.clear()


class _TrainedRanges:
    """Sample ranges that this worker has trained, kept until the server has acknowledged them.

    Attributes:
        low_watermark: All sample numbers below this one are trained, by any worker.
        unacknowledged: Trained ranges that no reply has acknowledged yet.
    """

    def __init__(self) -> None:
        self.low_watermark = 0
        self.unacknowledged: list[SampleRange] = []
        self._in_last_report: list[SampleRange] = []
        self._acknowledged: list[SampleRange] = []  # The latest ones are repeated for a restarted server.

    def add(self, ranges: list[SampleRange]) -> None:
        if ranges:
            self.unacknowledged = merge_ranges([*self.unacknowledged, *ranges])

    def begin_report(self) -> tuple[SampleRange, ...]:
        """Return the trained sample ranges to report to the server, and remember which ones its reply will confirm."""
        self._in_last_report = self.unacknowledged[: MAX_REPORTED_RANGES - MAX_ASSIGNED_RANGES]
        return tuple(merge_ranges([*self._acknowledged, *self._in_last_report]))

    def on_reply(self, low_watermark: int) -> None:
        """Mark the last reported samples as acknowledged, and forget those below `low_watermark`.

        The server knows that all samples below that number are trained.
        """
        self.low_watermark = max(self.low_watermark, low_watermark)
        below_watermark = (0, self.low_watermark)
        acknowledged = merge_ranges([*self._acknowledged, *self._in_last_report])
        self._acknowledged = subtract_ranges(acknowledged, [below_watermark])[-MAX_ASSIGNED_RANGES:]
        self.unacknowledged = subtract_ranges(self.unacknowledged, [below_watermark, *self._in_last_report])
        self._in_last_report = []


class DataCursor:
    """One worker's position in a dataset whose samples the server distributes among the workers.

    A pass is one iteration of the data loader. It covers this worker's samples of one epoch.

    Attributes:
        seed: Seed of the order in this run; this worker's own until the server has replied.
        epoch: Epoch of the current pass; -1 before the first pass.
        num_passes: Number of passes that have begun.
    """

    def __init__(self, spec: DataAssignment, batch_size: int) -> None:
        self.spec = spec
        self.seed = spec.seed
        self.batch_size = batch_size
        self.epoch = -1
        self.num_passes = 0
        self._queue = _SampleQueue((1 if spec.is_itemized else INITIAL_PREFETCH_BATCHES) * batch_size)
        self._pending = _PendingBatches()
        self._trained = _TrainedRanges()
        self._pass_exhausted = True
        self._highest_stop = 0  # End of the highest range that the loader has taken.
        self._is_offline = False

    # --- Data loader ----------------------------------------------------------------------------------------

    def begin_loader_pass(self, *, batch_size: int | None = None) -> int:
        """Begin a pass and return its number. Untrained batches are queued again.

        Args:
            batch_size: Batch size from this pass on; None keeps the current one.
        """
        if batch_size is not None and batch_size != self.batch_size:
            self.batch_size = batch_size
            self._queue.raise_target(INITIAL_PREFETCH_BATCHES * batch_size)
        self._queue.push_front(self._pending.ranges)
        self._pending.restart()
        self.num_passes += 1
        return self.num_passes

    def next_batch(self) -> list[SampleRange] | None:
        """Take the next batch from the queue.

        Returns:
            The sample ranges of the batch, each within one epoch. An empty list if the pass has ended because the
            queued samples belong to a later epoch. None if the queue does not hold enough samples yet.
        """
        queue = self._queue
        if not queue.ranges:
            return None
        length = self.spec.length
        queued_epoch = queue.ranges[0][0] // length
        if self._pending.is_at_pass_start and (self._pass_exhausted or queued_epoch > self.epoch):
            self.epoch = max(self.epoch + 1, queued_epoch)
        batch: list[SampleRange] = []
        missing = self.batch_size
        while missing and queue.ranges and queue.ranges[0][0] // length <= self.epoch:
            start, stop = queue.pop(missing, length)
            batch.append((start, stop))
            missing -= stop - start
        if missing and not queue.ranges and batch[-1][1] % length:
            queue.push_front(batch)  # Only the last batch of an epoch may be short.
            return None
        if batch:
            self._pending.append(batch)
            self._highest_stop = max(self._highest_stop, batch[-1][1])
        self._pass_exhausted = not batch
        return batch

    def choose_samples_without_server(self) -> None:
        """Queue samples without a server, so that training continues during an outage.

        The samples begin at a random offset in the next epoch, because other workers hold most of the current epoch
        and may be offline as well. Further calls continue from there.
        """
        length = self.spec.length
        start = self._highest_stop
        if not self._is_offline or start % length == 0:
            first_unused = max(start, self._trained.low_watermark)
            epoch_start = ceil_div(first_unused, length) * length
            start = _RANDOM.randrange(epoch_start, epoch_start + length)
        self._is_offline = True
        epoch_end = (start // length + 1) * length
        self._queue.ranges.append((start, min(start + self._queue.target_size, epoch_end)))

    # --- Training -------------------------------------------------------------------------------------------

    def on_step(self) -> None:
        """Mark the batches that an optimizer step has consumed as trained."""
        self.mark_trained(self._pending.count_step(self._pass_exhausted))

    def mark_trained(self, num_batches: int) -> None:
        """Mark the oldest `num_batches` pending batches as trained."""
        self._trained.add(self._pending.pop(num_batches))

    def release_untrained_samples(self) -> None:
        """Give up all untrained samples after training has ended. The next report returns them to the server."""
        self._queue.close()
        self._pending.clear()

    # --- Server ---------------------------------------------------------------------------------------------

    def should_request_samples(self) -> bool:
        """Return whether the queue is so low that a report should be sent before the next regular heartbeat.

        The method returns True at most once until `on_reply` or `on_reply_lost` is called.
        """
        queue = self._queue
        if queue.refill_requested or 4 * queue.size >= queue.target_size:
            return False
        queue.refill_requested = True
        return True

    def make_report(self) -> DataAssignment:
        """Return the trained, held and requested samples for a heartbeat. Call `on_reply` or `on_reply_lost` next."""
        assigned = merge_ranges([*self._queue.ranges, *self._pending.ranges])
        # Request more only if the ranges of the reply will fit into the next report.
        num_ranges = len(assigned) + len(self._trained.unacknowledged)
        has_capacity = num_ranges <= MAX_REPORTED_RANGES - 2 * MAX_ASSIGNED_RANGES
        return replace(
            self.spec,
            seed=self.seed,
            low_watermark=self._trained.low_watermark,
            trained=self._trained.begin_report(),
            assigned=tuple(assigned[:MAX_REPORTED_RANGES]),
            requested=max(0, self._queue.target_size - self._queue.size) if has_capacity else 0,
        )

    def on_reply(self, reply: DataAssignment) -> None:
        """Queue the samples that the server assigned in its reply to the last report."""
        queue = self._queue
        self.seed = reply.seed
        self._trained.on_reply(reply.low_watermark)
        if queue.target_size:
            queue.ranges += reply.assigned
        if queue.refill_requested and self.epoch >= 0 and not self.spec.is_itemized:
            # Grow the queue until it lasts from one regular heartbeat to the next.
            queue.raise_target(min(2 * queue.target_size, MAX_REQUESTED_SAMPLES))
        queue.refill_requested = False
        self._is_offline = False

    def on_reply_lost(self) -> None:
        """Record that the last report of trained samples will get no reply, for example because the stream broke."""
        self._queue.refill_requested = False
