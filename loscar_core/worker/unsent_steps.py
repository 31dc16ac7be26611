"""Counts the optimizer steps that a contribution contains."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from loscar_core.units import ceil_div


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
