"""The streams of a server's workers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from loscar_core.protocol.messages import AggregateChunk, HeartbeatReply, SnapshotChunk
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.split_work.micro_batches import MicroBatchAssignment
from loscar_proto.convert.messages import encode_server_message
from loscar_proto.rpc.outbox import MAX_BATCH_BYTES, Outbox
from loscar_proto.rpc.stream import Stream

BATCH_DELAY_PER_STREAM_S = 3e-4
"""Time per recipient for which a small aggregate waits for the round's next message, so that both share one write. It
is about the time that the server needs to read the next bucket of all workers."""


class WorkerStream(Stream):
    """The stream of a worker that has joined or is joining.

    Attributes:
        peer: The number by which the state machine knows the stream. Numbers are never reused.
        caller: The origin of the call.
        name: Name from the worker's `Hello`; empty until then.
        closing: Set when the server closes the stream.
    """

    def __init__(self, peer: int, caller: CallerIdentity, outbox: Outbox) -> None:
        super().__init__(outbox)
        self.peer = peer
        self.caller = caller
        self.name = ""
        self.closing = asyncio.Event()
        self._timeout: asyncio.TimerHandle | None = None

    def set_timeout(self, delay_s: float, on_timeout: Callable[[], None]) -> None:
        """Call `on_timeout` unless the hello arrives in time."""
        self._timeout = asyncio.get_running_loop().call_later(delay_s, on_timeout)

    def cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()


class StreamTable:
    """The open worker streams, by the peer ID under which the state machine knows them.

    Attributes:
        bytes_in: Bytes received on all streams, including closed ones.
        bytes_out: Bytes sent on all streams, including closed ones.
    """

    def __init__(self) -> None:
        self.by_peer: dict[int, WorkerStream] = {}
        self.bytes_in = 0
        self.bytes_out = 0
        self._last_peer = 0
        self._empty = asyncio.Event()
        self._empty.set()

    def add(self, caller: CallerIdentity, outbox: Outbox) -> WorkerStream:
        """Create and return a stream."""
        self._last_peer += 1
        stream = self.by_peer[self._last_peer] = WorkerStream(self._last_peer, caller, outbox)
        self._empty.clear()
        return stream

    def remove(self, stream: WorkerStream) -> None:
        stream.cancel_timeout()
        del self.by_peer[stream.peer]
        if not self.by_peer:
            self._empty.set()

    def count_sent(self, num_bytes: int) -> None:
        self.bytes_out += num_bytes

    def count_bytes(self, peer: int) -> int:
        """Return the bytes that a stream has sent and received, or 0 if it has ended."""
        stream = self.by_peer.get(peer)
        return 0 if stream is None else stream.outbox.window.sent_bytes + stream.outbox.receipts.received_bytes

    def send(self, effect: fx.SendToPeers) -> None:
        """Encode a message once and queue it for all recipients that are still connected."""
        streams = [self.by_peer[peer] for peer in effect.peers if peer in self.by_peer]
        if not streams:
            return
        message = effect.message
        if isinstance(message, SnapshotChunk) and all(stream.outbox.rate_meter.is_slow for stream in streams):
            message = message.compressed()
        payload = encode_server_message(message)
        may_wait = isinstance(message, AggregateChunk) and 2 * len(payload) <= MAX_BATCH_BYTES
        for stream in streams:
            stream.outbox.put(
                payload, urgent=isinstance(message, HeartbeatReply | MicroBatchAssignment), flush=not may_wait
            )
        if may_wait:
            asyncio.get_running_loop().call_later(BATCH_DELAY_PER_STREAM_S * len(streams), _flush, streams)

    def close(self, effect: fx.CloseStream) -> None:
        """Close a stream with the given error or `Goodbye` message, unless the stream has already ended."""
        stream = self.by_peer.get(effect.peer)
        if stream is not None:
            if effect.goodbye is not None:
                stream.outbox.put(encode_server_message(effect.goodbye))
            stream.outbox.close(effect.error)
            stream.closing.set()

    async def wait_until_empty(self, timeout_s: float) -> None:
        """Wait until no stream is open or the timeout expires."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._empty.wait(), timeout_s)


def _flush(streams: Sequence[WorkerStream]) -> None:
    for stream in streams:
        stream.outbox.flush()
