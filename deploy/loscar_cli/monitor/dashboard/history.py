"""The history that the page shows: made from statuses, returned as JSON, with bounded memory.

Every point, segment and event carries the number of the look that it came with, so that a browser asks only for what
is new. Times are seconds since the first look; those of joins and departures may be negative.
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
from typing import Any

from loscar_cli.monitor.status_text import (
    COLUMNS,
    DEPARTURE_REASONS,
    UPLOAD_STATE_LABELS,
    format_field,
    format_member_cells,
    format_run_fields,
    mean_loss,
    upload_state,
)
from loscar_core.protocol.messages import Reason
from loscar_core.server.status import QUARANTINED, MemberStatus, RunStatus
from loscar_core.units import size, span

TIMELINE_SAMPLES = 180
"""Number of statuses that the lanes show, one per second."""
MAX_MEMBERS = 128
"""Number of members that are shown one by one."""
MAX_POINTS = 400
MAX_EVENTS = 200
MAX_TRACES = 2 * MAX_MEMBERS
"""Number of workers whose history is kept, including those that have left."""
RATE_SAMPLES = 15
"""Number of statuses over which rates are averaged."""
MINUTE_S = 60.0

Point = list[Any]
"""Its first value is the number of the status."""


class DownsampledSeries:
    """Points of a whole run, fewer and fewer per second as it goes on: `MOST_POINTS` at most, equally spaced."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._stride = 1
        self._count = 0

    def add(self, point: Point) -> None:
        if self._count % self._stride == 0:
            self.points.append(point)
            if len(self.points) > MAX_POINTS:
                del self.points[1::2]
                self._stride *= 2
        self._count += 1


@dataclass(slots=True)
class _Trace:
    """The history of one worker.

    Attributes:
        seen: as it was at the last look; None when it has gone.
        reported_s: when its last report was seen.
        losses: [look, run time in s, loss].
        segments: [look, from s, to s, waiting share, rounds merged]: between two reports.
        marks: [look, time in s, what the server has of its contribution: see `words.upload_state`].
    """

    seen: MemberStatus | None = None
    reported_s: float = 0.0
    losses: DownsampledSeries = field(default_factory=DownsampledSeries)
    segments: deque[Point] = field(default_factory=lambda: deque(maxlen=TIMELINE_SAMPLES))
    marks: deque[Point] = field(default_factory=lambda: deque(maxlen=TIMELINE_SAMPLES))


class History:
    """The history of a run.

    Args:
        clock: seconds since 1970, for events.
        reach: the options with which commands find the server, and a remark on them; None where nobody else needs them.
    """

    def __init__(self, clock: Callable[[], float] = time.time, reach: tuple[str, str] | None = None) -> None:
        self.instance = os.urandom(8).hex()
        self.number = 0
        """The number of the last status."""
        self._clock = clock
        self._reach = reach
        self._loss: float | None = None
        self._status = RunStatus()
        self._began_s: float | None = None
        self._now_s = 0.0
        self._traffic = DownsampledSeries()
        self._recent: deque[tuple[float, int, int, int]] = deque(maxlen=RATE_SAMPLES + 1)
        self._traces: dict[str, _Trace] = {}  # the longest absent first
        self._events: deque[tuple[int, dict[str, Any]]] = deque(maxlen=MAX_EVENTS)

    # --- in -------------------------------------------------------------------------------------------------

    def add(self, status: RunStatus, now: float) -> None:
        """Add the newest status.

        Args:
            now: when it was taken, monotonic clock.
        """
        if self._began_s is None:
            self._began_s = now
        before, self._status, self._now_s = self._status, status, round(now - self._began_s, 3)
        self.number += 1
        self._loss = self._loss if (loss := mean_loss(status)) is None else loss
        self._note_departures(before)
        for m in status.members[:MAX_MEMBERS]:
            self._note_member(m)
        if status.phase != before.phase:
            reason = f": {status.stop_reason}" if status.stop_reason else ""
            self._event(0.0, "phase", "", f"the run is {status.phase}{reason}")
        self._traffic.add([self.number, self._now_s, status.bytes_in, status.bytes_out])
        self._recent.append((now, status.round, status.bytes_in, status.bytes_out))
        gone = [name for name, trace in self._traces.items() if trace.seen is None]
        for name in gone[: max(0, len(self._traces) - MAX_TRACES)]:
            del self._traces[name]

    def _event(self, ago_s: float, kind: str, name: str, text: str, **more: Any) -> None:
        times = {"at_s": round(self._now_s - ago_s, 3), "time": round(self._clock() - ago_s, 3)}
        event = {**times, "round": self._status.round, "kind": kind, "name": name, "text": text, **more}
        self._events.append((self.number, event))

    def _note_departures(self, before: RunStatus) -> None:
        status = self._status
        new = min(sum(status.departure_counts.values()) - sum(before.departure_counts.values()), len(status.departures))
        for d in status.departures[len(status.departures) - new :]:
            detail = f" ({d.detail})" if d.detail else ""
            text = f"{d.name} left: {d.reason}, {DEPARTURE_REASONS.get(d.reason, '')}{detail}"
            expected = d.reason in (Reason.FINISHED, Reason.LEFT)
            self._event(d.ago_s, "left", d.name, text, reason=d.reason, expected=expected)
        present = {m.name: m.stream for m in status.members[:MAX_MEMBERS]}
        for name, trace in list(self._traces.items()):
            if trace.seen is not None and present.get(name) != trace.seen.stream:
                trace.seen = None
                self._traces[name] = self._traces.pop(name)

    def _note_member(self, m: MemberStatus) -> None:
        trace = self._traces.get(m.name)
        if trace is None or trace.seen is None:
            how = "joined" if trace is None else "came back"
            self._event(m.joined_ago_s, "joined", m.name, f"{m.name} {how} at slot {m.slot}")
            trace = self._traces.setdefault(m.name, _Trace())
            trace.seen = MemberStatus()
        elif trace.seen.state != m.state and QUARANTINED in (trace.seen.state, m.state):
            how = "is quarantined: its updates are far too large" if m.state == QUARANTINED else "has recovered"
            self._event(0.0, "suspended", m.name, f"{m.name} {how}")
        elif trace.seen.state != m.state and "suspended" in (trace.seen.state, m.state):
            how = "is suspended: a round was closed without it" if m.state == "suspended" else "takes part again"
            self._event(0.0, "suspended", m.name, f"{m.name} {how}")
        if m.elapsed_s != trace.seen.elapsed_s:
            self._note_report(trace, trace.seen, m)
        trace.seen = m
        trace.marks.append([self.number, self._now_s, upload_state(m, self._status.heartbeat_s)])

    def _note_report(self, trace: _Trace, old: MemberStatus, new: MemberStatus) -> None:
        run_s = new.elapsed_s - old.elapsed_s
        if old.elapsed_s > 0 and run_s > 0:
            waiting = min(1.0, max(0.0, (new.idle_s - old.idle_s) / run_s))
            merged = max(0, new.merged_round - old.merged_round)
            trace.segments.append([self.number, trace.reported_s, self._now_s, round(waiting, 4), merged])
        trace.reported_s = self._now_s
        if new.loss is not None:
            trace.losses.add([self.number, round(max(0.0, self._status.elapsed_s), 2), new.loss])

    # --- out ------------------------------------------------------------------------------------------------

    def since(self, number: int) -> dict[str, Any]:
        """The update for a page that last saw status `number` (0 for none): the present, and the new part of the
        history."""
        if number > self.number:  # the page has seen another process
            number = 0
        status = self._status
        return {
            "instance": self.instance,
            "look": self.number,
            "now_s": self._now_s,
            "window_s": TIMELINE_SAMPLES,
            "run": {"name": status.run_name, "phase": status.phase, "round": status.round, "done": status.progress},
            "heartbeat": span(status.heartbeat_s),
            "tiles": {**self._tiles(), **self._rates()},
            "reach": self._reach,
            "columns": list(COLUMNS.values()),
            "members": [self._member(m) for m in status.members[:MAX_MEMBERS]],
            "hidden": max(0, len(status.members) - MAX_MEMBERS),
            "traces": {
                name: {
                    "present": trace.seen is not None,
                    "losses": _after(trace.losses.points, number),
                    "segments": _after(trace.segments, number),
                    "marks": _after(trace.marks, number),
                }
                for name, trace in self._traces.items()
            },
            "traffic": _after(self._traffic.points, number),
            "events": [event for at, event in self._events if at > number],
        }

    def _tiles(self) -> dict[str, str]:
        """After the run, when its workers have left, with their last loss."""
        found = format_run_fields(self._status)
        if self._status.phase == "finished" and self._loss is not None:
            found["loss"] = format_field("loss", self._loss)
        return found

    def _rates(self) -> dict[str, str]:
        if len(self._recent) < 2 or self._status.round == 0:
            return {}
        (began_s, *first), (now_s, *last) = self._recent[0], self._recent[-1]
        rounds, received, sent = ((b - a) / max(1e-3, now_s - began_s) for a, b in zip(first, last, strict=True))
        return {"rounds/s": f"{rounds:.3g}", "traffic": f"{size(received)}/s in, {size(sent)}/s out"}

    def _member(self, m: MemberStatus) -> dict[str, Any]:
        doing = upload_state(m, self._status.heartbeat_s)
        words = [f"silent for {span(m.last_seen_s)}" if doing == "silent" else UPLOAD_STATE_LABELS[doing]]
        segments = self._traces[m.name].segments
        if segments and doing != "silent":
            waiting = segments[-1][3]
            merged = sum(s[4] for s in segments if s[2] > self._now_s - MINUTE_S)
            words = [f"computing {1 - waiting:.0%}, waiting {waiting:.0%}", f"{merged} merged in 1 min", *words]
        return {
            "name": m.name,
            "doing": " · ".join(words),
            "cells": format_member_cells(m, self._status.heartbeat_s),
        }


def _after(points: Sequence[Point], number: int) -> list[Point]:
    """The points of later statuses."""
    return list(islice(points, bisect_right(points, number, key=itemgetter(0)), None))
