"""One `Train` call of a worker: three asyncio tasks that read, write and send heartbeats concurrently.

A call knows the transport, but nothing of rounds or of reconnecting. The I/O thread owns it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc

from loscar.client.retry_policy import may_retry
from loscar_core.errors import (
    ConnectError,
    LoscarError,
    ReplicaDivergedError,
)
from loscar_core.protocol.messages import (
    Contribution,
    Heartbeat,
    Leave,
    LeaveReason,
    ServerMessage,
    SnapshotChunk,
    WorkerMessage,
)
from loscar_proto.convert.messages import decode_server_messages, encode_worker_message
from loscar_proto.rpc.call_status import CallStatus
from loscar_proto.rpc.channel import STATUS_METHOD, TRAIN_METHOD, ChannelAndMetadata
from loscar_proto.rpc.errors import from_rpc_error, from_status, may_hide_status
from loscar_proto.rpc.flow_control import MIN_RECEIPT_BYTES, BandwidthLimit
from loscar_proto.rpc.outbox import LARGE_MESSAGE_BYTES, LazyMessage, Outbox
from loscar_proto.rpc.stream import RECEIPTS_HEADER, Stream

LEAVE_FLUSH_TIMEOUT_S = 5.0
MIN_TIMER_S = 0.002

MIN_HEARTBEAT_FRACTION = 0.8
"""After this part of its interval, a heartbeat goes out with a contribution, so that both sides wake up only once."""

PROBE_TIMEOUT_S = 5.0
"""How long a worker waits for the call that asks why its stream was refused."""


class TrainCall:
    """Sends a worker's messages to the server and receives the server's, until either side ends the call.

    Args:
        target: The server's address, for error messages.
        bandwidth: The worker's bandwidth limit.
        on_message: Handles a message of the server, and returns whether it was the last one.
        on_heartbeat_due: Sends a heartbeat.

    Attributes:
        heartbeat_s: Longest time between two heartbeats, in seconds.
        timeout_s: Seconds without a message after which the call fails.
        is_accepted: Whether the server has welcomed the worker. The owner sets it.
        has_timed_out: Whether the call has failed because no message arrived.
        has_sent_model: Whether the call has carried a part of a model to the server.
    """

    def __init__(
        self,
        target: str,
        bandwidth: BandwidthLimit,
        on_message: Callable[[ServerMessage], Awaitable[bool]],
        on_heartbeat_due: Callable[[], None],
        *,
        heartbeat_s: float,
        timeout_s: float,
    ) -> None:
        self.heartbeat_s = heartbeat_s
        self.timeout_s = timeout_s
        self.is_accepted = False
        self.has_timed_out = False
        self.has_sent_model = False
        self.outbox = Outbox(limit=bandwidth, uses_receipts=True)
        self._target = target
        self._on_message = on_message
        self._on_heartbeat_due = on_heartbeat_due
        self._interval_s = heartbeat_s  # Between the last heartbeat and the next.
        self._last_heartbeat_s = time.monotonic()
        self._wake_heartbeats = asyncio.Event()
        self._stream = Stream(self.outbox)
        self._snapshot_chunks: deque[SnapshotChunk] = deque()  # The rest of a model upload.

    @property
    def queued_bytes(self) -> int:
        """Number of bytes that are queued for sending. Any thread may read it."""
        num_bytes = self.outbox.queued_bytes
        with contextlib.suppress(IndexError):
            chunk = self._snapshot_chunks[0]
            num_bytes += 4 * (chunk.total - chunk.offset)
        return num_bytes

    @property
    def is_uploading(self) -> bool:
        """Whether more data than a few heartbeats is queued or unconfirmed."""
        window = self.outbox.window
        return self.outbox.queued_bytes + window.sent_bytes - window.acked_bytes >= MIN_RECEIPT_BYTES

    @property
    def has_moved_data(self) -> bool:
        """Whether more data than a few heartbeats has arrived at either end."""
        return max(self.outbox.window.acked_bytes, self.outbox.receipts.received_bytes) >= MIN_RECEIPT_BYTES

    def advance_heartbeat(self, interval_s: float) -> None:
        """Send the next heartbeat `interval_s` seconds after the last one, unless it is due earlier."""
        if interval_s < self._interval_s:
            self._interval_s = interval_s
            self._wake_heartbeats.set()

    def send(self, message: WorkerMessage) -> None:
        """Queue a message. After a `Leave`, the call sends what is queued and then ends."""
        if isinstance(message, SnapshotChunk):
            self.has_sent_model = True
            self._snapshot_chunks.append(message)
            self._send_snapshot_chunk()
        elif isinstance(message, Contribution):
            payload = LazyMessage(len(message.values), partial(encode_worker_message, message))
            self.outbox.put(payload, round_=message.round)
            if time.monotonic() > self._last_heartbeat_s + MIN_HEARTBEAT_FRACTION * self._interval_s:
                self._on_heartbeat_due()
        elif isinstance(message, Heartbeat):
            self._last_heartbeat_s = time.monotonic()
            self._interval_s = self.heartbeat_s
            # Nothing may overtake the hello, which has arrived once the server has replied.
            self.outbox.put(encode_worker_message(message), urgent=self.outbox.receipts.received_bytes > 0)
        else:
            self.outbox.put(encode_worker_message(message))
        if isinstance(message, Leave):
            self.outbox.close(None)

    def _send_snapshot_chunk(self) -> None:
        """Queue the next piece of a model upload if the stream is idle, in the size that suits the stream now."""
        outbox = self.outbox
        if not self._snapshot_chunks or outbox.queued_bytes:
            return
        chunk = self._snapshot_chunks.popleft()
        count = max(1, outbox.rate_meter.max_message_bytes(LARGE_MESSAGE_BYTES) // 4)
        if len(chunk.values) > 4 * count:
            self._snapshot_chunks.appendleft(chunk.slice(count))
            chunk = chunk.slice(0, count)
        outbox.put(encode_worker_message(chunk.compressed() if outbox.rate_meter.is_slow else chunk))

    async def run(self, connection: ChannelAndMetadata, is_leaving: asyncio.Event) -> None:
        """Make the call, and return after the server's last message or once `is_leaving` is set. Close the channel.

        Raises:
            LoscarError: The error that has ended the call, which may come from `on_message`.
        """
        channel, metadata = connection
        call = channel.stream_stream(TRAIN_METHOD)(metadata=[*metadata, RECEIPTS_HEADER])
        reading = asyncio.create_task(self._read(call, CallStatus(call)), name="read")
        writing = asyncio.create_task(self._write(call), name="write")
        heartbeats = asyncio.create_task(self._send_heartbeats(), name="heartbeat")
        leaving = asyncio.create_task(is_leaving.wait(), name="leaving")
        tasks = reading, heartbeats, writing, leaving
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

            # The server ends the call once it has read a `Leave`, which canceling could lose. On a channel that is
            # ready, it may have received the hello even if it has not replied yet.
            may_be_member = self.is_accepted or channel.get_state() is grpc.ChannelConnectivity.READY
            if self.outbox.closing and may_be_member:
                await asyncio.wait({reading, writing}, timeout=LEAVE_FLUSH_TIMEOUT_S)

            # A failed write does not reveal why the call ended, but the reader gets the status.
            if writing.done() and writing.exception() is None:
                await asyncio.wait({reading, leaving}, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done() and not is_leaving.is_set():
                    task.result()
        except ConnectError as error:
            if not self.is_accepted and may_hide_status(error):
                await _raise_refusal(channel, metadata)
            raise
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            call.cancel()
            await channel.close()

    async def _read(self, call: Any, status: CallStatus) -> None:
        """Pass the server's messages to `on_message` until it reports the last one."""
        is_last = False
        while not is_last:
            is_last = await self._on_data(call, await self._read_data(call, status))

    async def _read_data(self, call: Any, status: CallStatus) -> bytes:
        """Return the next gRPC message, or raise the error that has ended the call."""
        read = asyncio.ensure_future(call.read())
        try:
            # With `wait_for`, a canceled call would look like a timeout or like this task's own cancellation.
            done, _ = await asyncio.wait({read}, timeout=self.timeout_s)
        finally:
            read.cancel()
        if not done:
            self.has_timed_out = True
            raise ConnectError(f"no message from the server for {self.timeout_s:g} s")

        try:
            data: bytes = read.result()
        except grpc.RpcError as error:
            raise from_rpc_error(await status.restore(call, error), self._target) from None
        except asyncio.CancelledError:
            raise ConnectError("the call was cancelled") from None
        if data is grpc.aio.EOF:
            raise from_status(await call.code(), await call.details() or "the server ended the stream")
        return data

    async def _on_data(self, call: Any, data: bytes) -> bool:
        """Process one gRPC message, and return whether it has held the server's last message."""
        try:
            if (encoded := self._stream.receive(data).message) is not None:
                for message in decode_server_messages(encoded):
                    if await self._on_message(message):
                        return True
        except LoscarError as error:
            if not may_retry(error):
                await self._leave_with_error(error, call)
            raise
        return False

    async def _leave_with_error(self, error: LoscarError, call: Any) -> None:
        """Leave explicitly, because after a mere disconnect the server would wait for this worker to return."""
        reason = LeaveReason.DIVERGED if isinstance(error, ReplicaDivergedError) else LeaveReason.FAILED
        self.send(Leave(reason, str(error)))
        ended = asyncio.ensure_future(call.code())
        await asyncio.wait({ended}, timeout=LEAVE_FLUSH_TIMEOUT_S)
        ended.cancel()

    async def _write(self, call: Any) -> None:
        try:
            await self.outbox.write_all(call.write, lambda _: None, self._send_snapshot_chunk)
            await call.done_writing()
        except (grpc.RpcError, asyncio.InvalidStateError, asyncio.CancelledError):
            return  # The reader raises the error. If it times out, it cancels the call, and with it a pending write.

    async def _send_heartbeats(self) -> None:
        while True:
            if time.monotonic() >= self._last_heartbeat_s + self._interval_s:
                self._on_heartbeat_due()
            self._wake_heartbeats.clear()
            delay_s = max(MIN_TIMER_S, self._last_heartbeat_s + self._interval_s - time.monotonic())
            timer = asyncio.get_running_loop().call_later(delay_s, self._wake_heartbeats.set)
            await self._wake_heartbeats.wait()
            timer.cancel()


async def _raise_refusal(channel: grpc.aio.Channel, metadata: list[tuple[str, str]]) -> None:
    """Make a unary call, and raise the error with which the peer refuses it. Return if there is no such answer."""
    try:
        await channel.unary_unary(STATUS_METHOD)(b"", metadata=metadata, timeout=PROBE_TIMEOUT_S)
    except grpc.RpcError as rpc_error:
        error = from_rpc_error(rpc_error)
        if type(error) is not ConnectError:
            raise error from None
