"""Logs the progress of the run while a worker trains."""

from __future__ import annotations

import logging
from datetime import timedelta

from loscar._sync.status import SessionStatus
from loscar_core.protocol.config import estimate_remaining_s

log = logging.getLogger("loscar.worker.progress")

INITIAL_LOG_INTERVAL_S = 10.0
MAX_LOG_INTERVAL_S = 60.0


class ProgressLogger:
    """Logs the round, step, loss and remaining time, at intervals that double up to `MAX_LOG_INTERVAL_S`."""

    def __init__(self) -> None:
        self._interval_s = self._due_s = INITIAL_LOG_INTERVAL_S

    def is_due(self, elapsed_s: float) -> bool:
        return elapsed_s >= self._due_s

    def log(self, status: SessionStatus) -> None:
        self._interval_s = min(2 * self._interval_s, MAX_LOG_INTERVAL_S)
        self._due_s = status.elapsed_s + self._interval_s
        details = [f"round {status.round}", f"step {status.steps}"]
        if status.loss is not None:
            details.append(f"loss {status.loss:.4g}")
        remaining_s = estimate_remaining_s(status.elapsed_s, status.progress)
        if remaining_s is not None:
            details.append(f"{status.progress:.0%} of the run, {timedelta(seconds=round(remaining_s))} left")
        log.info("%s: %s", status.name, ", ".join(details))
