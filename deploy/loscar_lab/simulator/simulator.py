"""`loscar simulate`: a whole run under a virtual clock, in one process.

It uses the same server machine, worker engines, paces, sessions and link models as a real run, and real gradients. A
queue of events replaces sockets, threads and the wall clock, so the result depends only on the seed. With fixed local
and overlap steps it is equal to that of real processes, bit for bit.

The steps of many workers are computed together where the task allows it (`StepsTogether`). A worker's model changes
only at its step boundaries, so steps can wait until a boundary or a heartbeat needs them. The result is then equal
within rounding.
"""

from __future__ import annotations

import gc
import heapq
import logging
import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from loscar._runner.process import choose_device
from loscar._runner.trainer import Trainer
from loscar._sync.connection import may_retry
from loscar._sync.model_sync import SessionHooks
from loscar._torch.flat_model import FlatModel
from loscar.optim.mixvr import AVERAGE_S
from loscar.round_record import RoundRecord
from loscar.tasks.partition import BatchIterator, split_indices
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import ConfigError
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.protocol.messages import HeartbeatReply, ServerMessage, WorkerMessage
from loscar_core.protocol.replica import Floats
from loscar_core.server import effects as fx
from loscar_core.server.allreduce import AllReducer
from loscar_core.server.config import ServerLimits
from loscar_core.server.machine import ServerMachine
from loscar_core.server.phases.handler import Phase
from loscar_core.server.status import RunStatus, build_status
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.batched_steps import StepsTogether
from loscar_lab.simulator.recorder import Recorder
from loscar_lab.simulator.result import SimulatedEvaluation, SimulationPlan, SimulationResult, summary_of
from loscar_lab.simulator.worker import SimulatedSession
from loscar_netem.link_model import DirectionModel
from loscar_proto.convert.messages import encode_server_message, encode_worker_message
from loscar_proto.system.plugins import load_method

log = logging.getLogger("loscar")

FRAME_BYTES = 14
"""Bytes that HTTP/2 and gRPC add to each message."""

RUN_ID = b"simulated run..."
RECONNECT_S = 0.25

COLLECTED_AFTER = 1_000_000
"""New objects after which Python looks for unused cycles. There are hardly any, and each look visits thousands of
workers' objects: with Python's own 700 it takes a fifth of the time."""

__all__ = ["Simulation", "SimulationPlan", "SimulationResult", "execute", "summary_of"]


@dataclass(eq=False)
class _Worker:
    """One simulated worker and its link."""

    index: int
    step_s: float
    up: DirectionModel
    down: DirectionModel
    session: SimulatedSession
    trainer: Trainer
    view: FlatModel
    peer: int | None = None
    up_order_s: float = 0.0
    down_order_s: float = 0.0
    down_pending: int = 0
    waiting_since_s: float | None = None
    incarnation: int = 0
    wire_up: int = 0
    wire_down: int = 0
    alive: bool = True
    died_s: float = 0.0
    step: tuple[float, float] | None = None
    """Beginning and end of the first step that is not counted yet, if steps are computed together."""
    rests: bool = False
    """Whether no event is queued for the end of a step, since there would be nothing to do."""
    losses: deque[float] = field(default_factory=deque)
    """Of the steps that are computed, but not counted yet."""


class Simulation:
    """Runs a plan.

    Args:
        plan: what to simulate.
        recorder: writes rounds, evaluations and the server's status to a run folder; None for no record.
        on_merge: called after each merge with the worker's number, its record of the round, and its bytes on the wire
            so far, up and down.
    """

    def __init__(
        self,
        plan: SimulationPlan,
        recorder: Recorder | None = None,
        on_merge: Callable[[int, RoundRecord, int, int], None] | None = None,
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._on_merge = on_merge
        self._now = 0.0
        self._events: list[tuple[float, int, float, Callable[[], None]]] = []
        self._queued_s = 0.0  # when the present event was queued
        self._order = 0
        n = plan.workers
        limits = plan.limits or ServerLimits(min_workers=n, max_workers=n, worker_timeout_s=60.0, heartbeat_s=2.0)
        self._server = ServerMachine(plan.config, limits, RUN_ID, 0.0)
        self._limits = limits
        self._rng = random.Random(plan.config.seed)
        self._peers = 0
        self._over = 0  # the first so many workers have finished, or are gone
        self._streams: dict[int, _Worker] = {}
        self._result = SimulationResult()
        self._collected: dict[int, dict[int, Floats]] = {}
        self._evaluation_model = plan.task.make_model(plan.config.seed)
        self._evaluation_view = FlatModel(self._evaluation_model)
        self._tick_at: float | None = None
        self._all_reducer = AllReducer(self._server, sys.maxsize)
        self._offers: list[tuple[_Worker, int, float]] = []  # with the stream, and the start of the wait
        self._shares = split_indices(plan.task.labels(), plan.partition, plan.workers, plan.config.seed)
        self._method = load_method(plan.config.method)
        self._workers: list[_Worker] = []
        for i in range(plan.workers):
            self._workers.append(self._make_worker(i, 0))
        first = self._workers[0]
        self._together = None
        if plan.together and plan.devices is None:
            self._together = StepsTogether.of(plan.task, self._evaluation_view, self._evaluation_model, first.trainer)
        self._result.together = self._together is not None
        if plan.together and self._together is None:
            log.warning("steps are computed one by one, which takes long with %d workers: see docs/tasks.md", n)

    # --- building -------------------------------------------------------------------------------------------

    def _make_worker(self, index: int, incarnation: int, old: _Worker | None = None) -> _Worker:
        plan = self._plan
        task, seed = plan.task, plan.config.seed
        model = task.make_model(seed)
        if plan.devices is not None:
            model = model.to(choose_device(plan.devices[index]))
        view = FlatModel(model, sizes=plan.sizes)
        identity = f"{index}-{incarnation}".encode().ljust(16, b".")
        state = view.layout, view.read_parameters(), view.read_buffers()
        engine = WorkerEngine(f"w{index}", identity, *state, run_id=RUN_ID, slot=index, sizes=plan.sizes)
        session = SimulatedSession(
            view,
            engine,
            lambda message: self._send_up(self._workers[index], message),
            clock=lambda: self._now,
            call_later=lambda seconds, what: self._at(self._now + seconds, partial(self._later, index, what)),
            hooks=SessionHooks(partial(self._note_round, index), partial(self._collect, index)),
        )
        trainer = Trainer(task, model, self._method, self._make_batches(index, incarnation))
        model.train()
        link, rng = plan.links[index], random.Random(f"{seed} {index}")
        outages = [(start, start + length) for start, length in link.outages]
        return _Worker(
            index,
            plan.step_s[index],
            old.up if old else DirectionModel(link.up, outages, rng),
            old.down if old else DirectionModel(link.down, outages, rng),
            session,
            trainer,
            view,
            incarnation=incarnation,
            wire_up=old.wire_up if old else 0,
            wire_down=old.wire_down if old else 0,
        )

    def _make_batches(self, index: int, incarnation: int) -> BatchIterator:
        plan = self._plan
        task, seed = plan.task, plan.config.seed
        batch_size = task.batch_size if plan.batch_sizes is None else plan.batch_sizes[index]
        return BatchIterator(
            task.train, self._shares[index], batch_size, seed=seed, slot=index, incarnation=incarnation
        )

    def _note_round(self, index: int, record: RoundRecord) -> None:
        if record.distance is not None:
            self._result.distances.append((record.round, record.distance))
        if self._recorder is not None:
            self._recorder.round(f"w{index}", record)
        if self._on_merge is not None:
            self._on_merge(index, record, self._workers[index].wire_up, self._workers[index].wire_down)

    # --- time -----------------------------------------------------------------------------------------------

    def _at(self, when_s: float, what: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._events, (max(when_s, self._now), self._order, self._now, what))

    def run(self) -> SimulationResult:
        """Simulate until every worker has finished.

        Raises:
            ConfigError: the virtual time ran out, or no event is left.
        """
        for worker in self._workers:
            self._connect(worker)
            self._at(self._limits.heartbeat_s, lambda w=worker: self._beat(w))  # type: ignore[misc]
        if self._plan.churn:
            self._at(self._plan.churn_every_s, self._churn)
        if self._recorder is not None:
            self._at(0.0, partial(self._record, self._recorder))
        self._schedule_tick()
        with _rarely_collected():
            while not self._has_ended():
                if not self._events:
                    raise ConfigError("the simulation has stopped: no event is left")
                self._now, _, self._queued_s, what = heapq.heappop(self._events)
                if self._now > self._plan.max_virtual_s:
                    raise ConfigError(f"the run did not end within {self._plan.max_virtual_s:g} virtual seconds")
                what()
        if self._recorder is not None:
            self._recorder.status(self._status())
        return self._finish()

    def _has_ended(self) -> bool:
        """Whether the run is over for the server and for all workers. While all are away it is not: they come back."""
        if self._server.phase is not Phase.FINISHED:
            return False
        while self._over < len(self._workers):
            worker = self._workers[self._over]
            if worker.alive and not worker.session.finished:
                return False
            self._over += 1
        return True

    def _record(self, recorder: Recorder) -> None:
        if self._server.phase is not Phase.FINISHED:
            if self._server.elapsed_s(self._now) >= 0:
                recorder.status(self._status())
            self._at(self._now + recorder.status_every_s, partial(self._record, recorder))

    def _status(self) -> RunStatus:
        up, down = (sum(counts) for counts in zip(*((w.wire_up, w.wire_down) for w in self._workers), strict=True))
        return build_status(self._server, self._now, bytes_in=up, bytes_out=down, first_round=1)

    def _schedule_tick(self) -> None:
        due = self._server.next_wakeup()
        if due is not None and (self._tick_at is None or due < self._tick_at):
            self._tick_at = due
            self._at(due, self._tick)

    def _tick(self) -> None:
        self._tick_at = None
        self._carry_out(self._server.tick(self._now))

    # --- the network ----------------------------------------------------------------------------------------

    def _connect(self, worker: _Worker) -> None:
        self._peers += 1
        worker.peer = self._peers
        worker.down_pending = 0
        self._streams[self._peers] = worker
        self._send_up(worker, worker.session.engine.make_hello())

    def _send_up(self, worker: _Worker, message: WorkerMessage) -> None:
        peer = worker.peer
        if peer is None:
            return
        size = self._size(message, encode_worker_message(message))
        worker.wire_up += size
        worker.up_order_s = max(worker.up_order_s, worker.up.transit(self._now, size))
        self._at(worker.up_order_s, lambda: self._deliver_up(peer, message))

    def _size(self, message: WorkerMessage | ServerMessage, encoded: bytes) -> int:
        """The message's size on the wire, in bytes."""
        values = len(getattr(message, "values", b""))
        return len(encoded) + FRAME_BYTES + round((self._plan.value_weight - 1) * values)

    def _deliver_up(self, peer: int, message: WorkerMessage) -> None:
        if peer in self._streams:
            self._carry_out(self._server.on_message(peer, message, self._now))

    def _carry_out(self, effects: Sequence[fx.ServerEffect]) -> None:
        for effect in effects:
            match effect:
                case fx.Send(peers, message):
                    size = self._size(message, encode_server_message(message))
                    for peer in peers:
                        if peer in self._streams:
                            self._send_down(self._streams[peer], peer, message, size)
                case fx.Close(peer, error, _):
                    worker = self._streams.pop(peer, None)
                    if worker is not None and worker.peer == peer:
                        if worker.alive and error is not None and not may_retry(error):
                            raise error  # it would end a real worker
                        self._at(max(worker.down_order_s, self._now), lambda w=worker, p=peer: self._closed(w, p))  # type: ignore[misc]
                case fx.RunStarted(elapsed_s=elapsed_s):
                    self._result.started_s = self._now - elapsed_s
                case fx.RunFinished(why):
                    self._result.stopped = why
                    self._result.lost_progress = self._server.lost_progress
                case _:
                    pass
        self._schedule_tick()
        if self._offers:
            self._gather()  # an average may have waited for a worker that is gone

    def _send_down(self, worker: _Worker, peer: int, message: ServerMessage, size: int) -> None:
        worker.wire_down += size
        worker.down_order_s = max(worker.down_order_s, worker.down.transit(self._now, size))
        worker.down_pending += not isinstance(message, HeartbeatReply)
        self._at(worker.down_order_s, lambda: self._deliver_down(worker, peer, message))

    def _deliver_down(self, worker: _Worker, peer: int, message: ServerMessage) -> None:
        if worker.peer != peer:
            return
        worker.session.receive(message)
        if not isinstance(message, HeartbeatReply):
            worker.down_pending -= 1
            if worker.down_pending == 0 and peer in self._streams:
                self._carry_out(self._server.on_drained(peer, self._now))
        self._wake(worker)

    def _closed(self, worker: _Worker, peer: int) -> None:
        if worker.peer == peer and worker.alive and not worker.session.finished:
            worker.peer = None
            worker.session.engine.on_disconnect()
            self._at(self._now + RECONNECT_S, lambda: self._connect(worker))

    def _beat(self, worker: _Worker) -> None:
        if not worker.alive or worker.session.finished:
            return
        self._count(worker)
        link = self._plan.links[worker.index]
        self._send_up(worker, worker.session.make_heartbeat(int(self._now * 1e9), link.up.delay_s + link.down.delay_s))
        self._at(self._now + self._limits.heartbeat_s, lambda: self._beat(worker))

    # --- training -------------------------------------------------------------------------------------------

    def _wake(self, worker: _Worker) -> None:
        """Let a waiting worker check whether it can go on, since something has arrived."""
        session = worker.session
        if not session.has_joined:
            if session.try_join():
                worker.waiting_since_s = None
                self._boundary(worker)
            return
        if worker.waiting_since_s is not None:
            self._boundary(worker)
        self._end_rest(worker)

    def _step(self, worker: _Worker) -> None:
        if worker.alive and not worker.session.finished:
            if self._together is None:
                worker.session.report_loss(worker.trainer.step())
                worker.session.record_step()
            else:
                self._count(worker)
                worker.step = None
            self._boundary(worker)

    def _train(self, worker: _Worker) -> None:
        """Begin a step."""
        ends_s = self._now + worker.step_s
        if self._together is not None:
            worker.step = self._now, ends_s
            worker.rests = self._plan.config.max_steps is None and worker.session.model_syncs[0].is_idle
        if not worker.rests:
            self._at(ends_s, lambda: self._step(worker))

    # --- steps that are computed together -------------------------------------------------------------------

    def _is_over(self, began_s: float, ends_s: float) -> bool:
        """Whether a step is over. Of events at the same time, the one that was queued first comes first."""
        return ends_s < self._now or (ends_s == self._now and began_s <= self._queued_s)

    def _later(self, index: int, what: Callable[[], None]) -> None:
        what()
        self._end_rest(self._workers[index])

    def _end_rest(self, worker: _Worker) -> None:
        """Queue the end of a resting worker's step if there will be something to do."""
        if worker.step is None or not worker.rests or worker.session.model_syncs[0].is_idle:
            return
        worker.rests = False
        began_s, ends_s = worker.step
        while self._is_over(began_s, ends_s):
            began_s, ends_s = ends_s, ends_s + worker.step_s
        self._at(ends_s, lambda: self._step(worker))

    def _count(self, worker: _Worker) -> None:
        """Note the steps that a worker has taken by now."""
        while worker.step is not None and self._is_over(*worker.step):
            if not worker.losses:
                self._compute()
            worker.session.report_loss(worker.losses.popleft())
            worker.session.record_step()
            worker.step = worker.step[1], worker.step[1] + worker.step_s

    def _compute(self) -> None:
        """Compute all workers' steps, up to those that are not over yet: no model changes before its step's end."""
        assert self._together is not None
        workers, due = [], []
        for worker in self._workers:
            if worker.step is None:
                continue
            steps, ends_s = 1, worker.step[1]
            while ends_s < self._now:
                steps, ends_s = steps + 1, ends_s + worker.step_s
            if steps > len(worker.losses):
                workers.append(worker)
                due.append((worker.view, worker.trainer, steps - len(worker.losses)))
        for worker, losses in zip(workers, self._together.take(due), strict=True):
            worker.losses.extend(losses)

    def _boundary(self, worker: _Worker) -> None:
        """Between two steps: merge, take a snapshot if one is due, then train on or wait."""
        session = worker.session
        if worker.waiting_since_s is not None:
            session.record_wait(self._now - worker.waiting_since_s)
        worker.waiting_since_s = None
        if session.finished:
            return
        if session.advance_until_trainable():
            mixvr = worker.trainer.mixvr
            vector = None if mixvr is None else mixvr.prepare_sync(session)
            if vector is None:
                self._train(worker)
            else:
                self._offer(worker, vector)
        elif not session.finished:
            worker.waiting_since_s = self._now

    # --- the averages of Local MixVR, as `session.all_reduce` makes them --------------------------------------------

    def _offer(self, worker: _Worker, vector: Tensor) -> None:
        """Send a worker's vector for an average; its training waits for the answer."""
        size, label, since_s = vector.nbytes + FRAME_BYTES, f"mixvr {worker.session.round}", self._now
        worker.wire_up += size
        worker.up_order_s = max(worker.up_order_s, worker.up.transit(self._now, size))
        self._at(worker.up_order_s, lambda: self._offered(worker, label, vector, since_s))

    def _offered(self, worker: _Worker, label: str, vector: Tensor, since_s: float) -> None:
        incarnation = worker.session.engine.incarnation
        member = next((m for m in self._server.members.workers() if m.incarnation == incarnation), None)
        if member is None:
            self._averaged(worker, None, since_s)
            return
        chunk = AllReduceChunk(0, label, vector.numel(), "float32", AVERAGE_S, values=vector.numpy().tobytes())
        self._all_reducer.on_chunk(member, chunk, self._now)
        self._offers.append((worker, member.peer, since_s))
        self._gather()

    def _gather(self) -> None:
        """Answer the workers whose averages are complete."""
        self._all_reducer.poll(self._now)
        waiting, self._offers = self._offers, []
        for worker, peer, since_s in waiting:
            result = self._all_reducer.next_chunk(peer, sys.maxsize)
            if result is None and peer in self._server.members.by_peer:
                self._offers.append((worker, peer, since_s))
                continue
            if result is None or result.error:  # The worker was disconnected, or called too late.
                self._at(self._now, partial(self._averaged, worker, None, since_s))
                continue
            mean = torch.frombuffer(bytearray(result.values), dtype=torch.float32)
            worker.wire_down += mean.nbytes + FRAME_BYTES
            worker.down_order_s = max(worker.down_order_s, worker.down.transit(self._now, mean.nbytes + FRAME_BYTES))
            self._at(worker.down_order_s, partial(self._averaged, worker, mean, since_s))

    def _averaged(self, worker: _Worker, mean: Tensor | None, since_s: float) -> None:
        if worker.trainer.mixvr is not None and mean is not None:
            worker.trainer.mixvr.load_average(mean)
        worker.session.record_wait(self._now - since_s)
        self._train(worker)

    # --- evaluation -----------------------------------------------------------------------------------------

    def _collect(self, index: int, round_: int) -> None:
        vectors = self._collected.setdefault(round_, {})
        vectors[index] = self._workers[index].session.copy_local_values()
        aside = {m.slot for m in self._server.members.workers() if m.straggler_aggregator is not None}
        if len(vectors) < sum(w.alive and w.session.has_joined and w.index not in aside for w in self._workers):
            return
        for stale in [r for r in self._collected if r < round_]:
            del self._collected[stale]
        del self._collected[round_]
        mean = np.mean([v.astype(np.float64) for v in vectors.values()], axis=0).astype(np.float32)
        dimension = self._evaluation_view.layout.num_parameters
        self._evaluation_view.load_parameters(mean[:dimension])
        self._evaluation_view.load_buffers(mean[dimension:])
        found = self._plan.task.evaluate(self._evaluation_model)
        elapsed = self._server.elapsed_s(self._now)
        for worker in self._workers:
            self._count(worker)
        steps = [w.session.steps for w in self._workers]
        self._result.evaluations.append(SimulatedEvaluation(round_, elapsed, steps, found.loss, found.accuracy))
        if self._recorder is not None:
            self._recorder.evaluation(self._result.evaluations[-1])
        target = self._plan.target_loss
        if target is not None and found.loss <= target and self._result.seconds_to_target is None:
            self._result.seconds_to_target = elapsed
            self._carry_out(self._server.request_stop("the target loss is reached", self._now))

    # --- failures -------------------------------------------------------------------------------------------

    def _churn(self) -> None:
        """Let some workers die silently; new ones replace them after a while. None dies once the run is to end, since
        the final round waits for each that may come back."""
        if self._server.stop_reason is not None:
            return
        for worker in self._workers:
            if worker.alive and worker.session.has_joined and self._rng.random() < self._plan.churn:
                self._count(worker)
                worker.step = None  # its model may already have the step that it never ends
                worker.alive, worker.died_s = False, worker.session.elapsed_s
                self._result.deaths += 1
                peer, worker.peer = worker.peer, None
                if peer is not None and self._streams.pop(peer, None) is not None:
                    self._carry_out(self._server.on_disconnect(peer, self._now))
                self._at(self._now + self._plan.downtime_s, lambda w=worker: self._reborn(w))  # type: ignore[misc]
        self._at(self._now + self._plan.churn_every_s, self._churn)

    def _reborn(self, dead: _Worker) -> None:
        if self._server.phase is Phase.FINISHED:
            return
        worker = self._make_worker(dead.index, dead.incarnation + 1, dead)
        self._workers[dead.index] = worker
        self._connect(worker)
        self._at(self._now + self._limits.heartbeat_s, lambda: self._beat(worker))

    # --- the end --------------------------------------------------------------------------------------------

    def _finish(self) -> SimulationResult:
        result, state = self._result, self._server.replica
        result.virtual_seconds = self._server.elapsed_s(self._now)
        result.rounds = state.position.round if state else 0
        for w in self._workers:
            result.steps.append(w.session.steps)
            result.idle_fraction.append(w.session.idle_fraction)
            result.finished.append(w.session.finished)
            result.run_seconds.append(w.session.elapsed_s if w.alive else w.died_s)
            result.bytes_up.append(w.session.engine.bytes_up)
            result.bytes_down.append(w.session.engine.bytes_down)
            result.wire_up.append(w.wire_up)
            result.wire_down.append(w.wire_down)
            result.vectors.append(w.session.copy_local_values())
            result.ledgers.append(w.session.contributions)
            for key, count in result.ledgers[-1].items():
                result.contributions[key] = result.contributions.get(key, 0) + count
        if state is not None and self._server.aggregator is not None:
            result.tuning = self._server.aggregator.tuner
            result.consensus, result.statistics = state.vector, state.buffers
            result.layout = self._server.layout
        return result


@contextmanager
def _rarely_collected() -> Iterator[None]:
    """Within the block, Python rarely looks for unused cycles of objects."""
    usual = gc.get_threshold()
    gc.set_threshold(max(COLLECTED_AFTER, usual[0]) if usual[0] else 0, *usual[1:])
    try:
        yield
    finally:
        gc.set_threshold(*usual)


def execute(plan: SimulationPlan, args: Namespace) -> dict[str, Any]:
    """Simulate; returns the summary. With `args.output` it writes a run folder there, as `loscar run` does.

    Raises:
        ConfigError: see `Simulation.run` and `RunFolder`.
    """
    if args.output is None:
        return summary_of(plan, Simulation(plan).run())
    folder = RunDirectory(args.output)
    folder.write_options(args)
    recorder = Recorder(folder, plan.workers)
    try:
        result = Simulation(plan, recorder).run()
    finally:
        recorder.flush()
    summary = summary_of(plan, result)
    recorder.finish(plan, result, summary)
    return summary
