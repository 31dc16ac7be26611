"""Simulated fleets: the real protocol and real gradients in virtual time, on machines that may pause or leave."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from loscar_cli.link_spec import parse_links
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Leave, LeaveReason
from loscar_core.server.effects import LogLine, ServerEffect
from loscar_lab.simulator.simulator import Simulation, SimulationPlan
from loscar_lab.tasks.base import Evaluation, Task
from loscar_lab.tasks.partition import BatchIterator, partition


@dataclass(frozen=True, slots=True)
class Fleet:
    """The machines of a run. Times are fractions of the run's duration.

    Attributes:
        speeds: Speed of each machine relative to the fastest one.
        pause: Start and end of an interval in which the last machine stays connected but takes no steps.
        leaves_at: Time at which the last machine leaves the run.
    """

    speeds: tuple[float, ...]
    pause: tuple[float, float] | None = None
    leaves_at: float | None = None

    def is_working(self, index: int, progress: float) -> bool:
        """Return whether machine `index` takes steps at this fraction of the run."""
        if index < len(self.speeds) - 1:
            return True
        if self.pause is not None:
            return not self.pause[0] <= progress < self.pause[1]
        return self.leaves_at is None or progress < self.leaves_at


class FleetSimulation(Simulation):
    """Simulates a fleet for `config.duration_s`.

    Args:
        task: Model, data and optimizer.
        fleet: The machines.
        config: Configuration of the run; it must have a duration.
        step_s: Seconds per step of a machine of speed 1.
        link: Link specification, as for `loscar run --link`.
        schedule: Returns the learning rate, given a machine's index and the fraction of the run that is over. None
            keeps the task's rate.
        shared_data: Whether every machine samples from the whole training set instead of its own partition. Machine 0
            then draws the same batches in every fleet, which removes most of the noise from comparisons.
        plan: Further fields of `SimulationPlan`.

    Attributes:
        log: The server's log lines.
    """

    def __init__(
        self,
        task: Task,
        fleet: Fleet,
        config: RunConfig,
        step_s: float,
        link: str,
        schedule: Callable[[int, float], float] | None = None,
        *,
        shared_data: bool = False,
        **plan: Any,
    ) -> None:
        assert config.duration_s is not None
        self.log: list[str] = []
        self._fleet = fleet
        self._shared_data = shared_data
        self._duration_s = config.duration_s
        self._schedule = schedule
        count = len(fleet.speeds)
        step_times = tuple(step_s / speed for speed in fleet.speeds)
        super().__init__(SimulationPlan(task, config, count, tuple(parse_links(link, count)), step_times, **plan))

    def evaluate(self) -> Evaluation:
        """Run the simulation to its end, and return the test metrics of the final global model."""
        model = self.run().global_model
        assert model is not None
        return self._evaluator.evaluate(model.parameters, model.buffers)

    def logged(self, text: str) -> list[str]:
        """Return the server's log lines that contain `text`."""
        return [line for line in self.log if text in line]

    def _make_batches(self, index: int, incarnation: int) -> BatchIterator:
        if self._shared_data:
            self._partitions[index] = partition(self._plan.task.labels(), "iid", 1, 0, self._plan.config.seed)
        return super()._make_batches(index, incarnation)

    def _on_server_effects(self, effects: Sequence[ServerEffect]) -> None:
        self.log += [effect.text for effect in effects if isinstance(effect, LogLine)]
        super()._on_server_effects(effects)

    def _start_step(self, worker: Any) -> None:
        progress = max(0.0, self._server.handler.elapsed_s(self._events.now)) / self._duration_s
        if self._fleet.is_working(worker.index, progress):
            if self._schedule is not None:
                for group in worker.trainer.optimizer.param_groups:
                    group["lr"] = self._schedule(worker.index, min(1.0, progress))
            super()._start_step(worker)
        elif self._fleet.pause is not None:
            resumes_s = self._events.now + (self._fleet.pause[1] - progress) * self._duration_s + 1e-6
            self._events.call_at(resumes_s, lambda: self._on_step_boundary(worker))
        else:
            self._network.send_to_server(worker, Leave(LeaveReason.LEFT))
            worker.alive = False
