"""The worker's side of dynamic data assignment: turns leased sample ranges into batches and reports the trained ones.

The server leases a sample again unless a report lists it as trained or as still leased. A batch therefore stays leased
while the data loader prefetches it, and counts as trained only after its optimizer step.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import replace
from itertools import chain

from loscar_core.data.sample_ranges import (
    MAX_REPLY_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    DataAssignment,
    SampleRange,
    merge_ranges,
    total_length,
)

INITIAL_PREFETCH_BATCHES = 8
"""Number of batches that a worker requests from the server at first."""

_RANDOM = random.Random()
"""A private generator, so that network failures do not change the training loop's random numbers."""


class DataCursor:
    """One worker's position in a dataset whose samples the server leases to the workers. It is not thread-safe.

    A pass is one iteration of the data loader. It covers this worker's samples of one epoch.

    Attributes:
        epoch: Epoch of the current pass; -1 before the first pass.
        num_passes: Number of passes that have begun.
        is_refilling: Whether the queue ran low, and the reply to the early request for more is outstanding.
    """

    def __init__(self, spec: DataAssignment, batch_size: int) -> None:
        self.spec = spec
        self.epoch = -1
        self.num_passes = 0
        self.is_refilling = False
        self._batch_size = batch_size
        self._queue: list[SampleRange] = []  # Leased, and not yet taken by the loader.
        self._target_size = (1 if spec.is_itemized else INITIAL_PREFETCH_BATCHES) * batch_size  # 0 after training.
        self._loaded: deque[list[SampleRange]] = deque()  # The batches that the loader has taken, until their step.
        self._trained: list[SampleRange] = []  # By any worker, so that a restarted server learns it from this one.
        self._taken_since_step = 0
        self._batches_per_step = 1
        self._pass_has_steps = False
        self._pass_exhausted = True
        self._offline_stop = 0  # End of the last range that was chosen without a server, or 0.

    # --- Data loader ----------------------------------------------------------------------------------------

    def begin_loader_pass(self, batch_size: int) -> int:
        """Begin a pass with batches of `batch_size` samples, and return its number. Untrained batches are repeated."""
        if batch_size != self._batch_size and self._target_size:
            self._target_size = max(self._target_size, INITIAL_PREFETCH_BATCHES * batch_size)
        self._batch_size = batch_size
        self._queue[:0] = chain(*self._loaded)
        self._loaded.clear()
        self._taken_since_step = 0
        self._pass_has_steps = False
        self.num_passes += 1
        return self.num_passes

    def next_batch(self) -> list[SampleRange] | None:
        """Take the next batch from the queue.

        Returns:
            The sample ranges of the batch, each within one epoch. An empty list if the pass has ended because the
            queued samples belong to a later epoch. None if the queue does not hold enough samples yet.
        """
        queue, length = self._queue, self.spec.length
        if not queue:
            return None
        queued_epoch = queue[0][0] // length
        is_at_pass_start = not (self._pass_has_steps or self._taken_since_step)
        if is_at_pass_start and (self._pass_exhausted or queued_epoch > self.epoch):
            self.epoch = max(self.epoch + 1, queued_epoch)
        batch: list[SampleRange] = []
        missing = self._batch_size
        while missing and queue and queue[0][0] // length <= self.epoch:
            start, stop = queue.pop(0)
            split = min(stop, start + missing, self.spec.epoch_end(start))
            if split < stop:
                queue.insert(0, (split, stop))
            batch.append((start, split))
            missing -= split - start
        if missing and not queue and batch[-1][1] % length:
            queue += batch  # Only the last batch of an epoch may be short.
            return None
        if batch:
            self._loaded.append(batch)
            self._taken_since_step += 1
        self._pass_exhausted = not batch
        return batch

    def choose_samples_without_server(self) -> None:
        """Queue samples without a lease, so that training continues during an outage.

        The samples begin at a random offset in the next epoch, because other workers hold most of the current epoch
        and may be offline as well. Further calls continue from there.
        """
        length = self.spec.length
        start = self._offline_stop
        if start % length == 0:
            start = (self.epoch + 1) * length + _RANDOM.randrange(length)
        self._offline_stop = min(start + max(self._target_size, self._batch_size), self.spec.epoch_end(start))
        self._queue.append((start, self._offline_stop))

    # --- Training -------------------------------------------------------------------------------------------

    def on_step(self) -> None:
        """Mark the batches that an optimizer step has consumed as trained.

        A loader prefetches a constant number of batches. The number that it takes between two steps is therefore the
        number that a step consumes, except before the first step of a pass and at the end of a pass.
        """
        if self._taken_since_step and self._pass_has_steps:
            self._batches_per_step = self._taken_since_step
        if self._taken_since_step or self._pass_exhausted:
            self.mark_trained(self._batches_per_step)
        self._taken_since_step = 0
        self._pass_has_steps = True

    def mark_trained(self, num_batches: int) -> None:
        """Mark the oldest `num_batches` batches that the loader has taken as trained."""
        for _ in range(min(num_batches, len(self._loaded))):
            self._trained = merge_ranges([*self._trained, *self._loaded.popleft()])

    def release_untrained_samples(self) -> None:
        """Give up all untrained samples after training has ended. The next report returns them to the server."""
        self._queue.clear()
        self._loaded.clear()
        self._target_size = 0

    # --- Server ---------------------------------------------------------------------------------------------

    def should_request_samples(self) -> bool:
        """Return whether the queue is so low that a report should be sent before the next regular heartbeat.

        The method sets `is_refilling`, and returns False until that is cleared.
        """
        if self.is_refilling or 4 * total_length(self._queue) >= self._target_size:
            return False
        self.is_refilling = True
        return True

    def make_report(self) -> DataAssignment:
        """Return the trained, leased and requested samples for a heartbeat."""
        # Forgetting that a sample is trained can only repeat it. The middle ranges have been reported most often.
        del self._trained[MAX_REPLY_RANGES : MAX_REPLY_RANGES - MAX_REPORTED_RANGES]
        leased = merge_ranges(chain(self._queue, *self._loaded))
        return replace(
            self.spec,
            trained=tuple(self._trained),
            leased=tuple(leased[:MAX_REPORTED_RANGES]),
            requested=max(0, self._target_size - total_length(self._queue)),
        )

    def on_reply(self, reply: DataAssignment) -> None:
        """Queue the samples that the server has leased in its reply to the last report."""
        self._trained = merge_ranges([*self._trained, *reply.trained])
        if self._target_size:
            self._queue += reply.leased
        if self.is_refilling and self.epoch >= 0 and not self.spec.is_itemized:
            # Grow the queue until it lasts from one regular heartbeat to the next.
            self._target_size = min(2 * self._target_size, MAX_REQUESTED_SAMPLES)
        self.is_refilling = False
        self._offline_stop = 0
