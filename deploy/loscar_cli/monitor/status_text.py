"""The texts with which the page and the terminal show a run's status."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields
from typing import Any

from loscar_core.protocol.messages import Reason
from loscar_core.server.status import MemberStatus, RunStatus, is_fraction
from loscar_core.units import size, span

NO_VALUE = "–"
SILENT_HEARTBEATS = 3
"""Number of missing heartbeats after which a member is shown as silent."""

DEPARTURE_REASONS: dict[str, str] = {
    Reason.FINISHED: "the run is over",
    Reason.LEFT: "it left",
    Reason.SUPERSEDED: "a newer process went on from its saved state",
    Reason.LEASE_EXPIRED: "no message came for the length of a lease",
    Reason.STREAM_CLOSED: "the connection broke, or the process died; it may come back",
    Reason.REJECTED: "it broke a rule",
    Reason.DIVERGED: "its copy of the state differed from the server's twice in a row",
    Reason.FAILED: "it reported an error of its own",
    Reason.SERVER_STOPPED: "the server is shutting down",
    Reason.STEPPED_DOWN: "the run goes on elsewhere: this server stepped down",
    Reason.NO_QUORUM: "most other workers were lost, so it was sent to its other addresses",
}
"""Why a member left."""

UPLOAD_STATE_LABELS = {
    "none": "not in the open round",
    "pending": "contribution pending",
    "arriving": "contribution arriving",
    "complete": "contribution complete",
    "joining": "joining",
    "suspended": "suspended: it missed a round",
    "silent": "silent",
}
"""How much of a member's contribution the server has; see `upload_state`."""


def _headings(kind: Any) -> dict[str, str]:
    return {each.name: each.metadata["heading"] for each in fields(kind) if each.metadata.get("heading")}


COLUMNS = _headings(MemberStatus)
"""The figures of a member that are shown, and their headings."""
_TILES = _headings(RunStatus)


def format_field(name: str, value: Any) -> str:
    """A figure as text; its unit follows from its name."""
    if value is None or value == "":
        return NO_VALUE
    if name.endswith("_s"):
        is_age = name.endswith("_ago_s") or name == "last_seen_s"
        return f"{span(value)} ago" if is_age else span(value)
    if name.startswith("bytes_"):
        return size(value)
    if is_fraction(name):
        return f"{value:.1%}"
    if isinstance(value, float):
        return f"{value:.4g}"
    return f"{value:,d}" if isinstance(value, int) else str(value)


def upload_state(member: MemberStatus, heartbeat_s: float) -> str:
    """How much of a member's contribution the server has, or why there is none: a key of `DOING`."""
    if member.last_seen_s > SILENT_HEARTBEATS * heartbeat_s:
        return "silent"
    return member.state if member.state in ("joining", "suspended") else member.upload_state


def format_member_cells(member: MemberStatus, heartbeat_s: float) -> list[str]:
    """A member's figures in the order of `COLUMNS`."""
    found = {name: format_field(name, getattr(member, name)) for name in COLUMNS}
    if upload_state(member, heartbeat_s) == "silent":
        found["state"] = "silent"
    return list(found.values())


def format_run_fields(status: RunStatus) -> dict[str, str]:
    """The run's figures by their headings. Before and after training, those that say nothing are left out."""
    states = Counter(m.state for m in status.members)
    members = ", ".join(f"{count} {state}" for state, count in sorted(states.items())) or "none"
    if status.elapsed_s < 0 and status.min_workers is not None:
        members += f"; round 1 waits for {status.min_workers}"
    phase = f"{status.phase}: {status.stop_reason}" if status.stop_reason else status.phase
    found = {"phase": phase, "members": members, "loss": mean_loss(status)}
    found |= {name: getattr(status, name) for name in _TILES if name not in found}
    return {
        _TILES.get(name, name): format_field(name, value)
        for name, value in found.items()
        if status.phase == "running" or value not in (None, "", 0, -1)
    }


def mean_loss(status: RunStatus) -> float | None:
    """The mean of the workers' training losses; None before the first."""
    losses = [m.loss for m in status.members if m.loss is not None]
    return sum(losses) / len(losses) if losses else None
