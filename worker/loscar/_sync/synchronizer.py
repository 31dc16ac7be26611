"""The operations in which the training thread waits for the run, on top of the non-blocking `ServerGroup`."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from loscar._sync.model_loan import ModelLoan
from loscar._sync.server_group import ServerGroup
from loscar._sync.thread_mailbox import MailboxVersions, wait_for_change
from loscar._sync.wait_log import WaitLogger
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import (
    SessionFailedError,
)
from loscar_core.protocol.config import FinalRound
from loscar_core.worker.sync_schedule import TrainingAction

WAIT_POLL_INTERVAL_S = 1.0
PAUSE_POLL_INTERVAL_S = 0.025
"""Neither a new assignment nor a request for copies of the model wakes a paused loop, so it checks this often."""

_latest_synchronizer_id = ContextVar("latest_synchronizer_id", default=0)
"""Identifies the session in which the calling thread has taken its latest step."""


class Synchronizer:
    """Takes part in rounds until the training thread may continue, has sent all of its training, or the run has ended.

    Args:
        on_finished: Called whenever the model is found to have its final values.

    Attributes:
        is_interrupted: Ends all waits within `WAIT_POLL_INTERVAL_S`. Any thread may set it.
        loan: Shows an unchanged script the global model, until an operation needs the local one.
    """

    def __init__(self, servers: ServerGroup, flat_model: FlatModel, on_finished: Callable[[], None]) -> None:
        self.is_interrupted = False
        self.loan = ModelLoan(servers, flat_model)
        self._servers = servers
        self._flat_model = flat_model
        self._on_finished = on_finished
        self._deadline_s = math.inf  # At which `finish` or `drain` stops waiting.
        self._wait_log: WaitLogger | None = None  # Created when the worker starts to wait for the end of the run.
        self._holds_global_model = False

    def synchronize(self, should_leave: Callable[[], bool] = lambda: False) -> None:
        """Merge received updates and copy out model values for open rounds, blocking until the next step is allowed."""
        while True:
            action, versions = self._advance()
            if action is TrainingAction.TRAIN or self._should_stop_waiting or should_leave():
                return
            self._wait(versions)

    def keep_pace(self) -> None:
        """Take part in rounds until the next step is due, so that the loop does not end before the other sites'."""
        servers = self._servers
        if servers.is_pace_report_due:
            servers.primary_connection.request_heartbeat()
        # If the thread alternates between sessions, a wait would slow down the others too, and thus grow ever longer.
        owns_thread = _latest_synchronizer_id.get() == id(self)
        _latest_synchronizer_id.set(id(self))
        while owns_thread and servers.pace_delay_s() > 0 and not self._should_stop_waiting:
            action, versions = self._advance()
            if action is TrainingAction.WAIT:
                self.synchronize()
            else:
                self._wait(versions, servers.pace_delay_s())
        servers.begin_paced_step()

    def pause(self, is_paused: Callable[[], bool]) -> None:
        """Take part in rounds without training while `is_paused`, so that they collect all of the local progress."""
        with contextlib.ExitStack() as stack:
            for sync in self._servers.model_syncs:
                stack.enter_context(sync.schedule.pausing())
            while is_paused() and not self._should_stop_waiting:
                _, versions = self._advance()
                self._wait(versions, PAUSE_POLL_INTERVAL_S)
        self.synchronize()

    def wait_for_round(self, round_number: int, timeout_s: float) -> None:
        """Take part in rounds until the one with this number is committed, or the server is out of reach."""
        servers, deadline_s = self._servers, time.perf_counter() + timeout_s
        while servers.primary.round < round_number and time.perf_counter() < deadline_s:
            _, versions = self._advance()
            if servers.finished or self._should_stop_waiting or not servers.status.connected:
                return
            if servers.primary.round < round_number:
                self._wait(versions)

    def run_round(self) -> bool:
        """Contribute to the open round now and wait for its average. Return whether training can go on."""
        self.require_local_model()
        self._servers.request_round()
        with self._servers.stats.count_overhead():
            self.synchronize()
        return not (self._servers.finished or self._should_stop_waiting)

    def drain(self, timeout_s: float) -> bool:
        """Send all local training before the worker leaves, and return whether that has succeeded in time."""
        self.require_local_model()
        self.is_interrupted = False  # An interrupt that ended the training loop must not end the drain as well.
        self._deadline_s = time.perf_counter() + timeout_s
        self._servers.start_drain(leave_when_drained=True)
        return self._wait_until_drained()

    def finish(self, timeout_s: float | None, should_leave: Callable[[], bool] = lambda: False) -> bool:
        """Wait for the end of the run, at most until `should_leave` returns True. Return whether it has ended."""
        self.require_local_model()
        servers = self._servers
        self._flat_model.frozen_check.on_step(is_last=True)
        self._deadline_s = math.inf if timeout_s is None else time.perf_counter() + timeout_s
        servers.start_drain(leave_when_drained=False)
        if servers.primary.communicator.status.config.final_round is FinalRound.NONE:
            self._wait_until_drained(should_leave)  # No final round will collect the remaining progress.

        servers.stats.draining = True
        if not servers.stop_requested:  # Otherwise the run ends anyway, and the heartbeat would overtake the reason.
            servers.primary_connection.request_heartbeat()
        with servers.stats.count_overhead():
            self.synchronize(should_leave)
        return servers.finished

    @property
    def may_finish(self) -> bool:
        """Whether `finish` is possible, because the worker has its local model and has not begun to leave."""
        return not (self._holds_global_model or self._servers.primary.drain_started or self.is_interrupted)

    def require_local_model(self, *, visits_all: bool = True) -> None:
        """End a loan. Raise an error if a merge would be lost, or the module no longer has the run's parameters."""
        if self._holds_global_model:
            raise SessionFailedError("this call is not allowed within global_model()")
        self.loan.end()
        if not self._servers.finished:
            self._flat_model.change_detector.check(visits_all=visits_all)

    @contextlib.contextmanager
    def swap_in_global_model(self) -> Iterator[None]:
        if self._servers.finished:
            yield
            return
        self.require_local_model()
        parameters, buffers = self._servers.copy_global_model()
        self._holds_global_model = True
        try:
            with self._flat_model.swap_values(parameters, buffers):
                del parameters, buffers
                yield
        finally:
            self._holds_global_model = False

    def _wait_until_drained(self, should_leave: Callable[[], bool] = lambda: False) -> bool:
        """Take part in rounds until all local training has been sent. Return False after a timeout or an interrupt."""
        self._servers.stats.is_leaving = True
        while True:
            with self._servers.stats.count_overhead():
                _, versions = self._advance()
            drained = self._servers.drained
            if drained or self._should_stop_waiting or should_leave():
                return drained
            self._wait(versions)

    def _advance(self) -> tuple[TrainingAction, MailboxVersions]:
        """Call `ServerGroup.advance`, and reapply the weight constraints if that changed the model."""
        servers = self._servers
        model_versions = self._flat_model.versions
        result = servers.advance()
        if self._flat_model.versions != model_versions:
            self._flat_model.apply_constraints()
        if servers.finished:
            self._on_finished()
        return result

    def _wait(self, versions: MailboxVersions, timeout_s: float = WAIT_POLL_INTERVAL_S) -> None:
        """Block until the I/O thread has queued work newer than `versions`, for at most `WAIT_POLL_INTERVAL_S`."""
        servers = self._servers
        timeout_s = min(timeout_s, WAIT_POLL_INTERVAL_S, max(0.0, self._deadline_s - time.perf_counter()))
        servers.stats.record_wait(wait_for_change(versions, timeout_s))
        if servers.primary.drain_started or servers.in_final_round:  # Without steps, nothing else logs the progress.
            self._wait_log = self._wait_log or WaitLogger(servers)
            self._wait_log.log_if_due()

    @property
    def _should_stop_waiting(self) -> bool:
        return self.is_interrupted or time.perf_counter() >= self._deadline_s
