"""Prometheus metrics of a server: the fields of the run's status, and counters of the committed rounds.

A scrape arrives on another thread but reads the state machine on the event loop that owns it, so its values are
consistent. Every label has a fixed set of values and there are no per-worker series, so the number of series is
constant. Per-worker values are available in the run's status.

This module is imported only with `--metrics`, because prometheus_client is part of the extra `loscar[metrics]`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator
from dataclasses import fields
from importlib import metadata

from prometheus_client import Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from loscar_core.errors import LoscarError, all_errors
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import MemberState
from loscar_core.server.state import ServerPhase
from loscar_core.server.status import QUARANTINED, MemberStatus, RunStatus, is_fraction, numeric_fields
from loscar_server.service import ParameterService

ROUND_SECONDS_BUCKETS = (
    *(0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 7.5),
    *(10.0, 15.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0),
)
ROUND_KIND_LABELS = [kind.name.lower() for kind in RoundKind if kind is not RoundKind.END and not kind.is_async]
MEMBER_STATES = [*(state.value for state in MemberState if state is not MemberState.GONE), QUARANTINED]
ERROR_LABELS = [error.__name__ for error in all_errors()]

METRIC_NAME_OVERRIDES = {
    "elapsed_s": "run_seconds",
    "coordinates": "round_coordinates",
    "bytes_in": "received_bytes",
    "bytes_out": "sent_bytes",
}
"""Metric names of the status fields that do not follow the rule in `_metric_name`."""

_RUN_FIELD_HELP = {field.name: field.metadata["text"] for field in fields(RunStatus)}
_MEMBER_FIELD_HELP = {field.name: field.metadata["text"] for field in fields(MemberStatus)}

SCRAPE_TIMEOUT_S = 5.0
"""Longest time that a scrape waits for the event loop."""


class ServerMetrics(Collector):
    """Prometheus collector for one server. docs/reference/metrics.md describes each metric."""

    def __init__(self) -> None:
        self._service: ParameterService | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._version = metadata.version("loscar")
        self._rounds = Counter("loscar_server_rounds", "Rounds committed by this process.", ["kind"], registry=None)
        self._round_seconds = Histogram(
            "loscar_server_round_seconds",
            "Time from the opening of a round to its commit.",
            buckets=ROUND_SECONDS_BUCKETS,
            registry=None,
        )
        self._contributions = Counter(
            "loscar_server_contributions",
            "Contributions that committed rounds expected, by whether they were included completely.",
            ["outcome"],
            registry=None,
        )
        # Create the series now, so that a rate also counts their first increase.
        for kind in ROUND_KIND_LABELS:
            self._rounds.labels(kind)
        self._included = self._contributions.labels("included")
        self._incomplete = self._contributions.labels("incomplete")

    def set_service(self, service: ParameterService, loop: asyncio.AbstractEventLoop) -> None:
        """Set the service to report on, and the event loop that owns it."""
        self._service, self._loop = service, loop

    def record(self, effect: fx.ServerEffect) -> None:
        """Count a committed round, and ignore all other effects. Runs on the event loop."""
        if isinstance(effect, fx.RoundCommitted):
            self._rounds.labels(effect.plan.kind.name.lower()).inc()
            self._round_seconds.observe(effect.duration_s)
            self._included.inc(len(effect.included))
            self._incomplete.inc(effect.members - len(effect.included))

    def describe(self) -> Iterable[Metric]:
        return self._families()

    def collect(self) -> Iterable[Metric]:
        """Return all metrics, read at one moment on the server's event loop.

        Raises:
            TimeoutError: The event loop did not respond within `SCRAPE_TIMEOUT_S`.
        """
        if self._loop is None:
            return self._families()

        async def collect_on_loop() -> list[Metric]:
            return self._families()

        if self._loop.is_closed():  # The process is exiting.
            return []
        return asyncio.run_coroutine_threadsafe(collect_on_loop(), self._loop).result(SCRAPE_TIMEOUT_S)

    def _families(self) -> list[Metric]:
        counted = (self._rounds, self._round_seconds, self._contributions)
        families = [family for metric in counted for family in metric.collect()]
        status = RunStatus(elapsed_s=0.0) if self._service is None else self._service.current_status()
        return [
            *families,
            *self._run_metrics(status),
            *_member_metrics(status),
            *_departure_and_rejection_metrics(status),
        ]

    def _run_metrics(self, status: RunStatus) -> Iterator[Metric]:
        info = {"version": self._version, "protocol_version": str(PROTOCOL_VERSION), "run_id": status.run_id}
        yield InfoMetricFamily("loscar_server", "Version and run ID of this server.", info)
        phases = GaugeMetricFamily(
            "loscar_server_phase", "1 for the current phase of the run, otherwise 0.", labels=["phase"]
        )
        for phase in ServerPhase:
            phases.add_metric([phase.value], int(status.phase == phase))
        yield phases
        for name, value in numeric_fields(status).items():
            family = CounterMetricFamily if name.startswith("bytes_") else GaugeMetricFamily
            metric_name = METRIC_NAME_OVERRIDES.get(name, _metric_name(name))
            if name in ("elapsed_s", "progress", "eta_s"):
                value = max(0, value or 0)
            yield family(f"loscar_server_{metric_name}", _RUN_FIELD_HELP[name], math.nan if value is None else value)


def _metric_name(name: str) -> str:
    """Return the name of a status field with its unit spelled by the Prometheus conventions."""
    if name.startswith("bytes_"):
        return f"{name.removeprefix('bytes_')}_bytes"
    if is_fraction(name):
        return f"{name.removesuffix('_fraction')}_ratio"
    return f"{name}econds" if name.endswith("_s") else name


def _member_metrics(status: RunStatus) -> Iterator[Metric]:
    """Yield the number of workers in each state, and the mean and maximum of each numeric member field."""
    states = GaugeMetricFamily("loscar_server_members", "Number of workers, by state.", labels=["state"])
    for state in MEMBER_STATES:
        states.add_metric([state], sum(member.state == state for member in status.members))
    yield states
    for name in numeric_fields(MemberStatus()):
        values = [value for member in status.members if (value := getattr(member, name)) is not None]
        suffix, text = _metric_name(name), _MEMBER_FIELD_HELP[name]
        mean = sum(values) / len(values) if values else math.nan
        largest = max(values, default=math.nan)
        yield GaugeMetricFamily(f"loscar_server_mean_{suffix}", f"Mean over all workers: {text}", mean)
        yield GaugeMetricFamily(f"loscar_server_max_{suffix}", f"Maximum over all workers: {text}", largest)


def _departure_and_rejection_metrics(status: RunStatus) -> Iterator[Metric]:
    departures = CounterMetricFamily(
        "loscar_server_departures", "Workers that left the run, by reason.", labels=["reason"]
    )
    for reason in LeaveReason:
        departures.add_metric([reason.value], status.departure_counts.get(reason, 0))
    yield departures
    rejections = CounterMetricFamily(
        "loscar_server_rejections", "Rejected streams and calls, by error class.", labels=["kind"]
    )
    counts = dict.fromkeys(ERROR_LABELS, 0)
    for name, count in status.rejection_counts.items():
        counts[name if name in counts else LoscarError.__name__] += count
    for name, count in counts.items():
        rejections.add_metric([name], count)
    yield rejections
