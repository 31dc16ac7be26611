"""Asks the server for micro-batches so early that a loop rarely waits for them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sized

from loscar._attach.splitting.pass_timing import PassTimer
from loscar._sync.server_group import ServerGroup
from loscar._sync.worker import Worker
from loscar_core.split_work.micro_batches import REQUEST_INTERVAL_S, Lookahead

log = logging.getLogger("loscar.worker")

OUTAGE_WARNING_S = 5.0


class WorkRequester:
    """Requests work through heartbeats. Callers of its methods hold the lock of the connection's `MicroBatchMailbox`.

    Attributes:
        prefetch_distance: Number of passes by which the script's loader is ahead of its loop.
        is_interrupted: Whether an error or a signal has ended the loop, so that it gives its work back.
    """

    def __init__(self, worker: Worker, servers: ServerGroup, timer: PassTimer) -> None:
        self.prefetch_distance = 0
        self.is_interrupted = False
        self._worker = worker
        self._sync = servers.primary
        self._connection = servers.primary_connection
        self._mailbox = self._connection.micro_batches
        self._timer = timer
        self._lookahead = Lookahead()

    @property
    def is_run_ending(self) -> bool:
        plan = self._sync.communicator.status.plan  # None once the server of a finished run has exited.
        return self._sync.mailbox.run_end is not None or (plan is not None and plan.kind.ends_training)

    @property
    def lookahead_s(self) -> float:
        """Seconds for which the loop wants to know its micro-batches in advance, or 0 if it wants no more."""
        if self._sync.stats.draining or self.is_interrupted:
            return 0.0
        compute_s = self._timer.computed.mean_s
        # A loader must know its batches early. The margin allows for twice this worker's usual share of them.
        prefetch_s = 2 * self.prefetch_distance * compute_s * min(1.0, 2 / self._mailbox.cursor.stride)
        return self._lookahead.choose_s(
            self._sync.stats.elapsed_s, self._connection.rtt_s or 0.0, compute_s, self._timer.computed.count, prefetch_s
        )

    def ask(self, step: int, index: int, per_step: int) -> bool:
        """Return whether a micro-batch is this worker's. This waits only if the server has not said so yet."""
        cursor = self._mailbox.cursor
        if (is_own := cursor.is_own(step, index, per_step)) is None:
            reply_s = self._wait_until(lambda: cursor.is_own(step, index, per_step) is not None)
            if (is_own := cursor.is_own(step, index, per_step)) is None:
                return False
            self._lookahead.on_late_reply(reply_s)
        if cursor.needs_more(per_step, self._timer.computed.mean_s, self.lookahead_s):
            self._request_more()
        return is_own

    def wait_until_reported(self, steps: Sized) -> None:
        """Wait until reports have emptied `steps` and the server has replied, unless it is unreachable."""
        self._wait_until(lambda: not (steps or self._mailbox.awaits_micro_batches) or not self._connection.connected)
        self._sync.mailbox.raise_if_failed()

    def _wait_until(self, is_done: Callable[[], bool]) -> float:
        """Repeat the request until `is_done` or the end of training, and return the seconds since the last one."""
        started_s = time.perf_counter()
        requested_s = -math.inf
        warning_due_s = started_s + OUTAGE_WARNING_S
        while not is_done():
            self._sync.mailbox.raise_if_failed()
            if self.is_run_ending or self._worker.closed or self._sync.stats.draining:
                break
            is_outage = not (self._connection.connected or self._connection.awaits_admission)
            if is_outage and time.perf_counter() > warning_due_s:
                warning_due_s = math.inf
                log.warning("training pauses until the server is reachable and assigns further micro-batches")
            # The server assigns nothing while this loop is too far ahead of the main worker's.
            if not self._mailbox.awaits_micro_batches and time.perf_counter() >= requested_s + REQUEST_INTERVAL_S:
                requested_s = time.perf_counter()
                self._request_more()
            self._mailbox.condition.wait(REQUEST_INTERVAL_S)
        self._sync.stats.record_wait(time.perf_counter() - started_s)
        return time.perf_counter() - max(started_s, requested_s)

    def _request_more(self) -> None:
        # If the request or its reply is lost, the connection repeats the report at the start of its next call.
        if not self._mailbox.awaits_micro_batches:
            self._mailbox.awaits_micro_batches = True
            self._connection.request_heartbeat()
