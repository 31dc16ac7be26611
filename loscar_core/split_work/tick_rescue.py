"""Keeps micro-batches from being lost when their worker crashes or falls behind, although no loop can go back.

A loop does not skip a tick whose owner is in doubt, because it may yet have to train that tick. What all loops have
passed nevertheless goes to the next loop that skips forward to the run, such as the crashed machine's own restart. That
loop loads the batch at its usual place in the script, so it needs nothing from the loader.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import chain, islice

from loscar_core.split_work.micro_batches import MAX_HELD_MICRO_BATCHES, MAX_TICK, TickRange
from loscar_core.split_work.ranges import merge_ranges, split_ranges, subtract_ranges
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.window_planner import ScriptShape


class TickRescue:
    """The scheduler's measures against lost ticks.

    Attributes:
        retried_end: No passed tick before this one is assigned anymore. Each gets a single further try, because its
            batch may be what has crashed the machine.
    """

    def __init__(self) -> None:
        self.retried_end = 0
        self._orphaned: list[TickRange] = []

    # --- Ticks whose owner is in doubt ----------------------------------------------------------------------

    def update_doubts(self, workers: Collection[ScheduledWorker]) -> None:
        """Find the ticks of disconnected workers, and forget the moved ticks whose new owner has confirmed them."""
        self._orphaned = merge_ranges(chain.from_iterable(w.held for w in workers if w.disconnected_s is not None))
        if not any(worker.given_up for worker in workers):
            return
        unconfirmed = {worker: subtract_ranges(worker.queue, worker.report.held) for worker in workers}
        for worker in workers:
            if worker.given_up:
                of_others = chain.from_iterable(ticks for other, ticks in unconfirmed.items() if other is not worker)
                worker.given_up = subtract_ranges(worker.given_up, subtract_ranges(worker.given_up, of_others))

    def find_stop(self, worker: ScheduledWorker) -> int:
        """Return the first tick that a loop must not skip yet, or `MAX_TICK`."""
        ahead = (split_ranges(ticks, worker.report.position)[1] for ticks in (self._orphaned, worker.given_up))
        return min((ticks[0][0] for ticks in ahead if ticks), default=MAX_TICK)

    # --- Ticks that all loops have passed -------------------------------------------------------------------

    def retry(self, worker: ScheduledWorker, lost: Sequence[TickRange]) -> None:
        """Give a loop that skips forward those of the `lost` ticks that form whole micro-batches of its own."""
        shape = ScriptShape(worker.cells_per_step, worker.report.steps_per_group)
        ahead = split_ranges(lost, max(self.retried_end, worker.report.position))[1]
        ahead = split_ranges(ahead, self.find_stop(worker))[0]  # A tick in doubt may yet be lost, and need its own try.
        if cells := list(islice(shape.iter_whole_cells(ahead), MAX_HELD_MICRO_BATCHES)):
            worker.queue = merge_ranges([*cells, *worker.queue])
            self.retried_end = cells[-1][1]

    def withdraw(self, worker: ScheduledWorker, stop: int) -> None:
        """Take the retried ticks before `stop` from a loop that has not reached them."""
        worker.queue = split_ranges(worker.queue, min(stop, self.retried_end))[1]
