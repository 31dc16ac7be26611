"""Keeps a bounded history of a run's statuses for the dashboard and the report.

Each status is one numbered sample. Every point and event stores its sample number, so that a browser can request only
new data.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any

from loscar_cli.monitor import status_text
from loscar_cli.monitor.gain_text import format_gain
from loscar_cli.monitor.progress_log import ProgressLog
from loscar_cli.monitor.run_state import FAILURE_REASONS, describe_failure, find_run_state, list_absences
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.timeline import TIMELINE_PERIOD_S, decode_spans
from loscar_core.server.status import MemberStatus, RunStatus

MAX_MEMBERS = 256
"""Maximum number of members that are shown individually."""
MAX_CURVE_POINTS = 400
MAX_EVENTS = 200
MAX_FAILURES = 8
MAX_SPANS = 16_384
"""Number of spans that are kept of all timelines together: at least the last 80 seconds."""
MAX_TRACKED_WORKERS = 2 * MAX_MEMBERS
"""Number of workers whose history is kept, including those that have left."""

Point = list[Any]
"""A data point whose first element is its sample number."""


class DownsampledSeries:
    """A series of at most `MAX_CURVE_POINTS` evenly spaced points. When it is full, every second point is dropped."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._stride = 1
        self._count = 0

    def add(self, point: Point) -> None:
        if self._count % self._stride == 0:
            self.points.append(point)
            if len(self.points) > MAX_CURVE_POINTS:
                del self.points[1::2]
                self._stride *= 2
        self._count += 1


@dataclass
class _WorkerCurves:
    """The history of one worker.

    Attributes:
        latest: The worker's latest status, which a stopped run shows even after the worker has left.
        losses: Points [sample, run time in s, loss, the run's step].
        link: Points [sample, run time in s, the worker's clock in s, bytes up, bytes down, round-trip time in s].
            The bytes are cumulative, so that downsampling loses no traffic.
        gaps: Numbers of the samples at which the curves resume after an absence.
    """

    latest: MemberStatus
    losses: DownsampledSeries = field(default_factory=DownsampledSeries)
    link: DownsampledSeries = field(default_factory=DownsampledSeries)
    gaps: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_CURVE_POINTS))


class StatusHistory:
    """Accumulates a run's statuses into curves, a timeline and a list of events.

    Args:
        earlier: The statuses of the run's earlier servers, whose curves and events this history continues.

    Attributes:
        instance: Random ID that lets a browser detect a restarted server.
        number: Number of the latest sample, starting at 1.
    """

    def __init__(self, earlier: Iterable[RunStatus] = ()) -> None:
        self.instance = os.urandom(8).hex()
        self.number = 0
        self._status = RunStatus()
        self._elapsed_s = 0.0  # The latest so far. A resumed server's clock is unset at first, and may then be behind.
        self._run_time_s = 0.0  # As in the headline, this includes the time in which workers have lacked a server.
        self._state_name = ""
        self._log = ProgressLog()
        self._workers: dict[str, _WorkerCurves] = {}  # The worker that was seen last is at the end.
        self._validation_losses = DownsampledSeries()
        self._round_times = DownsampledSeries()
        self._round_start = RunStatus()  # The first status that showed the latest round.
        self._spans: deque[Point] = deque(maxlen=MAX_SPANS)  # [sample, worker, activity, start in s, end in s]
        self._events: deque[Point] = deque(maxlen=MAX_EVENTS)
        for status in earlier:
            self.add(status)

    def add(self, status: RunStatus, time_s: float | None = None) -> None:
        """Add `status` as the next sample. Its events show the Unix time `time_s`, or else the run time."""
        lines = self._log.event_lines(status)
        state = find_run_state(status)
        if state.name != self._state_name:
            self._state_name = state.name
            verb = "has" if state.name in ("failed", "diverged") else "is"
            lines.append(f"the run {verb} {status_text.format_phase(status, state)}")
        self._add_points(status)
        time_s = self._run_time_s if time_s is None else time_s
        # A warning is an instance of a subclass of str, which the JSON encoder rejects.
        self._events += ([self.number, round(time_s, 3), str(line)] for line in lines)

    def _add_points(self, status: RunStatus) -> None:
        previous, self._status = self._status, status
        self.number += 1
        self._elapsed_s = max(self._elapsed_s, status.elapsed_s)
        self._run_time_s = max(self._run_time_s, status.elapsed_s, status.duration_s)

        # Extend each worker's curves. A worker that was missing or silent in the previous status gets a gap.
        reported_s = {member.name: member.elapsed_s for member in previous.members}
        heard = {member.name for member in previous.members if not status_text.is_silent(member, previous)}
        for member in status.members[:MAX_MEMBERS]:
            curves = self._workers[member.name] = self._workers.pop(member.name, _WorkerCurves(member))
            curves.latest = member
            if curves.link.points and member.name not in heard and not status_text.is_silent(member, status):
                curves.gaps.append(self.number)
            if status.elapsed_s == self._elapsed_s and member.elapsed_s != reported_s.get(member.name):
                when = [self.number, round(self._run_time_s, 2)]
                curves.link.add([*when, round(member.elapsed_s, 3), member.bytes_up, member.bytes_down, member.rtt_s])
                if member.loss is not None:
                    curves.losses.add([*when, member.loss, status.step])
        for name in list(self._workers)[:-MAX_TRACKED_WORKERS]:
            del self._workers[name]

        # A status repeats a worker's spans until newer ones displace them.
        for name, timeline in sorted(status.timelines.items() - previous.timelines.items()):
            known = set(decode_spans(previous.timelines.get(name, b"")))
            self._spans += ([self.number, name, *span] for span in decode_spans(timeline) if span not in known)

        if status.validation_loss not in (None, previous.validation_loss):
            step = status.step if status.validation_step is None else status.validation_step
            self._validation_losses.add([self.number, round(self._run_time_s, 2), status.validation_loss, step])

        # Several rounds may pass between two statuses, so the point is their mean duration.
        if status.round != previous.round:
            start, self._round_start = self._round_start, status
            if start.term == status.term and start.phase == status.phase == "running":
                seconds = (status.elapsed_s - status.round_open_s) - (start.elapsed_s - start.round_open_s)
                self._round_times.add([self.number, round(self._run_time_s, 2), seconds / (status.round - start.round)])

    def since(self, number: int, *, is_live: bool = True) -> dict[str, Any]:
        """Return the current state and the history after sample `number` (0 for all of it), ready for JSON.

        Args:
            is_live: Whether the latest sample is current. It is false for a report.
        """
        if number > self.number:  # The browser got this number from an earlier server process.
            number = 0
        status = self._status
        state = find_run_state(status, is_live=is_live)
        failures = [last for last in list_absences(status).values() if last.reason in FAILURE_REASONS]
        warnings = [describe_failure(last) for last in failures if last.detail not in state.cause]
        members = self._list_all_workers() if state.is_stopped else status.members
        shown = replace(status, members=members)
        headline = status_text.format_headline(shown if status.phase == "finished" else status, state)
        if status.phase == "finished":
            gain = status_text.format_summary(status, lists_shares=False)
        else:
            gain = "\n".join(format_gain(status, lists_shares=False))
        return {
            "instance": self.instance,
            "sample": self.number,
            "run": {
                "name": status_text.format_title(status),
                "phase": status.phase,
                "state": state.name,
                "is_stopped": state.is_stopped,
                "is_failure": state.is_failure,
                # The steps of a run that has ended badly say nothing about how much of its model is trained.
                "done": None if state.is_failure and status.phase == "finished" else status.progress,
            },
            "summary": headline,
            "details": status_text.format_details(status),
            "gain": gain,
            "share_columns": status_text.SHARE_COLUMNS,
            "shares": [
                {"name": share.name, "cells": status_text.format_share_cells(share, status)}
                for share in status.shares[:MAX_MEMBERS]
            ],
            "warnings": [*warnings[-MAX_FAILURES:], *status.warnings],
            "hosts": [asdict(host) for host in status.hosts],
            "columns": list(status_text.COLUMNS.values()),
            "num_summary_columns": status_text.NUM_SUMMARY_COLUMNS,
            "main_worker": status.main_worker,
            "members": [
                {
                    "name": member.name,
                    "cells": status_text.format_member_cells(member, shown),
                    "times": [member.compute_s, member.skip_s, member.overhead_s, member.idle_s],
                }
                for member in members[:MAX_MEMBERS]
            ],
            "connected": [member.name for member in status.members if not status_text.is_silent(member, status)],
            "hidden": max(0, len(members) - MAX_MEMBERS),
            "losses": {name: _points_after(curves.losses.points, number) for name, curves in self._workers.items()},
            "links": {name: _points_after(curves.link.points, number) for name, curves in self._workers.items()},
            "gaps": {name: list(curves.gaps) for name, curves in self._workers.items() if curves.gaps},
            "spans": _points_after(self._spans, number),
            "timeline": {"period_s": TIMELINE_PERIOD_S, "max_spans": MAX_SPANS},
            "round_times": _points_after(self._round_times.points, number),
            "validation_losses": _points_after(self._validation_losses.points, number),
            "events": _points_after(self._events, number),
        }

    def _list_all_workers(self) -> tuple[MemberStatus, ...]:
        """Return the latest status of each present or former worker by slot, and mark those that left the run early."""
        workers = {name: curves.latest for name, curves in self._workers.items()}
        reasons = {departure.name: departure.reason for departure in self._status.departures}
        for name in workers.keys() & reasons.keys():
            if reasons[name] != LeaveReason.FINISHED:
                state = "failed" if reasons[name] in FAILURE_REASONS else "left"
                workers[name] = replace(workers[name], state=state, last_seen_s=0.0, route="", catch_up_step=None)
        workers |= {member.name: member for member in self._status.members}
        return tuple(sorted(workers.values(), key=attrgetter("slot")))


def _points_after(points: Sequence[Point], number: int) -> list[Point]:
    return list(islice(points, bisect_right(points, number, key=itemgetter(0)), None))
