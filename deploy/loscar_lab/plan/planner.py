"""`loscar plan`: the settings that a run will choose for given links, and its cost.

The run is simulated with the real state machines until its settings have settled. A small model
stands for the large one: its values take as many bytes on the links as the large one's.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean
from typing import cast

import torch
from torch import Tensor, nn

from loscar._sync.communicator import MAX_PENDING_FRACTION
from loscar.round_record import RoundRecord
from loscar.tasks.base import ArrayDataset, Batch, Task
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.round_plan import RoundKind, resolve_count
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import TOP_K_SELECTIONS, SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_lab.simulator.result import SimulationPlan, SimulationResult
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.speedup import expected_speedup
from loscar_netem.link_spec import DirectionSpec, LinkSpec

DAY_S = 86_400.0

HEARTBEATS_PER_DAY = 101 * DAY_S / 2, 29 * DAY_S / 2
"""Bytes of a worker's heartbeats in a day, and of the replies."""

SETTLING, COUNTED = 300, 50
"""Simulated rounds until the settings have settled, and those that are measured."""

SMALL = 1 << 13
"""Size of the small model."""

_PART = 64
"""Fewest positions in one of its parts."""


@dataclass(frozen=True, slots=True)
class Seat:
    """A group of equal workers: seconds per step, link to the server, and number."""

    step_s: float
    link: LinkSpec
    count: int = 1


@dataclass(frozen=True, slots=True)
class Question:
    """What to plan.

    Attributes:
        dimension: trainable parameters.
        seats: the groups of workers.
        config: what is decided already.
        server_link: the server's own link, from its side; the seats' links are no faster than their share of it. None
            for one that is fast enough.
    """

    dimension: int
    seats: tuple[Seat, ...]
    config: RunConfig
    server_link: LinkSpec | None = None

    def __post_init__(self) -> None:
        if self.config.selection in TOP_K_SELECTIONS:
            raise ConfigError(f"--selection {self.config.selection.value} cannot be planned: use sweep, random or all")

    @property
    def workers(self) -> int:
        return sum(seat.count for seat in self.seats)


def shared(link: LinkSpec, server: LinkSpec, workers: int) -> LinkSpec:
    """A worker's link as it is when all workers use the server's at the same time."""

    def through(own: DirectionSpec, other: DirectionSpec) -> DirectionSpec:
        share = math.inf if other.rate_bytes_per_s is None else other.rate_bytes_per_s / workers
        rate = min(share, own.rate_bytes_per_s or math.inf)
        delay_s, jitter_s = own.delay_s + other.delay_s, own.jitter_s + other.jitter_s
        return replace(own, delay_s=delay_s, jitter_s=jitter_s, rate_bytes_per_s=None if rate == math.inf else rate)

    return replace(link, up=through(link.up, server.down), down=through(link.down, server.up))


@dataclass(frozen=True, slots=True)
class Course:
    """An average round of one group of workers, once the settings have settled.

    Attributes:
        steps: from a merge to the next.
        overlap_steps: from the values that were sent to their merge.
        idle: share of the time in which training waits.
        wire_up, wire_down: bytes of a round on the wire.
        up, down: share of the time in which the link is busy; 0 for an unlimited one.
        round_s: seconds from one of its rounds to the next.
        aside: the rounds go on without this group, which exchanges its progress beside them. Then all this is about
            rounds of its own.
    """

    steps: float
    overlap_steps: float
    idle: float
    wire_up: float
    wire_down: float
    up: float
    down: float
    round_s: float
    aside: bool = False

    @property
    def bytes_per_day(self) -> tuple[float, float]:
        """Bytes on the wire of one worker of the group, up and down, with heartbeats."""
        rounds = DAY_S / self.round_s
        return rounds * self.wire_up + HEARTBEATS_PER_DAY[0], rounds * self.wire_down + HEARTBEATS_PER_DAY[1]


@dataclass(frozen=True, slots=True)
class Plan:
    """A run's settings and its rounds, in which all groups take part that are not aside.

    Attributes:
        count: coordinates that a round carries.
        wire_dtype: of its values.
        pause_s: from its opening to the contributions.
        round_s: from a round to the next.
        flight_s: from the contribution until the answer has arrived, for the slowest group.
        courses: one for each seat.
        start_s: longest time until all workers have the initial model.
        final_s: duration of the final rounds together.
    """

    question: Question
    count: int
    wire_dtype: WireDtype
    pause_s: float
    round_s: float
    flight_s: float
    courses: tuple[Course, ...]
    start_s: float
    final_s: float

    @property
    def payload(self) -> int:
        """Bytes of values each way, as `bytes_up` and `bytes_down` of a run count them."""
        return payload_size(self.wire_dtype, self.count)

    @property
    def rounds_per_coordinate(self) -> float:
        return self.question.dimension / self.count

    @property
    def together(self) -> list[Course]:
        """Those of the groups that take part in the rounds."""
        return [course for course in self.courses if not course.aside]

    @property
    def workers_aside(self) -> int:
        """The number of workers without which the rounds go on."""
        return sum(seat.count for seat, c in zip(self.question.seats, self.courses, strict=True) if c.aside)

    @property
    def steps_per_coordinate(self) -> float:
        """From one average of a coordinate to the next, for the fastest group."""
        return self.rounds_per_coordinate * max(c.steps for c in self.together)

    @property
    def speedup(self) -> tuple[float, float]:
        """Lowest and highest expected speedup over the fastest machine. Stragglers count only for the highest."""
        everybody, synchronous = [], []
        for seat, course in zip(self.question.seats, self.courses, strict=True):
            speeds = [(1 - course.idle) / seat.step_s] * seat.count
            everybody += speeds
            synchronous += [] if course.aside else speeds
        fastest = max(everybody)
        # Waiting for the link, as blocking rounds do, is a loss against a machine that trains alone.
        busy = fastest * min(seat.step_s for seat in self.question.seats)
        low, _ = expected_speedup(synchronous if fastest in synchronous else [fastest], self.steps_per_coordinate)
        _, high = expected_speedup(everybody, self.steps_per_coordinate)
        return busy * low, busy * high

    @property
    def by_worker(self) -> list[Course]:
        """The course of each worker, by slot."""
        return [c for c, seat in zip(self.courses, self.question.seats, strict=True) for _ in range(seat.count)]

    @property
    def server_bytes_per_day(self) -> tuple[float, float]:
        """Bytes on the wire that the server receives and sends."""
        traffic = [course.bytes_per_day for course in self.by_worker]
        return sum(up for up, _ in traffic), sum(down for _, down in traffic)

    def memory(self) -> tuple[int, int]:
        """Approximate peak memory of a worker and of the server, in bytes, without model, optimizer and libraries.

        A worker has the anchor, some rounds' coordinates, values and payloads, and the averages that arrive during a
        step. The server has the consensus, a copy for downloads, and a round's buffers with all contributions. With a
        small model, a worker has the sum of its contributions to a new server term, and the server the rounding errors
        of narrow value types.
        """
        d, k = self.question.dimension, self.count
        policy = MemoryPolicy.for_model(d)
        narrow = self.question.config.wire_dtype is not WireDtype.FLOAT32
        making = 19 * k if self.question.config.selection is SelectionKind.RANDOM else 0
        arriving = min(d, k * max(seat.step_s for seat in self.question.seats) / self.round_s)
        if policy.spills_to_disk:  # in two bytes each, and the rest in files
            arriving = min(arriving, MAX_PENDING_FRACTION * d) / 2
        worker = (
            (8 if policy.keeps_unconfirmed_sum else 4) * d + 36 * k + round(4 * arriving) + 3 * self.payload + making
        )
        server = (
            (12 if narrow and not policy.residual_on_disk else 8) * d
            + (16 if narrow else 12) * k
            + 2 * self.payload
            + making
        )
        replicas = min(self.workers_aside, policy.max_stragglers_in_memory)  # Further ones are kept in files.
        return worker, server + 4 * k * self.question.workers + 4 * d * replicas


class _SmallModel(Task):
    """A vector that changes with every step: without progress nothing would be sent."""

    def __init__(self, size: int, workers: int, *, alike: bool) -> None:
        nothing = ArrayDataset(torch.zeros(workers, 1), torch.zeros(workers))
        super().__init__("plan", nothing, nothing, batch_size=1, lr=1e-3)
        self._size, self._alike, self._copies = size, alike, 0

    def build_model(self) -> nn.Module:
        model = nn.Module()
        self._copies += not self._alike  # unequal ones are sent the initial model
        model.vector = nn.Parameter(torch.full((self._size,), float(self._copies)))
        return model

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return cast(Tensor, model.vector).sum()


Merges = list[list[tuple[RoundRecord, int, int]]]
"""For each worker its merges, with the bytes on the wire so far, up and down."""


def _simulate(seats: tuple[Seat, ...], config: RunConfig, size: int, *, alike: bool) -> tuple[SimulationResult, Merges]:
    """Simulate a run with a model of `size` values. Its parts are as many as the large model's, as far as possible."""
    small = min(size, SMALL)

    def steady(direction: DirectionSpec) -> DirectionSpec:
        """With the chunks' largest delay, since they arrive in order."""
        return replace(direction, delay_s=direction.delay_s + direction.jitter_s, jitter_s=0.0)

    usual = Sizes()
    part, large = (
        max(_PART, usual.max_bucket_size * small // size),
        max(1, usual.memory.large_model_size * small // size),
    )
    sizes = replace(
        usual,
        max_bucket_size=part,
        memory=replace(
            usual.memory,
            large_model_size=large,
            very_large_model_size=small if MemoryPolicy.for_model(size).spills_to_disk else small + 1,
        ),
    )
    plan = SimulationPlan(
        _SmallModel(small, len(seats), alike=alike),
        config,
        len(seats),
        tuple(LinkSpec(steady(seat.link.up), steady(seat.link.down)) for seat in seats),
        tuple(seat.step_s for seat in seats),
        limits=ServerLimits(min_workers=len(seats), worker_timeout_s=1e12, round_timeout_s=1e12, sizes=sizes),
        max_virtual_s=1e12,
        payload_scale=size / small,
    )
    merges: Merges = [[] for _ in seats]
    return Simulation(plan, on_merge=lambda worker, *merge: merges[worker].append(merge)).run(), merges


def make_plan(question: Question) -> Plan:
    """Simulate the run. Raises ConfigError for impossible values."""
    dimension, seats = question.dimension, question.seats
    rounds = COUNTED if question.config.has_fixed_schedule else SETTLING + COUNTED
    config = replace(question.config, rounds=rounds, final_round=FinalRound.NONE)
    told, merges = _simulate(seats, config, dimension, alike=True)
    tuning = told.tuner
    assert tuning is not None
    count = resolve_count(question.config, dimension, Sizes()) or -(-dimension // tuning.sweep_length)
    courses, flights_s = [], []
    for seat, merged in zip(seats, merges, strict=True):
        course = _course(seat, merged)
        courses.append(course)
        if not course.aside:
            records = [record for record, *_ in merged[-COUNTED // 2 :]]
            since_copy_s = fmean(record.received_s - (record.snapshot_s or 0.0) for record in records)
            # With automatic pace, values are copied at the last step boundary and wait there for their round.
            flights_s.append(min(since_copy_s, course.round_s - (0.0 if config.has_fixed_schedule else tuning.pause_s)))
    return Plan(
        question,
        count,
        tuning.wire_dtype,
        tuning.pause_s,
        max(course.round_s for course in courses if not course.aside),
        max(flights_s),
        tuple(courses),
        *_start_and_end(question),
    )


def _course(seat: Seat, merges: list[tuple[RoundRecord, int, int]]) -> Course:
    """Return the average of a simulated worker's last rounds."""
    counted = min(COUNTED // 2, len(merges) - 1)
    records = [record for record, *_ in merges[-counted:]]
    last_answer_s = records[-1].received_s
    round_s = max(1e-9, (last_answer_s - merges[-counted - 1][0].received_s) / counted)
    # Steps and bytes are counted at merges. A slow worker merges many rounds at once, and the last ones after the end.
    in_run = [merge for merge in merges if merge[0].merged_s <= last_answer_s] or merges
    last, last_up, last_down = in_run[-1]
    earlier = [merge for merge in in_run[:-counted] if merge[0].merged_s < last.merged_s]
    first, first_up, first_down = earlier[-1] if earlier else (replace(last, steps=0, merged_s=0.0), 0, 0)
    num_rounds = max(1e-9, last.merged_s - first.merged_s) / round_s
    up, down = (last_up - first_up) / num_rounds, (last_down - first_down) / num_rounds
    return Course(
        steps=(last.steps - first.steps) / num_rounds,
        overlap_steps=fmean(record.overlap_steps for record in records),
        idle=fmean(record.waited_s for record in records) / round_s,
        wire_up=up,
        wire_down=down,
        up=_seconds(up, seat.link.up) / round_s,
        down=_seconds(down, seat.link.down) / round_s,
        round_s=round_s,
        aside=RoundKind[records[-1].kind.upper()].is_async,
    )


def _seconds(size: float, direction: DirectionSpec) -> float:
    return 0.0 if direction.rate_bytes_per_s is None else size / direction.rate_bytes_per_s


def _start_and_end(question: Question) -> tuple[float, float]:
    """Seconds until all workers have the initial model, and seconds of the final rounds together."""
    seats = question.seats if len(question.seats) > 1 else question.seats * 2
    wire_dtype = question.config.wire_dtype or WireDtype.INT8
    config = RunConfig(rounds=1, local_steps=1, selection=SelectionKind.ALL, wire_dtype=wire_dtype)
    result, merges = _simulate(seats, config, question.dimension, alike=False)
    finals = [[record for record, *_ in merged if record.kind == "final"] for merged in merges]
    return result.started_s, max(each[-1].merged_s - (each[0].snapshot_s or 0.0) for each in finals)
