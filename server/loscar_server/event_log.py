"""The event log of a server, with one JSON line per event, for diagnosis and tests.

A line is written before the consequences of its event can reach a worker, so the log of a killed server contains
everything that any worker knows. Successive server processes of a run append to the same file. When the file exceeds
its size limit, its lines replace the contents of FILE.1.

    serving       A server process started: pid.
    joined        A worker joined: name, slot, address, join_url_name.
    gone          A worker departed: name, slot, reason, detail.
    running       Training started or resumed: position, members, elapsed_s, recovered (the position is past the start),
                  residual_checksum (CRC-32 of the error-feedback residual that came with the state, or null).
    round         A round was committed: PLAN, n (number of members that it was opened for), weights (`BucketWeights` of
                  each bucket), digest, previous (digest before the round), buckets (contributors of each bucket).
    async-update  A straggler's update was applied to the residual: PLAN (of its asynchronous round), weights, member,
                  previous (digest of the straggler's state before that round), position (of the last committed round).
    finished      The run finished: text.
    notice        The server logged a line: text.

Every line has `event`, `time` (Unix time in seconds) and `term`. PLAN stands for the fields of `plan_to_fields`.
"""

from __future__ import annotations

import json
import os
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from loscar_core.errors import ConfigError
from loscar_core.protocol.bitmaps import decode_bitmap
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.server import effects as fx
from loscar_core.server.membership.member_table import Departure
from loscar_core.system.atomic_files import BestEffortWrites, append_lines, explain_write_error
from loscar_core.system.log_rotation import rotate_if_large

MAX_EVENT_LOG_BYTES = 64 << 20


class EventLog:
    """Appends events to a file as JSON lines, and rotates the file when it reaches `max_bytes`.

    Raises:
        ConfigError: The file cannot be opened for writing.
    """

    def __init__(self, path: Path, max_bytes: int = MAX_EVENT_LOG_BYTES) -> None:
        self._max_bytes = max_bytes
        self._path = path
        with explain_write_error(f"--event-log {path}", ConfigError):
            self._file = path.open("ab", buffering=0)
        self._best_effort = BestEffortWrites(f"--event-log {path}")
        with self._best_effort:
            self._end_torn_line()

    def _end_torn_line(self) -> None:
        """Append a newline if a killed process left an incomplete last line."""
        if os.fstat(self._file.fileno()).st_size:
            with self._path.open("rb") as file:
                file.seek(-1, os.SEEK_END)
                if file.read() != b"\n":
                    append_lines(self._file, "\n")

    def write(self, event: str, term: int, **values: Any) -> None:
        """Append one event. If the write fails, the event is dropped and the server continues."""
        if self._file.closed:
            return
        line = {"event": event, "time": round(time.time(), 3), "term": term, **values}
        with self._best_effort:
            append_lines(self._file, json.dumps(line, separators=(",", ":")) + "\n")
            if os.fstat(self._file.fileno()).st_size > self._max_bytes:
                rotate_if_large(self._path, self._max_bytes)

    def record(self, effect: fx.ServerEffect, term: int) -> None:
        """Append a line for an effect, if it is of a kind that is logged."""
        line = effect_to_event(effect)
        if line is not None:
            self.write(term=term, **line)

    def close(self) -> None:
        self._file.close()


def effect_to_event(effect: fx.ServerEffect) -> dict[str, Any] | None:
    """Return the log fields for an output of the state machine, without `time` and `term`; None if it is not logged."""
    match effect:
        case fx.MemberJoined(name, slot, caller):
            return {
                "event": "joined",
                "name": name,
                "slot": slot,
                "address": caller.address,
                "join_url_name": caller.join_url_name,
            }
        case Departure() as departure:
            return {
                "event": "gone",
                "name": departure.name,
                "slot": departure.slot,
                "reason": departure.reason.value,
                "detail": departure.detail,
            }

        case fx.RunStarted(position, members, elapsed_s, residual_checksum):
            return {
                "event": "running",
                "position": [position.term, position.round],
                "recovered": position.round > 0,
                "members": members,
                "elapsed_s": round(elapsed_s, 3),
                "residual_checksum": residual_checksum,
            }

        # The fault-injection tests replay these two events, so they record the plan and the weights of each update.
        case fx.AsyncUpdateApplied(position, plan, weights, incarnation, previous):
            origin = {"member": incarnation.hex(), "previous": previous, "position": [position.term, position.round]}
            return {"event": "async-update", **plan_to_fields(plan), "weights": list(map(asdict, weights)), **origin}
        case fx.RoundCommitted() as commit:
            return {
                "event": "round",
                **plan_to_fields(commit.plan),
                "n": commit.members,
                "weights": list(map(asdict, commit.weights)),
                "digest": commit.digest,
                "previous": commit.previous_digest,
                "seconds": round(commit.duration_s, 6),
                "buckets": [[commit.slots[slot].hex() for slot in decode_bitmap(bitmap)] for bitmap in commit.bitmaps],
            }

        case fx.RunFinished(reason):
            return {"event": "finished", "text": reason}
        case fx.LogLine(text):
            return {"event": "notice", "text": text}
        case _:
            return None


def plan_to_fields(plan: RoundPlan) -> dict[str, Any]:
    """Return a plan as event log fields. With the run's seed, they determine its coordinates."""
    return {
        "round": plan.round,
        "kind": plan.kind.name.lower(),
        "selection": plan.selection.value,
        "count": plan.count,
        "wire_dtype": plan.wire_dtype.value,
        "upload_dtype": plan.contribution_dtype.value,
        "has_large_buckets": plan.has_large_buckets,
        "top_k": plan.top_k,
    }
