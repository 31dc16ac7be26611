"""Detects an implausible system clock, such as that of a computer without a clock battery, which boots in 1970."""

from __future__ import annotations

import time
from datetime import datetime, timezone

EARLIEST_PLAUSIBLE_TIME = datetime(2026, 1, 1, tzinfo=timezone.utc)
"""A time before this code was written. A correct clock cannot be earlier."""


def detect_wrong_clock() -> str | None:
    """Return a description of the problem if the system clock is implausibly early, otherwise None."""
    now = datetime.fromtimestamp(time.time(), timezone.utc)
    return f"this machine's clock says {now:%Y-%m-%d}" if now < EARLIEST_PLAUSIBLE_TIME else None
