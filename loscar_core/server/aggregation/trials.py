"""Finds out by trial how to use downloads that are faster than the uploads: for wider replies, or for turns.

A probe of each link cannot show whether the downloads have room, because the replies to all workers may share the
server's own upload. All workers get the same aggregate, so their replicas stay equal.
"""

from __future__ import annotations

import math

from loscar_core.compression.dtypes import WireDtype

WIDE_REPLY_DTYPE = WireDtype.INT4
"""Dtype of the aggregate if the uploads have int2 and the downloads have room. It removes most of the noise."""

MAX_WIDE_REPLY_SLOWDOWN = math.sqrt(2)
"""Such replies slow the rounds by a factor between 1, if the downloads have room, and 2. This limit is midway."""

MAX_TURNS = 4
"""A round has at least this many buckets, unless it is tiny."""

MIN_TURN_STEPS, MIN_TURN_SWEEP_S = 96, 2.0
"""Workers take turns if an upload of the model takes this many steps and seconds. Shorter updates gain more from the
outer step, which does not suit turns."""

MAX_SLOWDOWN = 1.6
"""Factor by which turns may make a worker's updates rarer, because the replies and the round trips take time too."""


class _Trials:
    """Schedules trials. After each failure, the wait for the next one doubles.

    Attributes:
        is_unconfirmed: Whether the rounds with the setting on trial have yet to be judged.
    """

    def __init__(self) -> None:
        self.is_unconfirmed = False
        self._num_failures = 0
        self._num_waits = 0

    def _wait(self) -> bool:
        """Count one decision of the tuner, and return whether the next trial must wait longer."""
        self._num_waits -= 1
        return self._num_waits > 0

    def _on_failure(self) -> None:
        self._num_failures += 1
        self._num_waits = 2**self._num_failures


class ReplyTrials(_Trials):
    """Tries wider aggregates than the contributions.

    Attributes:
        dtype: The least dtype of the aggregates, or None.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dtype: WireDtype | None = None
        self._narrow_round_s = math.inf

    def judge(self, round_s: float) -> bool:
        """End the wide replies and return True if they slow the rounds, which now take `round_s`."""
        self.is_unconfirmed = False
        if self.dtype is None or round_s <= MAX_WIDE_REPLY_SLOWDOWN * self._narrow_round_s:
            return False
        self.dtype = None
        self._on_failure()
        return True

    def on_size_changed(self) -> None:
        """Return to narrow replies until the next trial, because rounds of another size take another time."""
        self.dtype = None

    def try_begin(self, round_s: float) -> bool:
        """Begin a trial and return True if one is due. Rounds with narrow replies take `round_s`."""
        if self._wait() or self.dtype is not None:
            return False
        self.dtype, self.is_unconfirmed, self._narrow_round_s = WIDE_REPLY_DTYPE, True, round_s
        return True


class TurnTrials(_Trials):
    """Tries for how many turns the downloads and the server have room.

    With n turns, a worker sends one in n buckets, so rounds are up to n times as frequent, and it sends each weight as
    often as before. Between its own updates, it receives those of the others, and its training then corrects whatever
    they have learned too. The server therefore adds the updates instead of averaging them (update_rule.py). That needs
    a turn for each worker: with eight workers in four turns, the loss rises.

    Attributes:
        count: Number of turns. With 1, all workers send all buckets.
    """

    def __init__(self) -> None:
        super().__init__()
        self.count = 1
        self._num_workers = 0
        self._plain_sweep_s = 0.0

    def set_workers(self, num_workers: int) -> bool:
        """Record how many workers could take turns now. If the turns do not suit them, end them and return True."""
        self._num_workers = num_workers
        if self.count == 1 or 1 < num_workers <= self.count:
            return False
        self.count, self.is_unconfirmed = 1, False
        return True

    def suits(self, upload_s: float, step_s: float) -> bool:
        """Return whether turns would help if an upload of the whole model takes `upload_s`."""
        is_slow = step_s > 0 and upload_s > max(MIN_TURN_SWEEP_S, MIN_TURN_STEPS * step_s)
        return is_slow and 1 < self._num_workers <= MAX_TURNS

    def try_begin(self, sweep_s: float) -> bool:
        """Begin a trial and return True if one is due. A sweep without turns takes `sweep_s`."""
        if self._wait():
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
            self._on_failure()
        return True
