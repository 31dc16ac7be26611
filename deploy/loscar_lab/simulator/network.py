"""The simulated transport between the server's state machine and the workers' sessions.

A message waits for its sender's CPU, then for the link, and then for its receiver's CPU. As in real processes, the
server works on one bucket while others are in flight, but a worker encodes its whole contribution before it sends the
first message, and merges the aggregate after the commit. Each of the two takes half of the worker's CPU time.
Heartbeats, their replies and assignments wait only for the data that a real send window would hold.

With a payload scale, one bucket may stand for many of a real run. The server and the downlinks would have handled most
of those while the others were still being uploaded, so both get a head start.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from loscar_core.errors import LinkPendingError, LoscarError, SlowLinkError
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.messages import (
    AggregateChunk,
    Commit,
    Contribution,
    Heartbeat,
    HeartbeatReply,
    ServerMessage,
    WorkerMessage,
)
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import indexer_size
from loscar_core.server import effects as fx
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.micro_batches import MicroBatchAssignment
from loscar_lab.simulator.cpu import Processor
from loscar_lab.simulator.events import EventQueue
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_proto.convert.messages import encode_server_message, encode_worker_message
from loscar_proto.rpc.outbox import MIN_MESSAGE_BYTES

FRAME_BYTES = 14
"""Bytes that HTTP/2 and gRPC add to each message."""

RECONNECT_DELAY_S = 0.25


class _Pipeline(NamedTuple):
    """The number of real buckets for which a contribution's message stands, and the duration of its upload."""

    num_buckets: int = 1
    upload_s: float = 0.0

    def head_start_s(self, duration_s: float = math.inf) -> float:
        """Return how much of a later stage, which takes up to `duration_s`, can overlap the upload."""
        return (1 - 1 / self.num_buckets) * min(duration_s, self.upload_s)


class SimulatedNetwork:
    """Replaces the gRPC streams and the server's timer with events under a virtual clock.

    Args:
        plan: Supplies the CPU costs and the payload scale.
        on_effects: Called with the actions that the server requested, after their messages have been sent.
        on_delivery: Called with a worker after it has received a message.
        on_error: Called with a worker and the error with which the server closes its stream.
    """

    def __init__(
        self,
        events: EventQueue,
        server: ServerStateMachine,
        plan: SimulationPlan,
        on_effects: Callable[[Sequence[fx.ServerEffect]], None],
        on_delivery: Callable[[SimulatedWorker], None],
        on_error: Callable[[SimulatedWorker, LoscarError], None],
    ) -> None:
        self._events = events
        self._server = server
        self._payload_scale = plan.payload_scale
        self._worker_s_per_value = 1e-9 * plan.cpu_costs.worker_ns * plan.payload_scale
        self._server_s_per_value = 1e-9 * plan.cpu_costs.server_ns_per_contribution * plan.payload_scale
        self._outer_step_s_per_value = 1e-9 * plan.cpu_costs.outer_step_ns * plan.payload_scale
        self._server_processor = Processor(events)
        self._on_effects = on_effects
        self._on_delivery = on_delivery
        self._on_error = on_error
        self._streams: dict[int, SimulatedWorker] = {}
        self._peer_ids = itertools.count(1)
        self._next_tick_s: float | None = None
        self._pipeline = _Pipeline()  # Of the message that the server is handling.

    def connect(self, worker: SimulatedWorker) -> None:
        """Open a new stream for `worker` and send its `Hello`."""
        worker.peer = next(self._peer_ids)
        worker.outbox_empty_s = None
        self._streams[worker.peer] = worker
        hello = replace(worker.session.engine.make_hello(), measures_link=True, link=self._probe(worker))
        self.send_to_server(worker, hello)

    def _probe(self, worker: SimulatedWorker) -> LinkSpeed:
        """Return what a probe of the worker's link would measure now, in bytes of the unscaled model."""
        up, down = worker.uplink.model.spec, worker.downlink.model.spec
        up_rate, down_rate = ((spec.rate_bytes_per_s or math.inf) / self._payload_scale for spec in (up, down))
        return LinkSpeed(up_rate, down_rate, up.delay_s + down.delay_s)

    def _ask_for_admission(self, worker: SimulatedWorker) -> None:
        """Connect a worker once the server admits its link, or end it if the run ends first."""
        incarnation = worker.session.engine.membership.incarnation
        try:
            verdict, effects = self._server.on_link_measured(incarnation, self._probe(worker), self._events.now)
        except SlowLinkError:
            worker.alive, worker.died_s = False, worker.session.stats.elapsed_s
            return
        self.apply_effects(effects)
        retry = self.connect if verdict.may_join else self._ask_for_admission
        self._events.call_later(RECONNECT_DELAY_S, lambda: retry(worker) if worker.alive else None)

    def disconnect(self, worker: SimulatedWorker) -> None:
        """Break the stream of `worker` without a `Leave` message, as a crash does."""
        peer = worker.peer
        worker.peer = None
        if peer is not None and self._streams.pop(peer, None) is not None:
            self.apply_effects(self._server.on_disconnect(peer, self._events.now))

    def send_to_server(self, worker: SimulatedWorker, message: WorkerMessage) -> None:
        """Send `message` over the worker's uplink. The message is dropped if the worker is disconnected."""
        if worker.peer is None:
            return
        encode_s = aggregate_s = 0.0
        num_buckets = 1
        open_round = worker.session.engine.open_round
        # The whole contribution is charged to its first bucket.
        if isinstance(message, Contribution) and open_round is not None:
            if message.bucket == 0:
                encode_s = self._half_round_s(worker)
            bucket = open_round.buckets[message.bucket]
            if message.values and not bucket.is_buffer:
                aggregate_s = bucket.size * (self._server_s_per_value + self._outer_step_share_s(open_round.plan))
                num_buckets = math.ceil(bucket.size * self._payload_scale / self._server.limits.sizes.max_bucket_size)
        worker.processor.submit(encode_s, partial(self._upload, worker, worker.peer, message, aggregate_s, num_buckets))

    def _outer_step_share_s(self, plan: RoundPlan) -> float:
        """Return one contributor's share of the CPU seconds per value that the outer step of a round takes."""
        if not TrainingPolicy.for_run(self._server.config).whitens or not plan.kind.is_regular:
            return 0.0
        num_contributors = 1 if plan.kind.is_async else max(1, len(self._server.members.active()))
        return self._outer_step_s_per_value / num_contributors

    def apply_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        """Send the messages and close the streams that the server asks for, then update its timer."""
        for effect in effects:
            match effect:
                case fx.SendToPeers(peers, message):
                    size = self._wire_size(message, encode_server_message(message))
                    for peer in peers:
                        if peer in self._streams:
                            self._send_to_worker(self._streams[peer], peer, message, size)
                case fx.CloseStream(peer, error, _):
                    worker = self._streams.pop(peer, None)
                    if worker is not None and worker.peer == peer:
                        if error is not None:
                            self._on_error(worker, error)
                        on_closed = partial(self._on_closed, worker, peer, error)
                        submit = partial(worker.processor.submit, 0.0, on_closed)
                        self._events.call_at(worker.downlink.last_arrival_s, submit)
        self.schedule_tick()
        self._on_effects(effects)

    def schedule_tick(self) -> None:
        """Schedule the server's next wakeup, unless an earlier one is already scheduled."""
        due_s = self._server.next_wakeup()
        if due_s is not None and (self._next_tick_s is None or due_s < self._next_tick_s):
            self._next_tick_s = due_s
            self._events.call_at(due_s, self._tick)

    def _tick(self) -> None:
        self._next_tick_s = None
        self.apply_effects(self._server.tick(self._events.now))

    def _wire_size(self, message: WorkerMessage | ServerMessage, encoded: bytes) -> int:
        payload_bytes = len(getattr(message, "values", b""))
        return len(encoded) + FRAME_BYTES + round((self._payload_scale - 1) * payload_bytes)

    def _half_round_s(self, worker: SimulatedWorker) -> float:
        """Return the CPU seconds that a worker needs to send its values for the open round, or to merge the result."""
        open_round = worker.session.engine.open_round
        return 0.0 if open_round is None else self._worker_s_per_value * indexer_size(open_round.indexer) / 2

    def _upload(
        self, worker: SimulatedWorker, peer: int, message: WorkerMessage, aggregate_s: float, num_buckets: int
    ) -> None:
        if worker.peer != peer:
            return
        size = self._wire_size(message, encode_worker_message(message))

        # Each fragment renews the lease, which a whole message might outlast. One in a second shows that well enough.
        num_fragments = max(1, int(size / max(MIN_MESSAGE_BYTES, worker.uplink.model.spec.rate_bytes_per_s or size)))
        for _ in range(num_fragments - 1):
            arrival_s = worker.uplink.send(self._events.now, size // num_fragments)
            self._events.call_at(arrival_s, partial(self._server.on_transfer, peer, arrival_s))
        if isinstance(message, Heartbeat):
            arrival_s = worker.uplink.send_urgent(self._events.now, size // num_fragments)
        else:
            arrival_s = worker.uplink.send(self._events.now, size // num_fragments)
        pipeline = _Pipeline(num_buckets, size / (worker.uplink.model.spec.rate_bytes_per_s or math.inf))
        deliver = partial(self._deliver_to_server, peer, message, pipeline)
        process = partial(self._server_processor.submit, aggregate_s, deliver, pipeline.head_start_s())
        self._events.call_at(arrival_s, process)

    def _deliver_to_server(self, peer: int, message: WorkerMessage, pipeline: _Pipeline) -> None:
        if peer in self._streams:
            self._pipeline = pipeline
            self.apply_effects(self._server.on_message(peer, message, self._events.now))
            self._pipeline = _Pipeline()

    def _send_to_worker(self, worker: SimulatedWorker, peer: int, message: ServerMessage, size: int) -> None:
        arrive = partial(self._on_arrival_at_worker, worker, peer, message)
        if isinstance(message, HeartbeatReply | MicroBatchAssignment):
            self._events.call_at(worker.downlink.send_urgent(self._events.now, size), arrive)
            return
        head_start_s = 0.0
        if isinstance(message, AggregateChunk) and (rate := worker.downlink.model.spec.rate_bytes_per_s):
            head_start_s = self._pipeline.head_start_s(size / rate)
        arrival_s = worker.downlink.send(self._events.now - head_start_s, size)
        self._events.call_at(arrival_s, arrive)

        # A real outbox is empty once its messages are on the link. Waiting for their arrival would leave the link idle
        # between the chunks of a snapshot, and count rounds that are in flight as a backlog.
        sent_s = max(self._events.now, arrival_s - worker.downlink.model.spec.delay_s)
        if worker.outbox_empty_s is None:
            self._events.call_at(sent_s, partial(self._check_outbox, worker, peer))
        worker.outbox_empty_s = sent_s

    def _check_outbox(self, worker: SimulatedWorker, peer: int) -> None:
        """Tell the server that a worker's outbox is empty, or check again after the messages that were added."""
        if worker.peer != peer or peer not in self._streams or worker.outbox_empty_s is None:
            return
        if worker.outbox_empty_s > self._events.now:
            self._events.call_at(worker.outbox_empty_s, partial(self._check_outbox, worker, peer))
            return
        worker.outbox_empty_s = None
        self.apply_effects(self._server.on_outbox_empty(peer, self._events.now))

    def _on_arrival_at_worker(self, worker: SimulatedWorker, peer: int, message: ServerMessage) -> None:
        deliver = partial(self._deliver_to_worker, worker, peer, message)
        worker.processor.submit(self._half_round_s(worker) if isinstance(message, Commit) else 0.0, deliver)

    def _deliver_to_worker(self, worker: SimulatedWorker, peer: int, message: ServerMessage) -> None:
        if worker.peer != peer:
            return
        worker.session.receive(message)
        worker.awaits_reply &= not isinstance(message, HeartbeatReply)
        self._on_delivery(worker)

    def _on_closed(self, worker: SimulatedWorker, peer: int, error: LoscarError | None) -> None:
        if worker.peer == peer and worker.is_running:
            worker.peer = None
            worker.session.on_disconnect()
            retry = self._ask_for_admission if isinstance(error, LinkPendingError) else self.connect
            self._events.call_later(RECONNECT_DELAY_S, partial(retry, worker))
