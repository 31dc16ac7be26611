"""Writes the workers' activities as a trace for https://ui.perfetto.dev and chrome://tracing."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from loscar_cli.run_dir.reader import RecordedRun
from loscar_proto.system.atomic_files import write_atomic

Span = tuple[str, float, float, dict[str, Any]]
"""Name, start and end in seconds of run time, and details."""


def training_spans(rounds: Sequence[dict[str, Any]]) -> Iterator[Span]:
    """Yield the intervals in which a worker's training thread computed or waited, given its round records."""
    for number, record in enumerate(rounds):
        if number == 0 or record["restarted"]:
            known = [record["merged_s"], *(a for a, _ in record["waits"]), record["snapshot_s"] or record["merged_s"]]
            position_s = 0.0 if record["round"] == 1 else min(known)
        for start, end in sorted(record["waits"]):
            yield "compute", position_s, start, {}
            yield "final round" if record["kind"] == "final" else "wait", start, end, {}
            position_s = end
        yield "compute", position_s, record["merged_s"], {}
        position_s = record["merged_s"]


def in_flight_spans(rounds: Sequence[dict[str, Any]]) -> Iterator[Span]:
    """Yield an interval for each update that a worker sent, from copying its parameters until their average arrived."""
    for record in rounds:
        if record["snapshot_s"] is not None:
            details = {key: record[key] for key in ("kind", "steps", "local_steps", "overlap_steps", "merged_s")}
            yield f"round {record['round']}", record["snapshot_s"], record["received_s"], details


def write_trace(runs: Sequence[RecordedRun], path: Path) -> Path:
    """Write the runs as a trace in Chrome's JSON format: a process for each run, two threads for each worker."""
    events: list[dict[str, Any]] = []
    for process, run in enumerate(runs, start=1):
        events.append({"ph": "M", "name": "process_name", "pid": process, "args": {"name": run.label}})
        tracks = []
        for worker, records in run.rounds.items():
            tracks.append((f"{worker} training", training_spans(records)))
            tracks.append((f"{worker} in flight", in_flight_spans(records)))
        for thread, (name, spans) in enumerate(tracks, start=1):
            track_ids = {"pid": process, "tid": thread}
            events.append({"ph": "M", "name": "thread_name", **track_ids, "args": {"name": name}})
            events += [
                {
                    "ph": "X",
                    "name": activity,
                    **track_ids,
                    "ts": 1e6 * start,
                    "dur": 1e6 * (end - start),
                    "args": details,
                }
                for activity, start, end, details in spans
                if end > start
            ]
    write_atomic(path, json.dumps({"traceEvents": events}))
    return path
