"""The clock of the server's deadlines."""

from __future__ import annotations

import time

MAX_CLOCK_GAP_S = 3.0
"""The clock is read at least every second while the process runs."""


class UptimeClock:
    """Seconds while this process runs, from `time.monotonic()` at the start.

    While its machine is asleep, or moved to another host, the workers' messages wait to be read. If that time counted,
    all leases and deadlines would be over before the first of them is.
    """

    def __init__(self) -> None:
        self._read_s = time.monotonic()
        self._stood_still_s = 0.0

    def __call__(self) -> float:
        now, before = time.monotonic(), self._read_s
        self._read_s = now
        if now - before > MAX_CLOCK_GAP_S:
            self._stood_still_s += now - before
        return now - self._stood_still_s
