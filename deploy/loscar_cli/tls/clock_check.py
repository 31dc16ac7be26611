"""Detects an implausible system clock, such as that of a computer without a clock battery, which boots in 1970."""

from __future__ import annotations

import time
from datetime import datetime, timezone

from loscar_core.errors import ConfigError

EARLIEST_PLAUSIBLE_TIME = datetime(2026, 1, 1, tzinfo=timezone.utc)
"""A time before this code was written. A correct clock cannot be earlier."""


def detect_wrong_clock() -> str | None:
    """Return a description of the problem if the system clock is implausibly early, otherwise None."""
    now = datetime.fromtimestamp(time.time(), timezone.utc)
    return f"this machine's clock says {now:%Y-%m-%d}" if now < EARLIEST_PLAUSIBLE_TIME else None


def require_plausible_clock(credential: str) -> None:
    """Raise ConfigError if the clock is implausible, because `credential` would get a wrong expiry date."""
    problem = detect_wrong_clock()
    if problem is not None:
        raise ConfigError(f"{problem}: {credential} would already be expired").with_hint("set the clock first")
