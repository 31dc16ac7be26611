"""One worker's connection: keeps a stream to a server open, feeds the engine and sends its messages.

Everything here runs on one event loop, which several connections may share. After a broken stream a new channel is made
to the next address, with exponential back-off and jitter. Errors that a retry cannot mend are raised.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

import grpc

from loscar._sync.allreduce import AllReduce
from loscar._sync.data_assignments import DataCursorTable
from loscar._sync.event_loop import register_server_address
from loscar_core.errors import (
    AuthenticationError,
    ConnectError,
    InterruptedRunError,
    JoinUrlRevokedError,
    LoscarError,
    ModelMismatchError,
    RejectedError,
    ReplicaDivergedError,
    RoundMismatchError,
    RunMismatchError,
    ServerLostError,
    SupersededError,
    VersionMismatchError,
)
from loscar_core.protocol.allreduce import AllReduceResult
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    Contribution,
    Goodbye,
    Heartbeat,
    Leave,
    Reason,
    SnapshotChunk,
    StopRun,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.worker.anchor import CHECKSUM_BLOCK_SIZE
from loscar_core.worker.effects import (
    AggregateUpdate,
    GoodbyeReceived,
    HeartbeatAcked,
    LogWarning,
    RunEnded,
    SendMessage,
    WorkerEffect,
)
from loscar_core.worker.machine import WorkerEngine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import position_from_pb
from loscar_proto.convert.messages import decode_server_messages, encode_worker_message
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import STATUS_METHOD, TRAIN_METHOD, ChannelAndMetadata, connect
from loscar_proto.rpc.errors import from_status
from loscar_proto.rpc.outbox import LazyMessage, Outbox, RateMeter

T = TypeVar("T")
R = TypeVar("R")

log = logging.getLogger("loscar.worker")

_JITTER = random.Random()
"""A separate generator, since reconnecting must not change the random numbers of a training loop."""

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0
DEFAULT_HEARTBEAT_S = 2.0
DEFAULT_LEASE_S = 15.0
LEAVE_FLUSH_TIMEOUT_S = 5.0
MIN_WAIT_S = 0.05
PROBE_TIMEOUT_S = 5.0
"""How long a new process waits for what the other addresses say."""


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """Where to connect and how long to try.

    Attributes:
        servers: HOST:PORT or tickets, tried in turn.
        security: token and certificates.
        connect_timeout_s: how long to try before the first welcome.
        server_timeout_s: how long to try after a connection was lost.
    """

    servers: tuple[str, ...]
    security: ClientSecurity = field(default_factory=ClientSecurity)
    connect_timeout_s: float = 60.0
    server_timeout_s: float = 600.0


class Connection:
    """Runs an engine against a server until the run ends, the worker leaves, or trying again is pointless.

    Args:
        engine: the worker's half of the protocol; touched by this object's event loop only.
        options: where and how long.
        make_report: returns the worker's figures for heartbeats.

    Attributes:
        servers: the addresses, tried in turn; any thread may replace them, for the next connection.
        target: the one that was tried last.
        connected: a server has welcomed this worker on a stream that is still open.
        rtt_s: of the last heartbeat that was answered; None before.
        data_cursors: this worker's part of the data sets, told with the heartbeats.
    """

    def __init__(
        self, engine: WorkerEngine, options: ConnectionOptions, make_report: Callable[[], WorkerReport]
    ) -> None:
        self.engine = engine
        self.servers = options.servers
        self.target = options.servers[0]
        self.connected = False
        self.rtt_s: float | None = None
        self.download_progress = 0.0
        self.data_cursors = DataCursorTable()
        self._options = options
        self._deliver: Callable[[Sequence[WorkerEffect]], None] = lambda _: None
        self._report = make_report
        self._outbox: Outbox | None = None
        self._leaving = asyncio.Event()
        self._welcomes = 0
        self._all_reduce: AllReduce | None = None
        self._run_ended = False
        self._reported: type[LoscarError] | None = None  # why there is no server, as the log last said

    @property
    def reconnects(self) -> int:
        """The number of reconnections."""
        return max(0, self._welcomes - 1)

    @property
    def queued_bytes(self) -> int:
        """Bytes that were not sent yet. Any thread may call it."""
        outbox = self._outbox
        return 0 if outbox is None else outbox.queued_bytes

    # --- called by the session (on the loop) ----------------------------------------------------------------

    def send(self, messages: Iterable[WorkerMessage]) -> None:
        """Queue messages for the server; they are dropped while there is none."""
        for message in messages:
            self._send(message)

    def send_heartbeat(self) -> None:
        if self._outbox is not None:
            self.download_progress = self.engine.download_progress
            beat = self.engine.make_heartbeat(time.monotonic_ns(), self._figures())
            self._send(replace(beat, data=self.data_cursors.make_report(beat.timestamp_ns)))

    def start_all_reduce(self, call: AllReduce) -> None:
        """Start a call in place of any unfinished one. It is sent on every new stream until its reply has arrived."""
        self._all_reduce = call
        self._send_all_reduce_chunk()

    def _send_all_reduce_chunk(self) -> None:
        """Queue one chunk of the call if the stream is idle, so that a large tensor does not delay the rounds."""
        if self._all_reduce is not None and self.connected and self.queued_bytes == 0:
            chunk = self._all_reduce.next_chunk(self.engine.message_bytes)
            if chunk is not None:
                self._send(chunk)

    def _on_all_reduce_result(self, result: AllReduceResult) -> None:
        if self._all_reduce is not None:
            self._all_reduce.on_result(result)
            if self._all_reduce.future.done():
                self._all_reduce = None

    def _figures(self) -> WorkerReport:
        return replace(self._report(), rtt_s=self.rtt_s)

    def leave(self, reason: Reason, detail: str = "") -> None:
        """Tell the server that the worker leaves, and end `run`."""
        if self._outbox is not None and not self._outbox.closing:
            self.data_cursors.on_disconnect()  # so that this heartbeat tells all that is trained
            self.send_heartbeat()
            self._send(Leave(reason, detail))
            self._outbox.close(None)
        self._leaving.set()

    def _send(self, message: WorkerMessage) -> None:
        if isinstance(message, StopRun) and self.engine.welcome is not None and self.engine.welcome.stop_denied:
            self.send_heartbeat()  # The server accepts the request if the reported steps have reached --max-steps.
        if self._outbox is not None:
            round_ = message.round if isinstance(message, Contribution) else None
            payload: bytes | LazyMessage
            if isinstance(message, SnapshotChunk):
                payload = LazyMessage(len(message.values), partial(self._encode, message, self._outbox.rate_meter))
            elif isinstance(message, Contribution):
                payload = LazyMessage(len(message.values), partial(encode_worker_message, message))
            else:
                payload = encode_worker_message(message)
            urgent = isinstance(message, Heartbeat) and self.connected  # none may overtake the hello
            self._outbox.put(payload, urgent=urgent, round_=round_)

    def _encode(self, chunk: SnapshotChunk, rate: RateMeter) -> bytes:
        return encode_worker_message(chunk.compressed() if rate.is_slow else chunk)

    # --- the loop -------------------------------------------------------------------------------------------

    async def run(self, deliver: Callable[[Sequence[WorkerEffect]], None]) -> None:
        """Stay connected until `leave` is called.

        Args:
            deliver: called with the effects of each message.

        Raises:
            ConnectError: no server answered within `connect_timeout_s`.
            RejectedError: the server was full all the time, or the slot is taken.
            ServerLostError: none came back within `server_timeout_s`.
            LoscarError: the server refused this worker for good.
        """
        self._deliver = deliver
        since, pause_s, attempt = time.monotonic(), INITIAL_BACKOFF_S, 0
        while not self._leaving.is_set():
            servers = self.servers  # another thread may replace them
            self.target = servers[attempt % len(servers)]
            self.engine.has_other_servers, self.engine.is_fallback_address = len(servers) > 1, self.target != servers[0]
            attempt, welcomes = attempt + 1, self._welcomes
            cause: LoscarError = ConnectError("the server ended the stream")
            try:
                await self._one_stream(max(MIN_WAIT_S, since + self._limit_s - time.monotonic()))
            except LoscarError as error:
                if not may_retry(error, has_joined=welcomes > 0):
                    raise
                cause = error
            if self._leaving.is_set():
                return
            if self._welcomes > welcomes:
                since, pause_s = time.monotonic(), INITIAL_BACKOFF_S
            left_s = since + self._limit_s - time.monotonic()
            self._report_missing(cause, left_s)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._leaving.wait(), min(pause_s * _JITTER.uniform(0.5, 1.5), left_s))
            pause_s = min(MAX_BACKOFF_S, pause_s * 2)

    @property
    def _limit_s(self) -> float:
        """How long the server may be missing."""
        return self._options.server_timeout_s if self._welcomes else self._options.connect_timeout_s

    def _report_missing(self, cause: LoscarError, left_s: float) -> None:
        """Log that there is no server, once per reason; raise an error if the time is over."""
        where, limit_s = ", ".join(self.servers), self._limit_s
        if self._welcomes:
            if left_s <= 0:
                raise ServerLostError(f"no server at {where} for {limit_s:g} s: {cause}")
            if self._reported is None:
                log.warning("connection to %s lost (%s): training on, reconnecting", self.target, cause)
            elif self._reported is not type(cause):
                log.warning("not back at %s yet (%s): training on, reconnecting", self.target, cause)
        else:
            refused = isinstance(cause, RejectedError)
            if left_s <= 0:
                missed = ConnectError(f"no server at {where} within {limit_s:g} s: {cause}").with_hint(cause.hint)
                raise cause if refused else missed
            if self._reported is None:
                what = "not taken by the server at" if refused else "no server at"
                log.warning("%s %s yet (%s): trying for %g s", what, where, cause, limit_s)
        self._reported = type(cause)

    async def _one_stream(self, patience_s: float) -> None:
        """Run one stream, on its own channel, from hello to end. Raises the error that ended it, unless this worker
        left.

        Args:
            patience_s: how long to wait for the server's first message.
        """
        if (
            self.engine.layout.num_parameters > CHECKSUM_BLOCK_SIZE
        ):  # the hello needs them, and heartbeats of other sessions go on
            await asyncio.to_thread(self.engine.anchor.checksums)
        for address in self.target.split(","):  # of a ticket there may be several
            await register_server_address(*parse_address(address, "server"))
        opened, metadata = await self._connect()
        call = opened.stream_stream(TRAIN_METHOD)(metadata=metadata)
        outbox = self._outbox = Outbox()
        self._send(self.engine.make_hello())
        tasks = [
            asyncio.create_task(self._read(call, min(patience_s, DEFAULT_LEASE_S)), name="read"),
            asyncio.create_task(self._write(call, outbox), name="write"),
            asyncio.create_task(self._beat(), name="heartbeat"),
        ]
        leaving = asyncio.create_task(self._leaving.wait(), name="leaving")
        try:
            await asyncio.wait([*tasks, leaving], return_when=asyncio.FIRST_COMPLETED)
            reached = opened.get_state() is grpc.ChannelConnectivity.READY  # the hello may be there, or nearly
            if outbox.closing and (self.connected or reached):
                # The server ends the stream once it has read our last message; cancelling now could lose that.
                await asyncio.wait(set(tasks[:2]), timeout=LEAVE_FLUSH_TIMEOUT_S)
            await self._raise_cause(call, tasks)
        finally:
            self._outbox = None
            self.connected = False
            self.engine.on_disconnect()
            self._deliver(())  # Lets the communicator publish that no round is open.
            if self._all_reduce is not None:
                self._all_reduce.restart()
            self.data_cursors.on_disconnect()
            for task in (*tasks, leaving):
                task.cancel()
            await asyncio.gather(*tasks, leaving, return_exceptions=True)
            call.cancel()
            await opened.close()

    async def _connect(self) -> ChannelAndMetadata:
        """`connect`, which takes a while with a ticket, and after a look at the other addresses; unless this worker
        leaves."""

        async def look_and_connect() -> ChannelAndMetadata:
            has_to_look = self.engine.has_never_contributed and len(self.servers) > 1
            self.engine.probed_position = await self._look_around() if has_to_look else None
            return await connect(self.target, self._options.security)

        connecting = asyncio.create_task(look_and_connect(), name="connect")
        leaving = asyncio.create_task(self._leaving.wait(), name="leaving")
        try:
            await asyncio.wait({connecting, leaving}, return_when=asyncio.FIRST_COMPLETED)
            if connecting.done():
                return connecting.result()
            raise ConnectError("left before there was a connection")
        finally:
            connecting.cancel()
            leaving.cancel()

    async def _look_around(self) -> Position | None:
        """Where the run is at the other addresses, see `Hello.probed_position`."""
        others = [self._running_at(server) for server in self.servers if server != self.target]
        try:
            return max(await asyncio.wait_for(asyncio.gather(*others), PROBE_TIMEOUT_S))
        except (LoscarError, grpc.RpcError, OSError):  # a time-out is an OSError
            return None

    async def _running_at(self, server: str) -> Position:
        opened, metadata = await connect(server, self._options.security)
        async with opened:
            ask = opened.unary_unary(STATUS_METHOD, pb.StatusRequest.SerializeToString, pb.StatusReply.FromString)
            reply = await ask(pb.StatusRequest(), metadata=metadata, timeout=PROBE_TIMEOUT_S)
            is_other = self.engine.run_id not in (b"", reply.run_id)
            return Position() if is_other else position_from_pb(reply.running)

    async def _raise_cause(self, call: Any, tasks: list[asyncio.Task[None]]) -> None:
        reading, writing, beating = tasks
        if self._leaving.is_set():
            return
        if writing.done() and not reading.done():
            # A failed write only says that the stream is over; the reader knows why.
            await asyncio.wait({reading}, timeout=LEAVE_FLUSH_TIMEOUT_S)
        for task in (reading, beating, writing):
            if task.done():
                task.result()

    async def _read(self, call: Any, silence_s: float) -> None:
        while True:
            read = asyncio.ensure_future(call.read())
            try:
                # Not wait_for: cancelling a read would cancel the whole call.
                done, _ = await asyncio.wait({read}, timeout=silence_s)
            except asyncio.CancelledError:
                read.cancel()
                raise
            if not done:
                read.cancel()
                raise ConnectError(f"nothing heard from the server for {silence_s:g} s")
            try:
                data = read.result()
            except grpc.RpcError as error:
                raise from_status(error.code(), error.details()) from None
            except asyncio.CancelledError:
                raise ConnectError("the call was cancelled") from None
            if data is grpc.aio.EOF:
                await self._ended(call)
                return
            if await self._take(call, data):
                return
            del done, read, data  # a message may be as large as the model
            if self.engine.welcome is not None:
                silence_s = self.engine.welcome.lease_s

    async def _take(self, call: Any, data: bytes) -> bool:
        """Process a message; returns whether the server has ended the membership."""
        for message in await self._accept(call, decode_server_messages, data):
            if isinstance(message, AllReduceResult):
                self._on_all_reduce_result(message)
                continue
            effects = await self._accept(call, self.engine.on_message, message)
            if isinstance(message, Welcome) and not self.connected:  # after a recovery there is another one
                self.connected, self._reported = True, None
                self._welcomes += 1
                self._send_all_reduce_chunk()
                if self._welcomes > 1:
                    log.warning("connected again")  # whoever has read of the loss has to read this too
            if self._carry_out(effects):
                return True
        return False

    def _carry_out(self, effects: Sequence[WorkerEffect]) -> bool:
        """Send the messages among the effects, and deliver the others; returns the same as `_take`."""
        for effect in effects:
            match effect:
                case SendMessage(message):
                    self._send(message)
                case HeartbeatAcked(stamp_ns, data):
                    self.rtt_s = (time.monotonic_ns() - stamp_ns) / 1e9
                    if self.data_cursors.on_reply(stamp_ns, data):
                        self.send_heartbeat()
                case AggregateUpdate(plan=plan) if self._outbox is not None:
                    self._outbox.discard_through_round(plan.round)
                case LogWarning(text):
                    log.warning("%s", text)
                case RunEnded():
                    self._run_ended = True
        self._deliver(effects)
        for effect in effects:
            match effect:
                case GoodbyeReceived(goodbye):
                    self._dismissed(goodbye)
                    return True
        return False

    async def _accept(self, call: Any, take: Callable[[T], R], what: T) -> R:
        """Call `take`. If its error ends this worker's membership, tell the server before raising it."""
        try:
            return take(what)
        except LoscarError as error:
            if not may_retry(error):
                await self._go(error, call)
            raise

    async def _go(self, error: LoscarError, call: Any) -> None:
        """Leave with a reason, since after a broken connection the server would wait for this worker."""
        reason = Reason.DIVERGED if isinstance(error, ReplicaDivergedError) else Reason.FAILED
        if self._outbox is not None:
            self._send(Leave(reason, str(error)))
            self._outbox.close(None)
        ended = asyncio.ensure_future(call.code())
        await asyncio.wait({ended}, timeout=LEAVE_FLUSH_TIMEOUT_S)
        ended.cancel()

    async def _ended(self, call: Any) -> None:
        code = await call.code()
        raise from_status(code, await call.details() or "the server ended the stream")

    def _dismissed(self, goodbye: Goodbye) -> None:
        if goodbye.reason in RECONNECT_REASONS:
            raise ConnectError(goodbye.detail or goodbye.reason.value)
        if goodbye.reason is Reason.SUPERSEDED:
            raise SupersededError(goodbye.detail)
        if goodbye.reason is Reason.FINISHED and not self._run_ended:
            raise InterruptedRunError(f"the run was ended before it began: {goodbye.detail}")

    async def _write(self, call: Any, outbox: Outbox) -> None:
        def on_drained() -> None:
            self.engine.message_bytes = outbox.rate_meter.max_message_bytes(self.engine.sizes.message_bytes)
            self._send_all_reduce_chunk()

        try:
            await outbox.write_all(call.write, lambda _: None, on_drained)
            await call.done_writing()
        except (grpc.RpcError, asyncio.InvalidStateError):
            return  # the reader learns why

    async def _beat(self) -> None:
        while True:
            welcome = self.engine.welcome
            await asyncio.sleep(welcome.heartbeat_s if welcome else DEFAULT_HEARTBEAT_S)
            self.send_heartbeat()


def may_retry(error: LoscarError, *, has_joined: bool = False) -> bool:
    """Whether a worker connects again after this error.

    Args:
        has_joined: whether it was a member of the run, and so holds the run's state.
    """
    # If this server has an earlier term, the right one may be at another address (R4).
    if error.retriable or isinstance(error, RoundMismatchError):
        return True
    # A server that was restarted with another run, model, token or certificate may be restarted once more.
    others = (AuthenticationError, VersionMismatchError, ModelMismatchError, RunMismatchError)
    return has_joined and isinstance(error, others) and not isinstance(error, JoinUrlRevokedError)
