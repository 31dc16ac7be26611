"""Builds and describes summary.json, for real and simulated runs."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from loscar_cli.monitor.status_text import format_algorithm
from loscar_cli.run_dir.reader import read_json_lines
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import num_final_rounds
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.ending.missing_final_updates import describe_missing_final_update
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_core.system.plugins import load_method

CONTRIBUTION_COUNTS = ("sent", "included", "deferred", "outstanding")


def format_test_result(result: Mapping[str, Any]) -> str:
    """Format the "loss" and the optional "accuracy" of a test result for display."""
    loss = f"loss {result['loss']:.4f}"
    return f"test {loss}" if result["accuracy"] is None else f"test accuracy {result['accuracy']:.4f}, {loss}"


def format_outcome(summary: Mapping[str, Any], length: str) -> str:
    """Format the result of a run with a built-in task. `length` is a phrase such as "12 rounds in 3.0 s"."""
    max_idle = max((fraction for fraction in summary["idle_fraction"] if fraction is not None), default=0)
    lines = [
        f"global model: {format_test_result(summary)}",
        f"after {length}; no worker waited more than {max_idle:.1%} of that time",
        format_algorithm(summary["method"], summary["selection"], summary["merge"]),
    ]
    lines += [describe_missing_final_update(name, reason) for name, reason in summary["lost_progress"].items()]
    if summary["target_loss"] is not None and summary["seconds_to_target"] is None:
        lines.append(f"target loss {summary['target_loss']:g} NOT reached")
    return "\n".join(lines)


def build_summary(
    config: RunConfig, status: RunStatus, workers: Sequence[Mapping[str, Any]], distances: Sequence[tuple[int, float]]
) -> dict[str, Any]:
    """Return the contents of summary.json (see schemas/summary.schema.json), with null for what a server cannot know.

    Args:
        status: Status of the server at the end of the run.
        workers: The workers' results as in workers/NAME.json, ordered by slot.
        distances: (round, distance to the average) of each merge, for methods that keep the workers apart.
    """
    method = load_method(config.method)
    final_rounds = num_final_rounds(config, status.num_parameters, TransferSizes()) if status.num_parameters else 0

    def collect(name: str) -> list[Any]:
        return [worker[name] for worker in workers]

    return {
        "task": None,
        "method": method.name,
        "merge": status.merge,
        "workers": len(workers),
        "density": _or_auto(config.density),
        "selection": status.selection,
        "overlap_steps": _or_auto(config.overlap_steps),
        "local_steps": _or_auto(config.local_steps),
        "wire_dtype": config.wire_dtype.value if config.wire_dtype else "auto",
        "seed": config.seed,
        "term": status.term,
        "first_round": status.first_round,
        "rounds": max(0, status.round - final_rounds),
        "final": config.final_round.value,
        "steps": collect("steps"),
        "wall_seconds": status.elapsed_s,
        "loss": status.loss,
        "accuracy": None,
        "target_loss": None,
        "seconds_to_target": None,
        "bytes_up": collect("bytes_up"),
        "bytes_down": collect("bytes_down"),
        "bytes_wire_up": None,
        "bytes_wire_down": None,
        "step_seconds_median": collect("step_seconds_median"),
        "idle_fraction": collect("idle_fraction"),
        "contributions": {key: sum(w["contributions"][key] for w in workers) for key in CONTRIBUTION_COUNTS},
        "reconnects": sum(collect("reconnects")),
        "stopped": status.stop_reason,
        "lost_progress": status.lost_progress,
        "hosts": [asdict(host) for host in status.hosts],
        "method_options": {name: getattr(value, "value", value) for name, value in method.settings().items()},
        **_valley_width(distances),
    }


def _or_auto(setting: float | None) -> float | str:
    return "auto" if setting is None else setting


def _valley_width(distances: Sequence[tuple[int, float]]) -> dict[str, float]:
    """Return the "valley_width" entry of summary.json, or nothing if there are no distances.

    The width is a worker's distance to the average just after a merge, averaged over all workers and the last fifth of
    the rounds.
    """
    last = max((round_ for round_, _ in distances), default=0)
    # The workers start at one point, so the early rounds understate the width.
    late = [distance for round_, distance in distances if round_ > 0.8 * last]
    return {"valley_width": sum(late) / len(late)} if late else {}


def summarize_directory(
    config: RunConfig, status: RunStatus, names: Sequence[str], run_dir: RunDirectory
) -> dict[str, Any]:
    """Call `build_summary` with the results and round logs that the workers `names` have written to `run_dir`."""
    records = (record for name in names for record in read_json_lines(run_dir.worker_rounds(name), {"round"}))
    distances = [(record["round"], record["distance"]) for record in records if record.get("distance") is not None]
    return build_summary(config, status, [_worker_result(run_dir, name, status) for name in names], distances)


def _worker_result(run_dir: RunDirectory, name: str, last_status: RunStatus) -> dict[str, Any]:
    """Return the result that a worker wrote, or the values from its last heartbeat if it wrote none."""
    path = run_dir.worker_result(name)
    if path.name == f"{name}.json" and path.exists():  # Ignore names that contain a path separator.
        result: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        return result
    report = next((m for m in last_status.members if m.name == name), MemberStatus())
    return {
        "steps": report.steps,
        "bytes_up": report.bytes_up,
        "bytes_down": report.bytes_down,
        "step_seconds_median": None,
        "idle_fraction": report.idle_fraction if report.elapsed_s else None,
        "contributions": {
            "sent": report.sent,
            "included": report.included,
            "deferred": report.deferred,
            "outstanding": report.sent - report.included - report.deferred,
        },
        "reconnects": 0,
    }
