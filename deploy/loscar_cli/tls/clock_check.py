"""Notices a clock that cannot be right: a computer without a battery for it starts in 1970."""

from __future__ import annotations

import time
from datetime import UTC, datetime

from loscar_core.errors import ConfigError

EARLIEST_PLAUSIBLE_TIME = datetime(2026, 1, 1, tzinfo=UTC)
"""This program is younger."""


def detect_wrong_clock() -> str | None:
    """What this machine's clock says if that cannot be, else None."""
    now = datetime.fromtimestamp(time.time(), UTC)
    return f"this machine's clock says {now:%Y-%m-%d}" if now < EARLIEST_PLAUSIBLE_TIME else None


def require_plausible_clock(what: str) -> None:
    """Raises ConfigError if something would be made with a wrong date."""
    wrong = detect_wrong_clock()
    if wrong is not None:
        raise ConfigError(f"{wrong}: {what} would end before others see it").with_hint("set the clock first")
