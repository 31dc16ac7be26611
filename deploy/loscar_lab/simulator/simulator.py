"""Simulates a complete training run under a virtual clock, in one process.

The simulation uses the server's state machine, the worker sessions and the link models of a real run, and computes real
gradients. An event queue replaces sockets, threads and the wall clock, so the result depends only on the seed. With a
fixed number of local and overlap steps, the result equals that of real processes bit for bit.
"""

from __future__ import annotations

import gc  # noqa: TID251 - It uses only the public interface.
import random
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from torch.optim import Optimizer

from loscar.client.retry_policy import may_retry
from loscar.round_record import RoundRecord
from loscar.simulation import DriftCorrection, FlatModel, SimulatedLoop, SimulatedSync, SyncScheduleOverrides
from loscar_cli.netem.link_model import OneWayLinkModel, OrderedChannel
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server import effects as fx
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status import RunStatus
from loscar_core.server.status_builder import build_status
from loscar_core.system.plugins import load_method
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.simulator.cpu import Processor
from loscar_lab.simulator.evaluator import Evaluator
from loscar_lab.simulator.events import EventQueue
from loscar_lab.simulator.network import SimulatedNetwork
from loscar_lab.simulator.recorder import Recorder
from loscar_lab.simulator.result import (
    GlobalModel,
    SimulatedEvaluation,
    SimulationPlan,
    SimulationResult,
    summarize,
)
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_lab.tasks.partition import BatchIterator, split_indices
from loscar_lab.trainer import Trainer, choose_device

RUN_ID = b"simulated run..."

MIN_PACE_DELAY_S = 1e-6
"""Shorter delays are rounding errors of the virtual clock."""

GC_THRESHOLD = 1_000_000
"""Allocations between two garbage collections during a simulation. A collection visits the objects of thousands of
workers and finds almost no cycles. With Python's default of 700, collections take a fifth of the time."""


class Simulation:
    """Simulates the server and all workers of one run."""

    def __init__(self, plan: SimulationPlan) -> None:
        self._plan = plan
        self._result = SimulationResult()
        self._events = EventQueue()
        self._server = ServerStateMachine(plan.config, plan.server_limits, RUN_ID, 0.0)
        self._network = SimulatedNetwork(
            self._events, self._server, plan, self._on_server_effects, self._on_delivery, self._on_error
        )
        self._evaluator = Evaluator(plan.task, plan.config.seed)
        self._partitions = split_indices(plan.task.labels(), plan.partition, plan.workers, plan.config.seed)
        self._method = load_method(plan.config.method)
        self._workers = [self._make_worker(index, 0, *self._make_link(index)) for index in range(plan.workers)]

    def run(self) -> SimulationResult:
        """Simulate until the server and every live worker have finished.

        Raises:
            ConfigError: If the run exceeds `plan.max_virtual_s`, or stalls because no event is left.
        """
        self._start()
        with _infrequent_gc():
            while self._server.phase is not ServerPhase.FINISHED:
                self._run_next_event()
            for worker in self._workers:  # Dead workers are no longer replaced, so the list does not change.
                while worker.is_running:
                    self._run_next_event()
        return self._complete_result()

    def _run_next_event(self) -> None:
        if not self._events:
            raise ConfigError("the simulation stalled: no event is left")
        callback = self._events.advance()
        if self._events.now > self._plan.max_virtual_s:
            raise ConfigError(f"the run did not end within {self._plan.max_virtual_s:g} virtual seconds")
        callback()

    # --- Setup ----------------------------------------------------------------------------------------------

    def _start(self) -> None:
        """Schedule the first events."""
        for worker in self._workers:
            self._start_worker(worker)
        if self._plan.churn.fraction:
            rng = random.Random(self._plan.config.seed)
            self._events.call_later(self._plan.churn.interval_s, partial(self._kill_workers, rng))
        self._network.schedule_tick()

    def _make_link(self, index: int) -> tuple[OrderedChannel, OrderedChannel]:
        """Create the uplink and the downlink of worker number `index`."""
        link = self._plan.links[index]
        # Each link has its own generator, so that its jitter does not depend on the other workers' traffic.
        rng = random.Random(f"{self._plan.config.seed} {index}")
        outages = [(start_s, start_s + duration_s) for start_s, duration_s in link.outages]
        uplink = OrderedChannel(OneWayLinkModel(link.up, outages, rng, link.rtt_s))
        downlink = OrderedChannel(OneWayLinkModel(link.down, outages, rng, link.rtt_s))
        return uplink, downlink

    def _make_worker(
        self, index: int, incarnation: int, uplink: OrderedChannel, downlink: OrderedChannel
    ) -> SimulatedWorker:
        plan = self._plan
        model = plan.task.make_model(plan.config.seed)
        if plan.devices is not None:
            model = model.to(choose_device(plan.devices[index]))
        trainer = Trainer(plan.task, model, self._method, self._make_batches(index, incarnation))
        flat_model = FlatModel(model, sizes=plan.server_limits.sizes)  # The trainer's optimizer may have added buffers.
        engine = WorkerStateMachine(
            f"w{index}",
            f"{index}-{incarnation}".encode().ljust(16, b"."),
            flat_model.layout,
            flat_model.read_parameters(),
            flat_model.read_buffers(),
            run_id=RUN_ID,
            slot=index,
            sizes=plan.server_limits.sizes,
        )
        session = SimulatedSync(
            flat_model,
            engine,
            lambda message: self._network.send_to_server(self._workers[index], message),
            SyncScheduleOverrides(**plan.schedules[index] if plan.schedules else {}),
            clock=lambda: self._events.now,
            call_later=self._events.call_later,
            on_round=partial(self._record_round, index),
        )
        session.stats.record_optimizer(trainer.optimizer)
        loop = None
        if plan.config.steps is None:
            session.stats.samples_per_step = trainer.batches.batch_size
            session.stats.work.total_steps = plan.site_steps[index] if plan.site_steps else 0
        else:
            loop = SimulatedLoop(session, [trainer.optimizer], plan.config.steps)
        model.train()
        return SimulatedWorker(
            index, incarnation, plan.step_s[index], uplink, downlink, session, trainer, Processor(self._events), loop
        )

    def _make_batches(self, index: int, incarnation: int) -> BatchIterator:
        plan = self._plan
        batch_size = plan.task.batch_size if plan.batch_sizes is None else plan.batch_sizes[index]
        if plan.config.steps is not None:  # All workers run the same script.
            return BatchIterator(plan.task.train, np.arange(len(plan.task.train)), batch_size, seed=plan.config.seed)
        samples = self._partitions[index]
        return BatchIterator(
            plan.task.train, samples, batch_size, seed=plan.config.seed, slot=index, incarnation=incarnation
        )

    def _start_worker(self, worker: SimulatedWorker) -> None:
        self._network.connect(worker)
        self._schedule_heartbeat(worker, self._server.limits.heartbeat_s)

    # --- Messages and timers --------------------------------------------------------------------------------

    def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        """Observe the actions that the server has requested. Benchmarks override this method."""

    def _on_delivery(self, worker: SimulatedWorker) -> None:
        """Let a worker that is joining or blocked continue, if the message that it just received allows that."""
        may_continue = worker.waiting_since_s is not None if worker.session.has_joined else worker.session.try_join()
        if may_continue:
            self._on_step_boundary(worker)
        if worker.loop is not None and worker.session.cursor.is_early and not worker.awaits_reply:
            self._send_heartbeat(worker)

    def _on_error(self, worker: SimulatedWorker, error: LoscarError) -> None:
        """Fail the simulation if the server rejected a worker with an error that would end a real worker."""
        if worker.alive and not may_retry(error):
            raise error

    def _send_heartbeat(self, worker: SimulatedWorker) -> None:
        if not worker.is_running:
            return
        heartbeat = worker.session.make_heartbeat(int(self._events.now * 1e9), self._plan.links[worker.index].rtt_s)
        interval_s = self._server.limits.heartbeat_s
        if worker.loop is not None and worker.session.has_joined:
            heartbeat = replace(heartbeat, micro_batches=worker.loop.make_report(worker.step_s))
            interval_s = worker.session.cursor.assignment.window_s
        worker.awaits_reply = True
        self._network.send_to_server(worker, heartbeat)
        self._schedule_heartbeat(worker, interval_s)

    def _schedule_heartbeat(self, worker: SimulatedWorker, delay_s: float) -> None:
        due_s = worker.heartbeat_due_s = self._events.now + delay_s

        def send_unless_postponed() -> None:
            if worker.heartbeat_due_s == due_s:
                self._send_heartbeat(worker)

        self._events.call_at(due_s, send_unless_postponed)

    # --- Training -------------------------------------------------------------------------------------------

    def _start_step(self, worker: SimulatedWorker) -> None:
        """Schedule the end of a worker's next step. Benchmarks override this to change rates and speeds."""
        self._events.call_later(worker.step_s, partial(self._end_step, worker))

    def _end_step(self, worker: SimulatedWorker) -> None:
        if not worker.is_running:
            return
        session, is_required = worker.session, self._plan.config.drift_correction
        if worker.drift_correction is None and (is_required or session.communicator.status.wants_gradients):
            worker.drift_correction = DriftCorrection(session.flat_model, is_required=is_required)
            if isinstance(optimizer := worker.trainer.optimizer, Optimizer):  # A task may update its weights by hand.
                optimizer.register_step_pre_hook(worker.drift_correction.before_step)
        loss = worker.trainer.step() if worker.loop is None else worker.loop.train(worker.trainer.step)
        worker.session.stats.losses.add(loss)
        if session.stats.work.total_steps:
            session.stats.work.on_step(session.stats.samples_per_step)
        worker.session.record_step()
        if worker.drift_correction is not None:
            worker.drift_correction.apply(session.gradients.exchange(worker.drift_correction, session.stats.steps))
        if session.stats.steps == session.stats.work.total_steps:
            session.start_drain(leave_when_drained=False)
            session.stats.draining = True
        if session.is_pace_report_due or session.stats.draining:
            self._send_heartbeat(worker)
        self._on_step_boundary(worker)

    def _on_step_boundary(self, worker: SimulatedWorker) -> None:
        """Merge the averages that have arrived and send parameters if a round is due. Then start a step, or block."""
        session = worker.session
        if worker.waiting_since_s is not None:
            session.stats.record_wait(self._events.now - worker.waiting_since_s)
        worker.waiting_since_s = None
        if session.finished:
            return
        mixvr = worker.trainer.mixvr
        while session.advance_until_trainable():
            if worker.loop is not None and not self._try_begin_assigned_step(worker, worker.loop):
                break
            if (delay_s := session.pace_delay_s()) > MIN_PACE_DELAY_S:
                self._events.call_later(delay_s, partial(self._on_delivery, worker))
                break
            if mixvr is None or not mixvr.prepare_round(session.status):
                session.begin_paced_step()
                self._start_step(worker)
                return
            session.request_round()
        if not session.finished:
            worker.waiting_since_s = self._events.now

    def _try_begin_assigned_step(self, worker: SimulatedWorker, loop: SimulatedLoop) -> bool:
        session = worker.session
        is_short_of_work = session.cursor.claim_early_report()
        has_begun = loop.try_begin_step()
        if (is_short_of_work and not worker.awaits_reply) or session.stats.draining:
            self._send_heartbeat(worker)
        if has_begun:
            worker.trainer.batches.seek(loop.step)
        else:
            session.advance()  # A loop that has just ended contributes to the open round.
        return has_begun

    # --- Churn ----------------------------------------------------------------------------------------------

    def _kill_workers(self, rng: random.Random) -> None:
        """Crash a random subset of the workers and schedule their replacement.

        Churn stops once the run is ending, because the final round would wait for every dead worker.
        """
        if self._server.ending.stop_reason is not None:
            return
        churn = self._plan.churn
        for worker in self._workers:
            if worker.alive and worker.session.has_joined and rng.random() < churn.fraction:
                worker.alive = False
                worker.died_s = worker.session.stats.elapsed_s
                self._result.deaths += 1
                self._network.disconnect(worker)
                self._events.call_later(churn.downtime_s, partial(self._replace_worker, worker))
        self._events.call_later(churn.interval_s, partial(self._kill_workers, rng))

    def _replace_worker(self, dead: SimulatedWorker) -> None:
        if self._server.phase is not ServerPhase.FINISHED:
            # The new worker inherits the link and its byte counts.
            uplink = OrderedChannel(dead.uplink.model, dead.uplink.bytes_sent)
            downlink = OrderedChannel(dead.downlink.model, dead.downlink.bytes_sent)
            self._workers[dead.index] = self._make_worker(dead.index, dead.incarnation + 1, uplink, downlink)
            self._start_worker(self._workers[dead.index])

    # --- Results --------------------------------------------------------------------------------------------

    def _record_round(self, index: int, record: RoundRecord) -> None:
        if record.distance is not None:
            self._result.distances.append((record.round, record.distance))
        kind = RoundKind[record.kind.upper()]
        # A final round makes the local models equal, and a straggler's rounds are numbered separately.
        if kind.ends_training or kind.is_async:
            return
        if self._plan.keep_models:
            self._result.local_models[index] = self._workers[index].session.flat_model.read_values()
        if self._plan.eval_every and record.round % self._plan.eval_every == 0:
            self._collect_model(index, record.round)

    def _record_evaluation(self, evaluation: SimulatedEvaluation) -> None:
        self._result.evaluations.append(evaluation)

    def _build_status(self) -> RunStatus:
        bytes_in = sum(worker.uplink.bytes_sent for worker in self._workers)
        bytes_out = sum(worker.downlink.bytes_sent for worker in self._workers)
        return build_status(self._server, self._events.now, bytes_in=bytes_in, bytes_out=bytes_out, first_round=1)

    def _collect_model(self, index: int, round_: int) -> None:
        """Collect a worker's model for an evaluation, and stop the run if the mean reaches the target loss."""
        vector = self._workers[index].session.flat_model.read_values()
        # Stragglers, dead workers and those that are still joining do not merge this round.
        stragglers = {m.slot for m in self._server.members.workers() if m.straggler_aggregator is not None}
        num_expected = sum(w.alive and w.session.has_joined and w.index not in stragglers for w in self._workers)
        metrics = self._evaluator.add(round_, index, vector, num_expected)
        if metrics is None:
            return

        # The last expected model has arrived, so the evaluation is complete.
        elapsed_s = self._server.handler.elapsed_s(self._events.now)
        steps = [worker.session.stats.steps for worker in self._workers]
        self._record_evaluation(SimulatedEvaluation(round_, elapsed_s, steps, metrics.loss, metrics.accuracy))

        target = self._plan.target_loss
        if target is not None and metrics.loss <= target and self._result.seconds_to_target is None:
            self._result.seconds_to_target = elapsed_s
            self._network.apply_effects(self._server.request_stop("the target loss is reached", self._events.now))

    def _complete_result(self) -> SimulationResult:
        result = self._result
        replica = self._server.replica
        result.status = self._build_status()
        for worker in self._workers:
            result.workers.append(worker.collect_results())
            result.vectors.append(worker.session.flat_model.read_values())
            result.wire_up.append(worker.uplink.bytes_sent)
            result.wire_down.append(worker.downlink.bytes_sent)
        if replica is not None and self._server.handler.aggregator is not None:
            assert self._server.layout is not None
            result.global_model = GlobalModel(self._server.layout, replica.vector, replica.buffers)
        return result


class RecordedSimulation(Simulation):
    """A simulation that also writes its rounds, its evaluations and the server's status to a run directory."""

    def __init__(self, plan: SimulationPlan, recorder: Recorder) -> None:
        super().__init__(plan)
        self._recorder = recorder

    def run(self) -> SimulationResult:
        result = super().run()
        self._recorder.run_dir.append_metrics(result.status)
        return result

    def _start(self) -> None:
        super()._start()
        self._events.call_at(0.0, self._record_status)

    def _record_round(self, index: int, record: RoundRecord) -> None:
        self._recorder.record_round(f"w{index}", record)
        super()._record_round(index, record)

    def _record_evaluation(self, evaluation: SimulatedEvaluation) -> None:
        super()._record_evaluation(evaluation)
        self._recorder.record_evaluation(evaluation)

    def _record_status(self) -> None:
        if self._server.phase is not ServerPhase.FINISHED:
            if self._server.handler.elapsed_s(self._events.now) >= 0:
                self._recorder.run_dir.append_metrics(self._build_status())
            self._events.call_later(self._recorder.status_interval_s, self._record_status)


@contextmanager
def _infrequent_gc() -> Iterator[None]:
    previous = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *previous[1:])
    try:
        yield
    finally:
        gc.set_threshold(*previous)


def execute(plan: SimulationPlan, args: Namespace) -> dict[str, Any]:
    """Simulate `plan` and return the summary. If `args.output` is set, write a run directory there.

    Raises:
        ConfigError: If the simulation stalls or does not end, or if the directory cannot be used.
    """
    if args.output is None:
        return summarize(plan, Simulation(plan).run())
    run_dir = RunDirectory(args.output)
    run_dir.write_options(args)
    recorder = Recorder(run_dir, plan.workers)
    try:
        result = RecordedSimulation(plan, recorder).run()
    finally:
        recorder.flush()
    summary = summarize(plan, result)
    recorder.finish(result, summary)
    return summary
