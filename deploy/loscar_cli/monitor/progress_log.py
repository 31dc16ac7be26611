"""Turns the successive statuses of a run into lines for its user: arrivals, departures, warnings and progress."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from loscar_cli.log_format import WarningLine
from loscar_cli.monitor.gain_text import advise_on_main_worker
from loscar_cli.monitor.status_text import describe_departure, format_progress, list_summary_lines
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.state import ServerPhase
from loscar_core.server.status import RunStatus

log = logging.getLogger("loscar.server")

POLL_INTERVAL_S = 1.0
EARLY_INTERVAL_S = 10.0
"""Time between lines during the first `EARLY_PERIOD_S` of a run, when the user is likely to be watching."""
EARLY_PERIOD_S = 300.0
LATE_INTERVAL_S = 60.0


class ProgressLog:
    """Remembers what it has said about a run, also across restarts of the server."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._routes: dict[str, str] = {}
        self._warnings: tuple[str, ...] = ()
        self._next_line_s = EARLY_INTERVAL_S
        self._has_advised = False

    def update(self, status: RunStatus, own_names: Collection[str] = ()) -> list[str]:
        """Return the lines that are due: who has joined or left, new warnings, and periodically the progress.

        Args:
            own_names: Workers that announce their own arrival and departure.
        """
        return [*self.event_lines(status, own_names), *self.progress_lines(status)]

    def event_lines(self, status: RunStatus, own_names: Collection[str] = ()) -> list[str]:
        """Return a line for each worker that has joined or left since the last call, and for each new warning."""
        warnings: list[str] = [
            WarningLine(f"warning: {text}") for text in status.warnings if text not in self._warnings
        ]
        if status.warnings or status.phase == ServerPhase.RUNNING.value:  # A new server may not know them yet.
            self._warnings = status.warnings
        if status.phase == ServerPhase.FINISHED.value:
            return warnings
        return [*self._membership_lines(status, own_names), *warnings]

    def _membership_lines(self, status: RunStatus, own_names: Collection[str]) -> list[str]:
        names = {member.name for member in status.members}
        lines = [f"{name} joined" for name in sorted(names - self._names) if name not in own_names]
        self._names |= names
        routes = {member.name: member.route for member in status.members if member.route}
        lines += [f"{name}'s connection is {route}" for name, route in sorted(routes.items() - self._routes.items())]
        self._routes = routes
        # A new server knows no departure of the workers that have not reconnected yet.
        for departure in reversed(status.departures):
            if departure.name in self._names - names and departure.reason != LeaveReason.SERVER_STOPPED:
                self._names.remove(departure.name)
                if departure.name not in own_names:
                    lines.append(describe_departure(departure))
        return lines

    def progress_lines(self, status: RunStatus) -> list[str]:
        """Return the line with the run's progress if it is due and workers are training."""
        has_reports = any(member.elapsed_s for member in status.members)  # A new server learns the step from them.
        if status.elapsed_s < self._next_line_s or not has_reports or status.phase != ServerPhase.RUNNING.value:
            return []
        interval_s = EARLY_INTERVAL_S if status.elapsed_s < EARLY_PERIOD_S else LATE_INTERVAL_S
        self._next_line_s = status.elapsed_s + interval_s
        advice = [] if self._has_advised else advise_on_main_worker(status)
        self._has_advised |= bool(advice)
        return [format_progress(status), *advice]


async def log_progress(get_status: Callable[[], RunStatus]) -> None:
    """Log the progress, and finally the summary. The server logs the other events at once, and in more detail."""
    progress_log = ProgressLog()
    while (status := get_status()).phase != ServerPhase.FINISHED.value:
        for line in progress_log.progress_lines(status):
            log.info(line)
        await asyncio.sleep(POLL_INTERVAL_S)
    for line in list_summary_lines(status):
        log.info(line)
