"""The gRPC service: feeds the server machine with what its streams receive, and sends what the machine answers.

One event loop owns the machine. Each stream has a task that reads and one that writes. The machine's effects are
carried out in order, and a message for several members is encoded once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import lru_cache

import grpc

from loscar_core.errors import LoscarError, MalformedMessageError, ModelUnavailableError, StopDeniedError
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import HeartbeatReply, Hello, SnapshotChunk, StopRun
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.server import effects as fx
from loscar_core.server.allreduce import AllReducer
from loscar_core.server.machine import ServerMachine
from loscar_core.server.membership.members import Caller
from loscar_core.server.phases.handler import Phase
from loscar_core.server.status import RunStatus, build_status
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import layout_to_pb, position_to_pb
from loscar_proto.convert.messages import batch_server_messages, decode_worker_message, encode_server_message
from loscar_proto.convert.status_json import to_json
from loscar_proto.rpc.channel import SERVICE_NAME
from loscar_proto.rpc.errors import to_status
from loscar_proto.rpc.join_url import JoinUrlIssuer, revoked_error
from loscar_proto.rpc.outbox import Outbox
from loscar_server.admission import AdmissionInterceptor, Context, stall_error
from loscar_server.clock import UptimeClock
from loscar_server.config import StreamLimits
from loscar_server.rejections import RejectionTable

log = logging.getLogger("loscar.server")

GOODBYE_FLUSH_TIMEOUT_S = 5.0
"""How long a stream may take to send what is queued before it is closed."""

DELIVERY_POLL_INTERVAL_S = 0.5
"""How often to look whether the workers have the last state."""

MAX_FETCH_WAIT_S = 3600.0
"""How long those who fetch the model can keep a server from ending."""

_join = lru_cache(maxsize=1)(batch_server_messages)
"""All members are sent the same messages, so they are joined once."""

STOP_ACK_TIMEOUT_S = 5.0
"""How long a request to end the run waits until most workers know of it."""

MODEL_CHUNK_VALUES = 1 << 18
MAX_STATUS_POLL_INTERVAL_S = 1.5
"""Who watches a run asks for its status more often than that."""
MAX_TICK_S = 1.0


@dataclass(slots=True)
class _Stream:
    """A stream of a member, or of a worker that is joining."""

    caller: Caller
    outbox: Outbox
    name: str = ""
    closing: asyncio.Event = field(default_factory=asyncio.Event)


class ParameterService:
    """Runs a machine on gRPC streams.

    Args:
        machine: the run's state machine, made at `time.monotonic()`.
        token: see `AdmissionInterceptor`.
        on_effect: called with every effect that is not about sending, in order.
        stream_limits: limits on streams and joins.
        save_final_state: saves the run's last state, before any worker is told that the run is over.
        allocate_copy: gives an array for a copy of so many parameters, or None for one in memory; called in another thread.
    """

    def __init__(
        self,
        machine: ServerMachine,
        token: str | JoinUrlIssuer | None,
        on_effect: Callable[[fx.ServerEffect], None],
        stream_limits: StreamLimits | None = None,
        save_final_state: Callable[[], Awaitable[None]] | None = None,
        allocate_copy: Callable[[int], Floats | None] | None = None,
    ) -> None:
        self.machine = machine
        self.clock = UptimeClock()
        self.first_round = 0
        self.finished = asyncio.Event()
        self._end_known = asyncio.Event()
        self.step_down_reason: str | None = None
        self._door = AdmissionInterceptor(token, stream_limits or StreamLimits())
        self._all_reducer = AllReducer(machine, self._door.limits.max_all_reduce_bytes)
        self.bytes_in = 0
        self.bytes_out = 0
        self._observe = on_effect
        self._streams: dict[int, _Stream] = {}
        self._peers = 0
        self._copy: asyncio.Task[Replica | None] | None = None  # of the model, while it is fetched
        self._no_streams = asyncio.Event()
        self._no_streams.set()
        self._save_end = save_final_state
        self._room = allocate_copy
        self._looked_s = -math.inf  # when somebody last asked for the status
        self._ending: asyncio.Task[None] | None = None
        self._held: list[fx.ServerEffect] | None = None  # while the last state is being saved

    @property
    def admission(self) -> AdmissionInterceptor:
        """The admission of calls; other services of the same gRPC server have to use it too."""
        return self._door

    @property
    def phase(self) -> Phase:
        """The machine's phase; the run counts as running until its end has been announced."""
        return self.machine.phase if self._held is None else Phase.RUNNING

    @property
    def rejections(self) -> RejectionTable:
        """The refusals so far."""
        return self._door.rejections

    # --- streams --------------------------------------------------------------------------------------------

    async def train(self, _: AsyncIterator[bytes], context: Context) -> None:
        """Serve one member's stream, from its hello to its end."""
        async with self._door.admit_member(context):
            outbox = Outbox(self.clock)
            outbox.batch_messages = _join
            await self._member_stream(_Stream(await self._door.identify_caller(context), outbox), context)

    async def _member_stream(self, stream: _Stream, context: Context) -> None:
        self._peers += 1
        peer, outbox = self._peers, stream.outbox
        self._streams[peer] = stream
        self._no_streams.clear()
        reader = asyncio.create_task(self._read(peer, stream, context), name=f"read {peer}")
        writer = asyncio.create_task(self._write(peer, outbox, context), name=f"write {peer}")
        # A silent peer keeps both tasks waiting, so ending its stream needs an event of its own.
        closing = asyncio.create_task(stream.closing.wait(), name=f"closing {peer}")
        try:
            await asyncio.wait({reader, writer, closing}, return_when=asyncio.FIRST_COMPLETED)
            if outbox.closing and outbox.error is None and not writer.done():
                await asyncio.wait({writer}, timeout=GOODBYE_FLUSH_TIMEOUT_S)
        finally:
            for task in (reader, writer, closing):
                task.cancel()
            # Before the next await: a peer that cancels the call ends this coroutine there.
            del self._streams[peer]
            if not self._streams:
                self._no_streams.set()
            self._carry_out(self.machine.on_disconnect(peer, self.clock()))
            results = await asyncio.gather(reader, writer, closing, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception) and not isinstance(result, (grpc.RpcError, asyncio.InvalidStateError)):
                log.debug("stream %d ended: %r", peer, result)
        if outbox.error is not None:
            code, details = to_status(outbox.error)
            await context.abort(code, details)

    async def _read(self, peer: int, stream: _Stream, context: Context) -> None:
        first = asyncio.ensure_future(context.read())
        patience_s = self._door.limits.hello_timeout_s
        done, _ = await asyncio.wait({first}, timeout=patience_s)
        if not done:
            first.cancel()
            self._refuse(peer, MalformedMessageError(f"no hello within {patience_s:g} s"))
            return
        data = first.result()
        while data is not grpc.aio.EOF and not stream.outbox.closing:
            self.bytes_in += len(data)
            self._received(peer, stream, data)
            if stream.outbox.closing:
                return
            data = await context.read()

    def _received(self, peer: int, stream: _Stream, data: bytes) -> None:
        now = self.clock()
        try:
            message = decode_worker_message(data)
            if isinstance(message, Hello):
                stream.name = message.name
            if isinstance(message, AllReduceChunk) and peer in self.machine.members.by_peer:
                if self._all_reducer.on_chunk(self.machine.members.by_peer[peer], message, now):
                    self._poll_all_reduces()
                return
            effects = self.machine.on_message(peer, message, now, stream.caller)
            if isinstance(message, StopRun) and self.machine.stop_is_replicated:
                self._end_known.set()
        except LoscarError as error:
            effects = self.machine.reject(peer, error, now)
        except Exception as error:
            log.error(
                "a message of %s %s caused an error in the server", stream.caller.address, stream.name, exc_info=error
            )
            effects = self.machine.reject(peer, LoscarError(f"{type(error).__name__} in the server"), now)
        self._carry_out(effects)

    def _refuse(self, peer: int, error: LoscarError) -> None:
        self._carry_out(self.machine.reject(peer, error, self.clock()))

    async def _write(self, peer: int, outbox: Outbox, context: Context) -> None:
        def written(size: int) -> None:
            self.bytes_out += size

        def drained() -> None:
            self._carry_out(self.machine.on_drained(peer, self.clock()))
            self._send_all_reduce_chunk(peer)

        await outbox.write_all(context.write, written, drained)

    def _poll_all_reduces(self) -> None:
        for peer in self._all_reducer.poll(self.clock()):
            self._send_all_reduce_chunk(peer)

    def _send_all_reduce_chunk(self, peer: int) -> None:
        """Queue one chunk of a reply if the stream is idle, so that a large result does not delay the rounds."""
        stream = self._streams.get(peer)
        if stream is not None and stream.outbox.queued_bytes == 0:
            max_bytes = stream.outbox.rate_meter.max_message_bytes(self.machine.limits.sizes.message_bytes)
            chunk = self._all_reducer.next_chunk(peer, max_bytes)
            if chunk is not None:
                stream.outbox.put(encode_server_message(chunk))

    def _carry_out(self, effects: list[fx.ServerEffect]) -> None:
        if self._save_end is not None and any(isinstance(e, fx.RunFinished) for e in effects):
            self._held = []
            self._ending = asyncio.create_task(self._end(self._save_end), name="end")
            self._save_end = None
        for effect in effects:
            match effect:
                case _ if self._held is not None and not _is_urgent(effect):
                    self._held.append(effect)
                case fx.Send():
                    self._send(effect)
                case fx.Close(peer, error, goodbye):
                    stream = self._streams.get(peer)
                    if stream is not None:
                        if goodbye is not None:
                            stream.outbox.put(encode_server_message(goodbye))
                        stream.outbox.close(error)
                        stream.closing.set()
                case _:
                    self._note(effect)

    async def _end(self, save: Callable[[], Awaitable[None]]) -> None:
        """Save the last state before the workers are told of the run's end, since they leave then."""
        await save()
        held, self._held = self._held or [], None
        self._carry_out(held)

    def _send(self, effect: fx.Send) -> None:
        streams, message = [self._streams[p] for p in effect.peers if p in self._streams], effect.message
        if streams:
            if isinstance(message, SnapshotChunk) and all(s.outbox.rate_meter.is_slow for s in streams):
                message = message.compressed()
            payload = encode_server_message(message)
            for stream in streams:
                stream.outbox.put(payload, urgent=isinstance(message, HeartbeatReply))

    def _note(self, effect: fx.ServerEffect) -> None:
        match effect:
            case fx.Rejected(peer, error):
                stream = self._streams.get(peer)
                if stream is not None:
                    self._door.record_rejection(stream.caller.address, stream.name, error)
            case fx.MemberLeft(departure):
                self._all_reducer.on_departure(departure, self.clock())
            case fx.RunStarted(position) if position.round > 0 and self.machine.replica is not None:
                self._all_reducer.on_recovery(self.machine.replica.members, self.clock())
            case fx.RoundCommitted(position=position):
                self.first_round = self.first_round or position.round
                usual = self.machine.limits.sizes.message_bytes
                rates = {peer: s.outbox.rate_meter.max_message_bytes(usual) for peer, s in self._streams.items()}
                self.machine.set_chunk_sizes(rates)
            case fx.RunFinished():
                self.finished.set()
                self._end_known.set()
            case fx.SteppedDown(detail):
                self.step_down_reason = detail
                self.finished.set()
            case _:
                pass
        self._observe(effect)

    # --- the clock ------------------------------------------------------------------------------------------

    async def run_timer(self) -> None:
        """Tell the machine the time, whenever it has to know it, until cancelled."""
        looked = self.clock()
        while True:
            now = self.clock()
            self._carry_out(self.machine.tick(now))
            if now >= looked + MAX_TICK_S:
                looked = now
                self._drop_stalled(now)
                self._drop_revoked()
                self._poll_all_reduces()
            due = self.machine.next_wakeup()
            wait = MAX_TICK_S if due is None else min(MAX_TICK_S, max(0.001, due - self.clock()))
            await asyncio.sleep(wait)

    def _drop_stalled(self, now: float) -> None:
        """End streams whose peers do not read, even if they go on sending."""
        for peer, stream in list(self._streams.items()):
            since = stream.outbox.write_started_s
            if since is not None and now >= since + self._door.limits.stall_timeout_s:
                self._refuse(peer, stall_error(self._door.limits.stall_timeout_s))

    def _drop_revoked(self) -> None:
        """End the streams whose tickets were withdrawn."""
        for peer, stream in list(self._streams.items()):
            if stream.caller.join_url_name in self._door.revoked_names and not stream.outbox.closing:
                self._refuse(peer, revoked_error(stream.caller.join_url_name))

    def stop(self, reason: str) -> None:
        """End the run after the open round."""
        self._carry_out(self.machine.request_stop(reason, self.clock()))

    async def shut_down(self) -> None:
        """Tell all members that the server stops, and wait for their streams to end."""
        self._carry_out(self.machine.shut_down(self.clock()))
        if self._ending is not None:
            await self._ending
        await self.wait_for_streams_closed(GOODBYE_FLUSH_TIMEOUT_S)

    async def wait_for_final_delivery(self) -> None:
        """Wait until all workers have the run's last state, or are gone. Most leave once they have it."""
        while not self.machine.all_workers_synced:
            await self.wait_for_streams_closed(DELIVERY_POLL_INTERVAL_S)

    async def wait_for_fetches(self) -> None:
        """Wait until nobody is fetching the model: a large one may take longer than the server lingers."""
        if self._door.num_fetches:
            log.info("waiting for those who are fetching the model")
        until_s = self.clock() + MAX_FETCH_WAIT_S
        while self._door.num_fetches and self.clock() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(DELIVERY_POLL_INTERVAL_S)

    async def wait_for_status_clients(self) -> None:
        """Wait until whoever watches the run has seen its end."""
        if self.clock() < self._looked_s + MAX_STATUS_POLL_INTERVAL_S:
            await asyncio.sleep(MAX_STATUS_POLL_INTERVAL_S)

    async def wait_for_streams_closed(self, timeout_s: float) -> None:
        """Wait until no stream is open, at most for `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._no_streams.wait(), timeout_s)

    # --- other calls ----------------------------------------------------------------------------------------

    async def status(self, data: bytes, context: Context) -> pb.StatusReply:
        await self._door.parse_request(pb.StatusRequest, data, context)
        self._looked_s = self.clock()
        running = self.machine.running_position
        return pb.StatusReply(
            json=to_json(self.current_status()),
            running=None if running is None else position_to_pb(running),
            run_id=self.machine.run_id,
        )

    def current_status(self) -> RunStatus:
        """The run's present status."""
        now = self.clock()
        return build_status(
            self.machine,
            now,
            bytes_in=self.bytes_in,
            bytes_out=self.bytes_out,
            first_round=self.first_round,
            phase=self.phase.value,
            rejection_counts=self.rejections.count_by_kind(),
            rejections=self.rejections.status(now),
            averages=self._all_reducer.status(),
        )

    async def stop_run(self, data: bytes, context: Context) -> pb.StopReply:
        request = await self._door.parse_request(pb.StopRequest, data, context)
        caller = await self._door.identify_caller(context)
        if not caller.may_stop:
            await self._door.reject(context, StopDeniedError(f"the ticket {caller.join_url_name} may not stop the run"))
        self._observe(fx.Notice(f"a client ({caller}) asked to stop the run"))
        self.stop("".join(c if c.isprintable() else "?" for c in request.reason[:500]) or "asked to stop")
        if self.machine.replica is not None:
            with contextlib.suppress(TimeoutError):  # then the next server ends the run, should this one die
                await asyncio.wait_for(self._end_known.wait(), STOP_ACK_TIMEOUT_S)
        return pb.StopReply()

    async def copy_state(self) -> SavedState | None:
        """A copy of the run's state as of one commit, or None if there is none. Rounds go on meanwhile."""
        state, live = None, self.machine.replica
        room = await self._room_for(None if live is None else live.vector)
        for taken in self.machine.iter_saved_state(room, await self._room_for(self.machine.residual)):
            state = taken
            await asyncio.sleep(0)
        return state

    async def _room_for(self, values: Floats | None) -> Floats | None:
        """Where to copy an array of the state; None for new memory."""
        if self.machine.phase is Phase.FINISHED:
            return values  # nothing changes it any more, so it is its own copy
        return None if values is None or self._room is None else await asyncio.to_thread(self._room, values.size)

    async def fetch_model(self, data: bytes, context: Context) -> None:
        """Send a copy of the consensus as of one commit; rounds go on meanwhile."""
        await self._door.parse_request(pb.FetchModelRequest, data, context)
        try:
            async with self._door.admit_fetch(context):
                self._observe(fx.Notice(f"a client ({await self._door.identify_caller(context)}) fetches the model"))
                await self._send_model(context)
        finally:
            if not self._door.num_fetches:
                self._copy = None

    async def _send_model(self, context: Context) -> None:
        state, layout = await self._model_copy(), self.machine.layout
        if state is None or layout is None:
            await self._door.reject(context, ModelUnavailableError("this server has no model yet"))
        size = state.vector.size + state.buffers.size
        for start in range(0, size, MODEL_CHUNK_VALUES):
            payload = state.snapshot_values(None, start, min(size, start + MODEL_CHUNK_VALUES)).tobytes()
            chunk = pb.ModelChunk(total=size, offset=start, values=payload)
            if start == 0:
                chunk.layout.CopyFrom(layout_to_pb(layout))
                chunk.position.CopyFrom(pb.Position(term=state.position.term, round=state.position.round))
            await self._door.write_or_reject(context, chunk.SerializeToString())

    async def _model_copy(self) -> Replica | None:
        """A copy of the model as of the last commit or a later one; calls that come before the next commit share it."""

        async def copy() -> Replica | None:
            state = await self.copy_state()
            return None if state is None else state.replica

        made, live = self._copy, self.machine.replica
        if made is None or (made.done() and _position(made.result()) != _position(live)):
            made = self._copy = asyncio.create_task(copy(), name="copy")
        return await asyncio.shield(made)

    def make_rpc_handler(self) -> grpc.GenericRpcHandler:
        """The calls above by method name. Requests stay bytes: malformed ones are refused and counted here."""
        methods = {
            "Train": grpc.stream_stream_rpc_method_handler(self.train),
            "Status": grpc.unary_unary_rpc_method_handler(
                self.status, response_serializer=pb.StatusReply.SerializeToString
            ),
            "Stop": grpc.unary_unary_rpc_method_handler(
                self.stop_run, response_serializer=pb.StopReply.SerializeToString
            ),
            "FetchModel": grpc.unary_stream_rpc_method_handler(self.fetch_model),
        }
        handler: grpc.GenericRpcHandler = grpc.method_handlers_generic_handler(SERVICE_NAME, methods)
        return handler


def _is_urgent(effect: fx.ServerEffect) -> bool:
    """Whether an effect is carried out although others are held back: it keeps a stream alive, or refuses one."""
    match effect:
        case fx.Send(message=HeartbeatReply()) | fx.Rejected() | fx.Close(error=LoscarError()):
            return True
        case _:
            return False


def _position(state: Replica | None) -> Position | None:
    return None if state is None else state.position
