"""Logs the progress of the run while a worker trains."""

from __future__ import annotations

import logging
from datetime import timedelta

from loscar._sync.shards import ShardedSync
from loscar_core.protocol.config import estimate_remaining_s

log = logging.getLogger("loscar.worker")

INITIAL_LOG_INTERVAL_S = 10.0
MAX_LOG_INTERVAL_S = 60.0


class ProgressLogger:
    """Logs the round, step, loss and remaining time, at intervals that double up to `MAX_LOG_INTERVAL_S`."""

    def __init__(self, sync: ShardedSync) -> None:
        self._sync = sync
        self._interval_s = self._due_s = INITIAL_LOG_INTERVAL_S

    def log_if_due(self) -> None:
        """Log a line if the current interval has passed. Call this after every step."""
        elapsed_s = self._sync.stats.elapsed_s
        if elapsed_s < self._due_s:
            return
        self._interval_s = min(2 * self._interval_s, MAX_LOG_INTERVAL_S)
        self._due_s = elapsed_s + self._interval_s
        log.info("%s: %s", self._sync.name, self._describe_progress())

    def _describe_progress(self) -> str:
        sync = self._sync
        details = [f"round {sync.round}", f"step {sync.steps}"]
        if sync.loss is not None:
            details.append(f"loss {sync.loss:.4g}")
        progress = sync.progress
        remaining_s = estimate_remaining_s(sync.elapsed_s, progress)
        if remaining_s is not None:
            details.append(f"{progress:.0%} of the run, {timedelta(seconds=round(remaining_s))} left")
        return ", ".join(details)
