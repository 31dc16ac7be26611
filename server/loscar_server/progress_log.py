"""Logs the progress and the training loss of a run at regular intervals."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from loscar_core.server.phases.base import ServerPhase
from loscar_core.server.status import RunStatus, combine_step_rates
from loscar_core.units import format_duration

log = logging.getLogger("loscar.server")

EARLY_INTERVAL_S = 10.0
"""Time between lines during the first `EARLY_PERIOD_S` of a run, when the user is likely to be watching."""
EARLY_PERIOD_S = 300.0
LATE_INTERVAL_S = 60.0


def format_progress(status: RunStatus) -> str:
    """Format a run's progress as one line. Values that are unknown, such as an unreported loss, are omitted."""
    parts = [
        f"{format_duration(status.elapsed_s)} elapsed" if status.progress is None else f"{status.progress:.0%} done"
    ]
    if status.eta_s is not None:
        parts.append(f"{format_duration(status.eta_s)} left")
    if losses := [member.loss for member in status.members if member.loss is not None]:
        parts.append(f"loss {sum(losses) / len(losses):.4f}")
    steps_per_second = combine_step_rates(status, (member.steps_per_second or 0.0 for member in status.members))
    workers = "1 worker" if len(status.members) == 1 else f"{len(status.members)} workers"
    parts += [f"{steps_per_second:.1f} steps/s", workers, f"round {status.round}"]
    return f"progress: {', '.join(parts)}"


async def log_progress(get_status: Callable[[], RunStatus]) -> None:
    """Log a line periodically while workers are training. Runs until it is cancelled."""
    interval_s = EARLY_INTERVAL_S
    while True:
        await asyncio.sleep(interval_s)
        status = get_status()
        if status.elapsed_s >= 0 and status.members and status.phase != ServerPhase.FINISHED.value:
            log.info(format_progress(status))
        interval_s = EARLY_INTERVAL_S if status.elapsed_s < EARLY_PERIOD_S else LATE_INTERVAL_S
