"""Keeps a bounded history of a run's statuses for the dashboard and the terminal.

Each status is one numbered sample. Every point, segment and event stores its sample number, so that a browser can
request only new data. Times are seconds since the first sample, so an earlier join or departure has a negative time.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple

from loscar_cli.monitor.status_text import (
    COLUMNS,
    NUM_SUMMARY_COLUMNS,
    UPLOAD_STATE_LABELS,
    describe_departure,
    format_details,
    format_field,
    format_headline,
    format_lost_progress,
    format_member_cells,
    mean_loss,
    upload_state,
)
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import QUARANTINED, MemberStatus, RunStatus
from loscar_core.units import format_bytes, format_duration

TIMELINE_SAMPLES = 180
"""Number of samples, one per second, that a worker's timeline covers."""
MAX_MEMBERS = 128
"""Maximum number of members that are shown individually."""
MAX_CURVE_POINTS = 400
MAX_EVENTS = 200
MAX_TRACKED_WORKERS = 2 * MAX_MEMBERS
"""Number of workers whose history is kept, including those that have left."""
RATE_SAMPLES = 15
"""Number of statuses over which rates are averaged."""
MINUTE_S = 60.0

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


@dataclass(slots=True)
class _Trace:
    """The history of one worker.

    Attributes:
        seen: Status of the worker in the latest sample, or None if it has left.
        reported_s: Time at which the worker's latest heartbeat was first seen.
        losses: Points [sample, run time in s, loss].
        segments: Points [sample, start in s, end in s, idle fraction, rounds merged], one per heartbeat interval.
        marks: Points [sample, time in s, result of `status_text.upload_state`].
    """

    seen: MemberStatus | None = None
    reported_s: float = 0.0
    losses: DownsampledSeries = field(default_factory=DownsampledSeries)
    segments: deque[Point] = field(default_factory=lambda: deque(maxlen=TIMELINE_SAMPLES))
    marks: deque[Point] = field(default_factory=lambda: deque(maxlen=TIMELINE_SAMPLES))


class _Counters(NamedTuple):
    at_s: float
    round: int
    bytes_in: int
    bytes_out: int


@dataclass(frozen=True, slots=True)
class _Rates:
    """Rounds and bytes per second, averaged over the last `RATE_SAMPLES` statuses."""

    rounds: float
    bytes_in: float
    bytes_out: float


class StatusHistory:
    """Accumulates a run's statuses into timelines, loss and traffic curves, and a list of events.

    Args:
        clock: Returns the Unix time, which is used to timestamp events.
        connection_help: Client options for reaching the server and a remark on them, or None to show neither.

    Attributes:
        instance: Random ID that lets a browser detect a restarted server.
        number: Number of the latest sample, starting at 1.
    """

    def __init__(self, clock: Callable[[], float] = time.time, connection_help: tuple[str, str] | None = None) -> None:
        self.instance = os.urandom(8).hex()
        self.number = 0
        self._clock = clock
        self._connection_help = connection_help
        self._loss: float | None = None
        self._status = RunStatus()
        self._started_s: float | None = None
        self._now_s = 0.0
        self._traffic = DownsampledSeries()
        self._recent: deque[_Counters] = deque(maxlen=RATE_SAMPLES + 1)
        self._traces: dict[str, _Trace] = {}  # Departed workers are in order of departure.
        self._events: deque[tuple[int, dict[str, Any]]] = deque(maxlen=MAX_EVENTS)

    def add(self, status: RunStatus, now: float) -> None:
        """Add `status` as the next sample. `now` is the monotonic time in seconds at which it was taken."""
        if self._started_s is None:
            self._started_s = now
        previous = self._status
        self._status = status
        self._now_s = round(now - self._started_s, 3)
        self.number += 1
        if (loss := mean_loss(status)) is not None:
            self._loss = loss
        self._record_departures(previous)
        for member in status.members[:MAX_MEMBERS]:
            self._record_member(member)
        if status.phase != previous.phase:
            reason = f": {status.stop_reason}" if status.stop_reason else ""
            self._add_event(0.0, "phase", "", f"the run is {status.phase}{reason}")
        self._traffic.add([self.number, self._now_s, status.bytes_in, status.bytes_out, round(status.elapsed_s, 2)])
        self._recent.append(_Counters(now, status.round, status.bytes_in, status.bytes_out))
        departed = [name for name, trace in self._traces.items() if trace.seen is None]
        for name in departed[: max(0, len(self._traces) - MAX_TRACKED_WORKERS)]:
            del self._traces[name]

    def _add_event(self, ago_s: float, kind: str, name: str, text: str, **extra: Any) -> None:
        times = {"at_s": round(self._now_s - ago_s, 3), "time": round(self._clock() - ago_s, 3)}
        event = {**times, "round": self._status.round, "kind": kind, "name": name, "text": text, **extra}
        self._events.append((self.number, event))

    def _record_departures(self, previous: RunStatus) -> None:
        status = self._status
        # The status lists only the latest departures, so the totals tell how many of them are new.
        num_new = min(
            sum(status.departure_counts.values()) - sum(previous.departure_counts.values()), len(status.departures)
        )
        for departure in status.departures[len(status.departures) - num_new :]:
            text = f"{departure.name} left: {describe_departure(departure)}"
            expected = departure.reason in (LeaveReason.FINISHED, LeaveReason.LEFT)
            self._add_event(departure.ago_s, "left", departure.name, text, reason=departure.reason, expected=expected)
        present = {member.name: member.stream for member in status.members[:MAX_MEMBERS]}
        for name, trace in list(self._traces.items()):
            if trace.seen is not None and present.get(name) != trace.seen.stream:
                trace.seen = None
                self._traces[name] = self._traces.pop(name)

    def _record_member(self, member: MemberStatus) -> None:
        trace = self._traces.get(member.name)
        if trace is None or trace.seen is None:
            change = "joined" if trace is None else "rejoined"
            self._add_event(member.joined_ago_s, "joined", member.name, f"{member.name} {change}")
            trace = self._traces.setdefault(member.name, _Trace())
            trace.seen = MemberStatus()
        elif trace.seen.state != member.state and QUARANTINED in (trace.seen.state, member.state):
            change = "is quarantined: it may be diverging" if member.state == QUARANTINED else "has recovered"
            self._add_event(0.0, "suspended", member.name, f"{member.name} {change}")
        elif trace.seen.state != member.state and "suspended" in (trace.seen.state, member.state):
            change = (
                "is suspended: a round was closed without it" if member.state == "suspended" else "takes part again"
            )
            self._add_event(0.0, "suspended", member.name, f"{member.name} {change}")
        if member.elapsed_s != trace.seen.elapsed_s:
            self._record_heartbeat(trace, trace.seen, member)
        trace.seen = member
        trace.marks.append([self.number, self._now_s, upload_state(member, self._status.heartbeat_s)])

    def _record_heartbeat(self, trace: _Trace, old: MemberStatus, new: MemberStatus) -> None:
        run_s = new.elapsed_s - old.elapsed_s
        if old.elapsed_s > 0 and run_s > 0:
            waiting = min(1.0, max(0.0, (new.idle_s - old.idle_s) / run_s))
            merged = max(0, new.merged_round - old.merged_round)
            trace.segments.append([self.number, trace.reported_s, self._now_s, round(waiting, 4), merged])
        trace.reported_s = self._now_s
        if new.loss is not None:
            trace.losses.add([self.number, round(max(0.0, self._status.elapsed_s), 2), new.loss])

    def since(self, number: int) -> dict[str, Any]:
        """Return the current state and the history after sample `number` (0 for all of it), ready for JSON."""
        if number > self.number:  # The browser got this number from an earlier server process.
            number = 0
        status = self._status
        rates = self._rates()
        return {
            "instance": self.instance,
            "sample": self.number,
            "now_s": self._now_s,
            "window_s": TIMELINE_SAMPLES,
            "run": {"name": status.run_name, "phase": status.phase, "round": status.round, "done": status.progress},
            "heartbeat": format_duration(status.heartbeat_s),
            "summary": self._format_summary(rates),
            "details": self._format_details(rates),
            "lost_progress": format_lost_progress(status),
            "connection_help": self._connection_help,
            "columns": list(COLUMNS.values()),
            "num_summary_columns": NUM_SUMMARY_COLUMNS,
            "members": [self._format_member(member) for member in status.members[:MAX_MEMBERS]],
            "hidden": max(0, len(status.members) - MAX_MEMBERS),
            "traces": {
                name: {
                    "present": trace.seen is not None,
                    "losses": _points_after(trace.losses.points, number),
                    "segments": _points_after(trace.segments, number),
                    "marks": _points_after(trace.marks, number),
                }
                for name, trace in self._traces.items()
            },
            "traffic": _points_after(self._traffic.points, number),
            "events": [event for at, event in self._events if at > number],
        }

    def _format_summary(self, rates: _Rates | None) -> dict[str, str]:
        """Format the summary, with the current traffic rate during the run and with the last loss after it."""
        summary = format_headline(self._status)
        if self._status.phase == "finished":
            if self._loss is not None:
                summary["loss"] = format_field("loss", self._loss)
        elif rates is not None:
            summary["traffic"] = f"{format_bytes(rates.bytes_in + rates.bytes_out)}/s"
        return summary

    def _format_details(self, rates: _Rates | None) -> dict[str, str]:
        details = format_details(self._status)
        if rates is not None:
            details["rounds/s"] = f"{rates.rounds:.3g}"
            details["server traffic"] = f"{format_bytes(rates.bytes_in)}/s in, {format_bytes(rates.bytes_out)}/s out"
        return details

    def _rates(self) -> _Rates | None:
        """Return the recent rates, or None until a round has been committed and there are two samples."""
        if len(self._recent) < 2 or self._status.round == 0:
            return None
        first, last = self._recent[0], self._recent[-1]
        seconds = max(1e-3, last.at_s - first.at_s)
        return _Rates(
            rounds=(last.round - first.round) / seconds,
            bytes_in=(last.bytes_in - first.bytes_in) / seconds,
            bytes_out=(last.bytes_out - first.bytes_out) / seconds,
        )

    def _format_member(self, member: MemberStatus) -> dict[str, Any]:
        state = upload_state(member, self._status.heartbeat_s)
        phrases = [
            f"silent for {format_duration(member.last_seen_s)}" if state == "silent" else UPLOAD_STATE_LABELS[state]
        ]
        segments = self._traces[member.name].segments
        if segments and state != "silent":
            _, _, _, waiting, _ = segments[-1]
            merged = sum(rounds for _, _, end_s, _, rounds in segments if end_s > self._now_s - MINUTE_S)
            phrases = [f"computing {1 - waiting:.0%}, waiting {waiting:.0%}", f"{merged} merged in 1 min", *phrases]
        return {
            "name": member.name,
            "work_fraction": member.work_fraction,
            "activity": " · ".join(phrases),
            "cells": format_member_cells(member, self._status.heartbeat_s),
        }


def _points_after(points: Sequence[Point], number: int) -> list[Point]:
    """Return the points whose sample number is greater than `number`."""
    return list(islice(points, bisect_right(points, number, key=itemgetter(0)), None))
