"""Lets a loop wait in the rare case that it gets ahead of the server's plan."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from loscar._sync.server_group import ServerGroup

log = logging.getLogger("loscar.worker")

OUTAGE_WARNING_S = 5.0
END_CHECK_INTERVAL_S = 0.025
"""A waiting loop checks this often whether its session has ended or failed. It sends nothing meanwhile."""


class AssignmentWaiter:
    """Waits for the server's messages. Callers of its methods hold the lock of the connection's `MicroBatchMailbox`."""

    def __init__(self, servers: ServerGroup) -> None:
        self._servers = servers
        self._sync = servers.primary
        self._connection = servers.primary_connection
        self._mailbox = self._connection.micro_batches

    @property
    def is_run_ending(self) -> bool:
        plan = self._sync.communicator.status.plan  # None once the server of a finished run has exited.
        return self._sync.mailbox.run_end is not None or (plan is not None and plan.kind.ends_training)

    def ask(self, step: int, index: int, per_step: int) -> bool:
        """Return whether a micro-batch is this worker's. This waits only if the server has not said so yet."""
        if (is_own := self._look_up(step, index, per_step)) is None:
            self.wait_until(lambda: self._look_up(step, index, per_step) is not None)
            is_own = self._look_up(step, index, per_step)
        return bool(is_own)

    def _look_up(self, step: int, index: int, per_step: int) -> bool | None:
        self.report_early_if_due()
        return self._mailbox.cursor.is_own(step, index, per_step)

    def report_early_if_due(self) -> None:
        """Let the I/O thread report before the next heartbeat if the loop will soon need a further assignment."""
        if self._mailbox.cursor.claim_early_report():
            self._connection.call_soon(self._connection.schedule_report)

    def wait_for_first_assignment(self) -> None:
        """Report now, and wait until the server has compared this loop with the main worker's and planned for it."""
        initial = self._mailbox.cursor.assignment
        self._connection.request_heartbeat()
        self.wait_until(lambda: self._mailbox.cursor.assignment is not initial)

    def wait_until_checked(self) -> None:
        """Report now, and wait until the server has checked the report, unless it is unreachable."""
        requested_ns = time.perf_counter_ns()
        self._connection.request_heartbeat()
        self.wait_until(lambda: self._mailbox.answered_ns >= requested_ns or not self._connection.connected)
        self._sync.mailbox.raise_if_failed()

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait until `is_done` or the end of training."""
        started_s = time.perf_counter()
        warning_due_s = started_s + OUTAGE_WARNING_S
        while not is_done():
            self._sync.mailbox.raise_if_failed()
            if self.is_run_ending or self._servers.has_left or self._sync.stats.draining:
                break
            is_outage = not (self._connection.connected or self._connection.awaits_admission)
            if is_outage and time.perf_counter() > warning_due_s:
                warning_due_s = math.inf
                log.warning("training pauses until the server is reachable and assigns further micro-batches")
            self._mailbox.condition.wait(END_CHECK_INTERVAL_S)
        self._sync.stats.record_wait(time.perf_counter() - started_s)
