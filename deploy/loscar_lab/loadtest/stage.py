"""Derives the result of one stage of a load test from what its workers and servers have measured."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from loscar_cli.link_spec import LinkSpec
from loscar_core.backports import StrEnum
from loscar_core.server.status import RunStatus
from loscar_core.system.processes import ProcessUsage
from loscar_core.units import format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.synthetic_worker import RoundSample, SyntheticWorker

PERCENTILES = (50, 95, 99)

MAX_GENERATOR_CPU = 0.85
"""Fraction of a core from which a process of the load generator delays its own workers."""

MAX_CORE_WAIT_FRACTION = 0.2
"""Fraction of the time for which a process of the test may wait for a core. More means that the host is overloaded."""


class Verdict(StrEnum):
    """The outcome of a stage or of a whole test. An invalid result says nothing about the server."""

    PASSED = "passed"
    FAILED = "failed"
    INVALID = "invalid"


class Counters(NamedTuple):
    """The cumulative counters at one moment: of each server, of the generator's processes, and of all workers.

    `idle_s` has an entry for each synthetic worker.
    """

    time_s: float
    servers: Sequence[RunStatus]
    generators: Sequence[ProcessUsage]
    errors: dict[str, int]
    idle_s: Sequence[float]


@dataclass(frozen=True, slots=True)
class LinkResult:
    """The measurements of the workers that have one kind of link. `round_s` is empty if they completed no round."""

    workers: int
    timed_rounds: int
    round_s: dict[str, float]
    idle_fraction: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """The measurements with one number of workers. docs/load-testing.md defines the fields."""

    method: str
    selection: str
    merge: str
    workers: int
    stragglers: int
    rounds: int
    seconds: float
    timed_rounds: int
    round_s: dict[str, float]
    coordinates: int
    wire_dtypes: dict[str, int]
    bytes_per_contribution: float
    payload_bytes_per_contribution: float
    bytes_in_per_s: float
    bytes_out_per_s: float
    server_cpu: float
    server_cpu_s_per_contribution: float
    server_memory_bytes: int
    generator_cpu: float
    idle_fraction: float
    errors: dict[str, int]
    busy_s: dict[str, float]
    bottleneck: str
    links: dict[str, LinkResult]
    invalid_reason: str

    def meets(self, limit_s: float | None) -> bool:
        """Return whether the rounds were fast enough. Rounds that a worker misses have no time, so few may occur."""
        has_failed = self.errors["stalled_workers"] or self.errors["missed_rounds"] > 0.05 * self.rounds * self.workers
        return limit_s is None or (self.round_s["p95"] <= limit_s and not has_failed)

    def judge(self, limit_s: float | None) -> Verdict:
        """Return the stage's verdict. Fast rounds do not make it valid, because a starved generator sends less load."""
        if self.invalid_reason:
            return Verdict.INVALID
        return Verdict.PASSED if self.meets(limit_s) else Verdict.FAILED

    def explain(self, limit_s: float | None) -> str:
        """Return the reason for the stage's verdict, as a clause."""
        p95 = f"p95 of {self.timed_rounds} rounds is {format_duration(self.round_s['p95'])}"
        if self.invalid_reason:
            reason = self.invalid_reason
        elif limit_s is None:
            reason = f"{p95}; no --limit was given"
        elif self.meets(limit_s):
            reason = f"{p95}, within the limit of {format_duration(limit_s)}"
        elif self.round_s["p95"] > limit_s:
            reason = f"{p95}, above the limit of {format_duration(limit_s)}"
        else:
            num_missed, num_stalled = self.errors["missed_rounds"], self.errors["stalled_workers"]
            reason = f"too many updates are missing (missed rounds: {num_missed}, stalled workers: {num_stalled})"
        return f"with {self.workers} workers, {reason}"


@dataclass(frozen=True, slots=True)
class AbandonedStage:
    """A stage that was given up without measurements, because its rounds had almost or completely stopped.

    Attributes:
        cause: What the workers have observed, such as "a round took more than 15 s".
        invalid_reason: Why the test's own host may be to blame, or an empty string.
    """

    workers: int
    cause: str
    invalid_reason: str

    @property
    def verdict(self) -> Verdict:
        return Verdict.INVALID if self.invalid_reason else Verdict.FAILED


def measure_stage(
    options: LoadTestOptions,
    workers: Sequence[SyntheticWorker],
    start: Counters,
    end: Counters,
    *,
    owns_servers: bool = False,
    earlier: Sequence[Stage] = (),
) -> Stage:
    """Summarize the time from `start` to `end`, in which at least one of the `workers` must have completed a round.

    With `owns_servers`, the test has started the servers on its own host. `earlier` are its stages with fewer workers.
    """
    seconds = end.time_s - start.time_s
    servers = list(zip(start.servers, end.servers, strict=True))
    generators = list(zip(start.generators, end.generators, strict=True))
    active = [worker for worker in workers if worker.samples]
    samples = [sample for worker in active for sample in worker.samples]
    idle_fractions = np.minimum(1.0, np.subtract(end.idle_s, start.idle_s) / seconds)
    positions_by_link = defaultdict(list)
    for position, worker in enumerate(workers):
        positions_by_link[options.link_name(worker.index)].append(position)
    by_link = {}
    for name, positions in positions_by_link.items():
        link_workers = [workers[i] for i in positions]
        # The streams of a worker are adjacent, and only that to the first shard gets micro-batches.
        first_shards = positions[:: len(servers)]
        by_link[name] = LinkResult(
            workers=len(first_shards),
            timed_rounds=count_timed_rounds(link_workers),
            round_s=_find_percentiles(link_workers),
            idle_fraction=float(idle_fractions[first_shards].mean()),
        )

    # A process that waits for a core, as under a container's CPU limit, delays a round as much as one that computes.
    period_s = seconds * len(active) / len(samples)
    busy_s = {
        "server": period_s * _busy_fraction(servers, seconds),
        "load generator": period_s * _busy_fraction(generators, seconds),
    }
    links, num_workers = options.links, len(workers) // len(servers)
    emulated_s = max(_link_time_s(links[worker.index], worker.samples, len(servers)) for worker in active)
    emulated_s = max(emulated_s, _link_time_s(options.server_link, samples, num_workers))
    mean_round_s = fmean(fmean(sample.seconds for sample in worker.samples) for worker in active)
    # Both sides also work between the rounds, and neither can have taken the time that the link's delay has.
    delay_s = min(links[worker.index].rtt_s for worker in active) + options.server_link.rtt_s
    busy_s = {side: min(side_s, max(0.0, mean_round_s - delay_s)) for side, side_s in busy_s.items()}
    # The properties of a real link are unknown, so it accounts for the time in which neither side was busy.
    busy_s["link"] = max(emulated_s, mean_round_s - sum(busy_s.values()))
    # Under load, both sides also work while messages travel, which hides the link's time. Earlier stages still show it.
    payload_bytes = len(servers) * fmean(sample.bytes_up for sample in samples)
    for stage in earlier:
        size_ratio = payload_bytes / max(1.0, payload_bytes, stage.payload_bytes_per_contribution)
        busy_s["link"] = max(busy_s["link"], min(mean_round_s, size_ratio * stage.busy_s["link"]))

    server_cpu_s = [after.cpu_s - before.cpu_s for before, after in servers]
    bytes_in = sum(after.bytes_in - before.bytes_in for before, after in servers)
    errors = {kind: count - start.errors[kind] for kind, count in end.errors.items()}
    generator_cpu = max(after.cpu_s - before.cpu_s for before, after in generators) / seconds
    invalid_reason = explain_starvation(generator_cpu, [*generators, *servers] if owns_servers else generators, seconds)
    return Stage(
        method=end.servers[0].method,
        selection=end.servers[0].selection,
        merge=end.servers[0].merge,
        workers=num_workers,
        stragglers=len({worker.index for worker in active if worker.samples[-1].plan.kind.is_async}),
        rounds=min(after.round - before.round for before, after in servers),
        seconds=seconds,
        timed_rounds=count_timed_rounds(workers),
        round_s=_find_percentiles(workers),
        coordinates=round(len(servers) * fmean(sample.plan.count for sample in samples)),
        wire_dtypes=dict(Counter(sample.plan.contribution_dtype.value for sample in samples).most_common()),
        bytes_per_contribution=len(servers) * bytes_in / len(samples),
        payload_bytes_per_contribution=payload_bytes,
        bytes_in_per_s=bytes_in / seconds,
        bytes_out_per_s=sum(after.bytes_out - before.bytes_out for before, after in servers) / seconds,
        server_cpu=max(server_cpu_s) / seconds,
        server_cpu_s_per_contribution=sum(server_cpu_s) / len(samples),
        server_memory_bytes=max(status.memory_bytes for status in end.servers),
        generator_cpu=generator_cpu,
        idle_fraction=float(idle_fractions[:: len(servers)].mean()),
        errors={**errors, "stalled_workers": count_stalled_workers(workers)},
        busy_s=busy_s,
        bottleneck="unknown" if invalid_reason else max(busy_s, key=busy_s.__getitem__),
        links=by_link,
        invalid_reason=invalid_reason,
    )


def count_timed_rounds(workers: Sequence[SyntheticWorker]) -> int:
    """Return the number of rounds that the fastest worker has completed since the samples were cleared."""
    return max(len(worker.samples) for worker in workers)


def count_stalled_workers(workers: Sequence[SyntheticWorker]) -> int:
    """Return the number of workers that have completed no round with some server since the samples were cleared."""
    return len({worker.index for worker in workers if not worker.samples})


def _find_percentiles(workers: Sequence[SyntheticWorker]) -> dict[str, float]:
    """Return the `PERCENTILES` of the workers' round times in seconds, or nothing if they completed no round."""
    # Every worker gets the same weight. Otherwise stragglers, which complete few rounds, would hardly count.
    max_samples = count_timed_rounds(workers)
    times = [np.resize([sample.seconds for sample in each.samples], max_samples) for each in workers if each.samples]
    return {f"p{percentile}": float(np.percentile(times, percentile)) for percentile in PERCENTILES if times}


def explain_starvation(generator_cpu: float, local_processes: Sequence[tuple[Any, Any]], seconds: float) -> str:
    """Return why the test's own host has distorted the round times, or an empty string if it has not."""
    if generator_cpu > MAX_GENERATOR_CPU:
        return f"the load generator used {generator_cpu:.0%} of a core"
    waiting = max(after.cpu_wait_s - before.cpu_wait_s for before, after in local_processes) / seconds
    if waiting > MAX_CORE_WAIT_FRACTION:
        return f"this host is overloaded (the test waited {waiting:.0%} of the time for a core)"
    return ""


def _busy_fraction(processes: Sequence[tuple[Any, Any]], seconds: float) -> float:
    """Return the fraction of `seconds` in which the busiest process has run or waited for a core."""
    busy_s: float = max(b.cpu_s + b.cpu_wait_s - a.cpu_s - a.cpu_wait_s for a, b in processes)
    return min(1, busy_s / seconds)


def _link_time_s(link: LinkSpec, samples: Sequence[RoundSample], num_streams: int) -> float:
    """Return the least time that a link adds to a round if it carries `num_streams` streams with such traffic."""
    up_s = fmean(sample.bytes_up for sample in samples) / (link.up.rate_bytes_per_s or np.inf)
    down_s = fmean(sample.bytes_down for sample in samples) / (link.down.rate_bytes_per_s or np.inf)
    return link.rtt_s + num_streams * max(up_s, down_s)
