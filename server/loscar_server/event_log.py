"""The event log of a server, with one JSON line per event, for audits and tests.

A line is written before the consequences of its event can reach a worker, so the log of a killed server contains
everything that any worker knows. Successive server processes of a run append to the same file. When the file exceeds
its size limit, its lines replace the contents of FILE.1.

    serving       A server process started: pid.
    joined        A worker joined: name, slot, address, join_url_name.
    gone          A worker departed: name, slot, reason, detail.
    running       Training started or resumed: position, members, elapsed_s, recovered (the position is past the start),
                  has_residual (the state came with its error-feedback residual), async_applied (by incarnation, the
                  last asynchronous round that was applied to the residual since the last committed round).
    round         A round was committed: PLAN, n (number of members that it was opened for), weights (`BucketWeights` of
                  each bucket), digest, previous (digest before the round), buckets (contributors of each bucket).
    async-update  A straggler's update was applied to the residual: PLAN (of its asynchronous round), weights, member,
                  previous (digest of the straggler's state before that round), position (of the last committed round).
    finished, stepped-down, notice
                  The run finished, the server stepped down, or it logged a notice: text.

Every line has `event`, `time` (Unix time in seconds) and `term`. PLAN stands for the fields of `plan_to_fields`.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.protocol.inclusion import decode_bitmap
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_proto.system.atomic_files import BestEffortWrites, append_lines, open_to_append
from loscar_proto.system.log_rotation import rotate_if_large, rotated_log_path

MAX_EVENT_LOG_BYTES = 64 << 20


class EventLog:
    """Appends events to a file.

    Args:
        path: the file; made when missing.
        clock: seconds since 1970.
        max_bytes: size at which the file is rotated.

    Raises:
        ConfigError: the file cannot be written.
    """

    def __init__(
        self, path: Path, clock: Callable[[], float] = time.time, max_bytes: int = MAX_EVENT_LOG_BYTES
    ) -> None:
        self._max_bytes = max_bytes
        self._path = path
        self._clock = clock
        try:
            self._file = open_to_append(path)
        except OSError as error:
            raise ConfigError(f"--event-log {path} cannot be written: {error.strerror or error}") from None
        self._expendable = BestEffortWrites(f"--event-log {path}")
        with self._expendable:
            self._end_torn_line()

    def _end_torn_line(self) -> None:
        """Complete the line that a killed process may have left half written."""
        if os.fstat(self._file.fileno()).st_size:
            with self._path.open("rb") as file:
                file.seek(-1, os.SEEK_END)
                if file.read() != b"\n":
                    append_lines(self._file, "\n")

    def write(self, event: str, term: int, **values: Any) -> None:
        """Append one line. If that fails, the server goes on without it."""
        if self._file.closed:
            return
        line = {"event": event, "time": round(self._clock(), 3), "term": term, **values}
        with self._expendable:
            append_lines(self._file, json.dumps(line, separators=(",", ":")) + "\n")
            if os.fstat(self._file.fileno()).st_size > self._max_bytes:
                rotate_if_large(self._path, self._max_bytes)

    def record(self, effect: fx.ServerEffect, term: int) -> None:
        """Log an effect, if it is one of the events above."""
        line = effect_to_event(effect)
        if line is not None:
            self.write(term=term, **line)

    def close(self) -> None:
        self._file.close()


def effect_to_event(effect: fx.ServerEffect) -> dict[str, Any] | None:
    """An effect's line, without time and term; None if it has none."""
    match effect:
        case fx.MemberJoined(name, slot, caller):
            return {
                "event": "joined",
                "name": name,
                "slot": slot,
                "address": caller.address,
                "join_url_name": caller.join_url_name,
            }
        case fx.MemberLeft(d):
            return {"event": "gone", "name": d.name, "slot": d.slot, "reason": d.reason.value, "detail": d.detail}
        case fx.RunStarted(position, members, elapsed_s, remainder, taken_in):
            return {
                "event": "running",
                "position": [position.term, position.round],
                "recovered": position.round > 0,
                "members": members,
                "elapsed_s": round(elapsed_s, 3),
                "has_residual": remainder,
                "async_applied": {incarnation.hex(): number for incarnation, number in taken_in.items()},
            }
        case fx.AsyncUpdateApplied(position, plan, weights, incarnation, previous):
            whose = {"member": incarnation.hex(), "previous": previous, "position": [position.term, position.round]}
            return {"event": "async-update", **plan_to_fields(plan), "weights": list(map(asdict, weights)), **whose}
        case fx.RoundCommitted() as r:
            return {
                "event": "round",
                **plan_to_fields(r.plan),
                "n": r.members,
                "weights": list(map(asdict, r.weights)),
                "digest": r.digest,
                "previous": r.previous_digest,
                "seconds": round(r.duration_s, 6),
                "buckets": [[(r.roster[slot] or b"").hex() for slot in decode_bitmap(part)] for part in r.bitmaps],
            }
        case fx.RunFinished(why):
            return {"event": "finished", "text": why}
        case fx.SteppedDown(detail):
            return {"event": "stepped-down", "text": detail}
        case fx.Notice(text):
            return {"event": "notice", "text": text}
        case _:
            return None


def plan_to_fields(plan: RoundPlan) -> dict[str, Any]:
    """A round's plan as fields of a line: with the run's seed, they tell its coordinates."""
    kind, selection, values = plan.kind.name.lower(), plan.selection.value, plan.wire_dtype.value
    return {"round": plan.round, "kind": kind, "selection": selection, "count": plan.count, "wire_dtype": values}


def plan_from_fields(line: Mapping[str, Any]) -> RoundPlan:
    """The reverse of `plan_to_fields`."""
    kind, selection, values = line["kind"].upper(), line["selection"], line["wire_dtype"]
    return RoundPlan(line["round"], RoundKind[kind], SelectionKind(selection), line["count"], WireDtype(values))


def weights_from_fields(line: Mapping[str, Any]) -> tuple[BucketWeights, ...]:
    """Return the weights of each part of a `round` or `async-update` line."""
    return msgspec.convert(line["weights"], tuple[BucketWeights, ...])


def read_events(path: Path) -> list[dict[str, Any]]:
    """The events of a file and of its rotated part in order, without half-written lines."""
    events = []
    older = rotated_log_path(path).read_bytes() if rotated_log_path(path).exists() else b""
    for line in (older + path.read_bytes()).decode(errors="replace").splitlines():
        try:
            events.append(json.loads(line))
        except ValueError:
            continue
    return events
