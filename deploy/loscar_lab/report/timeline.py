"""Writes the workers' activities as a trace for https://ui.perfetto.dev and chrome://tracing."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from loscar_cli.run_dir.reader import RunData
from loscar_proto.system.atomic_files import write_atomic

Span = tuple[str, float, float, dict[str, Any]]
"""Name, start and end in seconds of run time, and details."""


def training(rounds: Sequence[dict[str, Any]]) -> Iterator[Span]:
    """The activities of a worker's training thread: waiting, and computing in between."""
    for number, line in enumerate(rounds):
        if number == 0 or line["restarted"]:
            known = [line["merged_s"], *(a for a, _ in line["waits"]), line["snapshot_s"] or line["merged_s"]]
            at = 0.0 if line["round"] == 1 else min(known)
        for start, end in sorted(line["waits"]):
            yield "compute", at, start, {}
            yield "final round" if line["kind"] == "final" else "wait", start, end, {}
            at = end
        yield "compute", at, line["merged_s"], {}
        at = line["merged_s"]


def in_flight(rounds: Sequence[dict[str, Any]]) -> Iterator[Span]:
    """A worker's contributions, each from the snapshot until the answer could be merged."""
    for line in rounds:
        if line["snapshot_s"] is not None:
            details = {key: line[key] for key in ("kind", "steps", "local_steps", "overlap_steps", "merged_s")}
            yield f"round {line['round']}", line["snapshot_s"], line["received_s"], details


def write_trace(runs: Sequence[RunData], path: Path) -> Path:
    """Write the runs as a trace in Chrome's JSON format: a process for each run, two threads for each worker."""
    events: list[dict[str, Any]] = []
    for process, run in enumerate(runs, start=1):
        events.append({"ph": "M", "name": "process_name", "pid": process, "args": {"name": run.label}})
        tracks = [
            (f"{name} {what.__name__.replace('_', ' ')}", what(lines))
            for name, lines in run.rounds.items()
            for what in (training, in_flight)
        ]
        for thread, (name, spans) in enumerate(tracks, start=1):
            place = {"pid": process, "tid": thread}
            events.append({"ph": "M", "name": "thread_name", **place, "args": {"name": name}})
            events += [
                {"ph": "X", "name": what, **place, "ts": 1e6 * start, "dur": 1e6 * (end - start), "args": details}
                for what, start, end, details in spans
                if end > start
            ]
    write_atomic(path, json.dumps({"traceEvents": events}))
    return path
