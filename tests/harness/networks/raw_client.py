"""Low-level clients that bypass the library: raw HTTP/2, raw gRPC streams and a manually driven worker."""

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
from typing import Any

import grpc
import numpy as np
from typing_extensions import Self

from loscar_core.protocol.messages import (
    AggregateChunk,
    Commit,
    Heartbeat,
    Leave,
    LeaveReason,
    ServerMessage,
    WorkerMessage,
)
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.worker.effects import AggregateUpdate, RoundOpened, SendMessage, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.convert.messages import decode_server_messages, encode_worker_message
from loscar_proto.rpc.channel import TRAIN_METHOD
from tests.harness.processes.commands import DEADLINE_S, authenticate

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""The HTTP/2 client connection preface, followed by an empty SETTINGS frame."""

NO_BUFFERS = np.empty(0, np.float32)


def make_layout(num_parameters: int) -> Layout:
    return Layout((TensorSpec("w", (num_parameters,), "float32"),))


def make_engine(name: str, num_parameters: int, incarnation: bytes | None = None) -> WorkerStateMachine:
    """Return a worker engine whose model is all zeros."""
    resolved_incarnation = name.encode()[:16].ljust(16, b".") if incarnation is None else incarnation
    return WorkerStateMachine(
        name, resolved_incarnation, make_layout(num_parameters), np.zeros(num_parameters, np.float32), NO_BUFFERS
    )


class Http2:
    """Context manager for an HTTP/2 connection on which the test writes every frame.

    Args:
        address: Address of the server.
    """

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout=DEADLINE_S)
        self._buffer = b""
        self._initial_window = 65535
        self._windows = {0: 65535}
        """Remaining flow-control window by stream id. Id 0 is the connection."""
        self.open: set[int] = set()
        self._socket.sendall(PREFACE)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self._socket.close()

    def frame(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        head = len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big")
        self._socket.sendall(head + payload)

    def call(self, path: str, message_bytes: int, metadata: Sequence[tuple[str, str]] = ()) -> int:
        """Start a call, send the length prefix of a message, and return the stream id."""
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "x", "te": "trailers"}
        headers["content-type"] = "application/grpc"
        headers.update(metadata)
        plain = (b"\0%c%b%c%b" % (len(k), k.encode(), len(v), v.encode()) for k, v in headers.items())
        stream = 2 * len(self._windows) - 1
        self._windows[stream] = self._initial_window
        self.open.add(stream)
        self.frame(1, 4, stream, b"".join(plain))
        self.send(stream, b"\0" + message_bytes.to_bytes(4, "big"))
        return stream

    def send(self, stream: int, data: bytes) -> int:
        """Send as much of `data` as flow control allows in one frame, and return the number of bytes sent."""
        size = min(len(data), self._windows[stream], self._windows[0], 16384)
        if size > 0:
            self.frame(0, 0, stream, data[:size])
            self._windows[stream] -= size
            self._windows[0] -= size
        return max(0, size)

    def read(self, wait_s: float = 0.0) -> None:
        """Process the frames that arrive within `wait_s`, updating the open streams and flow-control windows."""
        self._socket.settimeout(wait_s)
        with contextlib.suppress(TimeoutError, BlockingIOError):
            while data := self._socket.recv(1 << 16):
                self._buffer += data
                self._socket.settimeout(0)
        self._socket.settimeout(DEADLINE_S)
        while len(self._buffer) >= 9 and len(self._buffer) >= 9 + (size := int.from_bytes(self._buffer[:3], "big")):
            kind, flags, stream = self._buffer[3], self._buffer[4], int.from_bytes(self._buffer[5:9], "big")
            self._on_frame(kind, flags, stream, self._buffer[9 : 9 + size])
            self._buffer = self._buffer[9 + size :]

    def ended(self) -> bool:
        """Return whether the server has closed the connection."""
        self._socket.settimeout(0)
        try:
            return not self._socket.recv(1 << 16)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            return True

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        match kind:
            case 1 if flags & 1:
                self.open.discard(stream)
            case 3:
                self.open.discard(stream)
            case 4 if not flags & 1:
                for offset in range(0, len(payload), 6):
                    if payload[offset : offset + 2] == b"\0\4":
                        initial_window = int.from_bytes(payload[offset + 2 : offset + 6], "big")
                        self._windows = {
                            s: window + (initial_window - self._initial_window if s else 0)
                            for s, window in self._windows.items()
                        }
                        self._initial_window = initial_window
                self.frame(4, 1, 0)
            case 6 if not flags & 1:
                self.frame(6, 1, 0, payload)
            case 8:
                self._windows[stream] += int.from_bytes(payload, "big")


@dataclass(frozen=True)
class RoundOutcome:
    """Result of a round: the aggregate update, the number of members, and each bucket's bitmap of included slots."""

    change: np.ndarray
    members: int
    included: list[bytes]


class RawStream:
    """Context manager for a `Train` stream that can send arbitrary bytes.

    Args:
        channel: Channel to the server.
        metadata: Call metadata, such as a token. By default, it has the token of this account's server.
        deadline_s: Timeout of the entire call.
    """

    def __init__(
        self, channel: grpc.Channel, metadata: Sequence[tuple[str, str]] | None = None, deadline_s: float = DEADLINE_S
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        requests = iter(self._requests.get, None)
        metadata = authenticate(channel) if metadata is None else metadata
        self.call = channel.stream_stream(TRAIN_METHOD)(requests, timeout=deadline_s, metadata=metadata)
        self.batch_sizes: list[int] = []
        """Number of protocol messages in each received gRPC message."""
        self._waiting: deque[ServerMessage] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self.half_close()
        self.call.cancel()

    def send(self, message: WorkerMessage | bytes) -> None:
        self._requests.put(message if isinstance(message, bytes) else encode_worker_message(message))

    def half_close(self) -> None:
        """Close the sending side of the stream."""
        self._requests.put(None)

    def read(self) -> ServerMessage:
        """Return the next message. Batched messages are returned one at a time."""
        if not self._waiting:
            self._waiting.extend(decode_server_messages(next(self.call)))
            self.batch_sizes.append(len(self._waiting))
        return self._waiting.popleft()

    def status(self) -> tuple[grpc.StatusCode, str]:
        """Discard the remaining messages and return the final status code and details."""
        try:
            for _ in self.call:
                pass
        except grpc.RpcError:
            pass
        return self.call.code(), self.call.details()


class ManualWorker:
    """A well-behaved worker that the test drives one action at a time.

    Args:
        stream: Stream to the server.
        engine: Protocol state machine of the worker.
    """

    def __init__(self, stream: RawStream, engine: WorkerStateMachine) -> None:
        self.stream = stream
        self.engine = engine
        self.opened: RoundOpened | None = None
        self.received: list[ServerMessage] = []
        stream.send(engine.make_hello())

    def pump(self) -> list[WorkerEffect]:
        """Receive one message, send any replies, and return the engine's effects."""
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
        """Receive messages until a round is open that this worker has not contributed to."""
        while self.opened is None or self.opened.contributed:
            self.pump()
        return self.opened

    def contribute(self, value: float) -> Any:
        """Contribute `value` on every coordinate of the open round, and return the round's plan."""
        opened = self.wait_open()
        self.opened = None
        plan = opened.plan
        values = self.engine.replica.gather(opened.indexer) + np.float32(value)
        for message in self.engine.make_contribution(opened, values, NO_BUFFERS, 1, 0) or []:
            self.stream.send(message)
        return plan

    def round(self, value: float) -> RoundOutcome:
        """Contribute, and wait for the commit."""
        plan = self.contribute(value)
        self.received.clear()
        while True:
            for effect in self.pump():
                if isinstance(effect, AggregateUpdate) and effect.plan.round == plan.round:
                    [commit] = [m for m in self.received if isinstance(m, Commit)]
                    included = [m.included for m in self.received if isinstance(m, AggregateChunk)]
                    return RoundOutcome(effect.new_replica - effect.replica, commit.members, included)

    def keep_alive(self) -> None:
        """Send heartbeats from a background thread until the stream closes."""

        def beat() -> None:
            while self.stream.call.is_active():
                self.stream.send(Heartbeat(time.monotonic_ns(), 0))
                time.sleep(0.2)

        threading.Thread(target=beat, daemon=True).start()

    def leave(self) -> None:
        self.stream.send(Leave(LeaveReason.LEFT))
        self.stream.half_close()
