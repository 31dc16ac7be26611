"""Simulates the calls of `Session.all_reduce` that Local MixVR makes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from loscar.optim.mixvr import ALL_REDUCE_TIMEOUT_S
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.server.allreduce import AllReducer
from loscar_core.server.state_machine import ServerStateMachine
from loscar_lab.simulator.events import EventQueue
from loscar_lab.simulator.network import FRAME_BYTES
from loscar_lab.simulator.worker_state import SimulatedWorker


class _WaitingCall(NamedTuple):
    worker: SimulatedWorker
    peer: int
    started_s: float


class SimulatedAllReduce:
    """Averages the workers' MixVR vectors with the server's `AllReducer`, over the simulated links.

    Args:
        on_done: Called with a worker when its all-reduce has ended, successfully or not.
    """

    def __init__(
        self, events: EventQueue, server: ServerStateMachine, on_done: Callable[[SimulatedWorker], None]
    ) -> None:
        self._events = events
        self._server = server
        self._on_done = on_done
        self._reducer = AllReducer(server, sys.maxsize)
        self._waiting: list[_WaitingCall] = []

    def start(self, worker: SimulatedWorker, vector: Tensor) -> None:
        """Send the worker's float32 vector to the server. The worker does not train until `on_done` is called."""
        now = self._events.now
        label = f"mixvr {worker.session.primary.round}"
        arrival_s = worker.uplink.send(now, vector.nbytes + FRAME_BYTES)
        self._events.call_at(arrival_s, partial(self._on_arrival, worker, label, vector, now))

    def poll(self) -> None:
        """Send the mean to every waiting worker whose all-reduce is complete."""
        if not self._waiting:
            return
        now = self._events.now
        self._reducer.poll(now)
        still_waiting = []
        for worker, peer, started_s in self._waiting:
            reply = self._reducer.next_chunk(peer, sys.maxsize)
            if reply is None and peer in self._server.members.by_peer:
                still_waiting.append(_WaitingCall(worker, peer, started_s))
            elif reply is None or reply.error:  # The worker was disconnected, or called too late.
                self._events.call_at(now, partial(self._finish, worker, None, started_s))
            else:
                mean = torch.frombuffer(bytearray(reply.values), dtype=torch.float32)
                arrival_s = worker.downlink.send(now, mean.nbytes + FRAME_BYTES)
                self._events.call_at(arrival_s, partial(self._finish, worker, mean, started_s))
        self._waiting = still_waiting

    def _on_arrival(self, worker: SimulatedWorker, label: str, vector: Tensor, started_s: float) -> None:
        incarnation = worker.session.engine.membership.incarnation
        member = next((m for m in self._server.members.workers() if m.incarnation == incarnation), None)
        if member is None:
            self._finish(worker, None, started_s)
            return
        chunk = AllReduceChunk(
            0, label, vector.numel(), "float32", ALL_REDUCE_TIMEOUT_S, values=vector.numpy().tobytes()
        )
        self._reducer.on_chunk(member, chunk, self._events.now)
        self._waiting.append(_WaitingCall(worker, member.peer, started_s))
        self.poll()

    def _finish(self, worker: SimulatedWorker, mean: Tensor | None, started_s: float) -> None:
        if worker.trainer.mixvr is not None and mean is not None:
            worker.trainer.mixvr.load_average(mean)
        worker.session.stats.record_wait(self._events.now - started_s)
        self._on_done(worker)
