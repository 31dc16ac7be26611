"""Decides whether workers with slow uploads take turns, and how many turns there are.

A home line downloads several times as fast as it uploads. With n turns, a worker sends one in n buckets, so rounds are
up to n times as frequent, and it sends each weight as often as before. Between its own updates, it receives those of
the others, and its training then corrects whatever they have learned too. The server therefore adds the updates instead
of averaging them (update_rule.py). That needs a turn for each worker: with eight workers in four turns, the loss rises.
"""

from __future__ import annotations

MAX_TURNS = 4
"""A round has at least this many buckets, unless it is tiny."""

MIN_TURN_STEPS, MIN_TURN_SWEEP_S = 96, 2.0
"""Workers take turns if an upload of the model takes this many steps and seconds. Shorter updates gain more from the
outer step, which does not suit turns."""

MAX_SLOWDOWN = 1.6
"""Factor by which turns may make a worker's updates rarer, because the replies and the round trips take time too."""


class TurnTrials:
    """Finds out by trial for how many turns the downloads and the server have room.

    After each failure, the wait for the next trial doubles.

    Attributes:
        count: Number of turns. With 1, all workers send all buckets.
        is_unconfirmed: Whether the rounds with `count` turns have yet to be judged.
    """

    def __init__(self) -> None:
        self.count = 1
        self.is_unconfirmed = False
        self._num_workers = 0
        self._plain_sweep_s = 0.0
        self._num_failures = 0
        self._num_waits = 0

    def set_workers(self, num_workers: int) -> None:
        """Record how many workers could take turns now, and end the turns unless they suit that number."""
        self._num_workers = num_workers
        if not 1 < num_workers <= self.count:
            self.count, self.is_unconfirmed = 1, False

    def suits(self, upload_s: float, step_s: float) -> bool:
        """Return whether turns would help if an upload of the whole model takes `upload_s`."""
        is_slow = step_s > 0 and upload_s > max(MIN_TURN_SWEEP_S, MIN_TURN_STEPS * step_s)
        return is_slow and 1 < self._num_workers <= MAX_TURNS

    def try_begin(self, sweep_s: float) -> bool:
        """Begin a trial and return True if one is due. A sweep without turns takes `sweep_s`."""
        self._num_waits -= 1
        if self._num_waits > 0:
            return False
        self.count, self.is_unconfirmed, self._plain_sweep_s = MAX_TURNS, True, sweep_s
        return True

    def review(self, sweep_s: float) -> bool:
        """Lower the number of turns and return True unless it suits the links, with which a sweep takes `sweep_s`."""
        slowdown = self.count * sweep_s / self._plain_sweep_s
        self.is_unconfirmed = False
        if 1 / MAX_SLOWDOWN < slowdown < MAX_SLOWDOWN:
            self._num_failures = 0
            return False

        # If the downloads are the limit, half as many turns take as long. Otherwise the links have to be measured anew.
        if self.count // 2 >= self._num_workers and MAX_SLOWDOWN <= slowdown < 2 * MAX_SLOWDOWN:
            self.count, self.is_unconfirmed = self.count // 2, True
        else:
            self.count = 1
            self._num_failures += 1
            self._num_waits = 2**self._num_failures
        return True
