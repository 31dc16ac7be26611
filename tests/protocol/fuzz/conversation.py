"""Runs one fuzzer input, which is an entire conversation with a server or a worker.

The first byte selects the target and its configuration. Each following frame is a message, a disconnect, a clock
tick, a drained outbox or a stop request. A server may reject a message with a LoscarError; any other exception is a
crash. Every reply must be encodable, and the timers must keep working. A worker may fail with a LoscarError, but
must then be able to send a hello to another server.
"""

from __future__ import annotations

import struct
from collections import Counter, deque
from collections.abc import Iterable, Iterator

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import LoscarError, NonFiniteError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.messages import WorkerMessage, WorkerReport
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.selection.selectors import SelectionKind, indexer_size
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker import effects as we
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.convert.messages import (
    decode_worker_message,
    encode_server_message,
    encode_worker_message,
)
from tests.harness.protocol.single_message import decode_server_message

RUN_ID = b"r" * 16
PEERS = 4
RECORDED_PEER = 1
"""Peer whose incoming messages are recorded as inputs for the worker target."""

MAX_FRAMES = 200
MESSAGE, DISCONNECT, TICK, DRAINED, STOP = range(5)

PLAIN = Layout((TensorSpec("w", (6, 5), "float32"), TensorSpec("b", (6,), "float32")))
WITH_BUFFERS = Layout(PLAIN.parameters, (TensorSpec("running_mean", (4,), "float32"),))

LIMITS = ServerLimits(
    min_workers=2,
    worker_timeout_s=20.0,
    heartbeat_s=2.0,
    start_delay_s=0.5,
    recovery_timeout_s=5.0,
    round_timeout_s=5.0,
    min_sync_workers=1,
)
SERVERS: tuple[tuple[Layout, RunConfig, ServerLimits], ...] = (
    (WITH_BUFFERS, RunConfig(), LIMITS),
    (PLAIN, RunConfig(density=0.25, local_steps=1), LIMITS),
    (
        WITH_BUFFERS,
        RunConfig(density=0.5, local_steps=1, wire_dtype=WireDtype.INT8, rounds=8, final_round=FinalRound.NONE),
        ServerLimits(start_delay_s=0.5, recovery_timeout_s=5.0, divergence_factor=3.0),
    ),
    (
        PLAIN,
        RunConfig(density=0.25, local_steps=1, selection=SelectionKind.RANDOM, wire_dtype=WireDtype.BFLOAT16),
        ServerLimits(start_delay_s=0.5, max_workers=3),
    ),
    (
        WITH_BUFFERS,
        RunConfig(density=1.0, local_steps=1, selection=SelectionKind.ALL, wire_dtype=WireDtype.BFLOAT16, rounds=6),
        LIMITS,
    ),
    (
        WITH_BUFFERS,
        RunConfig(density=0.19, local_steps=1, selection=SelectionKind.TOPK, wire_dtype=WireDtype.INT8),
        ServerLimits(start_delay_s=0.5, recovery_timeout_s=5.0, divergence_factor=3.0, round_timeout_s=5.0),
    ),
)


def targets_worker(data: bytes) -> bool:
    """Return whether an input targets a worker rather than a server."""
    return bool(data) and data[0] % (2 * len(SERVERS)) >= len(SERVERS)


class WorkerTarget:
    """A worker engine that decodes its input and encodes everything that it sends."""

    def __init__(self, config_index: int) -> None:
        layout = SERVERS[config_index % len(SERVERS)][0]
        vector, buffers = np.zeros(layout.num_parameters, np.float32), np.zeros(layout.buffer_size, np.float32)
        self.engine = WorkerStateMachine(
            f"w{RECORDED_PEER}", bytes([RECORDED_PEER + 1]) * 16, layout, vector, buffers, run_id=RUN_ID
        )
        self.opened: we.RoundOpened | None = None
        self.merged = 0
        self.ended = False
        self.connect()

    def connect(self) -> None:
        """Create a hello and check that a server can decode it."""
        self.ended = False
        self.opened = None
        decode_worker_message(encode_worker_message(self.engine.make_hello()))

    def message(self, data: bytes) -> None:
        if self.ended:
            return
        try:
            self.apply_effects(self.engine.on_message(decode_server_message(data)))
        except LoscarError:
            self.ended = True
            self.engine.on_disconnect()

    def disconnect(self) -> None:
        self.engine.on_disconnect()
        self.connect()

    def heartbeat(self) -> None:
        encode_worker_message(self.engine.make_heartbeat(1, WorkerReport(steps=1)))

    def snapshot(self) -> None:
        opened, self.opened = self.opened, None
        if opened is None or opened.contributed or self.ended:
            return
        engine = self.engine
        values = engine.replica.gather(opened.indexer) + np.float32(0.25)
        buffers = engine.replica.buffers.copy()
        try:
            self.send(engine.make_contribution(opened, values, buffers, 1, 0) or [])
        except NonFiniteError:
            self.ended = True

    def send(self, messages: Iterable[WorkerMessage]) -> None:
        for message in messages:
            decode_worker_message(encode_worker_message(message))

    def apply_effects(self, effects: list[we.WorkerEffect]) -> None:
        for effect in effects:
            match effect:
                case we.SendMessage(message):
                    self.send([message])
                case we.RoundOpened():
                    self.opened = effect
                case we.AggregateUpdate() | we.CatchUpUpdate():
                    self.merged += 1
                    size = indexer_size(effect.indices)
                    assert effect.replica.size == effect.new_replica.size == size
                    assert not isinstance(effect, we.AggregateUpdate) or effect.sent is None or effect.sent.size == size
                case _:
                    pass

    def finish(self) -> None:
        self.disconnect()


class ServerTarget:
    """A server machine that decodes its input and encodes everything that it sends."""

    def __init__(self, config_index: int) -> None:
        self.layout, config, limits = SERVERS[config_index % len(SERVERS)]
        self.now = 0.0
        self.machine = ServerStateMachine(config, limits, RUN_ID, self.now)
        self.closed: set[int] = set()
        self.rejections: Counter[str] = Counter()
        self.sent: dict[int, deque[bytes]] = {peer: deque(maxlen=64) for peer in range(PEERS)}

    def message(self, peer: int, data: bytes) -> None:
        if peer in self.closed:
            return
        try:
            message = decode_worker_message(data)
        except LoscarError as error:
            self.apply_effects(self.machine.reject(peer, error, self.now))
            return
        self.apply_effects(self.machine.on_message(peer, message, self.now))

    def disconnect(self, peer: int) -> None:
        """Break the stream. The next message from this peer number starts a new stream."""
        self.closed.discard(peer)
        self.sent[peer].clear()
        self.apply_effects(self.machine.on_disconnect(peer, self.now))

    def tick(self, seconds: float) -> None:
        self.now += seconds
        self.apply_effects(self.machine.tick(self.now))
        self.machine.next_wakeup()

    def drained(self, peer: int) -> None:
        self.apply_effects(self.machine.on_outbox_empty(peer, self.now))

    def stop(self) -> None:
        self.apply_effects(self.machine.request_stop("fuzzing", self.now))

    def apply_effects(self, effects: list[fx.ServerEffect]) -> None:
        for effect in effects:
            match effect:
                case fx.SendToPeers(peers, message):
                    payload = encode_server_message(message)
                    for peer in peers:
                        self.sent[peer].append(payload)
                case fx.CloseStream(peer, _, _):
                    self.closed.add(peer)
                case fx.StreamRejected(_, error):
                    self.rejections[type(error).__name__] += 1
                case _:
                    pass

    def finish(self) -> None:
        """Check that timers, checkpoints and shutdown still work after the input."""
        self.tick(1.0)
        self.tick(1000.0)
        list(self.machine.iter_saved_state())
        self.apply_effects(self.machine.shut_down(self.now))


def frames(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the operation, argument and payload of each frame. The last payload may be truncated."""
    offset = 1
    for _ in range(MAX_FRAMES):
        if offset >= len(data):
            return
        operation, argument = data[offset] % 5, data[offset] // 5
        offset += 1
        payload = b""
        if operation == MESSAGE:
            (size,) = struct.unpack("<H", data[offset : offset + 2].ljust(2, b"\0"))
            offset += 2
            payload = data[offset : offset + size]
            offset += size
        yield operation, argument, payload


def drive(data: bytes) -> ServerTarget | WorkerTarget:
    """Run one input."""
    return _drive_worker(data) if targets_worker(data) else _drive_server(data)


def _drive_worker(data: bytes) -> WorkerTarget:
    target = WorkerTarget(data[0])
    for operation, _, payload in frames(data):
        if operation == MESSAGE:
            target.message(payload)
        elif operation == DISCONNECT:
            target.disconnect()
        elif operation == TICK:
            target.heartbeat()
        else:
            target.snapshot()
    target.finish()
    return target


def _drive_server(data: bytes) -> ServerTarget:
    target = ServerTarget(data[0] if data else 0)
    for operation, argument, payload in frames(data):
        if operation == MESSAGE:
            target.message(argument % PEERS, payload)
        elif operation == DISCONNECT:
            target.disconnect(argument % PEERS)
        elif operation == TICK:
            target.tick(argument * 0.25)
        elif operation == DRAINED:
            target.drained(argument % PEERS)
        else:
            target.stop()
    target.finish()
    return target
