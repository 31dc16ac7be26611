"""Formats status fields as text for the web dashboard, the terminal and the server's log."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields
from typing import Any

from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.missing_final_updates import describe_missing_final_update
from loscar_core.server.status import DepartureStatus, MemberStatus, RunStatus, is_fraction
from loscar_core.units import format_bytes, format_duration

NO_VALUE = "–"
MISSED_HEARTBEATS_UNTIL_SILENT = 3
"""Number of missing heartbeats after which a member is shown as silent."""

DEPARTURE_REASONS: dict[str, str] = {
    LeaveReason.FINISHED: "the run has finished",
    LeaveReason.LEFT: "its user or its script stopped it",
    LeaveReason.SUPERSEDED: "a newer process resumed from its checkpoint",
    LeaveReason.LEASE_EXPIRED: "it sent no message within the worker timeout",
    LeaveReason.STREAM_CLOSED: "the connection broke, or the process died; it may come back",
    LeaveReason.REJECTED: "it violated the protocol",
    LeaveReason.DIVERGED: "its copy of the global model differed from the server's twice in a row",
    LeaveReason.FAILED: "it reported an error",
    LeaveReason.SERVER_STOPPED: "the server is shutting down",
    LeaveReason.STEPPED_DOWN: "the run continues on another server: this server stepped down",
}
"""Explanation of each reason for a member's departure."""

UPLOAD_STATE_LABELS = {
    "none": "not in the open round",
    "pending": "contribution pending",
    "arriving": "contribution arriving",
    "complete": "contribution complete",
    "joining": "joining",
    "suspended": "suspended: it missed a round",
    "silent": "silent",
}
"""Display text for each result of `upload_state`."""


def _headings(cls: Any) -> dict[str, str]:
    return {field.name: field.metadata["heading"] for field in fields(cls) if field.metadata.get("heading")}


COLUMNS = _headings(MemberStatus)
"""Maps each displayed field of `MemberStatus` to its column heading."""
NUM_SUMMARY_COLUMNS = list(COLUMNS).index("idle_fraction") + 1
"""Number of leading `COLUMNS` that are shown by default. The other columns are protocol details."""
_RUN_HEADINGS = _headings(RunStatus)
_SUMMARY_FIELDS = ("phase", "progress", "eta_s", "elapsed_s")


def format_field(name: str, value: Any) -> str:
    """Format the value of a status field. The unit is inferred from the field's `name`."""
    if value is None or value == "":
        return NO_VALUE
    if name.endswith("_s"):
        is_age = name.endswith("_ago_s") or name == "last_seen_s"
        return f"{format_duration(value)} ago" if is_age else format_duration(value)
    if name.startswith("bytes_"):
        return format_bytes(value)
    if is_fraction(name):
        return f"{value:.1%}"
    if isinstance(value, float):
        return f"{value:,.0f}" if 1e3 <= value < 1e7 else f"{value:.4g}"
    return f"{value:,d}" if isinstance(value, int) else str(value)


def upload_state(member: MemberStatus, heartbeat_s: float) -> str:
    """Return the state of a member's upload, or the reason that there is none, as a key of `UPLOAD_STATE_LABELS`."""
    if member.last_seen_s > MISSED_HEARTBEATS_UNTIL_SILENT * heartbeat_s:
        return "silent"
    return member.state if member.state in ("joining", "suspended") else member.upload_state


def format_member_cells(member: MemberStatus, heartbeat_s: float) -> list[str]:
    """Format a member's status fields in the order of `COLUMNS`."""
    values = {name: format_field(name, getattr(member, name)) for name in COLUMNS}
    if upload_state(member, heartbeat_s) == "silent":
        values["state"] = "silent"
    return list(values.values())


def format_summary(status: RunStatus) -> str:
    """Format the lines that close a run's output."""
    return "\n".join([f"Finished in {format_duration(max(0.0, status.elapsed_s))}.", *format_lost_progress(status)])


def format_headline(status: RunStatus) -> dict[str, str]:
    """Format the values that are shown by default, by heading. Values that the run does not have yet are omitted."""
    summary = {
        "phase": f"{status.phase}: {status.stop_reason}" if status.stop_reason else status.phase,
        "workers": _format_worker_counts(status),
    }
    if status.elapsed_s < 0:
        return summary
    if status.progress is None:
        summary["progress"] = "no limit set"
    else:
        summary["progress"] = format_field("progress", status.progress)
    is_finished = status.phase == "finished"
    if not is_finished:
        summary["time left"] = format_field("eta_s", status.eta_s)
    summary["run time"] = format_duration(status.elapsed_s)
    summary["loss"] = format_field("loss", mean_loss(status))
    if not is_finished:
        summary["total steps/s"] = format_field("steps_per_second", _total_steps_per_second(status))
    summary["traffic"] = f"{format_bytes(status.bytes_in + status.bytes_out)} in total"
    return summary


def format_details(status: RunStatus) -> dict[str, str]:
    """Format the run's protocol details, by heading. Unless the run is training, empty and zero fields are omitted."""
    values = {name: getattr(status, name) for name in _RUN_HEADINGS if name not in _SUMMARY_FIELDS}
    return {
        _RUN_HEADINGS[name]: format_field(name, value)
        for name, value in values.items()
        if status.phase == "running" or value
    }


def format_progress(status: RunStatus) -> str:
    """Format a run's progress as one line. Values that are unknown, such as an unreported loss, are omitted."""
    if status.elapsed_s < 0:
        required = "" if status.min_workers is None else f" of {status.min_workers}"
        return f"{status.phase}: {len(status.members)}{required} workers connected"
    parts = [f"{format_duration(status.elapsed_s)} elapsed"]
    if status.progress is not None:
        parts.append(f"{status.progress:.0%} done")
    if status.eta_s is not None:
        parts.append(f"{format_duration(status.eta_s)} left")
    if (loss := mean_loss(status)) is not None:
        parts.append(f"loss {loss:.4f}")
    if (steps_per_second := _total_steps_per_second(status)) is not None:
        parts.append(f"{steps_per_second:.1f} steps/s")
    if status.phase != "finished":
        parts.append("1 worker" if len(status.members) == 1 else f"{len(status.members)} workers")
    parts.append(f"round {status.round}")
    return f"progress: {', '.join(parts)}"


def describe_departure(departure: DepartureStatus) -> str:
    """Return why a worker left, followed by the details unless they only repeat the reason."""
    reason = DEPARTURE_REASONS.get(departure.reason, departure.reason)
    return reason if departure.detail in reason else f"{reason} ({departure.detail})"


def format_lost_progress(status: RunStatus) -> list[str]:
    """Return one line for each worker whose last progress is missing from the final model."""
    return [describe_missing_final_update(name, reason) for name, reason in status.lost_progress.items()]


def format_notes(status: RunStatus) -> list[str]:
    """Return lines about lost progress, pending all-reduces, absent workers and rejected calls."""
    lines = format_lost_progress(status)
    for pending in status.all_reduces:
        lines.append(f"all-reduce {pending.label}: {pending.offered} tensors, waiting for {pending.missing} more")
    present = {member.name for member in status.members}
    last_departures = {departure.name: departure for departure in status.departures if departure.name not in present}
    for departure in last_departures.values():
        lines.append(f"{departure.name} left {format_duration(departure.ago_s)} ago: {describe_departure(departure)}")
    for rejection in status.rejections:
        peer = " ".join(filter(None, (rejection.name, rejection.address))) or "others"
        when = f"{rejection.count} ×, last {format_duration(rejection.ago_s)} ago"
        lines.append(f"rejected {peer} {when}: {rejection.kind}: {rejection.detail}")
    return lines


def _format_worker_counts(status: RunStatus) -> str:
    states = Counter(member.state for member in status.members)
    text = ", ".join(f"{count} {state}" for state, count in sorted(states.items())) or "none"
    if status.elapsed_s < 0 and status.min_workers is not None:
        text += f"; training starts with {status.min_workers}"
    return text


def _total_steps_per_second(status: RunStatus) -> float | None:
    """Return the combined step rate of the workers that are training, or None if no rate is known."""
    rates = [
        member.steps_per_second
        for member in status.members
        if member.steps_per_second is not None
        and not member.done
        and upload_state(member, status.heartbeat_s) != "silent"
    ]
    if not rates:
        return None
    return max(rates) if status.config.get("split_work") else sum(rates)  # Workers that split work take the same steps.


def mean_loss(status: RunStatus) -> float | None:
    """Return the mean of the workers' training losses, or None if no worker has reported a loss."""
    losses = [m.loss for m in status.members if m.loss is not None]
    return sum(losses) / len(losses) if losses else None
