"""Predicts the settings that a run will choose for given links, and its cost.

The run is simulated with the real state machines until auto-tuning has converged. A small proxy model stands in for the
real model; its messages are scaled so that they occupy the links and the CPUs as long as the real ones would.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from loscar._sync.communicator import MAX_UNMERGED_MODEL_FRACTION
from loscar.tasks.base import ArrayDataset, Batch, Task
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import RoundKind, resolve_num_coordinates
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.autotune import HYSTERESIS_FACTOR, MAX_INT1_TRANSFER_STEPS, MIN_ROUND_INTERVAL_S
from loscar_core.server.config import ServerLimits
from loscar_lab.netem.link_spec import LinkSpec, OneWayLinkSpec
from loscar_lab.simulator.cpu import DEFAULT_CPU_COSTS, CpuCosts
from loscar_lab.simulator.result import SimulatedMerge, SimulationPlan, SimulationResult
from loscar_lab.simulator.simulator import Simulation


class Traffic(NamedTuple):
    """Bytes from workers to the server, and from the server to workers."""

    up: float
    down: float


class PeakMemory(NamedTuple):
    worker_bytes: int
    server_bytes: int


DAY_S = 86_400.0

HEARTBEAT_BYTES_PER_DAY = Traffic(up=101 * DAY_S / 2, down=29 * DAY_S / 2)
"""Bytes per day of one worker's heartbeats, and of the server's replies."""

TUNING_ROUNDS = 300
"""Rounds that are simulated to let auto-tuning converge."""

MAX_FIRST_STEP_ROUNDS = 5000
"""Limit of the additional rounds for the first step, before whose end the auto-tuner knows no step time."""

MEASURED_ROUNDS = 50
"""Rounds that are simulated after tuning. The second half of them is averaged."""

MAX_STAND_IN_MODEL_SIZE = 1 << 13
"""Maximum number of parameters of the proxy model."""

_MIN_PROXY_BUCKET_SIZE = 64


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """A group of `count` workers with the same step time in seconds and the same link to the server."""

    step_s: float
    link: LinkSpec
    count: int = 1


@dataclass(frozen=True, slots=True)
class ClusterScenario:
    """The model size, workers and links for which `loscar plan` predicts a run.

    Attributes:
        num_parameters: Number of trainable parameters of the model.
        config: The settings that the user has fixed.
        server_link: The server's own link, or None if it is unlimited. The links in `groups` already include it.
    """

    num_parameters: int
    groups: tuple[WorkerGroup, ...]
    config: RunConfig
    server_link: LinkSpec | None = None
    cpu_costs: CpuCosts = DEFAULT_CPU_COSTS

    def __post_init__(self) -> None:
        if self.config.selection is SelectionKind.TOPK:
            raise ConfigError(f"--selection {self.config.selection.value} cannot be planned: use sweep, random or all")

    @property
    def workers(self) -> int:
        return sum(group.count for group in self.groups)

    @property
    def groups_during_run(self) -> tuple[WorkerGroup, ...]:
        """The groups with the time between their optimizer steps during the run.

        Machines that split work finish each step together. The script is assumed to have one micro-batch per machine
        in a step, so a slower machine omits some steps.
        """
        if not self.config.split_work:
            return self.groups
        shared_step_s = 1 / sum(group.count / group.step_s for group in self.groups)
        return tuple(replace(group, step_s=max(shared_step_s, group.step_s / self.workers)) for group in self.groups)


def divide_server_bandwidth(link: LinkSpec, server: LinkSpec, workers: int) -> LinkSpec:
    """Return a worker's effective link when `workers` workers use the server's link at the same time."""

    def combine(worker_side: OneWayLinkSpec, server_side: OneWayLinkSpec) -> OneWayLinkSpec:
        server_rate = math.inf if server_side.rate_bytes_per_s is None else server_side.rate_bytes_per_s / workers
        rate = min(server_rate, worker_side.rate_bytes_per_s or math.inf)
        delay_s, jitter_s = worker_side.delay_s + server_side.delay_s, worker_side.jitter_s + server_side.jitter_s
        return replace(
            worker_side, delay_s=delay_s, jitter_s=jitter_s, rate_bytes_per_s=None if rate == math.inf else rate
        )

    return replace(link, up=combine(link.up, server.down), down=combine(link.down, server.up))


@dataclass(frozen=True, slots=True)
class RoundProfile:
    """The average round of one worker of a group, after auto-tuning has converged.

    Attributes:
        steps: Optimizer steps between two merges.
        overlap_steps: Optimizer steps between sending parameters and merging their average.
        idle_fraction: Fraction of the time in which training is blocked.
        wire_up, wire_down: Bytes sent and received on the link per round.
        uplink_utilization, downlink_utilization: Fraction of the time in which the link is busy; 0 if it is unlimited.
        round_s: Seconds between two rounds.
        is_straggler: Whether the worker is a straggler. The other fields then describe its asynchronous rounds.
    """

    steps: float
    overlap_steps: float
    idle_fraction: float
    wire_up: float
    wire_down: float
    uplink_utilization: float
    downlink_utilization: float
    round_s: float
    is_straggler: bool = False

    @property
    def bytes_per_day(self) -> Traffic:
        """Bytes that one worker sends and receives on its link per day, including heartbeats."""
        rounds = DAY_S / self.round_s
        heartbeats = HEARTBEAT_BYTES_PER_DAY
        return Traffic(rounds * self.wire_up + heartbeats.up, rounds * self.wire_down + heartbeats.down)


@dataclass(frozen=True, slots=True)
class RunEstimate:
    """The predicted settings and timing of a run's synchronous rounds.

    Attributes:
        coordinates: Number of coordinates that a round sends.
        sync_interval_s: Seconds from the opening of a round until the workers send their updates.
        round_s: Seconds between two rounds.
        flight_s: Seconds from an upload until its average arrives, for the slowest synchronous group.
        profiles: The average round of each group in `scenario.groups`.
        start_s: Upper bound for the seconds until all workers have the initial model.
        final_s: Total seconds of the final rounds.
    """

    scenario: ClusterScenario
    coordinates: int
    wire_dtype: WireDtype
    sync_interval_s: float
    round_s: float
    flight_s: float
    profiles: tuple[RoundProfile, ...]
    start_s: float
    final_s: float

    @property
    def payload(self) -> int:
        """Payload bytes per worker, round and direction, as counted by `bytes_up` and `bytes_down` of a run."""
        return payload_size(self.wire_dtype, self.coordinates)

    @property
    def rounds_per_coordinate(self) -> float:
        return self.scenario.num_parameters / self.coordinates

    @property
    def synchronous_profiles(self) -> list[RoundProfile]:
        """The average round of each group of workers that is fast enough to take part in synchronous rounds."""
        return [profile for profile in self.profiles if not profile.is_straggler]

    @property
    def num_stragglers(self) -> int:
        return sum(group.count for group, c in zip(self.scenario.groups, self.profiles, strict=True) if c.is_straggler)

    @property
    def steps_per_coordinate(self) -> float:
        """Steps of the fastest group between two averages of the same coordinate."""
        return self.rounds_per_coordinate * max(c.steps for c in self.synchronous_profiles)

    @property
    def profiles_by_slot(self) -> list[RoundProfile]:
        """The timing and traffic of an average round for each worker, in the order of the workers' indices."""
        return [c for c, group in zip(self.profiles, self.scenario.groups, strict=True) for _ in range(group.count)]

    @property
    def server_bytes_per_day(self) -> Traffic:
        """Bytes that the server receives and sends on its link per day."""
        traffic = [profile.bytes_per_day for profile in self.profiles_by_slot]
        return Traffic(sum(worker.up for worker in traffic), sum(worker.down for worker in traffic))

    def memory(self) -> PeakMemory:
        """Estimate the peak memory in bytes of a worker and of the server, excluding model, optimizer and libraries.

        A worker holds a replica, the indices, values and payloads of a few rounds, and the averages
        that arrive during one step. The server holds the global model, a copy for downloads, and all updates of a
        round. Depending on the model's size, the server also holds the error-feedback residual, the outer momentum
        and a copy of the model for each straggler.
        """
        d, k = self.scenario.num_parameters, self.coordinates
        policy = MemoryPolicy.for_model(d)
        low_precision = self.scenario.config.wire_dtype is not WireDtype.FLOAT32
        selection_bytes = 19 * k if self.scenario.config.selection is SelectionKind.RANDOM else 0
        pending_values = min(d, k * max(group.step_s for group in self.scenario.groups_during_run) / self.round_s)
        if policy.spills_to_disk:  # The excess of pending values goes to disk.
            pending_values = min(pending_values, MAX_UNMERGED_MODEL_FRACTION * d)
        worker = 4 * d + 36 * k + round(4 * pending_values) + 3 * self.payload + selection_bytes
        num_vectors = low_precision + (not self.scenario.config.setting_without_outer_step)
        server = (
            (8 if policy.residual_on_disk else 8 + 4 * num_vectors) * d
            + (16 if low_precision else 12) * k
            + 2 * self.payload
            + selection_bytes
        )
        replicas = min(self.num_stragglers, policy.max_stragglers_in_memory)  # The others are on disk.
        return PeakMemory(worker, server + self.payload * self.scenario.workers + 4 * d * replicas)


class _ProxyTask(Task):
    """A task whose model is one vector that changes in every step, so that there is always an update to send."""

    def __init__(self, size: int, workers: int, *, identical_models: bool) -> None:
        dataset = ArrayDataset(torch.zeros(workers, 1), torch.zeros(workers))
        super().__init__("plan", dataset, dataset, batch_size=1, lr=1e-3)
        self._size = size
        self._identical_models = identical_models
        self._initial_value = 0

    def build_model(self) -> nn.Module:
        model = nn.Module()
        if not self._identical_models:
            self._initial_value += 1  # Workers with different models must download one.
        model.vector = nn.Parameter(torch.full((self._size,), float(self._initial_value)))
        return model

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return cast(Tensor, model.vector).sum()


def _simulate(
    scenario: ClusterScenario, groups: tuple[WorkerGroup, ...], config: RunConfig, *, identical_models: bool
) -> tuple[SimulationResult, list[list[SimulatedMerge]]]:
    """Simulate one worker for each of `groups`, and return the result and each worker's merges."""
    size = scenario.num_parameters
    # The server handles the contributions of all workers, not only of those that are simulated.
    server_ns = scenario.cpu_costs.server_ns_per_contribution * scenario.workers / len(groups)
    proxy_size = min(size, MAX_STAND_IN_MODEL_SIZE)

    def without_jitter(direction: OneWayLinkSpec) -> OneWayLinkSpec:
        """Add the jitter to the delay: chunks arrive in order, so the slowest chunk determines the latency."""
        return replace(direction, delay_s=direction.delay_s + direction.jitter_s, jitter_s=0.0)

    defaults = TransferSizes()
    bucket_size = max(_MIN_PROXY_BUCKET_SIZE, defaults.max_bucket_size * proxy_size // size)
    large_model_size = max(1, defaults.memory.large_model_size * proxy_size // size)
    sizes = replace(
        defaults,
        max_bucket_size=bucket_size,
        memory=replace(
            defaults.memory,
            large_model_size=large_model_size,
            very_large_model_size=proxy_size if MemoryPolicy.for_model(size).spills_to_disk else proxy_size + 1,
        ),
    )
    plan = SimulationPlan(
        _ProxyTask(proxy_size, len(groups), identical_models=identical_models),
        config,
        len(groups),
        tuple(LinkSpec(without_jitter(group.link.up), without_jitter(group.link.down)) for group in groups),
        tuple(group.step_s for group in groups),
        # A round may take longer than any default timeout; `round_timeout_s` advises on that afterwards.
        limits=ServerLimits(min_workers=len(groups), worker_timeout_s=1e12, round_timeout_s=1e12, sizes=sizes),
        max_virtual_s=1e12,
        payload_scale=size / proxy_size,
        cpu_costs=replace(scenario.cpu_costs, server_ns_per_contribution=server_ns),
    )
    merges: list[list[SimulatedMerge]] = [[] for _ in groups]
    return Simulation(plan, on_merge=lambda merge: merges[merge.worker].append(merge)).run(), merges


def _steps_per_simulated_step(scenario: ClusterScenario) -> float:
    """Return how many real steps one simulated step stands for, which bounds the time of the simulation.

    If even the fastest link needs very many steps for the model, the auto-tuner's choices no longer depend on them.
    """
    if scenario.config.has_fixed_sync_schedule or scenario.config.density is not None:
        return 1.0
    size = payload_size(WireDtype.INT1, scenario.num_parameters)
    transfer_steps = min(_transfer_seconds(size, group.link.up) / group.step_s for group in scenario.groups_during_run)
    return max(1.0, transfer_steps / (HYSTERESIS_FACTOR * MAX_INT1_TRANSFER_STEPS))


def estimate_run(scenario: ClusterScenario) -> RunEstimate:
    """Simulate the scenario and return its predicted settings and timing. Raises ConfigError if it is invalid."""
    num_parameters = scenario.num_parameters
    stride = _steps_per_simulated_step(scenario)
    groups = tuple(replace(group, step_s=stride * group.step_s) for group in scenario.groups_during_run)
    rounds = MEASURED_ROUNDS
    if not scenario.config.has_fixed_sync_schedule:
        first_step_rounds = int(min(group.step_s for group in groups) / MIN_ROUND_INTERVAL_S)
        rounds += TUNING_ROUNDS + min(first_step_rounds, MAX_FIRST_STEP_ROUNDS)
    config = replace(scenario.config, rounds=rounds, final_round=FinalRound.NONE)
    result, merges = _simulate(scenario, groups, config, identical_models=True)
    tuner = result.tuner
    assert tuner is not None
    count = resolve_num_coordinates(scenario.config, num_parameters, TransferSizes()) or math.ceil(
        num_parameters / tuner.sweep_length
    )
    profiles, flights_s = [], []
    for group, merged in zip(groups, merges, strict=True):
        profile = _measure_profile(group, merged)
        profiles.append(replace(profile, steps=stride * profile.steps, overlap_steps=stride * profile.overlap_steps))
        if not profile.is_straggler:
            records = [merge.record for merge in merged[-MEASURED_ROUNDS // 2 :]]
            since_capture_s = fmean(record.received_s - (record.captured_s or 0.0) for record in records)
            # With an automatic schedule, values are captured early and then wait for their round to open.
            flights_s.append(
                min(since_capture_s, profile.round_s - (0.0 if config.has_fixed_sync_schedule else tuner.pause_s))
            )
    return RunEstimate(
        scenario,
        count,
        tuner.wire_dtype,
        tuner.pause_s,
        max(profile.round_s for profile in profiles if not profile.is_straggler),
        max(flights_s),
        tuple(profiles),
        *_start_and_final_seconds(scenario),
    )


def _measure_profile(group: WorkerGroup, merges: list[SimulatedMerge]) -> RoundProfile:
    """Return the mean timing and traffic of a simulated worker's last rounds."""
    window = min(MEASURED_ROUNDS // 2, len(merges) - 1)
    records = [merge.record for merge in merges[-window:]]
    last_aggregate_s = records[-1].received_s
    round_s = max(1e-9, (last_aggregate_s - merges[-window - 1].record.received_s) / window)
    # Steps and bytes are counted at merges. A slow worker merges many rounds at once, and the last ones after the end.
    during_run = [merge for merge in merges if merge.record.merged_s <= last_aggregate_s] or merges
    last = during_run[-1]
    earlier = [merge for merge in during_run[:-window] if merge.record.merged_s < last.record.merged_s]
    run_start = replace(last, record=replace(last.record, steps=0, merged_s=0.0), wire_up=0, wire_down=0)
    first = earlier[-1] if earlier else run_start
    num_rounds = max(1e-9, last.record.merged_s - first.record.merged_s) / round_s
    up = (last.wire_up - first.wire_up) / num_rounds
    down = (last.wire_down - first.wire_down) / num_rounds
    return RoundProfile(
        steps=(last.record.steps - first.record.steps) / num_rounds,
        overlap_steps=fmean(record.overlap_steps for record in records),
        idle_fraction=fmean(record.waited_s for record in records) / round_s,
        wire_up=up,
        wire_down=down,
        uplink_utilization=_transfer_seconds(up, group.link.up) / round_s,
        downlink_utilization=_transfer_seconds(down, group.link.down) / round_s,
        round_s=round_s,
        is_straggler=RoundKind[records[-1].kind.upper()].is_async,
    )


def _transfer_seconds(size: float, direction: OneWayLinkSpec) -> float:
    return 0.0 if direction.rate_bytes_per_s is None else size / direction.rate_bytes_per_s


def _start_and_final_seconds(scenario: ClusterScenario) -> tuple[float, float]:
    """Return the seconds until all workers have the initial model, and the total seconds of the final rounds."""
    # With a single simulated worker, nobody would download the initial model.
    groups = scenario.groups if len(scenario.groups) > 1 else scenario.groups * 2
    wire_dtype = scenario.config.wire_dtype or WireDtype.INT8
    config = RunConfig(rounds=1, local_steps=1, selection=SelectionKind.ALL, wire_dtype=wire_dtype)
    result, merges = _simulate(scenario, groups, config, identical_models=False)
    finals = [[merge.record for merge in merged if merge.record.kind == "final"] for merged in merges]
    return result.started_s, max(records[-1].merged_s - (records[0].captured_s or 0.0) for records in finals)
