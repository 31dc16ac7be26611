"""Logs the progress and the training loss of a run at regular intervals."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from loscar_cli.monitor.status_text import format_progress
from loscar_core.server.phases.base import ServerPhase
from loscar_core.server.status import RunStatus

log = logging.getLogger("loscar.server")

EARLY_INTERVAL_S = 10.0
"""Time between lines during the first `EARLY_PERIOD_S` of a run, when the user is likely to be watching."""
EARLY_PERIOD_S = 300.0
LATE_INTERVAL_S = 60.0


class ProgressLog:
    """Turns the successive statuses of a run into lines for its user."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._next_line_s = EARLY_INTERVAL_S

    def update(self, status: RunStatus) -> list[str]:
        """Return the lines that are due: who has joined or left, and periodically the progress."""
        if status.phase == ServerPhase.FINISHED.value:
            return []
        names = {member.name for member in status.members}
        lines = [f"{name} joined" for name in sorted(names - self._names)]
        lines += [f"{name} left" for name in sorted(self._names - names)]
        self._names = names
        if status.elapsed_s >= self._next_line_s:
            interval_s = EARLY_INTERVAL_S if status.elapsed_s < EARLY_PERIOD_S else LATE_INTERVAL_S
            self._next_line_s = status.elapsed_s + interval_s
            lines.append(format_progress(status))
        return lines


async def log_progress(get_status: Callable[[], RunStatus]) -> None:
    """Log a line periodically while workers are training. Runs until it is cancelled."""
    interval_s = EARLY_INTERVAL_S
    while True:
        await asyncio.sleep(interval_s)
        status = get_status()
        if status.elapsed_s >= 0 and status.members and status.phase != ServerPhase.FINISHED.value:
            log.info(format_progress(status))
        interval_s = EARLY_INTERVAL_S if status.elapsed_s < EARLY_PERIOD_S else LATE_INTERVAL_S
