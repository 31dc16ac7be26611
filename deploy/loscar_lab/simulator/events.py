"""The virtual clock and the event queue of a simulation."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable


class EventQueue:
    """Runs callbacks in the order of their virtual times. Callbacks with equal times run in the order of scheduling.

    The attribute `now` is the virtual time in seconds.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = itertools.count()

    def __len__(self) -> int:
        return len(self._heap)

    def call_at(self, when_s: float, callback: Callable[[], None]) -> None:
        """Schedule `callback` for the virtual time `when_s`, or for the current time if `when_s` is in the past."""
        heapq.heappush(self._heap, (max(when_s, self.now), next(self._sequence), callback))

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.call_at(self.now + delay_s, callback)

    def advance(self) -> Callable[[], None]:
        """Advance the clock to the earliest event, remove that event from the queue, and return its callback."""
        self.now, _, callback = heapq.heappop(self._heap)
        return callback
