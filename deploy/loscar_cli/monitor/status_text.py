"""Formats status fields as text for the web dashboard, the terminal and the server's log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import fields
from typing import Any

from loscar_cli.log_format import DetailLine
from loscar_cli.monitor.gain_text import (
    MAX_LISTED_SHARES,
    format_equal_loss_speedup,
    format_gain,
    format_no_help,
    format_speedup,
)
from loscar_cli.monitor.run_state import RunState, find_run_state, list_absences
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import DepartureStatus, HostStatus, MemberStatus, RunStatus, ShareStatus, is_fraction
from loscar_core.units import format_bytes, format_duration, format_estimate

NO_VALUE = "–"
MISSED_HEARTBEATS_UNTIL_SILENT = 3
"""Number of missing heartbeats after which a member is shown as silent."""

DEPARTURE_REASONS: dict[str, str] = {
    LeaveReason.FINISHED: "the run has finished",
    LeaveReason.LEFT: "its user or its script stopped it",
    LeaveReason.RESTARTING: "it received a termination signal; it may come back",
    LeaveReason.SUPERSEDED: "a newer process took over its name",
    LeaveReason.LEASE_EXPIRED: "it sent no message within the worker timeout",
    LeaveReason.STREAM_CLOSED: "the connection broke, or the process died; it may come back",
    LeaveReason.REJECTED: "the server rejected it",
    LeaveReason.DIVERGED: "its copy of the global model differed from the server's twice in a row",
    LeaveReason.FAILED: "it reported an error",
    LeaveReason.SERVER_STOPPED: "the server is shutting down",
}
"""Explanation of each reason for a member's departure."""


def _headings(cls: Any) -> dict[str, str]:
    return {field.name: field.metadata["heading"] for field in fields(cls) if field.metadata.get("heading")}


COLUMNS = _headings(MemberStatus)
"""Maps each displayed field of `MemberStatus` to its column heading."""
NUM_SUMMARY_COLUMNS = list(COLUMNS).index("idle_fraction") + 1
"""Number of leading `COLUMNS` that are shown by default. The other columns are protocol details."""
_RUN_HEADINGS = _headings(RunStatus)
SHARE_COLUMNS = ("batches", "time saved", "time alone")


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

    # Other fields are plain numbers or text.
    if isinstance(value, float):
        return f"{value:,.0f}" if 1e3 <= value < 1e7 else f"{value:.4g}"
    return f"{value:,d}" if isinstance(value, int) else str(value)


def _format_state(member: MemberStatus) -> str:
    return member.state if member.catch_up_step is None else "catching up"


def is_silent(member: MemberStatus, run: RunStatus) -> bool:
    return member.last_seen_s > MISSED_HEARTBEATS_UNTIL_SILENT * run.heartbeat_s


def format_member_cells(member: MemberStatus, run: RunStatus) -> list[str]:
    """Format a member's status fields in the order of `COLUMNS`."""
    values = {name: format_field(name, getattr(member, name)) for name in COLUMNS}
    values["state"] = _format_state(member)

    # The table must agree with the numbers beside it: the bar of the worker's time, and a lone worker's smoothed loss.
    if member.compute_s + member.skip_s > 0:
        total_s = member.compute_s + member.skip_s + member.overhead_s + member.idle_s
        values["idle_fraction"] = format_field("idle_fraction", member.idle_s / total_s)
    if len(run.members) == 1 and len(run.shares) < 2 and run.loss is not None:
        values["loss"] = format_field("loss", run.loss)

    if run.phase == "finished" and member.state == "active":
        values["state"] = "finished"
    elif is_silent(member, run):
        values["state"] = "silent"
    elif member.route:
        values["state"] += f", {member.route}"
    return list(values.values())


def format_title(status: RunStatus) -> str:
    """Return the names of the run and its script, or the start of the run's ID if neither is known."""
    if not status.script:
        return status.run_name
    return status.script if status.run_id.startswith(status.run_name) else f"{status.run_name} ({status.script})"


def format_algorithm(method: str, selection: str, merge: str) -> str:
    """Format the line with which every summary and report says how the run has trained."""
    return f"Method: {method}, selection: {selection}, merge: {merge}."


def format_summary(status: RunStatus, *, lists_shares: bool = True) -> str:
    """Format the lines of `list_summary_lines` as one text."""
    return "\n".join(list_summary_lines(status, lists_shares=lists_shares))


def list_summary_lines(status: RunStatus, *, lists_shares: bool = True) -> list[str]:
    """Return the lines that close a run's output: its duration, the gain, the shares, the losses and the method."""
    duration = format_estimate(status.duration_s)
    is_finished = status.phase == "finished"
    outcome = f"Finished in {duration}." if is_finished else f"Reached step {_format_step(status)} in {duration}."
    if status.ended_early:
        count = "" if status.total_steps is None else f"{status.total_steps - status.step:,} "
        outcome = (
            f"Ended early at step {_format_step(status)}, after {duration}: {status.stop_reason}. "
            f"The script's remaining {count}steps were skipped."
        )
    if num_missing := status.micro_batches.get("never_trained"):
        total = num_missing + status.micro_batches["trained"]
        outcome = outcome.replace("Finished in", "Ended after")
        about = "about " * bool(status.micro_batches_note)
        outcome += f" The model lacks {about}{num_missing:,} of {total:,} micro-batches ({num_missing / total:.1%})."
    if is_finished and (state := find_run_state(status)).name in ("failed", "diverged"):
        outcome = f"{outcome.replace('Finished in', 'Ended after')} The run has {state}."
    losses = []
    if status.loss is not None:
        losses.append(f"Training loss: {format_field('loss', status.loss)}.")
    if status.validation_loss is not None:
        model = "final model" if status.validation_step is None else f"one worker, step {status.validation_step:,}"
        losses.append(f"Validation loss: {format_field('loss', status.validation_loss)} ({model}).")
    algorithm: list[str] = []
    if status.method:
        algorithm.append(DetailLine(format_algorithm(status.method, status.selection, status.merge)))
    if status.top_k_workers and status.selection != "topk":
        names = ", ".join(status.top_k_workers[:MAX_LISTED_SHARES])
        algorithm.append(f"Chosen for slow connections: top-k index/value deltas (selection topk) for {names}.")
    gain = format_gain(status, lists_shares=lists_shares)
    lines = [outcome, DetailLine(status.micro_batches_note), *format_host_problems(status.hosts), *gain]
    return list(filter(None, [*lines, " ".join(losses), *algorithm]))


def format_host_problems(hosts: Iterable[HostStatus]) -> list[str]:
    """Return a line with the reason for each host that has failed or never trained."""
    return [f"Host {host.name} {host.state}: {host.reason}" for host in hosts if host.reason]


def format_share_cells(share: ShareStatus, status: RunStatus) -> list[str]:
    """Format a worker's share in the order of `SHARE_COLUMNS`."""
    saved = f"about {format_estimate(share.saved_s)}" if share.helps and share.saved_s else NO_VALUE
    if share.helps is False:
        saved = format_no_help(status)
    alone_s = status.alone_s if share.name == status.fastest_worker else share.alone_s
    return [f"{share.share_fraction:.0%}", saved, f"about {format_estimate(alone_s)}" if alone_s else NO_VALUE]


def format_phase(status: RunStatus, state: RunState | None = None) -> str:
    """Format the run's `state`, which by default follows from its live status."""
    state = state or find_run_state(status)
    num_problems = len(format_host_problems(status.hosts))
    if state.name == "finished" and num_problems:
        return f"finished, but {num_problems} of {len(status.hosts)} hosts failed or never trained"
    return str(state)


def _format_step(status: RunStatus) -> str:
    return f"{status.step:,}" if status.total_steps is None else f"{status.step:,} of {status.total_steps:,}"


def format_headline(status: RunStatus, state: RunState | None = None) -> dict[str, str]:
    """Format the values that are shown by default, by heading. Values that the run does not have yet are omitted."""
    state = state or find_run_state(status)
    headline = {"phase": format_phase(status, state)}
    if status.elapsed_s >= 0:
        headline["run time"] = format_estimate(status.duration_s)
        headline["step"] = _format_step(status)
        if status.eta_s is not None and not state.is_stopped:
            headline["time left"] = format_estimate(status.eta_s)
        headline["loss"] = format_field("loss", status.loss)
    if status.validation_loss is not None:
        headline["validation loss"] = format_field("loss", status.validation_loss)
    if status.speedup or status.max_speedup:
        headline["throughput"] = format_speedup(status)
    if status.useful_fraction is not None:
        headline["to an equal loss"] = format_equal_loss_speedup(status)
    num_workers = len(status.shares or status.members)
    headline["workers"] = str(num_workers) if status.phase == "finished" else _format_worker_counts(status)
    if status.hosts:
        headline["hosts"] = _count_states(host.state for host in status.hosts)
    return headline


def format_details(status: RunStatus) -> dict[str, str]:
    """Format the run's protocol details, by heading. Unless the run is training, empty and zero fields are omitted."""
    headline = {*format_headline(status), "run time", "time left"}  # The headline omits these if they mislead.
    values = {name: getattr(status, name) for name, heading in _RUN_HEADINGS.items() if heading not in headline}
    return {
        _RUN_HEADINGS[name]: format_field(name, value)
        for name, value in values.items()
        if status.phase == "running" or value
    }


def format_progress(status: RunStatus) -> str:
    """Format a run's progress as one line. Values that are unknown, such as an unreported loss, are omitted."""
    parts = [f"step {status.step}" + (f"/{status.total_steps}" if status.total_steps else "")]
    if status.loss is not None:
        parts.append(f"loss {format_field('loss', status.loss)}")
    if status.validation_loss is not None:
        parts.append(f"validation loss {format_field('loss', status.validation_loss)}")

    # Compare the run with its fastest worker: by the remaining time if the end is known, else by throughput.
    if status.eta_s is not None:
        parts.append(f"{format_estimate(status.eta_s)} left")
        if status.alone_eta_s is not None:
            parts[-1] += f" ({status.fastest_worker} alone: about {format_estimate(status.alone_eta_s)})"
    elif status.speedup is not None:
        parts.append(f"{status.speedup:.2f}× the throughput of {status.fastest_worker} alone")

    # Name the workers that add nothing at the moment.
    present = {member.name for member in status.members}
    if unhelpful := [share.name for share in status.shares if share.helps is False and share.name in present]:
        parts.append(f"not helping: {', '.join(unhelpful[:MAX_LISTED_SHARES])}")
    if behind := [f"{m.name} at step {m.catch_up_step}" for m in status.members if m.catch_up_step is not None]:
        parts.append(f"catching up: {', '.join(behind[:MAX_LISTED_SHARES])}")
    return "  ".join(parts)


def describe_departure(departure: DepartureStatus, when: str = "") -> str:
    """Return a line that says which worker left and why, with the details unless they only repeat the reason."""
    reason = DEPARTURE_REASONS.get(departure.reason, departure.reason)
    if departure.reason == LeaveReason.LEFT:
        reason = departure.detail
    elif departure.detail not in reason:
        reason += f" ({departure.detail})"
    return f"{departure.name} left{when}" + (f": {reason}" if reason else "")


def format_notes(status: RunStatus) -> list[str]:
    """Return lines about warnings, failed hosts, absent workers and rejected calls."""
    lines = [f"warning: {text}" for text in status.warnings] + format_host_problems(status.hosts)
    lines += [
        describe_departure(last, f" {format_duration(last.ago_s)} ago") for last in list_absences(status).values()
    ]
    for rejection in status.rejections:
        peer = " ".join(filter(None, (rejection.name, rejection.address))) or "others"
        when = f"{rejection.count} ×, last {format_duration(rejection.ago_s)} ago"
        lines.append(f"rejected {peer} {when}: {rejection.kind}: {rejection.detail}")
    return lines


def _count_states(states: Iterable[str]) -> str:
    return ", ".join(f"{count} {state}" for state, count in sorted(Counter(states).items())) or "none"


def _format_worker_counts(status: RunStatus) -> str:
    text = _count_states(map(_format_state, status.members))
    if status.elapsed_s < 0 and status.min_workers is not None:
        text += f"; training starts with {status.min_workers}"
    return text
