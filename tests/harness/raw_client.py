"""Calls below the client library: streams whose every byte is the test's own, and a worker that is driven by hand."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

import grpc
import numpy as np
from processes import DEADLINE_S

from loscar_core.protocol.layout import Layout, TensorSpec
from loscar_core.protocol.messages import AggregateChunk, Commit, Heartbeat, Leave, Reason, ServerMessage, WorkerMessage
from loscar_core.worker.effects import AggregateUpdate, RoundOpened, SendMessage, WorkerEffect
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.convert.messages import decode_server_messages, encode_worker_message
from loscar_proto.rpc.channel import TRAIN_METHOD

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""What a client begins a connection of HTTP/2 with, settings included."""

NO_STATISTICS = np.empty(0, np.float32)


def layout_of(dimension: int) -> Layout:
    return Layout((TensorSpec("w", (dimension,), "float32"),))


def engine_of(name: str, dimension: int, incarnation: bytes | None = None) -> WorkerEngine:
    """A worker's half of the protocol whose model is all zeros."""
    told = name.encode()[:16].ljust(16, b".") if incarnation is None else incarnation
    return WorkerEngine(name, told, layout_of(dimension), np.zeros(dimension, np.float32), NO_STATISTICS)


class Http2:
    """A connection whose every frame is the test's own, closed at the end of its `with`.

    Args:
        address: the server's.
    """

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout=DEADLINE_S)
        self._buffer = b""
        self._initial = 65535
        self._room = {0: 65535}
        """What the server takes still, of each stream and of all together."""
        self.open: set[int] = set()
        self._socket.sendall(PREFACE)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self._socket.close()

    def frame(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        head = len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big")
        self._socket.sendall(head + payload)

    def call(self, path: str, message_bytes: int) -> int:
        """Begin a call, and announce a message; returns the stream."""
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "x", "te": "trailers"}
        headers["content-type"] = "application/grpc"
        plain = (b"\0%c%b%c%b" % (len(k), k.encode(), len(v), v.encode()) for k, v in headers.items())
        stream = 2 * len(self._room) - 1
        self._room[stream] = self._initial
        self.open.add(stream)
        self.frame(1, 4, stream, b"".join(plain))
        self.send(stream, b"\0" + message_bytes.to_bytes(4, "big"))
        return stream

    def send(self, stream: int, data: bytes) -> int:
        """As much of it as the server takes now; how much that is."""
        size = min(len(data), self._room[stream], self._room[0], 16384)
        if size > 0:
            self.frame(0, 0, stream, data[:size])
            self._room[stream] -= size
            self._room[0] -= size
        return max(0, size)

    def read(self, wait_s: float = 0.0) -> None:
        """Take in what the server says within a time: which calls are over, and what else may be sent."""
        self._socket.settimeout(wait_s)
        with contextlib.suppress(TimeoutError, BlockingIOError):
            while data := self._socket.recv(1 << 16):
                self._buffer += data
                self._socket.settimeout(0)
        self._socket.settimeout(DEADLINE_S)
        while len(self._buffer) >= 9 and len(self._buffer) >= 9 + (size := int.from_bytes(self._buffer[:3], "big")):
            kind, flags, stream = self._buffer[3], self._buffer[4], int.from_bytes(self._buffer[5:9], "big")
            self._take(kind, flags, stream, self._buffer[9 : 9 + size])
            self._buffer = self._buffer[9 + size :]

    def ended(self) -> bool:
        """Whether the server has closed the connection."""
        self._socket.settimeout(0)
        try:
            return not self._socket.recv(1 << 16)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            return True

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        match kind:
            case 1 if flags & 1:
                self.open.discard(stream)
            case 3:
                self.open.discard(stream)
            case 4 if not flags & 1:
                for at in range(0, len(payload), 6):
                    if payload[at : at + 2] == b"\0\4":
                        told = int.from_bytes(payload[at + 2 : at + 6], "big")
                        self._room = {s: room + (told - self._initial if s else 0) for s, room in self._room.items()}
                        self._initial = told
                self.frame(4, 1, 0)
            case 6 if not flags & 1:
                self.frame(6, 1, 0, payload)
            case 8:
                self._room[stream] += int.from_bytes(payload, "big")


@dataclass(frozen=True)
class Outcome:
    """What a round did: Δ̂, n, and for each part the bitmap of slots in its sum."""

    change: np.ndarray
    members: int
    included: list[bytes]


class RawStream:
    """A Train stream of bytes, closed at the end of its `with`.

    Args:
        channel: to the server.
        metadata: with a token, say.
        deadline_s: the longest that it may take from beginning to end.
    """

    def __init__(
        self, channel: grpc.Channel, metadata: Sequence[tuple[str, str]] = (), deadline_s: float = DEADLINE_S
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        requests = iter(self._requests.get, None)
        self.call = channel.stream_stream(TRAIN_METHOD)(requests, timeout=deadline_s, metadata=metadata)
        self.together: list[int] = []
        """How many messages came at a time."""
        self._waiting: deque[ServerMessage] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self.half_close()
        self.call.cancel()

    def send(self, message: WorkerMessage | bytes) -> None:
        self._requests.put(message if isinstance(message, bytes) else encode_worker_message(message))

    def half_close(self) -> None:
        """Nothing more will be sent."""
        self._requests.put(None)

    def read(self) -> ServerMessage:
        """The next message; those that ride along come one after the other."""
        if not self._waiting:
            self._waiting.extend(decode_server_messages(next(self.call)))
            self.together.append(len(self._waiting))
        return self._waiting.popleft()

    def status(self) -> tuple[grpc.StatusCode, str]:
        """How the stream ends, whatever is received before."""
        try:
            for _ in self.call:
                pass
        except grpc.RpcError:
            pass
        return self.call.code(), self.call.details()


class HandWorker:
    """An honest worker in the test's hands: it does nothing but what it is told to, one thing after the other.

    Args:
        stream: to the server.
        engine: its half of the protocol.
    """

    def __init__(self, stream: RawStream, engine: WorkerEngine) -> None:
        self.stream = stream
        self.engine = engine
        self.opened: RoundOpened | None = None
        self.received: list[ServerMessage] = []
        stream.send(engine.make_hello())

    def pump(self) -> list[WorkerEffect]:
        """Take one message in and answer it; returns what else it asks for."""
        message = self.stream.read()
        self.received.append(message)
        effects = self.engine.on_message(message)
        for effect in effects:
            match effect:
                case SendMessage(reply):
                    self.stream.send(reply)
                case RoundOpened():
                    self.opened = effect
                case _:
                    pass
        return effects

    def wait_open(self) -> RoundOpened:
        """Until a round is open that nothing was contributed to."""
        while self.opened is None or self.opened.contributed:
            self.pump()
        return self.opened

    def contribute(self, value: float) -> Any:
        """δ = `value` on all of the open round's coordinates; returns its plan."""
        opened = self.wait_open()
        self.opened = None
        plan, size = opened.plan, opened.indices.size
        values = self.engine.anchor.gather(plan, opened.indices, 0, size) + np.float32(value)
        for message in self.engine.make_contribution(opened, values, NO_STATISTICS, 1, 0) or []:
            self.stream.send(message)
        return plan

    def round(self, value: float) -> Outcome:
        """Contribute, and wait for the commit."""
        plan = self.contribute(value)
        self.received.clear()
        while True:
            for effect in self.pump():
                if isinstance(effect, AggregateUpdate) and effect.plan.round == plan.round:
                    [commit] = [m for m in self.received if isinstance(m, Commit)]
                    included = [m.included for m in self.received if isinstance(m, AggregateChunk) and m.offset == 0]
                    return Outcome(effect.new_anchor - effect.anchor, commit.members, included)

    def keep_alive(self) -> None:
        """Send heartbeats until the stream is closed, whatever else is done meanwhile."""

        def beat() -> None:
            while self.stream.call.is_active():
                self.stream.send(Heartbeat(time.monotonic_ns(), 0))
                time.sleep(0.2)

        threading.Thread(target=beat, daemon=True).start()

    def leave(self) -> None:
        self.stream.send(Leave(Reason.LEFT))
        self.stream.half_close()
