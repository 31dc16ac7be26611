"""The clock that the server's deadlines are measured on."""

from __future__ import annotations

import time

SUSPEND_DETECTION_GAP_S = 3.0
"""A running server reads the clock every second, so a longer gap than this means that it was suspended."""


class UptimeClock:
    """`time.monotonic()` minus the time during which this process was suspended.

    While the host sleeps or is being migrated, the workers' messages queue up unread. If that time counted, all leases
    would expire before the server had read those messages.
    """

    def __init__(self) -> None:
        self._last_read_s = time.monotonic()
        self._suspended_s = 0.0

    def __call__(self) -> float:
        now = time.monotonic()
        gap_s = now - self._last_read_s
        self._last_read_s = now
        if gap_s > SUSPEND_DETECTION_GAP_S:
            self._suspended_s += gap_s
        return now - self._suspended_s
