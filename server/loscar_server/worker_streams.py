"""The open `Train` streams of a server, and their send queues."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from loscar_core.protocol.messages import HeartbeatReply, ServerMessage, SnapshotChunk
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import CallerIdentity
from loscar_proto.convert.messages import encode_server_message
from loscar_proto.rpc.outbox import MAX_MESSAGE_BYTES, Outbox


@dataclass(slots=True)
class WorkerStream:
    """The `Train` stream of a worker that has joined or is joining.

    Attributes:
        name: Name from the worker's `Hello`; empty until then.
        closing: Set when the server closes the stream.
    """

    caller: CallerIdentity
    outbox: Outbox
    name: str = ""
    closing: asyncio.Event = field(default_factory=asyncio.Event)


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

    def add(self, stream: WorkerStream) -> int:
        """Register a stream and return its peer ID. IDs are never reused."""
        self._last_peer += 1
        self.by_peer[self._last_peer] = stream
        self._empty.clear()
        return self._last_peer

    def remove(self, peer: int) -> None:
        del self.by_peer[peer]
        if not self.by_peer:
            self._empty.set()

    def count_sent(self, num_bytes: int) -> None:
        self.bytes_out += num_bytes

    def send(self, effect: fx.SendToPeers) -> None:
        """Encode a message once and queue it for all recipients that are still connected."""
        streams = [self.by_peer[peer] for peer in effect.peers if peer in self.by_peer]
        if not streams:
            return
        messages: Sequence[ServerMessage] = [effect.message]
        if isinstance(effect.message, SnapshotChunk):
            meters = [stream.outbox.rate_meter for stream in streams]
            chunks = effect.message.split(min(meter.max_message_bytes(MAX_MESSAGE_BYTES) for meter in meters))
            messages = [chunk.compressed() for chunk in chunks] if all(meter.is_slow for meter in meters) else chunks
        for message in messages:
            payload = encode_server_message(message)
            for stream in streams:
                stream.outbox.put(payload, urgent=isinstance(message, HeartbeatReply))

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
