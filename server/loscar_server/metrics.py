"""Prometheus metrics of a server: gauges for the current state, and counters of events.

A scrape arrives on another thread but reads the state machine on the event loop that owns it, so its values are
consistent. Every label has a fixed set of values and there are no per-worker series, so the number of series is
constant. Per-worker values are available in the run's status and from each worker's own `--metrics` endpoint.

This module is imported only with `--metrics`, because prometheus_client is part of the extra `loscar[metrics]`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from dataclasses import fields
from importlib import metadata

from prometheus_client import Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from loscar_core import errors
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.inclusion_table import decode_bitmap
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.membership.member import MemberState
from loscar_core.server.phases.base import ServerPhase
from loscar_core.server.status import QUARANTINED, MemberStatus, RunStatus, is_fraction, numeric_fields
from loscar_server.service import ParameterService

ROUND_SECONDS_BUCKETS = (
    *(0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 7.5),
    *(10.0, 15.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0),
)
OVERLAP_STEPS_BUCKETS = (0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)
ROUND_KIND_LABELS = [kind.name.lower() for kind in RoundKind if kind is not RoundKind.END and not kind.is_async]
MEMBER_STATES = [state for state in MemberState if state is not MemberState.GONE]
COMPLETE = "complete"
REASON_LATE = "late"
_ERRORS: tuple[type[errors.LoscarError], ...] = (
    errors.LoscarError,
    errors.ConfigError,
    errors.AuthenticationError,
    errors.ProtocolError,
    errors.VersionMismatchError,
    errors.RunMismatchError,
    errors.ModelMismatchError,
    errors.RoundMismatchError,
    errors.SelectionMismatchError,
    errors.MalformedMessageError,
    errors.DivergedError,
    errors.NonFiniteError,
    errors.RejectedError,
    errors.SupersededError,
    errors.ServerLostError,
)
ERROR_LABELS = [error.__name__ for error in _ERRORS]
"""Error classes that label rejections; `LoscarError` stands for all other classes."""

REASON_LABELS = [REASON_LATE, *(reason.value for reason in LeaveReason)]
REASONS_BY_OUTCOME = {
    "included": [COMPLETE],
    "partial": REASON_LABELS,
    "missed": REASON_LABELS,
    "rejected": ERROR_LABELS,
}
"""What can become of a worker's update in a round (averaged fully, partly or not at all), with the possible reasons."""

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
            "Contributions expected by committed rounds, by outcome and reason.",
            ["outcome", "reason"],
            registry=None,
        )
        self._overlap_steps = Histogram(
            "loscar_server_overlap_steps",
            "Staleness in steps: optimizer steps between a contributor's previous snapshot and its merge.",
            buckets=OVERLAP_STEPS_BUCKETS,
            registry=None,
        )
        for kind in ROUND_KIND_LABELS:
            self._rounds.labels(kind)
        for outcome, reasons in REASONS_BY_OUTCOME.items():
            for reason in reasons:
                self._contributions.labels(outcome, reason)
        self._round: RoundAccumulator | None = None  # The round that is open.
        self._departed: dict[int, tuple[str, str]] = {}  # Slot -> outcome and reason, for workers that left the round.
        self._rounds_missed: dict[int, int] = {}  # Peer ID -> number of rounds that the worker has missed.
        self._last_rejection = ""  # Error label of the last rejection.

    def set_service(self, service: ParameterService, loop: asyncio.AbstractEventLoop) -> None:
        """Set the service to report on, and the event loop that owns it."""
        self._service, self._loop = service, loop

    # --- effects (event loop) -------------------------------------------------------------------------------

    def record(self, effect: fx.ServerEffect) -> None:
        """Update the counters for an event that the state machine emits. Must be called for every event, in order."""
        match effect:
            case fx.StreamRejected(_, error):
                self._last_rejection = error_label(type(error).__name__)
            case fx.MemberLeft(departure):
                # If the worker was rejected, the `StreamRejected` effect with the error came just before.
                self._detect_round_restart()
                if self._round is not None and departure.slot in self._round.slots:
                    if departure.reason is LeaveReason.REJECTED:
                        self._departed[departure.slot] = ("rejected", self._last_rejection)
                    else:
                        self._departed[departure.slot] = ("missed", departure.reason.value)
            case fx.RunStarted():
                self._track_open_round()
            case fx.RoundCommitted():
                self._rounds.labels(effect.plan.kind.name.lower()).inc()
                self._round_seconds.observe(effect.duration_s)
                self._count_contributions(effect)
                self._track_open_round()
            case _:
                pass

    def _track_open_round(self) -> None:
        self._round = None if self._service is None else self._service.machine.current_round
        self._departed.clear()

    def _detect_round_restart(self) -> None:
        """Reset the per-round state if the open round was restarted because all its workers left."""
        current = None if self._service is None else self._service.machine.current_round
        tracked = self._round
        if current is None or tracked is None:
            return
        if current is not tracked and current.plan.round == tracked.plan.round:
            self._track_open_round()

    def _count_contributions(self, committed: fx.RoundCommitted) -> None:
        """Count, for each worker of a committed round, whether its update was included, partial, missed or rejected."""
        members = [] if self._service is None else list(self._service.machine.members.by_peer.values())
        late = {
            member.slot for member in members if member.stats.rounds_missed > self._rounds_missed.get(member.peer, 0)
        }
        self._rounds_missed = {
            member.peer: member.stats.rounds_missed for member in members if member.stats.rounds_missed
        }
        complete = set(committed.included)
        partial = {slot for bitmap in committed.bitmaps for slot in decode_bitmap(bitmap)} - complete
        for member in members:
            if member.slot in complete:
                self._overlap_steps.observe(member.stats.overlap_steps)
        self._contributions.labels("included", COMPLETE).inc(len(complete))
        departed = self._departed.keys() - complete - late
        if len(complete | late) == committed.members:
            departed = set()  # These workers left before the round was restarted.
        for slot in (late | departed) - complete:
            outcome, reason = ("missed", REASON_LATE) if slot in late else self._departed[slot]
            if slot in partial:
                if outcome == "rejected":
                    reason = LeaveReason.REJECTED.value
                outcome = "partial"
            self._contributions.labels(outcome, reason).inc()

    # --- scrapes (HTTP thread) ------------------------------------------------------------------------------

    def describe(self) -> Iterable[Metric]:
        return self._families()

    def collect(self) -> Iterable[Metric]:
        """Return all metrics, read at one moment on the server's event loop.

        Raises:
            TimeoutError: The event loop did not respond within `SCRAPE_TIMEOUT_S`.
        """
        if self._loop is None:
            return self._families()
        result: Future[list[Metric]] = Future()

        def collect_on_loop() -> None:
            try:
                result.set_result(self._families())
            except Exception as error:
                result.set_exception(error)

        try:
            self._loop.call_soon_threadsafe(collect_on_loop)
        except RuntimeError:  # The event loop is closed, so the process is exiting.
            return []
        return result.result(SCRAPE_TIMEOUT_S)

    def _families(self) -> list[Metric]:
        self._detect_round_restart()
        counted = (self._rounds, self._round_seconds, self._contributions, self._overlap_steps)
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
            yield family(f"loscar_server_{metric_name}", _RUN_FIELD_HELP[name], max(0, value or 0))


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
    for state in (*(state.value for state in MEMBER_STATES), QUARANTINED):
        states.add_metric([state], sum(member.state == state for member in status.members))
    yield states
    for name in numeric_fields(MemberStatus()):
        values = [value for member in status.members if (value := getattr(member, name)) is not None]
        mean = sum(values) / len(values) if values else math.nan
        largest = max(values, default=math.nan)
        yield GaugeMetricFamily(
            f"loscar_server_mean_{_metric_name(name)}", f"Mean over all workers: {_MEMBER_FIELD_HELP[name]}", mean
        )
        yield GaugeMetricFamily(
            f"loscar_server_max_{_metric_name(name)}", f"Maximum over all workers: {_MEMBER_FIELD_HELP[name]}", largest
        )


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
        counts[error_label(name)] += count
    for name, count in counts.items():
        rejections.add_metric([name], count)
    yield rejections


def error_label(name: str) -> str:
    """Return the label for the name of an error class. Classes without a label count as `LoscarError`."""
    return name if name in ERROR_LABELS else errors.LoscarError.__name__
