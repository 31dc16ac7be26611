"""Defers the optimizer steps of simulated workers, so that `BatchedSgd` can compute many of them at once.

A round reads or changes a worker's model only between two steps. A step therefore need not be computed until the
session has something to do at a step boundary, or until a heartbeat or an evaluation needs the step count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from loscar_lab.simulator.batched_steps import BatchedSgd, StepRequest
from loscar_lab.simulator.events import EventQueue
from loscar_lab.simulator.worker_state import SimulatedWorker


class DeferredStepRunner:
    """Tracks the steps that workers take in virtual time, and computes the steps only when they are needed.

    Args:
        events: The simulation's event queue.
        workers: All workers by index. The simulation replaces the entries of dead workers.
        sgd: Computes the steps.
        on_step_end: Called with a worker at the end of a step for which an event was scheduled.
        skip_idle_boundaries: Whether to omit that event while the worker's session has nothing to do.
    """

    def __init__(
        self,
        events: EventQueue,
        workers: Sequence[SimulatedWorker],
        sgd: BatchedSgd,
        on_step_end: Callable[[SimulatedWorker], None],
        *,
        skip_idle_boundaries: bool,
    ) -> None:
        self._events = events
        self._workers = workers
        self._sgd = sgd
        self._on_step_end = on_step_end
        self._skip_idle_boundaries = skip_idle_boundaries

    def start_step(self, worker: SimulatedWorker) -> None:
        end_s = self._events.now + worker.step_s
        worker.deferred.first = self._events.now, end_s
        worker.deferred.unscheduled = self._skip_idle_boundaries and _is_idle(worker)
        if not worker.deferred.unscheduled:
            self._events.call_at(end_s, partial(self._on_step_end, worker))

    def schedule_step_end_if_needed(self, worker: SimulatedWorker) -> None:
        """Schedule an event for the end of the worker's current step if the worker now has synchronization to do."""
        deferred = worker.deferred
        if deferred.first is None or not deferred.unscheduled or _is_idle(worker):
            return
        deferred.unscheduled = False
        start_s, end_s = deferred.first
        while self._has_ended(start_s, end_s):
            start_s, end_s = end_s, end_s + worker.step_s
        self._events.call_at(end_s, partial(self._on_step_end, worker))

    def report_steps(self, worker: SimulatedWorker) -> None:
        """Report the steps that have ended by now to the worker's session, computing them first if necessary."""
        deferred = worker.deferred
        while deferred.first is not None and self._has_ended(*deferred.first):
            if not deferred.losses:
                self._compute_steps()
            worker.session.report_loss(deferred.losses.popleft())
            worker.session.record_step()
            end_s = deferred.first[1]
            deferred.first = end_s, end_s + worker.step_s

    def stop(self, worker: SimulatedWorker) -> None:
        """Report the steps that have ended, and count no further steps until `start_step` is called."""
        self.report_steps(worker)
        worker.deferred.first = None

    def _has_ended(self, start_s: float, end_s: float) -> bool:
        """Return whether a step has ended. A tie is broken as if its end had been scheduled when it started."""
        now = self._events.now
        return end_s < now or (end_s == now and start_s <= self._events.current_scheduled_s)

    def _compute_steps(self) -> None:
        """Compute the steps of all workers, including the step in progress, whose result cannot change anymore."""
        workers = []
        requests = []
        for worker in self._workers:
            if worker.deferred.first is None:
                continue
            num_steps = 1
            end_s = worker.deferred.first[1]
            while end_s < self._events.now:
                num_steps += 1
                end_s += worker.step_s
            num_missing = num_steps - len(worker.deferred.losses)
            if num_missing > 0:
                workers.append(worker)
                requests.append(StepRequest(worker.flat_model, worker.trainer, num_missing))
        for worker, losses in zip(workers, self._sgd.run_steps(requests), strict=True):
            worker.deferred.losses.extend(losses)


def _is_idle(worker: SimulatedWorker) -> bool:
    return worker.session.primary.is_idle
