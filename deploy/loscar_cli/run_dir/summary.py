"""Builds summary.json from a run's directory and the server's last status."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from loscar_cli.run_dir.writer import (
    RunDirectory,
    method_options,
    read_merge_distances,
    summarize_settings,
    valley_width,
)
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import num_final_rounds
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.status import MemberStatus, RunStatus

if TYPE_CHECKING:
    from loscar_netem.proxy import LinkProxyGroup

CONTRIBUTION_COUNTS = ("sent", "included", "deferred", "outstanding")


def format_test_result(result: Mapping[str, Any]) -> str:
    """Format the "loss" and the optional "accuracy" of a test result for display."""
    loss = f"loss {result['loss']:.4f}"
    return f"test {loss}" if result["accuracy"] is None else f"test accuracy {result['accuracy']:.4f}, {loss}"


def build_summary(
    config: RunConfig,
    names: Sequence[str],
    last_status: RunStatus,
    run_dir: RunDirectory,
    *,
    task: str | None = None,
    links: LinkProxyGroup | None = None,
    target_loss: float | None = None,
    seconds_to_target: float | None = None,
) -> dict[str, Any]:
    """Return the contents of summary.json (see schemas/summary.schema.json), with null for loss and accuracy.

    Args:
        names: Names of the workers, ordered by slot.
        last_status: Status of the server at the end of the run.
        run_dir: Directory with the workers' results and round logs.
        links: Link emulator that counted the bytes on the wire, if any.
        seconds_to_target: Run time at which the target loss was reached, if it was.
    """
    workers = [_worker_result(run_dir, name, last_status) for name in names]
    rounds = 0
    if last_status.num_parameters:
        rounds = max(0, last_status.round - num_final_rounds(config, last_status.num_parameters, TransferSizes()))
    return {
        "task": task,
        **summarize_settings(config, len(workers)),
        "term": last_status.term,
        "first_round": last_status.first_round,
        "rounds": rounds,
        "final": config.final_round.value,
        "steps": [w["steps"] for w in workers],
        "wall_seconds": last_status.elapsed_s,
        "loss": None,
        "accuracy": None,
        "target_loss": target_loss,
        "seconds_to_target": seconds_to_target,
        "bytes_up": [w["bytes_up"] for w in workers],
        "bytes_down": [w["bytes_down"] for w in workers],
        "bytes_wire_up": links.bytes_up if links else None,
        "bytes_wire_down": links.bytes_down if links else None,
        "step_seconds_median": [w["step_seconds_median"] for w in workers],
        "idle_fraction": [w["idle_fraction"] for w in workers],
        "contributions": {key: sum(w["contributions"][key] for w in workers) for key in CONTRIBUTION_COUNTS},
        "reconnects": sum(w["reconnects"] for w in workers),
        "stopped": last_status.stop_reason,
        "lost_progress": last_status.lost_progress,
        "method_options": method_options(config),
        **valley_width(read_merge_distances(run_dir.worker_rounds(name) for name in names)),
    }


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
