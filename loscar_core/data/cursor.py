"""A worker's share of one data set: what it holds, what its loader has, and what is trained."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import replace

from loscar_core.data.ranges import (
    MAX_ASSIGNED_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    DataAssignment,
    SampleRange,
    merge_ranges,
    subtract_ranges,
)

INITIAL_PREFETCH_BATCHES = 8
"""How many batches a worker asks for at first."""

_CHANCE = random.Random()
"""A generator of its own: the training loop's numbers must not depend on the link."""


class DataCursor:
    """One data set of one worker. Its methods must not be called by two threads at a time.

    Args:
        spec: the data set.
        batch_size: of a batch, in samples.

    Attributes:
        epoch: of the present pass; -1 before the first.
        num_passes: how many have begun.
    """

    def __init__(self, spec: DataAssignment, batch_size: int) -> None:
        self.spec = spec
        self.batch_size = batch_size
        self.epoch = -1
        self.num_passes = 0
        self._stock: list[SampleRange] = []
        self._batches: deque[list[SampleRange]] = deque()  # the loader has them, and they are not trained yet
        # The server reassigns whatever a report omits, so a trained range is kept until a reply confirms it.
        self._unconfirmed: list[SampleRange] = []
        self._in_last_report: list[SampleRange] = []
        self._confirmed: list[SampleRange] = []  # The latest ones are repeated for a restarted server.
        self._target = (1 if spec.is_itemized else INITIAL_PREFETCH_BATCHES) * batch_size  # how much to have in stock
        self._hurried = False  # it was asked for more between two heartbeats
        self._over = True  # the pass: the loader has all of it
        self._across = False  # the pass goes on across epochs
        self._begins = False  # no step was taken in this pass
        self._read = 0  # batches that the loader has taken since the last step
        self._a_step = 1  # how many it takes for one step
        self._below = 0  # all numbers below this one are trained, by whomever
        self._next = 0  # the number after the highest that the loader has
        self._alone = False

    # --- the loader -----------------------------------------------------------------------------------------

    def begin_pass(
        self, *, across_epochs: bool = False, external_batches: int = 0, batch_size: int | None = None
    ) -> int:
        """A new pass; returns its number. What the loader was given in the last one and is not trained comes again.

        Args:
            across_epochs: the pass goes on across epochs, with full batches only, until `end`.
            external_batches: how many batches the loader has from elsewhere, which are trained first.
            batch_size: batch size from this pass on; None keeps the current one.
        """
        if batch_size is not None and batch_size != self.batch_size:
            self.batch_size = batch_size
            self._target = max(self._target, INITIAL_PREFETCH_BATCHES * batch_size) if self._target else 0
        self._stock = [*(numbers for batch in self._batches for numbers in batch), *self._stock]
        self._batches = deque([] for _ in range(external_batches))
        self._begins, self._read, self._across = True, 0, across_epochs
        self.num_passes += 1
        return self.num_passes

    def next_batch(self) -> list[SampleRange] | None:
        """The numbers of the next batch, each range of one epoch. None if there are none in stock; empty if the next
        ones are of a later epoch, so that the pass is over."""
        if not self._stock:
            return None
        length, left = self.spec.length, self.batch_size
        batch: list[SampleRange] = []
        next_epoch = self._stock[0][0] // length
        if self._begins and not self._read and (self._over or next_epoch > self.epoch):
            self.epoch = max(self.epoch + 1, next_epoch)
        while left and self._stock and (self._across or self._stock[0][0] // length <= self.epoch):
            start, stop = self._stock.pop(0)
            cut = min(stop, start + left, (start // length + 1) * length)
            if cut < stop:
                self._stock.insert(0, (cut, stop))
            batch.append((start, cut))
            left -= cut - start
        if left and not self._stock and (self._across or batch[-1][1] % length):
            self._stock = batch  # only an epoch's last batch may be short
            return None
        if batch:
            self._batches.append(batch)
            self._read += 1
            self._next = max(self._next, batch[-1][1])
        self._over = not batch
        return batch

    def end_pass(self) -> None:
        """The loader has all of this pass."""
        self._over = True

    def assign_offline(self) -> None:
        """Without a server, go on somewhere in the next epoch: others have most of this one, and perhaps no server."""
        length, start = self.spec.length, self._next
        if not self._alone or start % length == 0:
            start = -(-max(start, self._below) // length) * length
            start = _CHANCE.randrange(start, start + length)
        self._alone = True
        self._stock.append((start, min(start + self._target, (start // length + 1) * length)))

    # --- training -------------------------------------------------------------------------------------------

    def on_step(self) -> None:
        """An optimizer step was taken: its batches are trained, the oldest ones.

        A loader reads ahead, always equally far. So a step was made of as many batches as were read since the one
        before. That is not known of a pass's first step, nor once the loader has all.
        """
        read, self._read = self._read, 0
        if read and not self._begins:
            self._a_step = read
        self.mark_trained(self._a_step if read or self._over else 0)
        self._begins = False

    def mark_trained(self, num_batches: int) -> None:
        """The oldest batches are trained."""
        for _ in range(min(num_batches, len(self._batches))):
            self._unconfirmed = merge_ranges([*self._unconfirmed, *self._batches.popleft()])

    # --- the server -----------------------------------------------------------------------------------------

    @property
    def _in_stock(self) -> int:
        return sum(stop - start for start, stop in self._stock)

    def should_request_more(self) -> bool:
        """Whether to ask for more before the next heartbeat, so that nobody has to wait."""
        if self._hurried or 4 * self._in_stock >= self._target:
            return False
        self._hurried = True
        return True

    def make_report(self) -> DataAssignment:
        """What to tell the server. Until its answer is here, it must not be told anything else."""
        held = merge_ranges([*self._stock, *(numbers for batch in self._batches for numbers in batch)])
        self._in_last_report = self._unconfirmed[: MAX_REPORTED_RANGES - MAX_ASSIGNED_RANGES]
        # A further reply must still fit into the next report.
        has_capacity = len(held) + len(self._unconfirmed) <= MAX_REPORTED_RANGES - 2 * MAX_ASSIGNED_RANGES
        return replace(
            self.spec,
            low_watermark=self._below,
            trained=tuple(merge_ranges([*self._confirmed, *self._in_last_report])),
            assigned=tuple(held[:MAX_REPORTED_RANGES]),
            requested=max(0, self._target - self._in_stock) if has_capacity else 0,
        )

    def on_reply(self, reply: DataAssignment) -> None:
        """The server's answer to the last report."""
        self._below = max(self._below, reply.low_watermark)
        confirmed = merge_ranges([*self._confirmed, *self._in_last_report])
        self._confirmed = subtract_ranges(confirmed, [(0, self._below)])[-MAX_ASSIGNED_RANGES:]
        self._unconfirmed = subtract_ranges(self._unconfirmed, [(0, self._below), *self._in_last_report])
        self._in_last_report = []
        if self._target:
            self._stock += reply.assigned
        if self._hurried and self.epoch >= 0 and not self.spec.is_itemized:
            self._target = min(2 * self._target, MAX_REQUESTED_SAMPLES)  # until heartbeats are often enough
        self._hurried = self._alone = False

    def on_reply_lost(self) -> None:
        """No answer comes any more."""
        self._hurried = False

    def release(self) -> None:
        """Nothing more will be trained."""
        self._stock, self._target = [], 0
        self._batches.clear()
