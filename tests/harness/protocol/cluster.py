"""An in-memory run of server machines and worker engines, with a network that the test schedules.

Each message waits in a queue until the test or a seeded random schedule delivers it. Order is preserved only within
a stream, so every interleaving of real streams is possible. Messages from the server pass through two queues, the
outbox and the wire: the server gets `on_outbox_empty` when its outbox is empty, possibly long before the worker reads
anything. A worker notices a broken stream at once, whereas the server may first read more of what was in flight.

Every replica, contribution log and local model is checked against an `Oracle` whenever it changes.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import LoscarError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Goodbye, WorkerMessage, make_incarnation_id
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_server.event_log import effect_to_event
from tests.harness.protocol.invariants import InvariantChecker
from tests.harness.protocol.oracle import Oracle
from tests.harness.protocol.sim_worker import SimWorker, Stream, Vector
from tests.harness.protocol.split_loop import SplitLoop

RUN_ID = b"r" * 16


class Cluster(InvariantChecker):
    """Servers, workers and the streams between them."""

    def __init__(
        self,
        workers: int,
        config: RunConfig,
        *,
        num_parameters: int = 40,
        buffer_size: int = 0,
        seed: int = 0,
        limits: ServerLimits | None = None,
        sizes: TransferSizes = TransferSizes(),
        identical: bool = True,
        with_oracle: bool = True,
    ) -> None:
        super().__init__()
        self.config = config
        default_limits = ServerLimits(
            min_workers=workers or None,
            worker_timeout_s=1e6,
            round_timeout_s=1e6,
            recovery_timeout_s=1e9,
            start_delay_s=0.5,
        )
        self.limits = replace(limits or default_limits, sizes=sizes)
        self.scratch_model = FlatModel(Vector(np.zeros(num_parameters, np.float32), buffer_size))
        self.layout = self.scratch_model.layout
        self.random = random.Random(seed)
        self.seed = seed
        shape = self.layout.num_parameters, self.layout.buffer_size, self.limits.sizes
        self.oracle = Oracle(config.seed, *shape) if with_oracle else None
        self.run_id = RUN_ID
        self.now = 0.0
        self.expected_errors: tuple[type[LoscarError], ...] = ()
        self.retried_errors: tuple[type[LoscarError], ...] = ()
        self.late_captures = False
        self.events: list[fx.ServerEffect] = []
        self.log: list[dict[str, Any]] = []  # The events that --event-log would write.
        self.faults = 0  # Number of broken links and crashes that a random schedule injected.
        self._peers = 0
        self._start_ids = itertools.count()
        self._worker_numbers = itertools.count()
        self.streams: dict[int, Stream] = {}
        self.broken_streams: list[Stream] = []
        self.checkpoints: list[SavedState] = []
        self.refused: list[SimWorker] = []  # Workers whose replica the current server does not accept.
        self.zombies: list[ServerStateMachine] = []
        self._idle: dict[ServerStateMachine, float] = {}
        """Time until which each server has nothing to do unless an event reaches it."""
        self.workers: list[SimWorker] = []
        for i in range(workers):
            self.add_worker(f"w{i}", slot=i, seed=seed * 1000 + (0 if identical else i))
        self.server: ServerStateMachine | None = None
        self.start_server()

    @property
    def machine(self) -> ServerStateMachine:
        assert self.server is not None
        return self.server

    # --- lifecycle of workers and servers -------------------------------------------------------------------

    def add_worker(self, name: str, *, slot: int | None = None, seed: int | None = None) -> SimWorker:
        d, buffer_size = self.layout.num_parameters, self.layout.buffer_size
        start = np.random.default_rng(self.seed * 1000 if seed is None else seed).normal(size=d).astype(np.float32)
        model = Vector(start, buffer_size)
        view = FlatModel(model, sizes=self.limits.sizes)
        nonce = 3 * f"{next(self._worker_numbers):04d}".encode()
        engine = WorkerStateMachine(
            name,
            make_incarnation_id(nonce),
            self.layout,
            view.read_parameters(),
            view.read_buffers(),
            slot=slot,
            sizes=self.limits.sizes,
        )
        steps = np.random.default_rng([self.seed, len(self.workers) + 1])
        worker = SimWorker(model, view, engine, steps, lambda: self.now, self.oracle)
        if self.config.steps is not None:
            worker.loop = SplitLoop(self.config.steps, worker.session.cursor)
        self.workers.append(worker)
        return worker

    def connect(self, worker: SimWorker, server: ServerStateMachine | None = None) -> Stream:
        self._peers += 1
        stream = Stream(self._peers, worker, server or self.machine)
        worker.stream = stream
        worker.error = None
        self.streams[self._peers] = stream
        stream.up.append(worker.engine.make_hello())
        return stream

    def connect_all(self) -> None:
        for worker in self.workers:
            self.connect(worker)

    def send_anonymously(self, message: WorkerMessage) -> None:
        """Send a message to the server on a new stream whose replies are never read."""
        self._peers += 1
        self.apply_effects(self.machine, self.machine.on_message(self._peers, message, self.now))

    def cut(self, worker: SimWorker, *, noticed: bool = True) -> None:
        """Break the worker's stream. Unless `noticed` is set, the server may still read some messages in flight."""
        stream = worker.stream
        if stream is None:
            return
        self._worker_lost(stream)
        if noticed:
            self._server_lost(stream)
        else:
            for _ in range(self.random.randrange(len(stream.up) + 1)):
                stream.up.pop()
            self.broken_streams.append(stream)

    def _worker_lost(self, stream: Stream) -> None:
        worker = stream.worker
        worker.stream = None
        worker.session.on_disconnect()
        self.streams.pop(stream.peer, None)
        stream.wire.clear()

    def _server_lost(self, stream: Stream) -> None:
        if stream.server is self.server or stream.server in self.zombies:
            self.apply_effects(stream.server, stream.server.on_disconnect(stream.peer, self.now))

    def crash(self, worker: SimWorker, *, noticed: bool = True) -> SimWorker:
        """Crash the worker and return a replacement that has the same name and no state."""
        self.cut(worker, noticed=noticed)
        worker.crashed = True
        return self.add_worker(worker.name)

    def kill_server(self, *, zombie: bool = False) -> None:
        """Kill the server. With `zombie`, the server keeps its state and only loses all its connections."""
        if zombie:
            self.zombies.append(self.machine)
        for worker in self.workers:
            self.cut(worker, noticed=False)
        if not zombie:
            self.broken_streams = [g for g in self.broken_streams if g.server is not self.server]
        self.server = None

    def start_server(self) -> ServerStateMachine:
        self.server = self._new_server()
        return self.server

    def save(self) -> None:
        """Save a checkpoint of the server, keeping the newest three."""
        state = self.machine.replica
        if state is not None and state.position.round > 0:
            *_, saved = self.machine.iter_saved_state()
            assert saved is not None
            self.checkpoints = [*self.checkpoints[-2:], saved]
            if self.oracle is not None:
                self.oracle.on_checkpoint(self.machine, saved)

    def _new_server(self) -> ServerStateMachine:
        checkpoint = None
        if self.checkpoints:
            # The newest checkpoints may be unreadable. As in `CheckpointStore.load_newest`, the term is still the
            # newest one.
            readable = self.checkpoints[: self.random.randrange(len(self.checkpoints) + 1)]
            if readable:
                checkpoint = replace(readable[-1], replica=readable[-1].replica.copy(), term=self.checkpoints[-1].term)
        config = replace(self.config, start_id=next(self._start_ids))
        return ServerStateMachine(config, self.limits, self.run_id, self.now, checkpoint)

    # --- server effects -------------------------------------------------------------------------------------

    def apply_effects(self, server: ServerStateMachine, effects: list[fx.ServerEffect]) -> None:
        self._idle.pop(server, None)
        if self.oracle is not None:
            self.oracle.on_effects(server, effects)
        for effect in effects:
            match effect:
                case fx.SendToPeers(peers, message):
                    for peer in peers:
                        stream = self.streams.get(peer)
                        if stream is not None and not stream.closing:
                            stream.outbox.append(message)
                case fx.CloseStream(peer, error, goodbye):
                    self._close(peer, error, goodbye)
                case _:
                    self.events.append(effect)
                    if (line := effect_to_event(effect)) is not None:
                        self.log.append({"term": server.term, **line})
                    self.on_server_effect(server, effect)

    def _close(self, peer: int, error: LoscarError | None, goodbye: Goodbye | None) -> None:
        stream = self.streams.get(peer)
        if stream is None or stream.closing:
            return
        if error is None:
            if goodbye is not None:
                stream.outbox.append(goodbye)
            stream.closing = True
            if not stream.down:
                self._worker_lost(stream)
            return
        self._worker_lost(stream)
        if isinstance(error, self.retried_errors):
            if stream.server is self.server and " holds round " in str(error):
                self.refused.append(stream.worker)
            return
        stream.worker.error = error
        if not isinstance(error, self.expected_errors):
            raise error

    # --- moving messages ------------------------------------------------------------------------------------

    def deliver_up(self, worker: SimWorker) -> None:
        """Deliver the worker's oldest queued message to the server."""
        stream = worker.stream
        if stream is not None and stream.up and not stream.closing:
            self._receive(stream)

    def _receive(self, stream: Stream) -> None:
        server = stream.server
        if server is not self.server and server not in self.zombies:
            return
        message = stream.up.popleft()
        self.apply_effects(server, server.on_message(stream.peer, message, self.now))

    def transmit(self, worker: SimWorker, max_messages: int = 1) -> None:
        """Move messages for a worker from the server's outbox to the wire."""
        stream = worker.stream
        if stream is None or not stream.outbox:
            return
        for _ in range(min(max_messages, len(stream.outbox))):
            stream.wire.append(stream.outbox.popleft())
        if not stream.outbox and not stream.closing and (stream.server is self.server or stream.server in self.zombies):
            self.apply_effects(stream.server, stream.server.on_outbox_empty(stream.peer, self.now))

    def deliver_down(self, worker: SimWorker) -> None:
        """Deliver the server's oldest queued message to the worker."""
        stream = worker.stream
        if stream is None:
            return
        if not stream.wire:
            self.transmit(worker)
        if not stream.wire:
            return
        message = stream.wire.popleft()
        worker.receive(message)
        self.on_worker_event(worker)
        if stream.closing and not stream.down and worker.stream is stream:
            self._worker_lost(stream)

    def advance_broken_stream(self) -> None:
        """Let a server read one leftover message from a broken stream, or notice that the stream is broken."""
        if not self.broken_streams:
            return
        broken_stream = self.random.choice(self.broken_streams)
        if broken_stream.up and self.random.random() < 0.8 and broken_stream.server is not None:
            self._receive(broken_stream)
            return
        self.broken_streams.remove(broken_stream)
        self._server_lost(broken_stream)

    def train(self, worker: SimWorker) -> None:
        if worker.stopped:
            return
        worker.train()
        if worker.posted and not self.late_captures:
            worker.run_io_callbacks()
        self.on_worker_event(worker)

    def run_io_callbacks(self, worker: SimWorker) -> None:
        if worker.posted and not worker.crashed:
            worker.run_io_callbacks()
            self.on_worker_event(worker)

    def tick(self, seconds: float = 0.0) -> None:
        self.now += seconds
        for server in [self.server, *self.zombies]:
            if server is not None:
                self.apply_effects(server, server.tick(self.now))

    def pass_time(self, seconds: float) -> None:
        """Advance the clock and run the server and worker timers that are due."""
        self.now += seconds
        for worker in self.workers:
            if not worker.stopped:
                worker.pass_time()
        for server in [self.server, *self.zombies]:
            if server is None or self.now < self._idle.get(server, -math.inf):
                continue
            due = server.next_wakeup()
            if due is not None and due <= self.now:
                self.apply_effects(server, server.tick(self.now))
                due = server.next_wakeup()
            late = self.check_waiting(server) if self.check_continuously else math.inf
            self._idle[server] = late if due is None else min(late, due)

    def step(self) -> None:
        """Perform one random event."""
        worker = self.random.choice(self.workers)
        draw = self.random.random()
        if draw < 0.35:
            self.deliver_up(worker)
        elif draw < 0.80:
            if self.random.random() < worker.link:
                if draw < 0.50:
                    self.transmit(worker, self.random.randrange(1, 6))
                else:
                    self.deliver_down(worker)
        elif draw < 0.83:
            self.run_io_callbacks(worker)
        elif draw < 0.84:
            self.advance_broken_stream()
        elif self.random.random() < worker.speed:
            self.train(worker)
        self.pass_time(0.01)

    def run(self, max_events: int = 300_000, until: Callable[[], bool] | None = None) -> None:
        """Perform random events until `until` holds or, by default, all workers have stopped."""
        for _ in range(max_events):
            if until() if until is not None else all(w.stopped for w in self.workers):
                return
            self.step()
        raise AssertionError(f"no end: {self.describe()}")

    def drain(self, *workers: SimWorker) -> None:
        """Deliver all messages in flight without training."""
        for _ in range(10_000):
            moved = False
            for worker in workers or self.workers:
                stream = worker.stream
                if stream is not None and stream.up and not stream.closing:
                    self.deliver_up(worker)
                    moved = True
                if worker.stream is not None and worker.stream.down:
                    self.deliver_down(worker)
                    moved = True
            if not moved:
                return
        raise AssertionError("the exchange of messages does not terminate")

    def describe(self) -> str:
        lines = [
            f"{w.name} peer={w.peer} out={w.stopped} at {w.engine.replica.position} plan={w.engine.plan} "
            f"open={w.open is not None} waiting={len(w.updates)} posted={len(w.posted)}"
            for w in self.workers
        ]
        if self.server is not None:
            s = self.server
            lines.append(
                f"server {s.phase} term {s.term} "
                f"round {s.current_round and (s.current_round.plan, s.current_round.slots)}"
            )
            lines += [
                f"  {m.name} slot {m.slot} {m.state} ready={m.is_ready} streaming={m.is_streaming} "
                f"backlog={m.replication.backlog_rounds} stream={m.replication.transfer}"
                for m in s.members.by_peer.values()
            ]
        return "\n".join(lines)


def make_cluster(
    n: int, *, seed: int = 0, schedule: int = 0, sizes: TransferSizes = TransferSizes(), **config: Any
) -> Cluster:
    """Return a connected cluster for a short run. `schedule` seeds the event order and `seed` everything else."""
    defaults = {"seed": 5, "rounds": 6, "local_steps": 2, "wire_dtype": WireDtype.FLOAT32}
    cluster = Cluster(n, RunConfig(**(defaults | config)), seed=seed, sizes=sizes)
    cluster.random = random.Random(schedule)
    cluster.connect_all()
    return cluster


__all__ = ["RUN_ID", "Cluster", "SimWorker", "Stream", "make_cluster"]
