"""Reads the event log that a server writes with `--event-log`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.update_rule import BucketWeights


def plan_from_fields(line: Mapping[str, Any]) -> RoundPlan:
    """Return the plan from a `round` or `async-update` line of the event log."""
    kind = RoundKind[line["kind"].upper()]
    selection = SelectionKind(line["selection"])
    plan = RoundPlan(
        line["round"],
        kind,
        selection,
        line["count"],
        WireDtype(line["upload_dtype"]),
        line["has_large_buckets"],
        line["top_k"],
    )
    return plan.with_reply_dtype(WireDtype(line["wire_dtype"]))


def weights_from_fields(line: Mapping[str, Any]) -> tuple[BucketWeights, ...]:
    """Return the workers' weights for each bucket in a `round` or `async-update` log line."""
    return msgspec.convert(line["weights"], tuple[BucketWeights, ...])


def read_events(path: Path) -> list[dict[str, Any]]:
    """Return the events of a log and its rotated file, oldest first. Incomplete lines are skipped."""
    events = []
    rotated = Path(f"{path}.1")
    older = rotated.read_bytes() if rotated.exists() else b""
    for line in (older + path.read_bytes()).decode(errors="replace").splitlines():
        try:
            events.append(json.loads(line))
        except ValueError:
            continue
    return events
