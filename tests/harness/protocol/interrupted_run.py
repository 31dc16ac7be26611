"""Simulated training runs with default settings, in which connections break and processes are replaced."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from loscar_cli.link_spec import LinkSpec, parse_links
from loscar_core.protocol.config import RunConfig
from loscar_core.server.effects import LogLine, ServerEffect
from loscar_core.server.state_machine import ServerStateMachine
from loscar_lab.simulator.simulator import RUN_ID, Simulation, SimulationPlan
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_lab.tasks.base import Task
from tests.harness.protocol.fleets import LINK


class InterruptedRun(Simulation):
    """A run with one worker for each entry of `step_s`. All times are virtual seconds since the server's start.

    Attributes:
        log: The server's log lines.
        steps: Steps taken by all processes of each worker.
    """

    def __init__(self, task: Task, step_s: Sequence[float], config: RunConfig, link: str = LINK, **plan: Any) -> None:
        count = len(step_s)
        self.log: list[str] = []
        self.steps = [0] * count
        self._idle: set[int] = set()
        super().__init__(SimulationPlan(task, config, count, tuple(parse_links(link, count)), tuple(step_s), **plan))

    @property
    def server(self) -> ServerStateMachine:
        return self._server

    def at(self, time_s: float, action: Callable[[], object]) -> None:
        def act() -> None:
            action()

        self._events.call_at(time_s, act)

    def progress(self, index: int) -> float | None:
        """Return the completed fraction of the run that the worker's learning rate schedule sees."""
        return self._workers[index].session.stats.progress

    def loss(self) -> float:
        """Run to the end, and return the test loss of the global model."""
        model = self.run().global_model
        assert model is not None
        return self._evaluator.evaluate(model.parameters, model.buffers).loss

    def logged(self, text: str) -> list[str]:
        return [line for line in self.log if text in line]

    def disconnect(self, index: int, start_s: float, end_s: float) -> None:
        """Break a worker's connection, while it keeps training."""

        def cut() -> None:
            self._network.disconnect(self._workers[index])
            self._workers[index].session.on_disconnect()

        self.at(start_s, cut)
        self.at(end_s, lambda: self._network.connect(self._workers[index]))

    def change_link(self, index: int, time_s: float, link: str) -> None:
        """Give a worker another link. Messages that are in flight keep their arrival times."""

        def change() -> None:
            worker, spec = self._workers[index], LinkSpec.parse(link)
            worker.uplink.model.spec, worker.downlink.model.spec = spec.up, spec.down

        self.at(time_s, change)

    def end_script(self, index: int, time_s: float) -> None:
        """Let a worker stop training and wait for the end of the run."""

        def end() -> None:
            self._idle.add(index)
            session = self._workers[index].session
            session.stats.draining = True
            session.start_drain(leave_when_drained=False)

        self.at(time_s, end)

    def preempt(self, index: int, start_s: float, end_s: float) -> None:
        """Kill a worker, and start a new one without its state."""

        def kill() -> None:
            self._workers[index].alive = False
            self._network.disconnect(self._workers[index])

        self.at(start_s, kill)
        self.at(end_s, lambda: self._replace_worker(self._workers[index]))

    def stop(self, time_s: float) -> None:
        self.at(time_s, lambda: self._network.apply_effects(self._server.request_stop("enough", time_s)))

    def restart_server(self, time_s: float, **limits: Any) -> None:
        """Replace the server by one with other `limits`, to which the connected workers return a second later."""

        def restart() -> None:
            for worker in self._workers:
                if worker.peer is not None:
                    worker.peer = None
                    worker.session.on_disconnect()
                    self._events.call_later(1.0, partial(self._network.connect, worker))
            self._network._streams.clear()
            config = replace(self._plan.config, **limits)
            self._server = ServerStateMachine(config, self._plan.server_limits, RUN_ID, time_s)
            self._network._server = self._server

        self.at(time_s, restart)

    def _end_step(self, worker: SimulatedWorker) -> None:
        if worker.is_running and worker.index in self._idle:
            self._on_step_boundary(worker)
            return
        self.steps[worker.index] += worker.is_running
        super()._end_step(worker)

    def _on_server_effects(self, effects: Sequence[ServerEffect]) -> None:
        self.log += [effect.text for effect in effects if isinstance(effect, LogLine)]
        super()._on_server_effects(effects)
