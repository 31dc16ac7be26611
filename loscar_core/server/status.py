"""What a server knows of its run at one moment: the one source of everything that shows or records a run.

`loscar status`, the page, the terminal, metrics.jsonl, Prometheus, TensorBoard and Weights & Biases all read a
`RunStatus`. A new figure is a field here and the line that fills it: the views go by the fields.

A field's name tells its unit: `_s` are seconds, `_ago_s` seconds since something happened, `bytes_` bytes, `_fraction` a fraction of 1.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeVar, cast

from loscar_core.option import options_of
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig, time_left
from loscar_core.protocol.messages import WorkerReport
from loscar_core.server.machine import ServerMachine
from loscar_core.server.members import Member
from loscar_core.server.stage import Phase
from loscar_core.server.sums import ServerRound

T = TypeVar("T")
QUARANTINED = "quarantined"
"""Shown in place of the state of a member whose updates the divergence guard discards."""

MOST_PARTS = 64
"""Of a round, looked at to say how much of a contribution is here."""


def status_field(default: T, text: str, heading: str = "") -> T:
    """A field of a status.

    Args:
        text: what it says, for schemas and docs.
        heading: of its column or tile where people see it; empty for figures that are only in files.
    """
    about = {"text": text, "heading": heading}
    found: Any = (
        field(default_factory=dict, metadata=about) if default == {} else field(default=default, metadata=about)
    )
    return cast(T, found)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """One member. Its own figures are those of its last heartbeat. Columns that have no room go from the end."""

    name: str = status_field("", "The member's name, unique in the run.")
    slot: int = status_field(-1, "Its place in the sums.")
    state: str = status_field(
        "",
        "Its state: joining, active, suspended, straggler, or quarantined while its updates are discarded as too large.",
        "state",
    )
    steps: int = status_field(0, "Optimizer steps so far.", "steps")
    steps_per_second: float | None = status_field(
        None, "Optimizer steps per second during its last heartbeats; null before the second one.", "steps/s"
    )
    work_fraction: float = status_field(
        0.0, "Its share of all workers' recent steps, which determines its weight; 0 while it is quarantined.", "work"
    )
    loss: float | None = status_field(
        None,
        "Mean training loss of the steps since its last heartbeat, 64 at most; null before the first, and when it is "
        "not finite.",
        "loss",
    )
    idle_fraction: float = status_field(0.0, "Share of its run time in which its training thread waited.", "waiting")
    staleness: int = status_field(
        0, "Staleness in rounds: committed by the server, and not merged by it at its last heartbeat.", "behind"
    )
    missed: int = status_field(0, "Rounds that were closed without it while it was active.", "missed")
    rtt_s: float | None = status_field(
        None,
        "Seconds that its last answered heartbeat took to the server and back; null before the first.",
        "round trip",
    )
    local_steps: int = status_field(0, "N of its last contribution: steps from the merge before to the snapshot.", "N")
    overlap_steps: int = status_field(
        0, "Q of the merge before its last contribution: steps from the snapshot to the merge.", "Q"
    )
    last_seen_s: float = status_field(0.0, "Seconds since its last message.", "heard")
    bytes_up: int = status_field(
        0, "Payload bytes that it has sent: encoded values and top-k indices, without headers and heartbeats.", "up"
    )
    bytes_down: int = status_field(0, "Payload bytes that it has received.", "down")
    latency_s: float = status_field(
        0.0,
        "Seconds from the end of a round's pause to its complete contribution, median of the last 16; 0 without any.",
        "cycle",
    )
    deadline_s: float = status_field(0.0, "Seconds for which it can hold up a usual round.", "deadline")
    contributed_ago_s: float | None = status_field(
        None, "Seconds since it last sent a part of a contribution; null before the first.", "last contribution"
    )
    contributed: int = status_field(0, "Rounds that it has contributed to.", "contributed")
    idle_s: float = status_field(0.0, "Seconds so far in which its training thread waited for the service.")
    overhead_s: float = status_field(0.0, "Seconds so far that its training thread spent on averaging, without waits.")
    run_s: float = status_field(0.0, "Seconds of run time at its last heartbeat.")
    sent: int = status_field(0, "Contributions that it has taken from its model.")
    included: int = status_field(0, "Those that are in an average.")
    deferred: int = status_field(0, "Those that missed their round; their progress went out later.")
    done: bool = status_field(False, "It takes no more steps, and waits for the run's end.")
    merged_round: int = status_field(0, "The last round whose averages its anchor holds.")
    upload_state: str = status_field(
        "none",
        "What is here of its contribution to the open round: none (no round counts it), pending, arriving or complete.",
    )
    address: str = status_field("", "The host that it connects from; empty in a simulation.")
    ticket: str = status_field("", "The name of its ticket; empty if the server issues no tickets.")
    joined_ago_s: float = status_field(0.0, "Seconds since it joined.")
    stream: int = status_field(0, "Number of its stream, never used again by this server process.")


@dataclass(frozen=True, slots=True, kw_only=True)
class DepartureStatus:
    """A member that has gone."""

    name: str = status_field("", "Its name.")
    slot: int = status_field(-1, "The slot that it had.")
    reason: str = status_field("", "Why, as a code.")
    detail: str = status_field("", "Further details.")
    ago_s: float = status_field(0.0, "Seconds since then.")


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusalStatus:
    """Refusals of one kind to one peer."""

    address: str = status_field(
        "", "Host that called; empty, like the name, in the sum over those that are not listed."
    )
    name: str = status_field("", "The worker's name, if it gave one.")
    kind: str = status_field("", "The error's class.")
    count: int = status_field(0, "How often.")
    detail: str = status_field("", "The last reason.")
    ago_s: float = status_field(0.0, "Seconds since the last one.")


@dataclass(frozen=True, slots=True, kw_only=True)
class AverageStatus:
    """A one-off average that a worker still needs."""

    label: str = status_field("", "Equal labels are averaged together.")
    offered: int = status_field(0, "Vectors that are here, or in the answer.")
    missing: int = status_field(0, "Workers whose vectors are missing, or that do not have the answer yet.")
    answered: bool = status_field(False, "Whether the answer is complete.")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """A run on its server."""

    run_id: str = status_field("", "The run's number, 32 hexadecimal digits.")
    run_name: str = status_field("", "The run's name as it was given, or the beginning of its number.")
    end_marker: str = status_field(
        "", "Identifies the run's end in model files: its id, followed by its generation if any."
    )
    phase: str = status_field("", "waiting, recovering, transferring, syncing, running or finished.", "phase")
    stop_reason: str = status_field("", "Why the run ends, or empty.")
    lost_progress: dict[str, str] = status_field(
        {}, "The workers whose last progress the final model lacks, by name, each with the reason."
    )
    progress: float | None = status_field(
        None,
        "Share of the run that is over, by the limit that it is nearest to; null before it, and without a limit.",
        "done",
    )
    eta_s: float | None = status_field(
        None, "Seconds until its end if it goes on as before; null when nothing tells.", "time left"
    )
    elapsed_s: float = status_field(-1.0, "Run time in seconds, from the opening of round 1; -1 before it.", "run time")
    round: int = status_field(0, "Rounds committed.", "round")
    term: int = status_field(0, "The server's term: 1, and one more after each recovery.", "term")
    epochs: float = status_field(0.0, "Epochs trained of the first data set that the workers share; 0 without one.")
    num_parameters: int = status_field(0, "Size of the model in coordinates; 0 when it is not known yet.", "model")
    coordinates: int = status_field(0, "Coordinates that the open round carries; 0 without one.", "a round carries")
    density: float = status_field(0.0, "Share of the model that the open round carries; 0 without one.", "density")
    wire_dtype: str = status_field("", "What a value of the open round is on the wire; empty without one.", "values")
    sync_interval_s: float = status_field(
        0.0, "Seconds from an ordinary round's opening to the contributions.", "pause"
    )
    round_open_s: float = status_field(0.0, "Seconds since the open round was opened; 0 without one.", "round open for")
    bytes_in: int = status_field(
        0,
        "Bytes of messages that this server process has received on members' streams; in a simulation as over the "
        "links.",
        "from workers",
    )
    bytes_out: int = status_field(0, "Bytes of messages that it has sent there.", "to workers")
    first_round: int = status_field(0, "First round that this server process closed, 0 when none yet.")
    digest: int = status_field(0, "Digest of the consensus.")
    min_workers: int | None = status_field(None, "Round 1 waits for this many workers; null for no number.")
    heartbeat_s: float = status_field(2.0, "Seconds between two heartbeats of a worker.")
    protocol_version: int = status_field(0, "Of the protocol that the server speaks.")
    config: dict[str, Any] = status_field({}, "The run's settings, by the names of the options.")
    members: tuple[MemberStatus, ...] = status_field((), "The members by slot.")
    departure_counts: dict[str, int] = status_field({}, "How many members have gone, by reason code.")
    departures: tuple[DepartureStatus, ...] = status_field((), "The latest 256 of them, the oldest first.")
    rejection_counts: dict[str, int] = status_field(
        {}, "How many streams and calls were refused, by the error's class."
    )
    rejections: tuple[RefusalStatus, ...] = status_field((), "The refusals, the latest first.")
    averages: tuple[AverageStatus, ...] = status_field((), "One-off averages that some worker still needs.")


def is_fraction(name: str) -> bool:
    """Return whether the status field `name` holds a fraction between 0 and 1."""
    return name in ("progress", "density") or name.endswith("_fraction")


def numbers(part: RunStatus | MemberStatus) -> dict[str, float | None]:
    """The figures that people see, as far as they are numbers, by their names."""
    values = {each.name: getattr(part, each.name) for each in fields(part) if each.metadata["heading"]}
    return {name: value for name, value in values.items() if not isinstance(value, str)}


def settings_of(config: RunConfig) -> dict[str, Any]:
    """A run's settings as its options spell them."""
    found: dict[str, Any] = {"name": config.name, "shard": str(config.shard)}
    for name, each, option in options_of(RunConfig):
        value = getattr(config, each.name)
        found.setdefault(name, "auto" if value is None and option.auto else getattr(value, "value", value))
    return found


def status_of(
    machine: ServerMachine,
    now: float,
    *,
    bytes_in: int = 0,
    bytes_out: int = 0,
    first_round: int = 0,
    phase: str | None = None,
    rejection_counts: Mapping[str, int] | None = None,
    rejections: Iterable[RefusalStatus] = (),
    averages: Iterable[AverageStatus] = (),
) -> RunStatus:
    """The status, from the machine's state and what is only known around it.

    Args:
        now: server clock.
        phase: instead of the machine's.
    """
    state, open_round = machine.replica, machine.round
    rounds, elapsed_s = state.position.round if state else 0, machine.elapsed_s(now)
    phase = phase or machine.phase.value
    over = phase == Phase.FINISHED.value
    done = 1.0 if over else None if elapsed_s < 0 else machine.config.progress(rounds, elapsed_s, machine.steps)
    here = _parts_here(open_round)
    members = machine.members.workers()
    shares = machine.rounds.weighting.work_shares([m.name for m in members]) if machine.rounds else {}
    return RunStatus(
        run_id=machine.run_id.hex(),
        run_name=machine.config.name or machine.run_id.hex()[:8],
        end_marker=machine.config.end_marker(machine.run_id).hex(),
        phase=phase,
        stop_reason=machine.stop_reason or "",
        lost_progress=dict(machine.lost_progress),
        progress=done,
        eta_s=None if over else time_left(elapsed_s, done),
        elapsed_s=elapsed_s,
        round=rounds,
        term=machine.term,
        epochs=next((each.epochs for each in machine.shares.sets.values()), 0.0),
        num_parameters=machine.layout.dimension if machine.layout else 0,
        coordinates=open_round.plan.count if open_round else 0,
        density=open_round.plan.count / state.vector.size if open_round and state else 0.0,
        wire_dtype=open_round.plan.value_type.value if open_round else "",
        sync_interval_s=machine.rounds.tuning.pause_s if machine.rounds else 0.0,
        round_open_s=now - machine.rounds.opened_s if open_round and machine.rounds else 0.0,
        bytes_in=bytes_in,
        bytes_out=bytes_out,
        first_round=first_round,
        digest=state.digest if state else 0,
        min_workers=machine.limits.workers,
        heartbeat_s=machine.limits.heartbeat_s,
        protocol_version=PROTOCOL_VERSION,
        config=settings_of(machine.config),
        members=tuple(_member(m, machine, now, _upload_state(m, open_round, here), shares) for m in members),
        departure_counts={reason.value: count for reason, count in machine.members.departure_counts.items()},
        departures=tuple(
            DepartureStatus(name=d.name, slot=d.slot, reason=d.reason.value, detail=d.detail, ago_s=now - d.at_s)
            for d in machine.members.departures
        ),
        rejection_counts=dict(machine.refused if rejection_counts is None else rejection_counts),
        rejections=tuple(rejections),
        averages=tuple(averages),
    )


_REPORTED = [each.name for each in fields(WorkerReport)]


def _member(
    m: Member, machine: ServerMachine, now: float, upload_state: str, shares: Mapping[str, float]
) -> MemberStatus:
    is_quarantined = machine.rounds is not None and m.name in machine.rounds.weighting.guard.quarantined
    report = m.report
    if report.loss is not None and not math.isfinite(report.loss):
        report = replace(report, loss=None)
    return MemberStatus(
        name=m.name,
        slot=m.slot,
        state=QUARANTINED if is_quarantined else m.state.value,
        steps_per_second=m.speed.steps_per_s,
        work_fraction=shares.get(m.name, 0.0),
        idle_fraction=report.idle_s / report.run_s if report.run_s > 0 else 0.0,
        staleness=m.stale,
        missed=m.missed,
        local_steps=m.local_steps,
        overlap_steps=m.overlap_steps,
        last_seen_s=now - m.heard_s,
        latency_s=m.cycle_s,
        deadline_s=m.deadline_s(machine.limits),
        contributed_ago_s=now - m.contributed_s if m.contributed_s else None,
        contributed=m.contributed,
        merged_round=m.merged_round,
        upload_state=upload_state,
        address=m.caller.address,
        ticket=m.caller.ticket,
        joined_ago_s=now - m.joined_s,
        stream=m.peer,
        **{name: getattr(report, name) for name in _REPORTED},
    )


def _parts_here(open_round: ServerRound | None) -> Counter[int]:
    """Slot -> how many parts of its contribution are here."""
    here: Counter[int] = Counter()
    if open_round is not None:
        for part in range(min(MOST_PARTS, len(open_round.parts))):
            here.update(open_round.contributors(part))
    return here


def _upload_state(member: Member, open_round: ServerRound | None, here: Counter[int]) -> str:
    if member.lane is not None:
        open_round, here = member.lane.open, _parts_here(member.lane.open)
    if open_round is None or member.slot not in open_round.slots:
        return "none"
    if here[member.slot] == min(MOST_PARTS, len(open_round.parts)):
        return "complete"
    return "arriving" if here[member.slot] else "pending"
