"""The input and the result of a simulation, and its summary in the format of a real run."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from loscar_cli.link_spec import LinkSpec
from loscar_cli.run_dir.summary import build_summary
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.server.config import ServerLimits
from loscar_core.server.status import RunStatus
from loscar_lab.simulator.cpu import DEFAULT_CPU_COSTS, CpuCosts
from loscar_lab.simulator.evaluator import Evaluator
from loscar_lab.tasks import Task


@dataclass(frozen=True, slots=True)
class WorkerChurn:
    """Periodic crashes of simulated workers.

    Attributes:
        fraction: Probability that a worker crashes in each interval.
        interval_s: Virtual seconds between two waves of crashes.
        downtime_s: Virtual seconds until a new worker replaces a crashed one.
    """

    fraction: float = 0.0
    interval_s: float = 10.0
    downtime_s: float = 5.0

    def __post_init__(self) -> None:
        if not 0 <= self.fraction <= 1:
            raise ConfigError(f"churn must be in [0, 1], got {self.fraction:g}")


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The description of a run to simulate.

    Attributes:
        config: Configuration of the run. The run must end by rounds, duration, steps or `target_loss`.
        step_s: Duration of one optimizer step of each worker, in virtual seconds. Must be positive.
        partition: How the training data is split among the workers, in the syntax of `--partition`.
        target_loss: Test loss of the mean model at which the run stops. None sets no target.
        limits: The server's limits. None selects defaults that wait for all workers.
        max_virtual_s: Virtual time after which the simulation fails.
        batch_sizes: Batch size of each worker. None uses the task's batch size.
        site_steps: Length of each worker's loop in a run without split work. None lets all train until the run ends.
        schedules: Arguments of `SyncScheduleOverrides` for each worker. None uses the run's schedule.
        devices: Device of each worker. None uses the CPU.
        payload_scale: Factor on the bytes and the CPU time of the model's values. Above 1, a small model stands in for
            a large one.
        cpu_costs: CPU time per averaged value on the workers and on the server.
        eval_every: Rounds between two evaluations of the mean of the local models; 0 disables them.
        keep_models: Whether to keep the local models from before the final round.
    """

    task: Task
    config: RunConfig
    workers: int
    links: tuple[LinkSpec, ...]
    step_s: tuple[float, ...]
    partition: str = "iid"
    target_loss: float | None = None
    churn: WorkerChurn = WorkerChurn()
    limits: ServerLimits | None = None
    max_virtual_s: float = 1e6
    batch_sizes: tuple[int, ...] | None = None
    schedules: tuple[dict[str, Any], ...] | None = None
    devices: tuple[str, ...] | None = None
    payload_scale: float = 1.0
    cpu_costs: CpuCosts = DEFAULT_CPU_COSTS
    eval_every: int = 0
    keep_models: bool = False
    site_steps: tuple[int, ...] | None = None

    @property
    def server_limits(self) -> ServerLimits:
        """The server's limits and timeouts: those given in `limits`, or defaults that wait for all workers.

        The chunks of a snapshot keep their size on the link, whatever `payload_scale` is. Rounds pass only between two
        chunks, so a worker that got a scaled-up model in one chunk would fall behind and download it again, forever.
        """
        limits = self.limits or ServerLimits(
            min_workers=self.workers, max_workers=self.workers, worker_timeout_s=60.0, heartbeat_s=2.0
        )
        sizes = replace(
            limits.sizes,
            snapshot_chunk_size=math.ceil(limits.sizes.snapshot_chunk_size / self.payload_scale),
            min_snapshot_chunk_size=math.ceil(limits.sizes.min_snapshot_chunk_size / self.payload_scale),
        )
        return replace(limits, sizes=sizes)

    def __post_init__(self) -> None:
        for name in ("links", "step_s", "batch_sizes", "devices"):
            values = getattr(self, name)
            if values is not None and len(values) != self.workers:
                raise ConfigError(f"{name} must have one entry for each of {self.workers} workers, got {len(values)}")
        if min(self.step_s) <= 0:
            raise ConfigError("--step-time must be positive in a simulation")
        has_one_script = self.partition == "iid" and len(set(self.batch_sizes or ())) <= 1
        if self.config.steps is not None and not has_one_script:
            raise ConfigError("with --steps, all workers run the same script: give one --batch-size and no --partition")


@dataclass(frozen=True, slots=True)
class SimulatedEvaluation:
    """Test metrics of the mean of the workers' models after a round, with the run time and step counts."""

    round: int
    time: float
    steps: list[int]
    loss: float
    accuracy: float | None


@dataclass(frozen=True, slots=True)
class GlobalModel:
    """The server's model at the end of a simulation, as flat float32 vectors."""

    layout: Layout
    parameters: Floats
    buffers: Floats


@dataclass
class SimulationResult:
    """The result of a simulation.

    Attributes:
        status: The server's status at the end of the run.
        workers: Each worker's result, as a real worker writes it to workers/NAME.json.
        vectors: Each worker's final local model as float32: the parameters, followed by the buffers.
        wire_up, wire_down: Bytes on each worker's link, including framing and heartbeats.
        seconds_to_target: Run time until the target loss was reached. None if it was not reached.
        deaths: Number of workers that churn killed.
        global_model: The final global model. None if training never started.
        local_models: With `keep_models`, each worker's parameters and buffers after its last training round.
        distances: (round, distance from the mean) for every merge, for methods that keep the workers apart.
    """

    status: RunStatus = field(default_factory=RunStatus)
    workers: list[dict[str, Any]] = field(default_factory=list)
    vectors: list[Floats] = field(default_factory=list)
    wire_up: list[int] = field(default_factory=list)
    wire_down: list[int] = field(default_factory=list)
    evaluations: list[SimulatedEvaluation] = field(default_factory=list)
    seconds_to_target: float | None = None
    deaths: int = 0
    global_model: GlobalModel | None = None
    local_models: dict[int, Floats] = field(default_factory=dict)
    distances: list[tuple[int, float]] = field(default_factory=list)


def summarize(plan: SimulationPlan, result: SimulationResult) -> dict[str, Any]:
    """Evaluate the final model, and return the contents of `summary.json` for a simulation."""
    summary = build_summary(plan.config, result.status, result.workers, result.distances)
    summary["virtual_seconds"] = summary.pop("wall_seconds")
    del summary["reconnects"]
    if (model := result.global_model) is not None:
        metrics = Evaluator(plan.task, plan.config.seed).evaluate(model.parameters, model.buffers)
        summary.update(loss=metrics.loss, accuracy=metrics.accuracy)
    return summary | {
        "task": plan.task.name,
        "target_loss": plan.target_loss,
        "seconds_to_target": result.seconds_to_target,
        "bytes_wire_up": result.wire_up,
        "bytes_wire_down": result.wire_down,
        "deaths": result.deaths,
        "evaluations": [asdict(evaluation) for evaluation in result.evaluations],
    }
