"""A simulation's plan, its result, and its summary, which has the form of a real run's."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task
from loscar_cli.run_dir.writer import method_options, summarize_settings, valley_width
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import num_final_rounds
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.config import ServerLimits
from loscar_netem.link_spec import LinkSpec

MANY = 64
"""Workers from which on their steps are computed together."""


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """What to simulate.

    Attributes:
        task: model, data and loss.
        config: the run's configuration; it must end by rounds, duration, steps or target.
        workers: their number.
        links: one per worker.
        step_s: seconds of one local step of each worker, slowdown included; above 0.
        partition: as `loscar worker --partition`.
        target_loss: test loss of the average that ends the run, or None.
        churn: share of the workers that die (and are replaced) every `churn_every_s`, until the run is to end.
        churn_every_s: see `churn`.
        downtime_s: time until a dead worker is replaced.
        limits: the server's limits.
        max_virtual_s: virtual time after which the simulation gives up.
        batch_sizes: each worker's; None stands for the task's.
        devices: each worker's; None stands for the CPU.
        value_weight: bytes on a link for each byte of values; above 1, a small model stands for a large one.
        separate: whether each worker's steps are computed on their own, which gives the same bits as real processes.
            Otherwise those of all workers are computed together if the task allows it, which is many times as fast and
            equal within rounding. None: separate for fewer than `MANY` workers.
    """

    task: Task
    config: RunConfig
    workers: int
    links: tuple[LinkSpec, ...]
    step_s: tuple[float, ...]
    partition: str = "iid"
    target_loss: float | None = None
    churn: float = 0.0
    churn_every_s: float = 10.0
    downtime_s: float = 5.0
    limits: ServerLimits | None = None
    max_virtual_s: float = 1e6
    batch_sizes: tuple[int, ...] | None = None
    devices: tuple[str, ...] | None = None
    value_weight: float = 1.0
    separate: bool | None = None

    @property
    def sizes(self) -> Sizes:
        """How the server and the workers cut the model."""
        return Sizes() if self.limits is None else self.limits.sizes

    @property
    def together(self) -> bool:
        """Whether to compute the workers' steps together."""
        return self.workers >= MANY if self.separate is None else not self.separate

    def __post_init__(self) -> None:
        if len(self.links) != self.workers or len(self.step_s) != self.workers:
            raise ConfigError(f"links and step times for {self.workers} workers are needed")
        if any(given is not None and len(given) != self.workers for given in (self.batch_sizes, self.devices)):
            raise ConfigError(f"batch sizes and devices for {self.workers} workers are needed, or none")
        if min(self.step_s) <= 0:
            raise ConfigError("a simulated step takes time: give --step-time")
        if not 0 <= self.churn <= 1:
            raise ConfigError(f"churn {self.churn:g} is outside [0, 1]")
        if self.churn_every_s <= 0:
            raise ConfigError("churn every 0 s would never let the time pass")


@dataclass(frozen=True, slots=True)
class SimulatedEvaluation:
    """A test of the live models' average after one round."""

    round: int
    time: float
    steps: list[int]
    loss: float
    accuracy: float | None


@dataclass
class SimulationResult:
    """The result of a simulation.

    Attributes:
        started_s: virtual time at which the run's own time begins.
        steps, idle_fraction, bytes_up, bytes_down, wire_up, wire_down: of each worker, by slot.
        finished, run_seconds: whether each worker was there at the end, and its run time then, or at its death.
        vectors: the workers' models at the end: parameters, d float32, and statistics.
        ledgers: each worker's contributions by outcome; `contributions` has the sums.
        tuning: the last settings of ordinary rounds.
        together: whether the workers' steps were computed together.
        distances: (round, distance to the average) of all merges, for methods that keep workers apart.
    """

    started_s: float = 0.0
    virtual_seconds: float = 0.0
    rounds: int = 0
    evaluations: list[SimulatedEvaluation] = field(default_factory=list)
    seconds_to_target: float | None = None
    steps: list[int] = field(default_factory=list)
    idle_fraction: list[float] = field(default_factory=list)
    finished: list[bool] = field(default_factory=list)
    run_seconds: list[float] = field(default_factory=list)
    bytes_up: list[int] = field(default_factory=list)
    bytes_down: list[int] = field(default_factory=list)
    wire_up: list[int] = field(default_factory=list)
    wire_down: list[int] = field(default_factory=list)
    contributions: dict[str, int] = field(default_factory=dict)
    ledgers: list[dict[str, int]] = field(default_factory=list)
    deaths: int = 0
    vectors: list[Floats] = field(default_factory=list)
    consensus: Floats | None = None
    statistics: Floats | None = None
    layout: Layout | None = None
    tuning: AutoTuner | None = None
    stopped: str = ""
    lost_progress: dict[str, str] = field(default_factory=dict)
    together: bool = False
    distances: list[tuple[int, float]] = field(default_factory=list)


def summary_of(plan: SimulationPlan, result: SimulationResult) -> dict[str, Any]:
    """The summary in the form of a real run's, with `virtual_seconds` and the evaluations."""
    config, task = plan.config, plan.task
    last = 0 if result.layout is None else num_final_rounds(config, result.layout.num_parameters, plan.sizes)
    loss: float | None = None
    accuracy: float | None = None
    if result.consensus is not None and result.statistics is not None:
        model = task.make_model(config.seed)
        view = FlatModel(model)
        view.load_parameters(result.consensus[: view.layout.num_parameters])
        view.load_buffers(result.statistics)
        found = task.evaluate(model)
        loss, accuracy = found.loss, found.accuracy
    return {
        "task": task.name,
        **summarize_settings(config, plan.workers),
        "term": 1,
        "first_round": 1,
        "rounds": max(0, result.rounds - last),
        "final": config.final_round.value,
        "steps": result.steps,
        "virtual_seconds": result.virtual_seconds,
        "loss": loss,
        "accuracy": accuracy,
        "target_loss": plan.target_loss,
        "seconds_to_target": result.seconds_to_target,
        "bytes_up": result.bytes_up,
        "bytes_down": result.bytes_down,
        "bytes_wire_up": result.wire_up,
        "bytes_wire_down": result.wire_down,
        "step_seconds_median": list(plan.step_s),
        "idle_fraction": result.idle_fraction,
        "contributions": result.contributions,
        "deaths": result.deaths,
        "steps_together": result.together,
        "evaluations": [
            {"time": e.time, "round": e.round, "steps": e.steps, "loss": e.loss, "accuracy": e.accuracy}
            for e in result.evaluations
        ],
        "stopped": result.stopped,
        "lost_progress": result.lost_progress,
        "method_options": method_options(config),
        **valley_width(result.distances),
    }
