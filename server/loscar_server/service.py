"""The gRPC service, which connects the server's state machine to the network.

Received messages are passed to the state machine, and the effects that it returns are applied in order. One event loop
owns the state machine. Each worker stream has one task that reads and one that writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import lru_cache, partial

import grpc

from loscar_core.errors import (
    ConnectError,
    LinkPendingError,
    LoscarError,
    MainWorkerPendingError,
    MalformedMessageError,
    MissingStateError,
    StopDeniedError,
)
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.messages import Hello, StopRun
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.server import effects as fx
from loscar_core.server.coordination.link_verdict import expects_question, harmless_rate
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status import HostStatus, RunStatus
from loscar_core.server.status_builder import build_status
from loscar_core.system.kernel_loader import start_loading_kernels
from loscar_core.system.memory import release_freed_memory
from loscar_core.system.processes import ProcessUsage, read_usage
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import sanitize_text
from loscar_proto.convert.messages import batch_server_messages, decode_worker_message
from loscar_proto.convert.reflection import check_at_most, check_duration
from loscar_proto.convert.status_json import to_json
from loscar_proto.rpc.channel import MAX_MESSAGE_BYTES, MAX_PROBE_BYTES, SERVICE_NAME
from loscar_proto.rpc.errors import to_status
from loscar_proto.rpc.join_url import JoinUrlIssuer, revoked_error
from loscar_proto.rpc.outbox import Outbox
from loscar_proto.rpc.stream import RECEIPTS_HEADER
from loscar_server.admission import AdmissionInterceptor, Context, slow_reader_error
from loscar_server.config import StreamLimits
from loscar_server.final_checkpoint import FinalCheckpointGate
from loscar_server.model_download import ModelDownloads
from loscar_server.nonblocking_model_copy import CopyAllocator, copy_state
from loscar_server.worker_streams import StreamTable, WorkerStream

log = logging.getLogger("loscar.server")

DEFAULT_STREAM_LIMITS = StreamLimits()

GOODBYE_FLUSH_TIMEOUT_S = 5.0
"""Time that a closing stream gets to send its queued messages."""

DELIVERY_POLL_INTERVAL_S = 0.1
"""Interval at which an exiting server checks whether workers and clients have received the final model."""

MAX_FETCH_WAIT_S = 3600.0
"""Longest time for which model downloads can delay the server's exit."""

_batch_cached = lru_cache(maxsize=1)(batch_server_messages)
"""All workers are sent the same messages, so the batch that was built last can usually be reused."""

STOP_ACK_TIMEOUT_S = 5.0
"""Longest time that a `Stop` call waits for most workers to acknowledge the request."""


MAX_STATUS_POLL_INTERVAL_S = 1.5
"""Upper bound on the interval at which monitoring clients poll the status."""
MAX_TICK_INTERVAL_S = 1.0

MEMORY_RELEASE_INTERVAL_S = 10.0
"""The buffers of workers that come and go leave holes in the heap, which glibc does not return by itself."""

SUSPEND_DETECTION_GAP_S = 3.0
"""A running server reads the clock every second, so a longer gap than this means that it was suspended."""


class UptimeClock:
    """`time.monotonic()` minus the time during which this process was suspended.

    While the host sleeps or is being migrated, the workers' messages queue up unread. If that time counted, all leases
    would expire before the server had read those messages.
    """

    def __init__(self) -> None:
        self._last_read_s = time.monotonic()
        self._suspended_s = 0.0

    def __call__(self) -> float:
        now = time.monotonic()
        gap_s = now - self._last_read_s
        self._last_read_s = now
        if gap_s > SUSPEND_DETECTION_GAP_S:
            self._suspended_s += gap_s
        return now - self._suspended_s


class ParameterService:
    """Implements the `ParameterServer` gRPC service on top of a `ServerStateMachine`.

    Args:
        machine: State machine of the run, whose times are based on `time.monotonic()`.
        token: Bearer token that calls must present, a verifier of individual tokens, or None to admit all calls.
        on_effect: Called in order with every event of the state machine other than `SendToPeers` and `CloseStream`.
        save_final_state: Writes the final checkpoint. Workers learn that the run has finished only after it returns.
        admission: The interceptor of another service on the same port, or None for a new one.

    Attributes:
        first_round: First round that this process committed; 0 until then.
        hosts, training, training_keys: These fields of the status.
        finished: Set when the run finishes.
        admission: Interceptor that the gRPC server must apply to the calls of all its services.
    """

    def __init__(
        self,
        machine: ServerStateMachine,
        token: str | JoinUrlIssuer | None,
        on_effect: Callable[[fx.ServerEffect], None],
        stream_limits: StreamLimits = DEFAULT_STREAM_LIMITS,
        save_final_state: Callable[[], Awaitable[None]] | None = None,
        allocate_copy: CopyAllocator | None = None,
        admission: AdmissionInterceptor | None = None,
    ) -> None:
        self.machine = machine
        self.clock = UptimeClock()
        self.first_round = 0
        self.hosts: tuple[HostStatus, ...] = ()
        self.training = 0
        self.training_keys: tuple[str, ...] = ()
        self.finished = asyncio.Event()
        self.admission = admission or AdmissionInterceptor(token, stream_limits, lambda: len(machine.members.by_peer))
        self._on_effect = on_effect
        self._allocate_copy = allocate_copy
        self.streams = StreamTable()
        self._final_save = FinalCheckpointGate(save_final_state, self._apply_effects)
        self._downloads = ModelDownloads(machine, self.admission, on_effect, allocate_copy)
        self._stop_replicated = asyncio.Event()
        self._last_status_call_s = -math.inf
        self._usage = ProcessUsage(cpu_s=0.0, cpu_wait_s=0.0, memory_bytes=0)
        self._finished_s = -math.inf

    # --- streams --------------------------------------------------------------------------------------------

    async def handle_train_stream(self, _: AsyncIterator[bytes], context: Context) -> None:
        """Serve one `Train` call until it ends."""
        async with self.admission.admit_member(context):
            caller = await self.admission.identify_caller(context)
            uses_receipts = RECEIPTS_HEADER in map(tuple, context.invocation_metadata())
            await self._serve_call(self._open_stream(caller, uses_receipts=uses_receipts), context)

    def _open_stream(self, caller: CallerIdentity, *, uses_receipts: bool) -> WorkerStream:
        """Create a stream that is rejected unless its hello arrives in time."""
        outbox = Outbox(self.clock, self.admission.bandwidth, uses_receipts=uses_receipts)
        outbox.batch_messages = _batch_cached
        stream = self.streams.add(caller, outbox)
        timeout_s = self.admission.limits.hello_timeout_s
        # The network is a likelier cause than the worker, so the error is one that the worker retries.
        error = ConnectError(f"the server received no Hello message within {timeout_s:g} s")
        stream.set_timeout(timeout_s, partial(self._reject, stream.peer, error))
        return stream

    async def _serve_call(self, stream: WorkerStream, context: Context) -> None:
        outbox = stream.outbox
        writer = asyncio.create_task(self._write(stream, context), name=f"write {stream.peer}")
        reader = asyncio.create_task(self._read(stream, context), name=f"read {stream.peer}")
        # A silent peer blocks both tasks, so closing its stream needs a separate event.
        closing = asyncio.create_task(stream.closing.wait(), name=f"closing {stream.peer}")
        tasks = (reader, writer, closing)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if outbox.closing and outbox.error is None and not writer.done():
                await asyncio.wait({writer}, timeout=GOODBYE_FLUSH_TIMEOUT_S)
        finally:
            # Clean up before the next await, where this coroutine ends if the peer has canceled the call.
            for task in tasks:
                task.cancel()
            self._end_stream(stream)
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception) and not isinstance(result, (grpc.RpcError, asyncio.InvalidStateError)):
                log.debug("stream %d ended: %r", stream.peer, result)
        if outbox.error is not None:
            code, details = to_status(outbox.error)
            await context.abort(code, details)

    def _end_stream(self, stream: WorkerStream) -> None:
        self.streams.remove(stream)
        self._apply_effects(self.machine.on_disconnect(stream.peer, self.clock()))

    async def _read(self, stream: WorkerStream, context: Context) -> None:
        while not stream.outbox.closing:
            data = await context.read()
            if data is grpc.aio.EOF or stream.outbox.closing:
                return
            self.streams.bytes_in += len(data)
            self._on_data(stream, data)

    def _on_data(self, stream: WorkerStream, data: bytes) -> None:
        peer, now = stream.peer, self.clock()
        try:
            # A large message arrives in parts. A peer that has not joined must not make the server buffer many.
            arrival = stream.receive(data)
            if peer not in self.machine.members.by_peer and len(stream.partial_message or b"") > MAX_MESSAGE_BYTES:
                raise MalformedMessageError(f"a hello must have at most {MAX_MESSAGE_BYTES} bytes")
            if arrival.has_advanced:
                self.machine.on_transfer(peer, now)
            if arrival.message is None:
                return

            message = decode_worker_message(arrival.message)
            if isinstance(message, Hello):
                stream.name = message.name
                stream.cancel_timeout()
            effects = self.machine.on_message(peer, message, now, stream.caller)
            if isinstance(message, StopRun) and self.machine.is_stop_request_replicated:
                self._stop_replicated.set()
        except LoscarError as error:
            effects = self.machine.reject(peer, error, now)
        except Exception as error:
            log.error(
                "internal error while handling a message from %s %s", stream.caller.address, stream.name, exc_info=error
            )
            effects = self.machine.reject(peer, LoscarError(f"{type(error).__name__} in the server"), now)

        self._apply_effects(effects)

    def _reject(self, peer: int, error: LoscarError) -> None:
        self._apply_effects(self.machine.reject(peer, error, self.clock()))

    async def _write(self, stream: WorkerStream, context: Context) -> None:
        def on_drained() -> None:
            self._apply_effects(self.machine.on_outbox_empty(stream.peer, self.clock()))

        await stream.outbox.write_all(context.write, self.streams.count_sent, on_drained)

    def _apply_effects(self, effects: list[fx.ServerEffect]) -> None:
        for effect in self._final_save.filter(effects):
            match effect:
                case fx.SendToPeers():
                    self.streams.send(effect)
                case fx.CloseStream():
                    self.streams.close(effect)
                case _:
                    self._on_event(effect)

    def _on_event(self, effect: fx.ServerEffect) -> None:
        match effect:
            case fx.StreamRejected(peer, error):
                stream = self.streams.by_peer.get(peer)
                # A task's worker learns the run's method from MissingStateError, and joins again at once.
                is_routine = isinstance(error, MissingStateError | MainWorkerPendingError | LinkPendingError)
                if stream is not None and not is_routine:
                    self.admission.record_rejection(stream.caller.address, stream.name, error)
            case fx.RunStarted() | fx.MemberJoined():
                self._load_kernels_if_worthwhile()
            case fx.RoundCommitted(position=position):
                self.first_round = self.first_round or position.round
            case fx.RunFinished():
                self._finished_s = self.clock()
                self.finished.set()
                self._stop_replicated.set()
        self._on_effect(effect)

    def _load_kernels_if_worthwhile(self) -> None:
        """Start to load the compiled codecs. Rounds use the NumPy codecs meanwhile."""
        machine, fixed_dtype = self.machine, self.machine.config.wire_dtype
        if machine.replica is None:
            return
        # The policy's threshold suits a worker, but the server decodes the values of all.
        num_values = machine.replica.vector.size * len(machine.members)
        may_quantize = fixed_dtype is None or fixed_dtype.itemsize <= 1
        if may_quantize and MemoryPolicy.for_model(num_values, machine.limits.sizes).compiles_codecs:
            start_loading_kernels()

    # --- timers ---------------------------------------------------------------------------------------------

    async def run_timer(self) -> None:
        """Tick the state machine at each of its deadlines, and at least once a second, until canceled."""
        last_check_s = last_release_s = self.clock()
        while True:
            now = self.clock()
            self._apply_effects(self.machine.tick(now))
            if now >= last_check_s + MAX_TICK_INTERVAL_S:
                last_check_s = now
                self._drop_stalled_and_revoked(now)
            if now >= last_release_s + MEMORY_RELEASE_INTERVAL_S:
                last_release_s = now
                release_freed_memory()
            wakeup_s = self.machine.next_wakeup()
            remaining_s = math.inf if wakeup_s is None else wakeup_s - self.clock()
            await asyncio.sleep(min(MAX_TICK_INTERVAL_S, max(0.001, remaining_s)))

    def _drop_stalled_and_revoked(self, now: float) -> None:
        """Close the streams of peers that have stopped reading, even if they still send, or whose URL was revoked."""
        for peer, stream in list(self.streams.by_peer.items()):
            stalled_since_s = stream.outbox.stalled_since_s
            if stalled_since_s is not None and now >= stalled_since_s + self.admission.limits.stall_timeout_s:
                self._reject(peer, slow_reader_error(self.admission.limits.stall_timeout_s))
            if stream.caller.join_url_name in self.admission.revoked_names and not stream.outbox.closing:
                self._reject(peer, revoked_error(stream.caller.join_url_name))

    def stop(self, reason: str) -> None:
        """Ask the run to finish after the open round."""
        self._apply_effects(self.machine.request_stop(reason, self.clock()))

    async def shut_down(self) -> None:
        """Notify all workers that the server is shutting down, and wait briefly for their streams to close."""
        self._apply_effects(self.machine.shut_down(self.clock()))
        await self._final_save.wait()
        await self.streams.wait_until_empty(GOODBYE_FLUSH_TIMEOUT_S)

    async def wait_for_clients(self, *, linger_skipped: bool) -> None:
        """Wait until workers and downloading clients have received the final model or have disconnected.

        If the linger period was cut short, clients that poll the status get one polling interval to see the run's end,
        and a worker that has split a script's work may delay the exit only by a part of the time that it has saved.
        """
        while not self.machine.all_workers_synced:
            if linger_skipped:
                self._apply_effects(self.machine.end_late_deliveries(self._finished_s, self.clock()))
            await self.streams.wait_until_empty(DELIVERY_POLL_INTERVAL_S)
        while expects_question(self.machine, self.clock()):  # noqa: ASYNC110
            await asyncio.sleep(DELIVERY_POLL_INTERVAL_S)
        if linger_skipped and self.clock() < self._last_status_call_s + MAX_STATUS_POLL_INTERVAL_S:
            await asyncio.sleep(max(0.0, self._finished_s + MAX_STATUS_POLL_INTERVAL_S - self.clock()))
        # The download of a large model can take longer than `--linger`.
        if self.admission.num_fetches:
            log.info("waiting for model downloads to finish")
        deadline_s = self.clock() + MAX_FETCH_WAIT_S
        while self.admission.num_fetches and self.clock() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(DELIVERY_POLL_INTERVAL_S)

    # --- other calls ----------------------------------------------------------------------------------------

    async def status(self, data: bytes, context: Context) -> pb.StatusReply:
        await self.admission.parse_request(pb.StatusRequest, data, context)
        self._last_status_call_s = self.clock()
        status = replace(self.current_status(), timelines={})  # Every `loscar join` polls this over its slow link.
        context.set_compression(grpc.Compression.Deflate)
        await context.send_initial_metadata(())  # Without this call, gRPC ignores the compression of a unary reply.
        return pb.StatusReply(json=to_json(status))

    def current_status(self) -> RunStatus:
        now = self.clock()
        with contextlib.suppress(OSError):  # The process may have no file descriptor left.
            self._usage = read_usage(os.getpid())
        status = build_status(
            self.machine,
            now,
            bytes_in=self.streams.bytes_in,
            bytes_out=self.streams.bytes_out,
            first_round=self.first_round,
            busy_s=self._usage.cpu_s + self._usage.cpu_wait_s,
            # The run is reported as running until its final checkpoint has been written.
            phase=(ServerPhase.RUNNING if self._final_save.is_saving else self.machine.phase).value,
            rejections=self.admission.rejections.status(now),
        )
        routes: dict[str, str] = {}
        warnings = status.warnings
        if (tunnels := self.admission.tunnels) is not None:
            routes = tunnels.current_routes()
            warnings += tunnels.warnings
        members = tuple(
            replace(shown, route=routes.get(shown.address, ""), bytes_transferred=self.streams.count_bytes(member.peer))
            for shown, member in zip(status.members, self.machine.members.workers(), strict=True)
        )
        status = replace(status, members=members, warnings=warnings, hosts=self.hosts)
        return replace(status, training=self.training, training_keys=self.training_keys, **self._usage._asdict())

    async def stop_run(self, data: bytes, context: Context) -> pb.StopReply:
        request = await self.admission.parse_request(pb.StopRequest, data, context)
        caller = await self.admission.identify_caller(context)
        if not caller.may_stop:
            await self.admission.reject(
                context, StopDeniedError(f"join URL {caller.join_url_name} may not stop the run")
            )
        self._on_effect(fx.LogLine(f"a client ({caller}) asked to stop the run"))
        self.stop(sanitize_text(request.reason) or "asked to stop")
        if self.machine.replica is not None:
            # Once most workers know of the request, the next server finishes the run even if this one crashes.
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stop_replicated.wait(), STOP_ACK_TIMEOUT_S)
        return pb.StopReply()

    async def probe_link(self, data: bytes, context: Context) -> pb.ProbeLinkReply:
        """Return the padding with which a worker measures its link, or the verdict on its measurement."""
        request = await self.admission.parse_request(pb.ProbeLinkRequest, data, context)
        self._last_status_call_s = self.clock()  # A waiting worker, too, learns of the run's end by polling.
        try:
            if not request.incarnation:
                padding = os.urandom(check_at_most(request.reply_bytes, "reply_bytes", MAX_PROBE_BYTES))
                return pb.ProbeLinkReply(
                    padding=padding,
                    sufficient_rate=math.ceil(harmless_rate(self.machine)),
                    max_rate=math.ceil(self.admission.bandwidth.bytes_per_s or 0),
                )
            speed = LinkSpeed(
                upload_rate=max(1, request.upload_rate),
                download_rate=max(1, request.download_rate),
                rtt_s=check_duration(request.rtt_s, "rtt_s"),
            ).limited_to(self.admission.bandwidth.bytes_per_s)
            verdict, effects = self.machine.on_link_measured(request.incarnation, speed, self.clock())
        except LoscarError as error:
            await self.admission.reject(context, error)
        self._apply_effects(effects)
        return pb.ProbeLinkReply(may_join=verdict.may_join, obstacle=verdict.obstacle)

    async def copy_state(self) -> SavedState | None:
        """Return a consistent copy of the run's state as of one commit, or None if the server has no state."""
        return await copy_state(self.machine, self._allocate_copy)

    def make_rpc_handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handler for all methods of the service.

        Requests are passed in as bytes, so that the service itself can reject and count malformed ones.
        """
        methods = {
            "Train": grpc.stream_stream_rpc_method_handler(self.handle_train_stream),
            "Status": grpc.unary_unary_rpc_method_handler(
                self.status, response_serializer=pb.StatusReply.SerializeToString
            ),
            "Stop": grpc.unary_unary_rpc_method_handler(
                self.stop_run, response_serializer=pb.StopReply.SerializeToString
            ),
            "ProbeLink": grpc.unary_unary_rpc_method_handler(
                self.probe_link, response_serializer=pb.ProbeLinkReply.SerializeToString
            ),
            "FetchModel": grpc.unary_stream_rpc_method_handler(self._downloads.fetch_model),
        }
        handler: grpc.GenericRpcHandler = grpc.method_handlers_generic_handler(SERVICE_NAME, methods)
        return handler
