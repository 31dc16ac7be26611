"""Observes one connection attempt, so that the retry policy knows what it achieved. It runs on the I/O thread."""

from __future__ import annotations

import time
from dataclasses import replace

from loscar._sync.retry_policy import StreamOutcome
from loscar_core.errors import ConnectError, LoscarError, ProxyError
from loscar_core.protocol.messages import LeaveReason
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.rpc.flow_control import MIN_RECEIPT_BYTES
from loscar_proto.rpc.outbox import Outbox
from loscar_proto.rpc.stream_cuts import StreamCut

DEFAULT_HEARTBEAT_S = 2.0
"""Interval between heartbeats until a server has announced its own."""

MIN_IDLE_STREAM_S = 0.5
"""Age from which a stream with nothing to do counts as working. Otherwise reconnecting could become a busy loop."""

SILENT_HEARTBEATS = 3
"""Number of heartbeat intervals without a message after which a stream that breaks counts as silent.

A relay may give up a connection on which nothing gets through before the lease expires, and so does a server that
receives no hello.
"""

MIN_MTU_BYTES = 1200
"""Size of a message that fits into one packet on any path."""


class StreamMonitor:
    """Collects the events of one `Train` call."""

    def __init__(self, engine: WorkerStateMachine) -> None:
        self._engine = engine
        self._replica_version = engine.run.initialized, engine.replica.position
        self.fell_silent = False
        self.timed_out = False
        self.accepted = False
        self._was_resumed = False
        self._was_dismissed = False
        self._idle_s = 0.0
        self._ended_idle = False
        self._cut: StreamCut | None = None
        self.on_opened(Outbox())

    @property
    def _is_transferring(self) -> bool:
        window = self._outbox.window
        is_uploading = self._outbox.queued_bytes + window.sent_bytes - window.acked_bytes >= MIN_RECEIPT_BYTES
        return is_uploading or self._engine.snapshot is not None

    def on_opened(self, outbox: Outbox) -> None:
        """Begin to measure a call that carries the stream of `outbox`."""
        self._outbox = outbox
        self._opened_s = self._last_message_s = time.monotonic()
        self._first_sent = self._earlier_acked = outbox.window.acked_bytes
        self._first_received = outbox.receipts.received_bytes

    def on_resumed(self) -> None:
        self._was_resumed = True
        self._first_sent = self._outbox.window.acked_bytes

    def on_message(self) -> None:
        self._last_message_s = time.monotonic()

    def on_heartbeat_reply(self) -> None:
        if not self._is_transferring:
            self._idle_s = time.monotonic() - self._opened_s

    def on_timeout(self) -> None:
        """Record that the worker has given the call up, because no message has arrived in time."""
        self.timed_out = True
        self.fell_silent = True

    def on_goodbye(self, reason: LeaveReason) -> None:
        if reason is LeaveReason.LEASE_EXPIRED:
            self.fell_silent = True
        else:
            self._was_dismissed = True

    def on_closed(self, *, is_channel_ready: bool) -> None:
        """Take the call's measurements. Call this before the engine discards the stream's state."""
        now = time.monotonic()
        age_s = now - self._opened_s
        welcome = self._engine.run.welcome
        heartbeat_s = DEFAULT_HEARTBEAT_S if welcome is None else welcome.heartbeat_s
        if now > self._last_message_s + SILENT_HEARTBEATS * heartbeat_s:
            self.fell_silent = True
        is_idle = self._idle_s > 0 and not (self._is_transferring or self.fell_silent)
        self._ended_idle = is_idle and age_s >= MIN_IDLE_STREAM_S
        window = self._outbox.window
        lost_large_hello = is_channel_ready and self.fell_silent and window.sent_bytes > MIN_MTU_BYTES
        # If an earlier hello has arrived, the likelier cause is a stuck server behind a proxy.
        if self.accepted or (lost_large_hello and welcome is None):
            self._cut = StreamCut(
                age_s,
                sent_bytes=window.sent_bytes - self._first_sent,
                acked_bytes=window.acked_bytes - self._first_sent,
                received_bytes=self._outbox.receipts.received_bytes - self._first_received,
            )

    def outcome(self, cause: LoscarError) -> StreamOutcome:
        """Return what the attempt achieved, given the error that ended it."""
        has_advanced = (self._engine.run.initialized, self._engine.replica.position) != self._replica_version
        # A server that sends its workers away, for example to recover another replica, is working too.
        made_progress = has_advanced or self._ended_idle or self._was_dismissed
        # How much of an upload has arrived may become known only when the next call resumes it.
        uploaded_bytes = self._outbox.window.acked_bytes - self._earlier_acked
        downloaded_bytes = self._outbox.receipts.received_bytes - self._first_received
        moved_data = self.accepted and max(uploaded_bytes, downloaded_bytes) >= MIN_RECEIPT_BYTES
        was_refused = isinstance(cause, ProxyError) and not self.accepted
        cut = None
        if self._cut is not None and isinstance(cause, ConnectError) and not (self._was_dismissed or was_refused):
            cut = replace(self._cut, stalled=self.fell_silent and not (made_progress or moved_data))
        return StreamOutcome(self.accepted, made_progress, self._idle_s, cut, moved_data, self._was_resumed)
