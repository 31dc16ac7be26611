"""Keeps a stream to one server open, passes its messages to the protocol engine, and sends the engine's messages.

Except for the section that says otherwise, this runs on the I/O thread.
When a call breaks, the connection makes another one, with exponential backoff and jitter unless it had made progress.
The connection raises the errors that a retry cannot fix.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import grpc

from loscar.client.early_link import EarlyLink
from loscar.client.event_loop import get_shared_loop, register_server_address
from loscar.client.link_probe import LinkProbe
from loscar.client.retry_policy import Attempt, RetryPolicy, may_retry
from loscar.client.train_call import TrainCall
from loscar_core.errors import (
    ConnectError,
    InterruptedRunError,
    LinkPendingError,
    LoscarError,
    MalformedMessageError,
    SlowLinkError,
)
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    CatchUp,
    Goodbye,
    HeartbeatReply,
    Leave,
    LeaveReason,
    ServerMessage,
    SnapshotRequest,
    StopRun,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.split_work.micro_batches import (
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReceipt,
    MicroBatchReport,
)
from loscar_core.split_work.rate_decisions import RateDecisions
from loscar_core.worker.effects import (
    AggregateUpdate,
    LogWarning,
    RunEnded,
    SendMessage,
    WorkerEffect,
)
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import ChannelAndMetadata, connect
from loscar_proto.rpc.errors import release_calls
from loscar_proto.rpc.flow_control import BandwidthLimit
from loscar_proto.rpc.http_proxy import find_proxy

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

DEFAULT_HEARTBEAT_S, DEFAULT_LEASE_S = 2.0, 15.0
"""The interval between heartbeats and the timeout, until a server has announced its own."""
CLOSE_TIMEOUT_S = 15.0
"""How long `close` waits for the connection to end. This is longer than any of the connection's own timeouts."""
MAX_LOCAL_RTT_S = 0.005
"""A server whose heartbeat reply has once been this fast is on the same machine or local network."""
MIN_WAIT_S = 0.05
MIN_IDLE_CALL_S = 0.5
"""Age from which a call with nothing to do counts as working. Otherwise reconnecting could become a busy loop."""


class MicroBatchMailbox:
    """The state of a worker's loop that both threads use.

    The training thread computes the micro-batches. The I/O thread reports them in heartbeats, and receives the
    server's assignments.

    Attributes:
        condition: Guards the attributes, and is notified when new assignments arrive.
        cursor: The worker's micro-batches in a run that splits a script's work.
        make_micro_batch_report: Describes the loop's state in such a run; None until the loop has joined.
        rate_decisions: What the main worker tells the others about its learning rates.
        answered_ns: The `time.perf_counter_ns()` of the latest report that the server has checked.
        needs_settings: Whether the server may not know the script's settings yet.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.cursor = MicroBatchCursor()
        self.make_micro_batch_report: Callable[[], MicroBatchReport] | None = None
        self.rate_decisions: RateDecisions | None = None
        self.answered_ns = 0
        self.needs_settings = True

    def start_reporting(self, make_report: Callable[[], MicroBatchReport]) -> None:
        self.make_micro_batch_report = make_report

    # --- Called on the I/O thread ---------------------------------------------------------------------------

    def report_micro_batches(self) -> MicroBatchReport | None:
        """Return the position of the training loop for a heartbeat, or None if the run does not split it."""
        with self.condition:
            return None if self.make_micro_batch_report is None else self.make_micro_batch_report()

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        with self.condition:
            self.cursor.on_assignment(assignment)
            self.condition.notify_all()

    def on_receipt(self, receipt: MicroBatchReceipt, sent_ns: int) -> None:
        with self.condition:
            self.cursor.receipt = receipt
            self.answered_ns = sent_ns
            self.needs_settings = False
            self.condition.notify_all()

    def on_disconnect(self) -> None:
        """Send the script's settings again, because the next stream may reach another server."""
        with self.condition:
            self.needs_settings = True
            self.cursor.on_disconnect()


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """Where a worker connects, and how long it keeps trying.

    Attributes:
        address: HOST:PORT or a join URL.
        security: The token and certificates.
        connect_timeout_s: Seconds to keep trying until a server first accepts the worker.
        server_timeout_s: Seconds to keep trying after a connection was lost.
        bandwidth: The worker's bandwidth limit, which all of its connections share.
        trains_all_batches: Whether to tell the server that the worker's loop cannot skip batches.
        measures_link: Whether the server may keep the worker waiting because of its link.
        early_link: What a supervisor has found out about the link to `address`.
    """

    address: str
    security: ClientSecurity = field(default_factory=ClientSecurity)
    connect_timeout_s: float = 60.0
    server_timeout_s: float = 600.0
    bandwidth: BandwidthLimit = field(default_factory=BandwidthLimit)
    trains_all_batches: bool = False
    measures_link: bool = False
    early_link: EarlyLink = field(default_factory=EarlyLink)


class Connection:
    """Connects a protocol engine to a server until the run ends, the worker leaves, or reconnecting fails.

    Only the event loop of `run` may use `engine`. `make_report` returns the worker's counters for a heartbeat.

    Attributes:
        address: The server's address. Any thread may replace it, which affects the next attempt.
        connected: Whether a server has accepted the worker on a call that is still open.
        awaits_admission: Whether the server lets the worker join only after a verdict on its link.
        retry: Decides when to connect again, and knows why the last attempt has failed.
        rtt_s: Round-trip time of the last acknowledged heartbeat, or None before the first.
        download_progress: Received fraction of the model or round result in transfer, as of the last heartbeat.
        micro_batches: The worker's assigned micro-batches.
    """

    _loop: asyncio.AbstractEventLoop  # Set by `start`.
    _on_failure: Callable[[BaseException], None]

    def __init__(
        self, engine: WorkerStateMachine, options: ConnectionOptions, make_report: Callable[[], WorkerReport]
    ) -> None:
        self.engine = engine
        self.address = options.address
        self.connected = False
        self.awaits_admission = False
        self.rtt_s: float | None = None
        self._min_rtt_s = math.inf
        self.download_progress = 0.0
        self.micro_batches = MicroBatchMailbox()
        self._options = options
        self._known_server = options.early_link.server
        self.retry = RetryPolicy(options.connect_timeout_s, options.server_timeout_s)
        self._deliver: Callable[[Sequence[WorkerEffect]], None] = lambda _: None
        self._make_report = make_report
        self._call: TrainCall | None = None
        self._opened_s = 0.0  # The `time.monotonic()` at which the latest call began.
        self._idle_s = 0.0  # That call's age when it last answered a heartbeat and had nothing to transfer.
        self._reported_ns = 0  # The timestamp of the loop's latest report.
        self._leaving = asyncio.Event()
        self._run_ended = False
        self._has_warned_of_end = False
        self._task: concurrent.futures.Future[None] | None = None

    @property
    def reconnects(self) -> int:
        """Number of successful connections after the first."""
        return max(0, self.retry.num_connections - 1)

    @property
    def queued_bytes(self) -> int:
        """Number of bytes that are queued for sending. Any thread may read it."""
        call = self._call
        return 0 if call is None else call.queued_bytes

    # --- Called by the training thread ----------------------------------------------------------------------

    def start(
        self, deliver: Callable[[Sequence[WorkerEffect]], None], on_failure: Callable[[BaseException], None]
    ) -> None:
        """Start `run` on the process's I/O thread. `on_failure` receives its error, and those of callbacks."""

        async def run() -> None:
            try:
                await self.run(deliver)
            except BaseException as error:
                if not isinstance(error, LoscarError):
                    log.debug("the background task failed", exc_info=error)
                if not self._run_ended:  # A loop in a long evaluation loads the final model after the server's exit.
                    on_failure(error)
                if not isinstance(error, Exception):
                    raise

        self._loop = get_shared_loop()
        self._on_failure = on_failure
        self._task = asyncio.run_coroutine_threadsafe(run(), self._loop)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the I/O thread. If it fails, the worker leaves the run."""
        self._loop.call_soon_threadsafe(self._run_callback, callback)

    def request_heartbeat(self) -> None:
        """Send a heartbeat now instead of at the next interval."""
        self.call_soon(self.send_heartbeat)

    def close(self, reason: LeaveReason, detail: str) -> None:
        """Leave the run, and wait until the connection has closed."""
        if self._task is None:
            return
        self._loop.call_soon_threadsafe(self.leave, reason, detail)
        try:
            self._task.result(CLOSE_TIMEOUT_S)
        except concurrent.futures.TimeoutError:
            log.warning("the connection did not close within %g s", CLOSE_TIMEOUT_S)
            self._task.cancel()

    # --- Callbacks ------------------------------------------------------------------------------------------

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._loop.call_later(delay_s, self._run_callback, callback)

    def _run_callback(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:
            self._on_failure(error)
            self.leave(LeaveReason.FAILED, str(error))

    # --- Sending --------------------------------------------------------------------------------------------

    def send(self, messages: Iterable[WorkerMessage]) -> None:
        """Queue messages for the server, or drop them if no stream is open."""
        if self._call is None:
            return
        welcome = self.engine.run.welcome
        for message in messages:
            if isinstance(message, StopRun) and welcome is not None and welcome.stop_denied:
                self.send_heartbeat()  # The server accepts the request if the reported steps have reached --max-steps.
            self._call.send(message)

    def schedule_report(self) -> None:
        """Let the loop report after a window, or at once if it needs work, provided that its last report is answered.

        Until then only the usual heartbeats are sent, so reports cannot pile up at a busy server or on a slow link.
        """
        cursor = self.micro_batches.cursor
        if self._call is not None and self.micro_batches.answered_ns >= self._reported_ns:
            self._call.advance_heartbeat(0.0 if cursor.is_early else cursor.assignment.window_s)

    def send_heartbeat(self) -> None:
        if self._call is not None:
            self.download_progress = self.engine.download_progress
            report = replace(self._make_report(), rtt_s=self.rtt_s)
            heartbeat = self.engine.make_heartbeat(time.perf_counter_ns(), report)
            if (loop := self.micro_batches.report_micro_batches()) is not None:
                self._reported_ns = heartbeat.timestamp_ns
            self._call.send(replace(heartbeat, micro_batches=loop, rate_decisions=self.micro_batches.rate_decisions))

    def leave(self, reason: LeaveReason, detail: str = "") -> None:
        """Notify the server that the worker is leaving, and make `run` return."""
        if self._call is not None and not self._call.outbox.closing:
            self.send_heartbeat()
            self._call.send(Leave(reason, detail))
        self._leaving.set()

    # --- Reconnecting ---------------------------------------------------------------------------------------

    async def run(self, deliver: Callable[[Sequence[WorkerEffect]], None]) -> None:
        """Stay connected, reconnecting as necessary, until `leave` is called.

        Args:
            deliver: Called with the actions that each server message requires, and with none when a stream ends.

        Raises:
            ConnectError: If no server replied within `connect_timeout_s`.
            RejectedError: If the server was full for all that time, or the requested worker index is taken.
            ServerLostError: If no server was reachable within `server_timeout_s` of losing the connection.
            LoscarError: If the server rejected this worker permanently.
        """
        self._deliver = deliver
        # gRPC shuts down with its last channel, and blocks this thread until writes on dead connections time out.
        grpc.aio.init_grpc_aio()
        try:
            await self._run_calls()
        finally:
            self._end_call()
            grpc.aio.shutdown_grpc_aio()

    async def _run_calls(self) -> None:
        retry = self.retry
        retry.restart()
        cause: LoscarError | None = None
        while not self._leaving.is_set():
            # Make one call, and find out why it has ended.
            target = self.address  # Another thread may replace the attribute.
            version = self._replica_version
            try:
                await self._run_call(target)
                cause = ConnectError("the server ended the stream")
            except LoscarError as error:
                release_calls(error)
                cause = self._explain_failure(error, cause)
            attempt = self._judge_call(version)
            if self.engine.plan is not None:
                retry.expects_loss = self.engine.plan.kind is RoundKind.END
            self._end_call()
            if self.awaits_admission or self._leaving.is_set():
                continue

            # Wait before the next call, or give up.
            self._known_server = None  # It may be at another address of the join URL by now.
            if attempt is Attempt.FAILED:
                self._warn_if_end_was_missed()
            delay_s = retry.on_failure(cause, target, attempt, is_training=self.engine.run.initialized)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._leaving.wait(), delay_s)

    def _explain_failure(self, error: LoscarError, earlier_cause: LoscarError | None) -> LoscarError:
        """Return the error to report for a failed call, or raise `error` if another call cannot succeed."""
        self.awaits_admission = isinstance(error, LinkPendingError)
        # The server cannot tell a slow link from a script that has yet to load the model that it has received.
        has_final_model = self._run_ended and isinstance(error, SlowLinkError)
        has_joined = self.retry.num_connections > int(self.connected)
        if not (has_final_model or may_retry(error, has_joined=has_joined)):
            raise error

        # The last attempt before the timeout may have had too little time to get the same answer again.
        is_unanswered = self._call is not None and self._call.has_timed_out and not self.connected
        return (earlier_cause or error) if is_unanswered and self.retry.remaining_s <= 0 else error

    @property
    def _replica_version(self) -> object:
        return self.engine.run.initialized, self.engine.replica.position

    def _judge_call(self, earlier_version: object) -> Attempt:
        """Return what the call that has just ended has achieved, given the `_replica_version` before it."""
        call = self._call
        if call is None or not call.is_accepted:
            return Attempt.FAILED

        # The next call continues the transfer of a model, whereas it would begin a contribution again.
        has_moved_model = call.has_moved_data and (call.has_sent_model or self.engine.snapshot is not None)

        # A worker that waits for the others has nothing to show but heartbeats. A path that carries only small messages
        # delivers some heartbeats too, but then it falls silent or breaks within a transfer.
        min_idle_s = call.timeout_s if call.has_timed_out or call.is_uploading else MIN_IDLE_CALL_S
        has_advanced = has_moved_model or self._idle_s > min_idle_s or self._replica_version != earlier_version
        return Attempt.ADVANCED if has_advanced else Attempt.ACCEPTED

    def _warn_if_end_was_missed(self) -> None:
        """Explain why a server is gone whose last message may have been lost in the queue of a slow link."""
        config = self.engine.run.config
        if config is None or not config.split_work or config.main_worker == self.engine.membership.name:
            return
        was_ending = self.retry.expects_loss or self.micro_batches.cursor.assignment.loop_end > 0
        if was_ending and not (self._run_ended or self._has_warned_of_end):
            self._has_warned_of_end = True
            log.warning(
                "the run was ending, and its server has gone before the final model reached this machine. If the run "
                "has finished on the main worker, %s, take the model from there, and stop this command",
                config.main_worker,
            )

    async def _wait_for_admission(self, target: str) -> None:
        channel, metadata = await self._connect(target)
        try:
            probe = LinkProbe((channel, metadata), self.retry.restart)
            await probe.wait_for_admission(self.engine.membership.incarnation, self._options.bandwidth.bytes_per_s)
        finally:
            self.awaits_admission = False  # After a failure, the next hello shows whether the server still objects.
            await channel.close()

    async def _run_call(self, target: str) -> None:
        """Make a call on a new channel. Raise the error that ends it, unless this worker leaves."""
        if self.awaits_admission:
            await self._unless_leaving(self._wait_for_admission(target))
        for address in target.split(","):  # A join URL may list several addresses.
            proxy = find_proxy(address)
            await register_server_address(*((proxy.host, proxy.port) if proxy else parse_address(address, "server")))

        # The hello needs the checksum. Compute a large one in a thread, so that other sessions' heartbeats continue.
        if self.engine.layout.num_parameters > 1 << 20:
            await asyncio.to_thread(self.engine.replica.checksum)
        speed = self._options.early_link.speed
        hello = replace(
            self.engine.make_hello(),
            is_bandwidth_limited=self._options.bandwidth.bytes_per_s is not None,
            trains_all_batches=self._options.trains_all_batches,
            measures_link=self._options.measures_link,
            link=speed and speed.limited_to(self._options.bandwidth.bytes_per_s),
        )

        welcome = self.engine.run.welcome
        call = self._call = TrainCall(
            target,
            self._options.bandwidth,
            self._on_message,
            self.send_heartbeat,
            heartbeat_s=welcome.heartbeat_s if welcome else DEFAULT_HEARTBEAT_S,
            timeout_s=min(max(MIN_WAIT_S, self.retry.remaining_s), DEFAULT_LEASE_S),
        )
        self._opened_s = time.monotonic()
        self._idle_s = 0.0
        call.send(hello)
        try:
            connection = await self._unless_leaving(self._connect(target))
        except ConnectError:
            call.has_timed_out = time.monotonic() - self._opened_s >= call.timeout_s
            raise
        await call.run(connection, self._leaving)

    def _end_call(self) -> None:
        """Disconnect the engine from the latest call, unless that has happened already."""
        if self._call is None:
            return
        self._call = None
        self.connected = False
        self.engine.on_disconnect()
        self._deliver(())  # Lets the communicator publish that no round is open.
        self.micro_batches.on_disconnect()

    async def _connect(self, target: str) -> ChannelAndMetadata:
        timeout_s = DEFAULT_LEASE_S if self._call is None else self._call.timeout_s
        security = self._options.security
        return await connect(target, security, has_heartbeats=True, server=self._known_server, timeout_s=timeout_s)

    async def _unless_leaving(self, step: Coroutine[Any, Any, T]) -> T:
        """Return the result of a step that precedes a call. Raises ConnectError if the worker leaves first."""
        connecting = asyncio.create_task(step, name="connect")
        leaving = asyncio.create_task(self._leaving.wait(), name="leaving")
        try:
            await asyncio.wait({connecting, leaving}, return_when=asyncio.FIRST_COMPLETED)
            if connecting.done():
                return connecting.result()
            raise ConnectError("the worker left before it was connected")
        finally:
            connecting.cancel()
            leaving.cancel()

    # --- Receiving ------------------------------------------------------------------------------------------

    async def _on_message(self, message: ServerMessage) -> bool:
        """Pass a message to the engine, and return whether the server has ended this worker's membership.

        Raises:
            LoscarError: If the message is invalid, or asks the worker to connect again.
        """
        call = self._call
        assert call is not None
        with contextlib.suppress(MalformedMessageError):  # The engine reports it.
            await self._read_own_parameters_for(message)
        effects = self.engine.on_message(message)

        if isinstance(message, Welcome):
            call.heartbeat_s = message.heartbeat_s
            call.timeout_s = message.lease_s
            if not call.is_accepted:  # A recovery sends a second welcome.
                self.connected = call.is_accepted = True
                self.retry.on_connected()
                # Until the loop reports, it gets no work, and the server counts it as absent.
                if self.micro_batches.make_micro_batch_report is not None:
                    self.send_heartbeat()
        for effect in effects:
            self._apply_effect(effect, call)
        self._deliver(effects)

        if not isinstance(message, Goodbye):
            return False
        if message.reason in RECONNECT_REASONS:
            if message.reason is not LeaveReason.LEASE_EXPIRED:
                self.retry.restart()  # A server that sends its workers away, as before a restart, is working.
            raise ConnectError(message.detail or message.reason.value)
        if message.reason is LeaveReason.FINISHED and not self._run_ended:
            raise InterruptedRunError(f"the run was ended before it began: {message.detail}")
        return True

    async def _read_own_parameters_for(self, message: ServerMessage) -> None:
        """Copy the model in a thread if the run starts from it, because that can take longer than the lease."""
        replica = self.engine.replica
        size = replica.vector.size + replica.buffers.size
        is_partial = isinstance(message, CatchUp) and not message.replaces(size)
        if replica.unread is not None and (is_partial or isinstance(message, SnapshotRequest)):
            replica.replace_vector(await asyncio.to_thread(replica.unread.read))

    def _apply_effect(self, effect: WorkerEffect, call: TrainCall) -> None:
        """Carry out an action that the engine requests, as far as it concerns the connection."""
        match effect:
            case SendMessage(message):
                self.send([message])

            case HeartbeatReply(timestamp_ns, micro_batches=micro_batches):
                self.rtt_s = (time.perf_counter_ns() - timestamp_ns) / 1e9
                self._min_rtt_s = min(self._min_rtt_s, self.rtt_s)
                call.outbox.rate_meter.is_remote = self._min_rtt_s > MAX_LOCAL_RTT_S
                if not call.is_uploading and self.engine.snapshot is None:
                    self._idle_s = time.monotonic() - self._opened_s
                if micro_batches is not None:
                    self.micro_batches.on_receipt(micro_batches, timestamp_ns)
                    self.schedule_report()

            case MicroBatchAssignment():
                self.micro_batches.on_assignment(effect)
                self.schedule_report()

            case AggregateUpdate(plan=plan):
                call.outbox.discard_through_round(plan.round)

            case LogWarning(text, is_informational, is_from_server):
                logger = log.getChild("server") if is_from_server else log
                logger.log(logging.INFO if is_informational else logging.WARNING, "%s", text)

            case RunEnded():
                self._run_ended = True
