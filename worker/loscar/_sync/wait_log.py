"""Logs what a worker is waiting for."""

from __future__ import annotations

import logging
import time

from loscar._sync.base_session import BaseSession
from loscar._sync.connection import Connection

log = logging.getLogger("loscar.worker")

INITIAL_LOG_INTERVAL_S = 5.0
MAX_LOG_INTERVAL_S = 30.0


class WaitLogger:
    """Logs what the worker waits for, and the progress: after `INITIAL_LOG_INTERVAL_S`, then at growing intervals.

    Args:
        session: the session that waits.
        connection: its connection to the server.
    """

    def __init__(self, session: BaseSession, connection: Connection) -> None:
        self._session = session
        self._connection = connection
        self._since = time.monotonic()
        self._due_s = INITIAL_LOG_INTERVAL_S

    def log_if_due(self) -> None:
        """Call this about every second while waiting."""
        waited = time.monotonic() - self._since
        if waited < self._due_s:
            return
        self._due_s += min(self._due_s, MAX_LOG_INTERVAL_S)
        # Without a logging configuration, Python shows only warnings.
        level = logging.INFO if log.isEnabledFor(logging.INFO) else logging.WARNING
        log.log(level, "%s has waited for %.0f s for %s", self._session.engine.name, waited, self._what())

    def _what(self) -> str:
        session, engine, arrived = self._session, self._session.engine, self._session.engine.download_progress
        if not self._connection.connected:
            return "a server"
        if not session.started:
            what, missing = "the run's start", "workers missing"
        elif session.in_final_round:
            what, missing = "the final round", "workers missing"
        elif engine.run_finished:
            return f"the run's last model ({arrived:.0%} received)"
        elif session.draining:
            what, missing = "the run's end", "workers still training"
        else:
            return "rounds that include its last progress"
        found = []
        if session.draining and not session.in_final_round and engine.config is not None:
            if engine.config.rounds is not None:
                found.append(f"round {engine.anchor.position.round} of {engine.config.rounds}")
            if engine.config.duration_s is not None:
                found.append(f"{max(0.0, engine.config.duration_s - session.elapsed_s):.0f} s left")
        elif self._connection.queued_bytes > 1e5:
            found.append(f"{self._connection.queued_bytes / 1e6:.1f} MB still to be sent")
        elif arrived:
            found.append(f"{arrived:.0%} received")
        if engine.pending_workers:
            found.append(f"{missing}: {engine.pending_workers}")
        return f"{what} ({', '.join(found)})" if found else what
