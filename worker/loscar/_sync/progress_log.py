"""Logs how far a run is."""

from __future__ import annotations

import logging
from datetime import timedelta

from loscar._sync.base_session import BaseSession
from loscar_core.protocol.config import estimate_remaining_s

log = logging.getLogger("loscar.worker")

INITIAL_LOG_INTERVAL_S, MAX_LOG_INTERVAL_S = 10.0, 60.0


class ProgressLogger:
    """Logs a line when the run is `INITIAL_LOG_INTERVAL_S` old, then at growing intervals.

    Args:
        session: the worker's.
    """

    def __init__(self, session: BaseSession) -> None:
        self._session = session
        self._pause_s = self._due_s = INITIAL_LOG_INTERVAL_S

    def log_if_due(self) -> None:
        """Call this after every step."""
        run_s = self._session.elapsed_s
        if run_s < self._due_s:
            return
        self._pause_s = min(2 * self._pause_s, MAX_LOG_INTERVAL_S)
        self._due_s = run_s + self._pause_s
        log.info("%s: %s", self._session.engine.name, self._text())

    def _text(self) -> str:
        session = self._session
        found = [f"round {session.round}", f"step {session.steps}"]
        if session.loss is not None:
            found.append(f"loss {session.loss:.4g}")
        progress = session.progress
        left_s = estimate_remaining_s(session.elapsed_s, progress)
        if left_s is not None:
            found.append(f"{progress:.0%} of the run, {timedelta(seconds=round(left_s))} left")
        return ", ".join(found)
