"""A server's metrics for Prometheus: the machine's present state, and counts of events.

A scrape runs on another thread, and reads the machine on the event loop that owns it, so its figures are consistent.
Every label has a fixed set of values and no series belongs to a single member, so the number of series never changes.
A single member's figures are in the run's status, and at the worker's own `--metrics`.

Imported only when `--metrics` is given: prometheus_client belongs to the extra `loscar[metrics]`.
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
from loscar_core.protocol.inclusion import decode_bitmap
from loscar_core.protocol.messages import Reason
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.membership.members import MemberState
from loscar_core.server.phases.handler import Phase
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

REASON_LABELS = [REASON_LATE, *(reason.value for reason in Reason)]
REASONS_BY_OUTCOME = {
    "included": [COMPLETE],
    "partial": REASON_LABELS,
    "missed": REASON_LABELS,
    "rejected": ERROR_LABELS,
}
"""Outcomes of contributions, and the reasons that each can have."""

METRIC_NAME_OVERRIDES = {
    "elapsed_s": "run_seconds",
    "coordinates": "round_coordinates",
    "bytes_in": "received_bytes",
    "bytes_out": "sent_bytes",
}
"""Metric names of the status fields that do not follow the rule in `_unit`."""

_RUN, _MEMBER = ({each.name: each.metadata["text"] for each in fields(kind)} for kind in (RunStatus, MemberStatus))

SCRAPE_TIMEOUT_S = 5.0
"""How long the event loop may take to answer a scrape."""


class ServerMetrics(Collector):
    """The metrics of one server; docs/metrics.md describes each of them."""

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
        self._round: RoundAccumulator | None = None  # the open one
        self._gone: dict[int, tuple[str, str]] = {}  # slot -> outcome and reason, of the round's members that are gone
        self._missed: dict[int, int] = {}  # stream -> rounds that were closed without it
        self._refused = ""  # kind of the last refusal

    def set_service(self, service: ParameterService, loop: asyncio.AbstractEventLoop) -> None:
        """Set the service to report on, and the event loop that owns it."""
        self._service, self._loop = service, loop

    # --- what happens (on the loop) -------------------------------------------------------------------------

    def record(self, effect: fx.ServerEffect) -> None:
        """Count an effect of the machine; has to be called for every effect, in order."""
        match effect:
            case fx.Rejected(_, error):
                self._refused = error_label(type(error).__name__)
            case fx.MemberLeft(d):
                # `Refused` comes right before it and says why.
                self._begun_anew()
                if self._round is not None and d.slot in self._round.slots:
                    refused = d.reason is Reason.REJECTED
                    self._gone[d.slot] = ("rejected", self._refused) if refused else ("missed", d.reason.value)
            case fx.RunStarted():
                self._opened()
            case fx.RoundCommitted():
                self._rounds.labels(effect.plan.kind.name.lower()).inc()
                self._round_seconds.observe(effect.duration_s)
                self._count_contributions(effect)
                self._opened()
            case _:
                pass

    def _opened(self) -> None:
        self._round = None if self._service is None else self._service.machine.open_round
        self._gone.clear()

    def _begun_anew(self) -> None:
        """A round whose members all leave before they contribute starts again with other members."""
        now = None if self._service is None else self._service.machine.open_round
        was = self._round
        if now is not None and was is not None and now is not was and now.plan.round == was.plan.round:
            self._opened()

    def _count_contributions(self, committed: fx.RoundCommitted) -> None:
        """Count one outcome for each of the round's n slots."""
        members = [] if self._service is None else list(self._service.machine.members.by_peer.values())
        late = {m.slot for m in members if m.rounds_missed > self._missed.get(m.peer, 0)}
        self._missed = {m.peer: m.rounds_missed for m in members if m.rounds_missed}
        whole = set(committed.included)
        partial = {slot for part in committed.bitmaps for slot in decode_bitmap(part)} - whole
        for m in members:
            if m.slot in whole:
                self._overlap_steps.observe(m.overlap_steps)
        self._contributions.labels("included", COMPLETE).inc(len(whole))
        gone = self._gone.keys() - whole - late
        if len(whole | late) == committed.members:
            gone = set()  # they left before the round started again
        for slot in (late | gone) - whole:
            outcome, reason = ("missed", REASON_LATE) if slot in late else self._gone[slot]
            if slot in partial:
                outcome, reason = "partial", Reason.REJECTED.value if outcome == "rejected" else reason
            self._contributions.labels(outcome, reason).inc()

    # --- scrapes (on a thread of the endpoint's) ------------------------------------------------------------

    def describe(self) -> Iterable[Metric]:
        return self._families()

    def collect(self) -> Iterable[Metric]:
        """All metrics as of one moment.

        Raises:
            TimeoutError: the event loop did not answer.
        """
        if self._loop is None:
            return self._families()
        answer: Future[list[Metric]] = Future()

        def look() -> None:
            try:
                answer.set_result(self._families())
            except Exception as error:
                answer.set_exception(error)

        try:
            self._loop.call_soon_threadsafe(look)
        except RuntimeError:  # the loop has ended, and so does this process
            return []
        return answer.result(SCRAPE_TIMEOUT_S)

    def _families(self) -> list[Metric]:
        self._begun_anew()
        counted = (self._rounds, self._round_seconds, self._contributions, self._overlap_steps)
        found = [family for metric in counted for family in metric.collect()]
        status = RunStatus(elapsed_s=0.0) if self._service is None else self._service.current_status()
        return [*found, *self._about_run(status), *_about_members(status), *_about_others(status)]

    def _about_run(self, status: RunStatus) -> Iterator[Metric]:
        info = {"version": self._version, "protocol_version": str(PROTOCOL_VERSION), "run_id": status.run_id}
        yield InfoMetricFamily("loscar_server", "Version and run ID of this server.", info)
        phases = GaugeMetricFamily(
            "loscar_server_phase", "1 for the current phase of the run, otherwise 0.", labels=["phase"]
        )
        for phase in Phase:
            phases.add_metric([phase.value], int(status.phase == phase))
        yield phases
        for name, value in numeric_fields(status).items():
            kind = CounterMetricFamily if name.startswith("bytes_") else GaugeMetricFamily
            yield kind(f"loscar_server_{METRIC_NAME_OVERRIDES.get(name, _unit(name))}", _RUN[name], max(0, value or 0))


def _unit(name: str) -> str:
    """Return the name of a status field with its unit spelled by the Prometheus conventions."""
    if name.startswith("bytes_"):
        return f"{name.removeprefix('bytes_')}_bytes"
    if is_fraction(name):
        return f"{name.removesuffix('_fraction')}_ratio"
    return f"{name}econds" if name.endswith("_s") else name


def _about_members(status: RunStatus) -> Iterator[Metric]:
    """Yield the number of workers in each state, and the mean and maximum of each numeric member field."""
    states = GaugeMetricFamily("loscar_server_members", "Number of workers, by state.", labels=["state"])
    for state in (*(state.value for state in MEMBER_STATES), QUARANTINED):
        states.add_metric([state], sum(m.state == state for m in status.members))
    yield states
    for name in numeric_fields(MemberStatus()):
        known = [value for m in status.members if (value := getattr(m, name)) is not None]
        mean, largest = (sum(known) / len(known), max(known)) if known else (math.nan, math.nan)
        yield GaugeMetricFamily(f"loscar_server_mean_{_unit(name)}", f"Mean over all workers: {_MEMBER[name]}", mean)
        yield GaugeMetricFamily(
            f"loscar_server_max_{_unit(name)}", f"Maximum over all workers: {_MEMBER[name]}", largest
        )


def _about_others(status: RunStatus) -> Iterator[Metric]:
    departures = CounterMetricFamily(
        "loscar_server_departures", "Workers that left the run, by reason.", labels=["reason"]
    )
    for reason in Reason:
        departures.add_metric([reason.value], status.departure_counts.get(reason, 0))
    yield departures
    rejections = CounterMetricFamily(
        "loscar_server_rejections", "Rejected streams and calls, by error class.", labels=["kind"]
    )
    kinds = dict.fromkeys(ERROR_LABELS, 0)
    for name, count in status.rejection_counts.items():
        kinds[error_label(name)] += count
    for name, count in kinds.items():
        rejections.add_metric([name], count)
    yield rejections


def error_label(name: str) -> str:
    """An error's class as a label."""
    return name if name in ERROR_LABELS else errors.LoscarError.__name__
