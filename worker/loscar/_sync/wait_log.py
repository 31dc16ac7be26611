"""Logs what a blocked worker is waiting for."""

from __future__ import annotations

import logging
import time

from loscar._sync.server_group import ServerGroup
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

INITIAL_LOG_INTERVAL_S = 5.0
MAX_LOG_INTERVAL_S = 30.0
MIN_REPORTED_QUEUE_BYTES = 100_000


class WaitLogger:
    """Logs the reason for a long wait, first after `INITIAL_LOG_INTERVAL_S` and then at growing intervals."""

    def __init__(self, servers: ServerGroup) -> None:
        self._servers = servers
        self._communicator = servers.primary.communicator
        self._started_s = time.monotonic()
        self._due_s = INITIAL_LOG_INTERVAL_S

    def log_if_due(self) -> None:
        """Log a line if the current interval has passed. Call this at least once per second while waiting."""
        waited_s = time.monotonic() - self._started_s
        if waited_s < self._due_s:
            return
        self._due_s += min(self._due_s, MAX_LOG_INTERVAL_S)
        # Without a logging configuration, Python shows only warnings.
        level = logging.INFO if log.isEnabledFor(logging.INFO) else logging.WARNING
        name = self._communicator.status.name
        log.log(level, "%s has waited for %.0f s for %s", name, waited_s, self._describe_wait(), extra=KEY_FACT)

    def _describe_wait(self) -> str:
        stats = self._servers.stats
        in_final_round = self._servers.in_final_round
        status = self._communicator.status
        connection = self._servers.primary_connection
        if connection.awaits_admission:
            return "the server to find its connection fast enough"
        if not connection.connected:
            return "the main worker" if connection.retry.awaits_main_worker and not stats.started else "a server"
        pending_label = "workers missing"
        if not stats.started:
            event = "the run's start"
        elif in_final_round:
            event = "the final round"
        elif status.run_finished:
            return f"the run's last model ({connection.download_progress:.0%} received)"
        elif stats.draining:
            event = "the run's end"
            pending_label = "workers still training"
        else:
            return "rounds that include its last progress"

        details = self._list_details(pending_label)
        return f"{event} ({', '.join(details)})" if details else event

    def _list_details(self, pending_label: str) -> list[str]:
        """Return how far the awaited event still is. `pending_label` describes the awaited workers."""
        stats, status, connection = self._servers.stats, self._communicator.status, self._servers.primary_connection
        awaits_end = stats.draining and not self._servers.in_final_round
        details = []
        if awaits_end:
            if status.config.rounds is not None:
                details.append(f"round {status.position.round} of {status.config.rounds}")
            if status.config.duration_s is not None:
                details.append(f"{max(0.0, status.config.duration_s - stats.elapsed_s):.0f} s left")
        elif connection.queued_bytes > MIN_REPORTED_QUEUE_BYTES:
            details.append(f"{connection.queued_bytes / 1e6:.1f} MB still to be sent")
        elif connection.download_progress:
            details.append(f"{connection.download_progress:.0%} received")
        if status.pending_workers:
            details.append(f"{pending_label}: {status.pending_workers}")

        # Without a limit, workers that train a task never finish. Split work does, and stopping would drop its rest.
        is_open_ended = stats.progress is None and not self._servers.status.splits_work
        if awaits_end and is_open_ended:
            details.append("`loscar stop` ends it now")
        return details
