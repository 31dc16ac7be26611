"""Divides a window of micro-batches among the workers, as a pure function of their speeds and queues.

Each cell goes to the loop that can begin it first (list scheduling; Graham, 1966). The cells are therefore interleaved
in proportion to the workers' speeds, and all loops stay at about the same position. A *cell* is the smallest range of
ticks that every loop can compute or skip as a whole.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from loscar_core.split_work.micro_batches import TICKS_PER_STEP, TickRange
from loscar_core.units import ceil_div

SLOW_PASS_FACTOR = 2.0
"""A micro-batch may take this multiple of its usual time before its loop counts as delayed."""


class LoopForecast(NamedTuple):
    """The expected course of a worker's loop.

    Attributes:
        position: The first tick that the loop can still take.
        ready_s: Seconds until the loop has computed its queue and reached `position`. It is negative if the loop has
            had time to skip further.
        compute_s: Seconds that the loop needs to compute one tick. It must be positive.
        skip_s: Seconds that the loop needs to skip one tick.
        capacity: Number of further ticks after which the loop's queue is full.
        cells_per_step: Number of equal parts of a step that the loop can compute or skip separately.
    """

    position: int
    ready_s: float
    compute_s: float
    skip_s: float = 0.0
    capacity: float = math.inf
    cells_per_step: int = 1

    def start_s(self, tick: int) -> float:
        """Return the seconds until the loop could begin to compute `tick`."""
        return max(0.0, self.ready_s + (tick - self.position) * self.skip_s)


class ScriptShape(NamedTuple):
    """How a script's steps may be divided.

    Attributes:
        cells_per_step: Number of equal parts of a step that begin and end at a micro-batch in every loop.
        steps_per_group: If above 1, each group of this many steps is one cell.
        end: The tick at which the script is expected to end, or 0 if it is unknown.
    """

    cells_per_step: int = 1
    steps_per_group: int = 0
    end: int = 0

    @property
    def cell_ticks(self) -> int:
        """Length of a cell, rounded down."""
        return self.round_up(1)

    def round_up(self, tick: int) -> int:
        """Return the first tick from `tick` on at which a cell begins."""
        if self.steps_per_group > 1:
            return tick + -tick % (self.steps_per_group * TICKS_PER_STEP)
        return ceil_div(tick * self.cells_per_step, TICKS_PER_STEP) * TICKS_PER_STEP // self.cells_per_step

    def iter_whole_cells(self, ranges: Iterable[TickRange]) -> Iterator[TickRange]:
        """Yield the cells that lie entirely within one of the ascending `ranges`."""
        return (cell for cell in _iter_cells(ranges, 0, self) if tuple(map(self.round_up, cell)) == cell)


class Grant(NamedTuple):
    """The assignment of the ticks [start, stop) to the loop with the index `loop`."""

    loop: int
    start: int
    stop: int


def plan_window(
    loops: Sequence[LoopForecast], free: Iterable[TickRange], shape: ScriptShape, horizon_s: float
) -> list[Grant]:
    """Assign free ticks in ascending order, until no loop can begin the next cell within `horizon_s` seconds.

    The time is O((n + c) log n) for n loops and c cells.

    Args:
        loops: The loops that may get work. There must be at least one.
        free: The unassigned ticks, as ascending ranges. Those that all loops have passed are left out of the plan.

    Example:
        >>> fast, slow = LoopForecast(0, 0.0, 1 / TICKS_PER_STEP), LoopForecast(0, 0.0, 2 / TICKS_PER_STEP)
        >>> [grant.loop for grant in plan_window([fast, slow], [(0, 99 * TICKS_PER_STEP)], ScriptShape(), 3.5)]
        [0, 1, 0, 1, 0, 0]
    """
    ticks_per_s = sum(1 / loop.compute_s for loop in loops)
    fastest_s = min(loop.compute_s for loop in loops)
    cell_ticks = shape.cell_ticks
    capacities = [loop.capacity for loop in loops]
    ahead = sorted(range(len(loops)), key=lambda index: -loops[index].position)
    ready: list[tuple[float, int, int]] = []  # A heap of when a loop is free, its tick by then, and its index.
    grants: list[Grant] = []

    for start, stop in _iter_cells(free, loops[ahead[-1]].position, shape):
        # A loop cannot go back, so it competes only for the cells from its position on.
        while ahead and loops[ahead[-1]].position <= start:
            index = ahead.pop()
            heapq.heappush(ready, (loops[index].start_s(start), start, index))

        # Near the script's end, a slow loop would still compute its cell when the others have ended.
        left_s = (shape.end - start) / ticks_per_s if start < shape.end else math.inf
        slowest_s = max(left_s / SLOW_PASS_FACTOR / (stop - start), SLOW_PASS_FACTOR * fastest_s)
        while ready and (capacities[ready[0][2]] <= 0 or loops[ready[0][2]].compute_s > slowest_s):
            heapq.heappop(ready)
        if not ready or ready[0][0] > horizon_s:
            break

        if stop - start >= cell_ticks:
            free_s, tick, index = heapq.heappop(ready)
        else:
            # Loops with larger micro-batches have joined, so the rest of a cell suits only a loop with smaller ones.
            ready.sort(key=lambda entry: (not _is_whole(start, stop, loops[entry[2]].cells_per_step), entry))
            free_s, tick, index = ready.pop(0)
            heapq.heapify(ready)

        grants.append(Grant(index, start, stop))
        capacities[index] -= stop - start
        free_s += (start - tick) * loops[index].skip_s + (stop - start) * loops[index].compute_s
        heapq.heappush(ready, (free_s, stop, index))
    return grants


def _iter_cells(free: Iterable[TickRange], position: int, shape: ScriptShape) -> Iterator[TickRange]:
    """Cut the free ticks from `position` on into cells."""
    for first, end in free:
        start = max(first, position)
        while start < end:
            stop = shape.round_up(start + 1)
            yield start, min(stop, end)
            start = stop


def _is_whole(start: int, stop: int, per_step: int) -> bool:
    return tuple(map(ScriptShape(per_step).round_up, (start, stop))) == (start, stop)
