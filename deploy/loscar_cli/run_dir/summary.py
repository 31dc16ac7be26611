"""Makes the summary of a real run from its folder and the server's last status."""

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
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.status import MemberStatus, RunStatus

if TYPE_CHECKING:
    from loscar_netem.proxy import LinkFarm

CONTRIBUTION_COUNTS = ("sent", "included", "deferred", "outstanding")


def format_test_result(found: Mapping[str, Any]) -> str:
    """A test's result in words; `found` has its `loss` and `accuracy`."""
    loss = f"loss {found['loss']:.4f}"
    return f"test {loss}" if found["accuracy"] is None else f"test accuracy {found['accuracy']:.4f}, {loss}"


def build_summary(
    config: RunConfig,
    names: Sequence[str],
    last: RunStatus,
    folder: RunDirectory,
    *,
    task: str | None = None,
    farm: LinkFarm | None = None,
    target_loss: float | None = None,
    seconds_to_target: float | None = None,
) -> dict[str, Any]:
    """The contents of summary.json without the model's loss and accuracy; see schemas/summary.schema.json.

    Args:
        names: the workers', by slot.
        last: the server's status at the run's end.
        farm: the emulated links, or None.
    """
    workers = [_figures(folder, name, last) for name in names]
    return {
        "task": task,
        **summarize_settings(config, len(workers)),
        "term": last.term,
        "first_round": last.first_round,
        "rounds": max(0, last.round - num_final_rounds(config, last.num_parameters, Sizes()))
        if last.num_parameters
        else 0,
        "final": config.final_round.value,
        "steps": [w["steps"] for w in workers],
        "wall_seconds": last.elapsed_s,
        "loss": None,
        "accuracy": None,
        "target_loss": target_loss,
        "seconds_to_target": seconds_to_target,
        "bytes_up": [w["bytes_up"] for w in workers],
        "bytes_down": [w["bytes_down"] for w in workers],
        "bytes_wire_up": farm.bytes_up if farm else None,
        "bytes_wire_down": farm.bytes_down if farm else None,
        "step_seconds_median": [w["step_seconds_median"] for w in workers],
        "idle_fraction": [w["idle_fraction"] for w in workers],
        "contributions": {key: sum(w["contributions"][key] for w in workers) for key in CONTRIBUTION_COUNTS},
        "reconnects": sum(w["reconnects"] for w in workers),
        "stopped": last.stop_reason,
        "lost_progress": last.lost_progress,
        "method_options": method_options(config),
        **valley_width(read_merge_distances(folder.worker_rounds(name) for name in names)),
    }


def _figures(folder: RunDirectory, name: str, last: RunStatus) -> dict[str, Any]:
    """A worker's final figures; if it died, those of its last heartbeat."""
    path = folder.worker_result(name)
    if path.name == f"{name}.json" and path.exists():  # a name may be any text
        figures: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        return figures
    report = next((m for m in last.members if m.name == name), MemberStatus())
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
