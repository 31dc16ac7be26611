"""Seed inputs for the fuzzer: recordings of well-behaved runs, so that mutations reach deep states."""

from __future__ import annotations

import struct

import numpy as np

from loscar_core.protocol.messages import ServerMessage, WorkerReport
from loscar_core.worker import effects as we
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.convert.messages import encode_worker_message as encode
from tests.harness.protocol.single_message import decode_server_message
from tests.protocol.fuzz.conversation import (
    DISCONNECT,
    DRAINED,
    MESSAGE,
    RECORDED_PEER,
    RUN_ID,
    SERVERS,
    STOP,
    TICK,
    ServerTarget,
)


def _write(data: bytearray, operation: int, argument: int, payload: bytes) -> None:
    data.append(argument * 5 + operation)
    if operation == MESSAGE:
        data += struct.pack("<H", len(payload)) + payload


class Recorder:
    """Runs well-behaved workers and a server in lockstep, and records what the server and one worker receive."""

    def __init__(self, config_index: int) -> None:
        self.target = ServerTarget(config_index)
        self.data = bytearray([config_index])
        self.worker_data = bytearray([config_index + len(SERVERS)])
        self.engines: dict[int, WorkerStateMachine] = {}
        self.open: dict[int, we.RoundOpened] = {}
        self.rng = np.random.default_rng(config_index)

    def _frame(self, operation: int, argument: int, payload: bytes = b"") -> None:
        _write(self.data, operation, argument, payload)

    def _record_worker_input(self, peer: int, operation: int, payload: bytes = b"") -> None:
        if peer == RECORDED_PEER:
            _write(self.worker_data, operation, 0, payload)

    def up(self, peer: int, payload: bytes) -> None:
        self._frame(MESSAGE, peer, payload)
        self.target.message(peer, payload)

    def join(self, peer: int, engine: WorkerStateMachine | None = None) -> None:
        layout = self.target.layout
        if engine is None:
            vector = self.rng.normal(size=layout.num_parameters).astype(np.float32)
            buffers = np.zeros(layout.buffer_size, np.float32)
            engine = WorkerStateMachine(f"w{peer}", bytes([peer + 1]) * 16, layout, vector, buffers, run_id=RUN_ID)
        self.engines[peer] = engine
        self.up(peer, encode(engine.make_hello()))
        self.deliver_all()

    def tick(self, quarters: int) -> None:
        self._frame(TICK, quarters)
        self.target.tick(quarters * 0.25)
        self.deliver_all()

    def disconnect(self, peer: int) -> WorkerStateMachine:
        self._frame(DISCONNECT, peer)
        self._record_worker_input(peer, DISCONNECT)
        self.target.disconnect(peer)
        engine = self.engines.pop(peer)
        engine.on_disconnect()
        return engine

    def deliver_all(self) -> None:
        """Deliver messages until none are left."""
        moved = True
        while moved:
            moved = False
            for peer, engine in list(self.engines.items()):
                outbox = self.target.sent[peer]
                while outbox:
                    moved = True
                    payload = outbox.popleft()
                    self._record_worker_input(peer, MESSAGE, payload)
                    self.deliver_to_worker(peer, engine, decode_server_message(payload))
                self._frame(DRAINED, peer)
                self.target.drained(peer)

    def deliver_to_worker(self, peer: int, engine: WorkerStateMachine, message: ServerMessage) -> None:
        for effect in engine.on_message(message):
            match effect:
                case we.SendMessage(reply):
                    self.up(peer, encode(reply))
                case we.RoundOpened():
                    self.open[peer] = effect

    def train(self, peer: int) -> None:
        """Send a heartbeat, and contribute to the open round if there is one."""
        engine, opened = self.engines[peer], self.open.pop(peer, None)
        self.up(peer, encode(engine.make_heartbeat(1, WorkerReport(steps=1))))
        self._record_worker_input(peer, TICK)
        self._record_worker_input(peer, DRAINED)
        if opened is not None and not opened.contributed:
            values = self.rng.normal(size=opened.size).astype(np.float32)
            if peer == RECORDED_PEER:  # Match `WorkerTarget`, since a top-k aggregate depends on the values.
                values = engine.replica.gather(opened.indexer) + np.float32(0.25)
            buffers = np.ones(self.target.layout.buffer_size, np.float32)
            for message in engine.make_contribution(opened, values, buffers, 1, 0) or []:
                self.up(peer, encode(message))
        self.deliver_all()


def honest_runs() -> list[bytes]:
    """Return recordings that cover starts, rounds, disconnects, late joins, recoveries and final rounds."""
    inputs = []
    for config_index in range(len(SERVERS)):
        r = Recorder(config_index)
        r.join(0)
        r.join(1)
        r.tick(4)
        r.tick(4)
        for _ in range(3):
            r.train(0)
            r.train(1)
        inputs.append(bytes(r.data))
        engine = r.disconnect(1)
        r.tick(4)
        r.train(0)
        r.join(1, engine)
        r.join(2)
        for peer in (0, 1, 2, 0, 1):
            r.train(peer)
        inputs.append(bytes(r.data))
        r.target.stop()
        r._frame(STOP, 0)
        r.deliver_all()
        for peer in (0, 1, 2):
            r.train(peer)
        inputs += [bytes(r.data), bytes(r.worker_data)]
        # The same workers reconnect to a server that has lost its state.
        restarted = Recorder(config_index)
        _write(r.worker_data, DISCONNECT, 0, b"")
        restarted.worker_data = r.worker_data
        for peer, engine in list(r.engines.items()):
            engine.on_disconnect()
            restarted.join(peer, engine)
        restarted.tick(24)
        restarted.tick(24)
        for peer in (0, 1, 2, 0, 1, 2):
            restarted.train(peer)
        inputs += [bytes(restarted.data), bytes(restarted.worker_data)]
    return inputs + slow_run()


def slow_run() -> list[bytes]:
    """Return recordings of a run with default settings in which the recorded worker becomes a straggler."""
    r = Recorder(0)
    r.join(0)
    r.join(RECORDED_PEER)
    r.tick(4)
    r.tick(4)
    for _ in range(8):
        r.train(0)  # This completes the open round.
        r.train(0)  # The next round waits for the slow worker.
        r.tick(16)
        r.train(RECORDED_PEER)
    return [bytes(r.data), bytes(r.worker_data)]
