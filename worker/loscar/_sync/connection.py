"""Keeps a stream to one server open, passes its messages to the protocol engine, and sends the engine's messages.

Except for the section that says otherwise, this runs on the I/O thread.
When a call breaks, the connection makes another one, with exponential backoff and jitter unless it had made progress.
That call resumes the stream if the server still has it. Otherwise the engine is disconnected and begins a new stream.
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
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

import grpc

from loscar._sync.event_loop import get_shared_loop, register_server_address
from loscar._sync.link_probe import LinkProbe
from loscar._sync.retry_policy import RetryPolicy
from loscar._sync.stream_monitor import DEFAULT_HEARTBEAT_S, StreamMonitor
from loscar_core.data.micro_batches import MicroBatchAssignment, MicroBatchCursor, MicroBatchReport
from loscar_core.errors import (
    AuthenticationError,
    ConnectError,
    InterruptedRunError,
    JoinUrlRevokedError,
    LinkPendingError,
    LoscarError,
    MalformedMessageError,
    ModelMismatchError,
    ReplicaDivergedError,
    RoundMismatchError,
    RunMismatchError,
    SlowLinkError,
    VersionMismatchError,
)
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    CatchUp,
    Contribution,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Leave,
    LeaveReason,
    ServerMessage,
    SnapshotChunk,
    SnapshotRequest,
    StopRun,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.worker.effects import (
    AggregateUpdate,
    LogWarning,
    RunEnded,
    SendMessage,
    WorkerEffect,
)
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.convert.messages import decode_server_messages, encode_worker_message
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.call_status import CallStatus
from loscar_proto.rpc.channel import STATUS_METHOD, TRAIN_METHOD, ChannelAndMetadata, connect
from loscar_proto.rpc.errors import from_rpc_error, from_status, may_hide_status, release_calls
from loscar_proto.rpc.flow_control import BandwidthLimit
from loscar_proto.rpc.http_proxy import find_proxy
from loscar_proto.rpc.outbox import LARGE_MESSAGE_BYTES, LazyMessage, Outbox
from loscar_proto.rpc.stream import RESUME_HEADER, RESUME_TIMEOUT_S, Stream, parse_resume_reply

T = TypeVar("T")
R = TypeVar("R")

log = logging.getLogger("loscar.worker")

DEFAULT_LEASE_S = 15.0
LEAVE_FLUSH_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 15.0
"""How long `close` waits for the connection to end. This is longer than any of the connection's own timeouts."""
MIN_WAIT_S = 0.05
MAX_RESUME_DELAY_S = 1.0
"""Longest pause between two attempts while the stream can still be resumed."""
PROBE_TIMEOUT_S = 5.0
"""How long a worker waits for the call that asks why its stream was refused."""


class MicroBatchMailbox:
    """The state of a worker's loop that both threads use.

    The training thread computes the micro-batches. The I/O thread reports them in heartbeats, and receives further ones
    in the replies.

    Attributes:
        condition: Guards the attributes, and is notified when new assignments arrive.
        cursor: The worker's micro-batches in a run that splits a script's work.
        follows_micro_batches: Whether the training loop computes only the micro-batches that are assigned to it.
        make_micro_batch_report: Describes the loop's state in such a run; None until the loop has joined.
        awaits_micro_batches: Whether the worker has asked for micro-batches and the reply is outstanding.
        needs_settings: Whether the server may not know the script's settings yet.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.cursor = MicroBatchCursor()
        self.follows_micro_batches = False
        self.make_micro_batch_report: Callable[[], MicroBatchReport] | None = None
        self.awaits_micro_batches = False
        self.needs_settings = True

    # --- Called on the I/O thread ---------------------------------------------------------------------------

    def report_micro_batches(self) -> MicroBatchReport | None:
        """Return the position of the training loop for a heartbeat, or None if the run does not split it."""
        with self.condition:
            return None if self.make_micro_batch_report is None else self.make_micro_batch_report()

    def on_micro_batches(self, assignment: MicroBatchAssignment) -> None:
        """Store the micro-batches that a heartbeat reply assigns."""
        with self.condition:
            self.cursor.on_assignment(assignment)
            self.awaits_micro_batches = self.needs_settings = False
            self.condition.notify_all()

    def on_disconnect(self) -> None:
        """Send the script's settings again, because the next stream may reach another server."""
        with self.condition:
            self.needs_settings = True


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
    """

    address: str
    security: ClientSecurity = field(default_factory=ClientSecurity)
    connect_timeout_s: float = 60.0
    server_timeout_s: float = 600.0
    bandwidth: BandwidthLimit = field(default_factory=BandwidthLimit)
    trains_all_batches: bool = False
    measures_link: bool = False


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
        micro_batches: The worker's assigned micro-batches, which the heartbeats report and refill.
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
        self.download_progress = 0.0
        self.micro_batches = MicroBatchMailbox()
        self._security = options.security
        self._bandwidth = options.bandwidth
        self._trains_all_batches = options.trains_all_batches
        self._measures_link = options.measures_link
        self.retry = RetryPolicy(options.connect_timeout_s, options.server_timeout_s)
        self._deliver: Callable[[Sequence[WorkerEffect]], None] = lambda _: None
        self._make_report = make_report
        self._stream: Stream | None = None
        self._monitor = StreamMonitor(engine)
        self._snapshot_chunks: deque[SnapshotChunk] = deque()  # The rest of a model upload.
        self._leaving = asyncio.Event()
        self._run_ended = False
        self._has_warned_of_end = False
        self._task: concurrent.futures.Future[None] | None = None

    @property
    def reconnects(self) -> int:
        """Number of successful connections after the first."""
        return max(0, self.retry.num_connections - 1)

    @property
    def _outbox(self) -> Outbox | None:
        stream = self._stream
        return None if stream is None else stream.outbox

    @property
    def queued_bytes(self) -> int:
        """Number of bytes that are queued for sending. Any thread may read it."""
        outbox = self._outbox
        num_bytes = 0 if outbox is None else outbox.queued_bytes
        with contextlib.suppress(IndexError):
            chunk = self._snapshot_chunks[0]
            num_bytes += 4 * (chunk.total - chunk.offset)
        return num_bytes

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
        for message in messages:
            self._send(message)

    def send_heartbeat(self) -> None:
        if self._outbox is not None:
            self.download_progress = self.engine.download_progress
            report = replace(self._make_report(), rtt_s=self.rtt_s)
            heartbeat = self.engine.make_heartbeat(time.perf_counter_ns(), report)
            self._send(replace(heartbeat, micro_batches=self.micro_batches.report_micro_batches()))

    def leave(self, reason: LeaveReason, detail: str = "") -> None:
        """Notify the server that the worker is leaving, and make `run` return."""
        if self._outbox is not None and not self._outbox.closing:
            self.send_heartbeat()
            self._send(Leave(reason, detail))
            self._outbox.close(None)
        self._leaving.set()

    def _send(self, message: WorkerMessage) -> None:
        if isinstance(message, StopRun) and self.engine.run.welcome is not None and self.engine.run.welcome.stop_denied:
            self.send_heartbeat()  # The server accepts the request if the reported steps have reached --max-steps.
        if self._outbox is not None and isinstance(message, SnapshotChunk):
            self._snapshot_chunks.append(message)
            self._send_snapshot_chunk(self._outbox)
        elif self._outbox is not None and isinstance(message, Contribution):
            payload = LazyMessage(len(message.values), partial(encode_worker_message, message))
            self._outbox.put(payload, round_=message.round)
        elif self._outbox is not None:
            # Nothing may overtake the hello, which has arrived once the server has replied.
            urgent = isinstance(message, Heartbeat) and self._outbox.receipts.received_bytes > 0
            self._outbox.put(encode_worker_message(message), urgent=urgent)

    def _send_snapshot_chunk(self, outbox: Outbox) -> None:
        """Queue the next piece of a model upload if the stream is idle, in the size that suits the stream now."""
        if not self._snapshot_chunks or outbox.queued_bytes:
            return
        chunk = self._snapshot_chunks.popleft()
        count = max(1, outbox.rate_meter.max_message_bytes(LARGE_MESSAGE_BYTES) // 4)
        if len(chunk.values) > 4 * count:
            self._snapshot_chunks.appendleft(chunk.slice(count))
            chunk = chunk.slice(0, count)
        outbox.put(encode_worker_message(chunk.compressed() if outbox.rate_meter.is_slow else chunk))

    # --- Streams --------------------------------------------------------------------------------------------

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
            self._end_stream()
            grpc.aio.shutdown_grpc_aio()

    async def _run_calls(self) -> None:
        retry = self.retry
        retry.restart()
        cause: LoscarError | None = None
        resumable_until_s = -math.inf
        while not self._leaving.is_set():
            target = self.address  # Another thread may replace the attribute.
            monitor = self._monitor = StreamMonitor(self.engine)
            earlier_connections = retry.num_connections
            earlier_cause = cause
            cause = ConnectError("the server ended the stream")
            try:
                if self.awaits_admission:
                    await self._unless_leaving(self._wait_for_admission(target))
                await self._run_call(target, max(MIN_WAIT_S, retry.remaining_s))
            except LinkPendingError as error:
                release_calls(error)
                self._end_stream()
                self.awaits_admission = True
                continue
            except LoscarError as error:
                release_calls(error)
                # The server cannot tell a slow link from a script that has yet to load the model that it has received.
                has_final_model = self._run_ended and isinstance(error, SlowLinkError)
                if not (has_final_model or may_retry(error, has_joined=earlier_connections > 0)):
                    raise
                cause = error
                is_cut_short = retry.remaining_s <= 0 and retry.num_connections == earlier_connections
                if is_cut_short and earlier_cause is not None and monitor.timed_out:
                    cause = earlier_cause  # The last attempt had too little time to get the same answer again.
            if self._leaving.is_set():
                return
            if self.engine.plan is not None:
                retry.expects_loss = self.engine.plan.kind is RoundKind.END
            outcome = monitor.outcome(cause)
            if outcome.accepted:
                resumable_until_s = -math.inf if outcome.cut is None else time.monotonic() + RESUME_TIMEOUT_S
            else:
                self._warn_if_end_was_missed()
            if time.monotonic() >= resumable_until_s:
                self._end_stream()
            delay_s = retry.on_failure(cause, target, outcome, is_training=self.engine.run.initialized)
            if self._stream is not None:
                delay_s = min(delay_s, MAX_RESUME_DELAY_S)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._leaving.wait(), delay_s)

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
            probe = LinkProbe(
                (channel, metadata),
                self.engine.membership.incarnation,
                self._bandwidth.bytes_per_s,
                self.retry.restart,
            )
            await probe.wait_for_admission()
        finally:
            self.awaits_admission = False  # After a failure, the next hello shows whether the server still objects.
            await channel.close()

    async def _begin_stream(self) -> Stream:
        """Disconnect the engine from any earlier stream, and return a new stream with the hello in its outbox."""
        self._end_stream()
        if self.engine.layout.num_parameters > 1 << 20:
            # The hello needs the checksum. Compute it in a thread, so that other sessions' heartbeats continue.
            await asyncio.to_thread(self.engine.replica.checksum)
        stream = self._stream = Stream(Outbox(limit=self._bandwidth, uses_receipts=True))
        hello = replace(
            self.engine.make_hello(),
            is_bandwidth_limited=self._bandwidth.bytes_per_s is not None,
            trains_all_batches=self._trains_all_batches,
            measures_link=self._measures_link,
        )
        self._send(hello)
        return stream

    def _end_stream(self) -> None:
        if self._stream is None:
            return
        self._stream = None
        self._snapshot_chunks.clear()
        self.engine.on_disconnect()
        self._deliver(())  # Lets the communicator publish that no round is open.
        self.micro_batches.on_disconnect()

    async def _run_call(self, target: str, welcome_timeout_s: float) -> None:
        """Begin or resume the stream on a new channel. Raise the error that ended the call, unless this worker left."""
        for address in target.split(","):  # A join URL may list several addresses.
            proxy = find_proxy(address)
            await register_server_address(*((proxy.host, proxy.port) if proxy else parse_address(address, "server")))
        is_resuming = self._stream is not None and bool(self._stream.id)
        stream = self._stream if self._stream is not None and is_resuming else await self._begin_stream()
        channel, metadata = await self._unless_leaving(self._connect(target))
        stream.call_number += 1
        header = (RESUME_HEADER, stream.make_resume().SerializeToString())
        call = channel.stream_stream(TRAIN_METHOD)(metadata=[*metadata, header])
        self._monitor.on_opened(stream.outbox)
        # A hello need not wait for the server's first message, which says from where a resumed stream continues.
        may_write = asyncio.Event()
        if not is_resuming:
            may_write.set()
        first_timeout_s = min(welcome_timeout_s, DEFAULT_LEASE_S)
        tasks = [
            asyncio.create_task(self._read(call, CallStatus(call), target, first_timeout_s, may_write), name="read"),
            asyncio.create_task(self._write(call, may_write), name="write"),
            asyncio.create_task(self._send_heartbeats(), name="heartbeat"),
        ]
        leaving = asyncio.create_task(self._leaving.wait(), name="leaving")
        try:
            await asyncio.wait([*tasks, leaving], return_when=asyncio.FIRST_COMPLETED)
            # Once the channel is ready, the server may have received the hello even if it has not replied yet.
            is_ready = channel.get_state() is grpc.ChannelConnectivity.READY
            if self._outbox is not None and self._outbox.closing and (self.connected or is_ready):
                # The server ends the stream once it has read the last message, which canceling could lose.
                await asyncio.wait(set(tasks[:2]), timeout=LEAVE_FLUSH_TIMEOUT_S)
            await self._raise_call_error(tasks, leaving)
        except ConnectError as error:
            if not self.connected and may_hide_status(error):
                await _raise_refusal(channel, metadata)
            raise
        finally:
            self._monitor.on_closed(is_channel_ready=channel.get_state() is grpc.ChannelConnectivity.READY)
            self.connected = False
            for task in (*tasks, leaving):
                task.cancel()
            await asyncio.gather(*tasks, leaving, return_exceptions=True)
            call.cancel()
            await channel.close()

    async def _connect(self, target: str) -> ChannelAndMetadata:
        return await connect(target, self._security, has_heartbeats=True)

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

    async def _raise_call_error(self, tasks: list[asyncio.Task[None]], leaving: asyncio.Task[Any]) -> None:
        reading, writing, heartbeats = tasks
        if writing.done() and writing.exception() is None:
            # A failed write does not reveal why the call ended, but the reader gets the status. Canceling it could also
            # lose a message that it has already counted as received.
            await asyncio.wait({reading, leaving}, return_when=asyncio.FIRST_COMPLETED)
        if self._leaving.is_set():
            return
        for task in (reading, heartbeats, writing):
            if task.done():
                task.result()

    async def _read(
        self, call: Any, status: CallStatus, target: str, timeout_s: float, may_write: asyncio.Event
    ) -> None:
        is_first = True
        while True:
            read = asyncio.ensure_future(call.read())
            try:
                # Avoid `wait_for`, because canceling a read would cancel the entire call.
                done, _ = await asyncio.wait({read}, timeout=timeout_s)
            except asyncio.CancelledError:
                read.cancel()
                raise
            if not done:
                read.cancel()
                self._monitor.on_timeout()
                raise ConnectError(f"no message from the server for {timeout_s:g} s")
            try:
                data = read.result()
            except grpc.RpcError as error:
                raise from_rpc_error(await status.restore(call, error), target) from None
            except asyncio.CancelledError:
                raise ConnectError("the call was cancelled") from None
            if data is grpc.aio.EOF:
                raise from_status(await call.code(), await call.details() or "the server ended the stream")
            self._monitor.on_message()
            if is_first:
                is_first = False
                await self._on_resume_reply(data)
                may_write.set()
            elif await self._on_data(call, data):
                return
            del done, read, data  # A message may be as large as the model.
            if self.engine.run.welcome is not None:
                timeout_s = self.engine.run.welcome.lease_s

    async def _on_resume_reply(self, data: bytes) -> None:
        """Continue the stream from where the server's first message says, or begin a new one if it has lost it."""
        reply, stream = parse_resume_reply(data), self._stream
        assert stream is not None
        if reply.stream_id == stream.id:
            stream.outbox.resume(reply.received_bytes)
            self._monitor.on_resumed()
            self._on_accepted()
            self.send_heartbeat()  # The calls may be shorter than the interval between heartbeats.
            return
        if stream.id and self._leaving.is_set():
            raise ConnectError("the server has already ended the stream")
        if stream.id:
            stream = await self._begin_stream()
            self._monitor.on_opened(stream.outbox)
        stream.id = reply.stream_id

    def _on_accepted(self) -> None:
        self.connected = True
        self.retry.on_connected()
        self._monitor.accepted = True

    async def _on_data(self, call: Any, data: bytes) -> bool:
        """Process one gRPC message, and return whether the server has ended the worker's membership."""
        assert self._stream is not None
        encoded = (await self._call_or_leave(call, self._stream.receive, data)).message
        if encoded is None:
            return False
        for message in await self._call_or_leave(call, decode_server_messages, encoded):
            with contextlib.suppress(MalformedMessageError):  # The engine reports it.
                await self._read_own_parameters_for(message)
            effects = await self._call_or_leave(call, self.engine.on_message, message)
            if isinstance(message, Welcome) and not self.connected:  # A recovery sends a second welcome.
                self._on_accepted()
            if self._apply_effects(effects):
                return True
        return False

    async def _read_own_parameters_for(self, message: ServerMessage) -> None:
        """Copy the model in a thread if the run starts from it, because that can take longer than the lease."""
        replica = self.engine.replica
        size = replica.vector.size + replica.buffers.size
        is_partial = isinstance(message, CatchUp) and not message.replaces(size)
        if replica.unread is not None and (is_partial or isinstance(message, SnapshotRequest)):
            replica.replace_vector(await asyncio.to_thread(replica.unread.read))

    def _apply_effects(self, effects: Sequence[WorkerEffect]) -> bool:
        """Carry out the actions that the protocol state machine requests, and pass them on to the training thread.

        Returns:
            Whether the server has ended this worker's membership in the run.
        """
        for effect in effects:
            match effect:
                case SendMessage(message):
                    self._send(message)
                case HeartbeatReply(timestamp_ns, micro_batches=micro_batches):
                    self.rtt_s = (time.perf_counter_ns() - timestamp_ns) / 1e9
                    self._monitor.on_heartbeat_reply()
                    if micro_batches is not None:
                        self.micro_batches.on_micro_batches(micro_batches)
                case AggregateUpdate(plan=plan) if self._outbox is not None:
                    self._outbox.discard_through_round(plan.round)
                case LogWarning(text, is_informational, is_from_server):
                    logger = log.getChild("server") if is_from_server else log
                    logger.log(logging.INFO if is_informational else logging.WARNING, "%s", text)
                case RunEnded():
                    self._run_ended = True
        self._deliver(effects)
        for effect in effects:
            if isinstance(effect, Goodbye):
                self._on_goodbye(effect)
                return True
        return False

    async def _call_or_leave(self, call: Any, function: Callable[[T], R], argument: T) -> R:
        """Return `function(argument)`. If it raises a permanent error, notify the server before propagating it."""
        try:
            return function(argument)
        except LoscarError as error:
            if not may_retry(error):
                await self._leave_with_error(error, call)
            raise

    async def _leave_with_error(self, error: LoscarError, call: Any) -> None:
        """Leave explicitly, because after a mere disconnect the server would wait for this worker to return."""
        reason = LeaveReason.DIVERGED if isinstance(error, ReplicaDivergedError) else LeaveReason.FAILED
        if self._outbox is not None:
            self._send(Leave(reason, str(error)))
            self._outbox.close(None)
        ended = asyncio.ensure_future(call.code())
        await asyncio.wait({ended}, timeout=LEAVE_FLUSH_TIMEOUT_S)
        ended.cancel()

    def _on_goodbye(self, goodbye: Goodbye) -> None:
        if goodbye.reason in RECONNECT_REASONS:
            self._monitor.on_goodbye(goodbye.reason)
            raise ConnectError(goodbye.detail or goodbye.reason.value)
        if goodbye.reason is LeaveReason.FINISHED and not self._run_ended:
            raise InterruptedRunError(f"the run was ended before it began: {goodbye.detail}")

    async def _write(self, call: Any, may_write: asyncio.Event) -> None:
        await may_write.wait()
        outbox = self._outbox
        assert outbox is not None

        try:
            await outbox.write_all(call.write, lambda _: None, partial(self._send_snapshot_chunk, outbox))
            await call.done_writing()
        except (grpc.RpcError, asyncio.InvalidStateError, asyncio.CancelledError):
            return  # The reader raises the error. If it times out, it cancels the call, and with it a pending write.

    async def _send_heartbeats(self) -> None:
        while True:
            welcome = self.engine.run.welcome
            await asyncio.sleep(welcome.heartbeat_s if welcome else DEFAULT_HEARTBEAT_S)
            self.send_heartbeat()


async def _raise_refusal(channel: grpc.aio.Channel, metadata: list[tuple[str, str]]) -> None:
    """Make a unary call, and raise the error with which the peer refuses it. Return if there is no such answer."""
    try:
        await channel.unary_unary(STATUS_METHOD)(b"", metadata=metadata, timeout=PROBE_TIMEOUT_S)
    except grpc.RpcError as rpc_error:
        error = from_rpc_error(rpc_error)
        if type(error) is not ConnectError:
            raise error from None


def may_retry(error: LoscarError, *, has_joined: bool = False) -> bool:
    """Return whether to connect again after `error`. A worker that `has_joined` holds a replica."""
    # If this server has an earlier term, its successor may soon have the address (rule R4 in proto/SPEC.md).
    if error.retriable or isinstance(error, RoundMismatchError):
        return True
    # A server that was restarted with another run, model, token or certificate by mistake may be restarted correctly.
    mismatches = (AuthenticationError, VersionMismatchError, ModelMismatchError, RunMismatchError)
    return has_joined and isinstance(error, mismatches) and not isinstance(error, JoinUrlRevokedError)
