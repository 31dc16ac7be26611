"""Status of a run at one moment, the single source for everything that displays or records a run.

`loscar status`, the dashboard, metrics.jsonl, Prometheus, TensorBoard and Weights & Biases all iterate over the fields
of `RunStatus`. To report a new value, add a field here and fill it in status_builder.py.

The name of a field gives its unit: `_s` is seconds, `_ago_s` is seconds since an event, and `bytes_` is bytes.
`_fraction`, `progress` and `density` are fractions between 0 and 1.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any, TypeVar, cast

from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig

T = TypeVar("T")
QUARANTINED = "quarantined"
"""Shown in place of the state of a member whose updates the divergence guard discards."""


def status_field(default: T, text: str, heading: str = "") -> T:
    """Declare a field of a status dataclass.

    Args:
        default: Default value of the field.
        text: Description for the JSON schema, the documentation and Prometheus.
        heading: Label of the field's column or tile. Fields without a label appear only in JSON.
    """
    metadata = {"text": text, "heading": heading}
    if default == {}:
        return cast(T, field(default_factory=dict, metadata=metadata))
    return field(default=default, metadata=metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """Status of one worker.

    Values that the worker measures are from its last heartbeat. Tables show the columns in this order.
    """

    name: str = status_field("", "Name of the worker, unique in the run.")
    slot: int = status_field(-1, "Index of the worker in the run, counted from 0.")
    state: str = status_field(
        "",
        "One of joining, active, suspended, straggler, or quarantined (its harmful updates are discarded).",
        "state",
    )
    device: str = status_field(
        "", "Device that holds the worker's model: cpu or the name of a GPU; empty if unknown.", "device"
    )
    batches_per_second: float | None = status_field(
        None, "Recent micro-batches per second, or steps if the run does not split work; null at first.", "batches/s"
    )
    loss: float | None = status_field(
        None,
        "Mean training loss of up to 64 steps since the previous heartbeat; null if unknown or not finite.",
        "loss",
    )
    idle_fraction: float = status_field(0.0, "Fraction of the run time that the training thread spent waiting.", "idle")
    steps: int = status_field(0, "Number of optimizer steps taken.", "steps")
    steps_per_second: float | None = status_field(
        None, "Optimizer steps per second over the recent heartbeats; null before the second heartbeat.", "steps/s"
    )
    work_fraction: float = status_field(
        0.0, "Fraction of all workers' recent steps, which determines the worker's weight; 0 while quarantined.", "work"
    )
    staleness: int = status_field(
        0, "Number of committed rounds that the worker had not merged at its last heartbeat.", "staleness"
    )
    missed: int = status_field(0, "Number of rounds that closed without the worker while it was active.", "missed")
    rtt_s: float | None = status_field(
        None, "Round-trip time of the last acknowledged heartbeat in seconds; null before the first.", "RTT"
    )
    local_steps: int = status_field(
        0, "Local steps (N) of the last contribution: steps from the previous merge to the contribution.", "N"
    )
    overlap_steps: int = status_field(
        0, "Overlap steps (Q) of the merge before the last contribution: steps from the contribution to the merge.", "Q"
    )
    last_seen_s: float = status_field(0.0, "Seconds since the last message from the worker.", "last seen")
    bytes_up: int = status_field(
        0, "Payload bytes sent by the worker: encoded values and top-k indices, without headers and heartbeats.", "up"
    )
    bytes_down: int = status_field(0, "Payload bytes received by the worker.", "down")
    bytes_transferred: int = status_field(0, "Message bytes in both directions on the worker's current stream.")
    latency_s: float = status_field(
        0.0,
        "Median seconds from the sync interval's end to a full contribution (last 16), times its turns; 0 if unknown.",
        "latency",
    )
    deadline_s: float = status_field(
        0.0, "Maximum number of seconds that an ordinary round waits for the worker.", "deadline"
    )
    contributed_ago_s: float | None = status_field(
        None,
        "Seconds since the worker last sent any part of a contribution; null before the first.",
        "last contribution",
    )
    contributed: int = status_field(0, "Number of rounds that the worker has contributed to.", "contributed")
    compute_s: float = status_field(
        0.0, "Total seconds that the training thread spent on its own batches, including loading and evaluations."
    )
    skip_s: float = status_field(0.0, "Total seconds that the training thread spent skipping other workers' batches.")
    idle_s: float = status_field(0.0, "Total seconds that the training thread spent waiting for synchronization.")
    overhead_s: float = status_field(
        0.0, "Total seconds that the training thread spent on synchronization, excluding waits."
    )
    elapsed_s: float = status_field(0.0, "Run time in seconds at the last heartbeat.")
    sent: int = status_field(0, "Number of contributions that the worker has taken from its model.")
    included: int = status_field(0, "Number of contributions that were included in an aggregate.")
    deferred: int = status_field(
        0, "Number of contributions that missed their round; their progress is sent in a later round."
    )
    done: bool = status_field(False, "Whether the worker has stopped training and is waiting for the run to finish.")
    catch_up_step: int | None = status_field(
        None, "Step of the worker's script while that skips forward to the run; otherwise null."
    )
    merged_round: int = status_field(0, "Last round that the worker has applied to its replica.")
    address: str = status_field(
        "", "Host that the worker connects from, or `iroh:` and an ID if it has a route; empty in a simulation."
    )
    route: str = status_field(
        "", "For a worker that connects through --nat, whether its traffic is now direct or relayed; otherwise empty."
    )
    join_url_name: str = status_field("", "Name of the worker's join URL; empty if the server issues no join URLs.")


@dataclass(frozen=True, slots=True, kw_only=True)
class ShareStatus:
    """What the processes with one worker name have contributed to the run."""

    name: str = status_field("", "Name of the worker.")
    share_fraction: float = status_field(0.0, "Fraction of all trained batches, weighted by their size.", "share")
    relative_speed: float | None = status_field(
        None,
        "Measured speed at which it would run the script alone, relative to the fastest worker's; null if unknown.",
    )
    saved_s: float | None = status_field(
        None,
        "Its part of the seconds `alone_s` minus `duration_s`; null for the fastest or if unknown.",
        "saved",
    )
    helps: bool | None = status_field(None, "Whether `saved_s` is at least 5% of `duration_s`; null if undecided.")
    alone_s: float | None = status_field(None, "Seconds that it alone would need; null for the fastest or if unknown.")


@dataclass(frozen=True, slots=True, kw_only=True)
class DepartureStatus:
    """A worker's departure from the run."""

    name: str = status_field("", "Name of the worker.")
    slot: int = status_field(-1, "Slot that the worker held.")
    reason: str = status_field("", "Reason code of the departure.")
    detail: str = status_field("", "Additional details about the departure.")
    ago_s: float = status_field(0.0, "Seconds since the departure.")


@dataclass(frozen=True, slots=True, kw_only=True)
class RejectionStatus:
    """Rejected calls of one peer that failed with the same error class."""

    address: str = status_field(
        "", "Host of the peer; empty, like the name, in the entry that sums up all unlisted peers."
    )
    name: str = status_field("", "Name of the worker, if the peer sent one.")
    kind: str = status_field("", "Name of the error class.")
    count: int = status_field(0, "Number of rejections.")
    detail: str = status_field("", "Error message of the latest rejection.")
    ago_s: float = status_field(0.0, "Seconds since the latest rejection.")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostStatus:
    """A host of `loscar launch --hosts`, as that command has last reported it."""

    name: str = status_field("", "Name of the host, and of its first worker.")
    state: str = status_field("", "One of installing, starting, training, finished, stopped, failed or never trained.")
    reason: str = status_field("", "Why the host has failed or never trained; otherwise empty.")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """Status of a run, as seen by its server."""

    run_id: str = status_field("", "ID of the run, 32 hexadecimal digits.")
    run_name: str = status_field("", "Name of the run, or the first digits of its ID if it has no name.")
    training: int = status_field(0, "Number of the run among the trainings of a `loscar launch`; otherwise 0.")
    training_keys: tuple[str, ...] = status_field((), "For each of those trainings so far, a hash of its arguments.")
    script: str = status_field("", "File name of the training script; empty if unknown.")
    phase: str = status_field("", "One of waiting, recovering, transferring, syncing, running or finished.", "phase")
    stop_reason: str = status_field("", "Reason why the run is stopping or has stopped; otherwise empty.")
    ended_early: bool = status_field(False, "Whether a run that splits work has finished before its script.")
    lost_progress: dict[str, str] = status_field(
        {}, "Workers with progress that the global model lacks, as a map from name to reason."
    )
    micro_batches: dict[str, int] = status_field(
        {}, "The numbers `trained`, `repeated` and `never_trained` at the end of a split run, as far as they are known."
    )
    micro_batches_note: str = status_field("", "A note that those numbers are estimates; empty if they are exact.")
    warnings: tuple[str, ...] = status_field((), "Up to 16 warnings about the result, then the current problems.")
    step: int = status_field(0, "The run's step count.", "step")
    total_steps: int | None = status_field(None, "Step at which the run is expected to end, or null.", "total steps")
    loss: float | None = status_field(None, "Recent training loss of all workers; null if unknown.", "loss")
    validation_loss: float | None = status_field(
        None, "Latest validation loss that a script has measured; null if unknown or not finite.", "validation loss"
    )
    validation_step: int | None = status_field(
        None, "Step of `validation_loss` if it is that of a worker's model; null if it is that of the final model."
    )
    fastest_worker: str = status_field("", "Name of the worker with which the run is compared; empty if unknown.")
    alone_s: float | None = status_field(
        None, "Estimated seconds that the fastest worker alone would need for the work so far, or null.", "time alone"
    )
    alone_eta_s: float | None = status_field(None, "Seconds that it would need for the remaining work, or null.")
    speedup: float | None = status_field(
        None, "`alone_s` divided by `duration_s`, which compares throughput and not time to equal loss.", "speedup"
    )
    min_speedup: float | None = status_field(
        None, "Lowest speedup that the measurements allow, or null. It is also known if `speedup` is too uncertain."
    )
    max_speedup: float | None = status_field(None, "Highest speedup that the measurements allow, or null.")
    steps_per_average: float | None = status_field(
        None, "Mean number of a worker's optimizer steps between two averages of a weight; null if unknown."
    )
    top_k_fraction: float = status_field(0.0, "Fraction of the workers' steps that have arrived in top-k messages.")
    useful_fraction: float | None = status_field(
        None, "Estimated fraction of the steps with which the script alone would reach the same loss, or null."
    )
    equal_loss_speedup: float | None = status_field(
        None,
        "Estimated speedup to an equal loss: the throughput times `useful_fraction`; null if either is unknown.",
        "to an equal loss",
    )
    limited_by: str = status_field(
        "", "What keeps that speedup below the workers' total speed: link, server or script; otherwise empty."
    )
    duration_s: float = status_field(0.0, "`elapsed_s` plus the seconds that workers have spent without a server.")
    shares: tuple[ShareStatus, ...] = status_field((), "Every worker that has trained, with the largest share first.")
    progress: float | None = status_field(
        None,
        "Completed fraction of the run, by the nearest limit; null before the start or without a limit.",
        "progress",
    )
    eta_s: float | None = status_field(
        None, "Seconds until the run finishes at its recent speed; null if there is no estimate.", "time left"
    )
    elapsed_s: float = status_field(
        -1.0, "Seconds with at least one worker since round 1 opened; -1 before.", "run time"
    )
    round: int = status_field(0, "Number of committed rounds.", "round")
    term: int = status_field(0, "Term of the server, which starts at 1 and increases with each recovery.", "term")
    num_parameters: int = status_field(0, "Number of trainable parameters; 0 if not known yet.", "parameters")
    memory_policy: str = status_field(
        "", "Memory policy for the model's size: standard, large or very large; empty before the run has a model."
    )
    coordinates: int = status_field(0, "Number of parameters in the open round; 0 if no round is open.", "round size")
    density: float = status_field(
        0.0, "Fraction of the model that the open round covers; 0 if no round is open.", "density"
    )
    top_k: int = status_field(0, "Most index/value pairs that a worker sends in the open round; 0 if it is dense.")
    top_k_workers: tuple[str, ...] = status_field((), "Names of the workers that have sent top-k messages.")
    wire_dtype: str = status_field("", "Dtype of the open round's average; empty if no round is open.", "wire dtype")
    upload_dtype: str = status_field("", "Dtype in which the slowest link sends its part; empty if no round is open.")
    sync_interval_s: float = status_field(
        0.0, "Seconds from the opening of an ordinary round until the workers contribute.", "sync interval"
    )
    round_open_s: float = status_field(
        0.0, "Seconds since the current round opened; 0 if no round is open.", "round age"
    )
    bytes_in: int = status_field(
        0,
        "Message bytes that this server process received from workers; in a simulation, the bytes on the links.",
        "from workers",
    )
    bytes_out: int = status_field(0, "Message bytes that this server process sent to workers.", "to workers")
    cpu_s: float = status_field(0.0, "CPU seconds that this server process has used; 0 if unknown.")
    cpu_wait_s: float = status_field(0.0, "Seconds for which its event loop has waited for a CPU core; 0 if unknown.")
    memory_bytes: int = status_field(0, "Resident memory of this server process; 0 if unknown.")
    first_round: int = status_field(0, "First round that this server process committed; 0 if there is none yet.")
    digest: int = status_field(0, "Checksum of the global model.")
    min_workers: int | None = status_field(None, "Number of workers that round 1 waits for; null if not set.")
    main_worker: str = status_field("", "Name of the main worker; empty if the run has none yet.")
    reserved_name: str = status_field("", "The server's --main-worker, which `loscar join` takes only with --name.")
    heartbeat_s: float = status_field(2.0, "Seconds between two heartbeats of a worker.")
    protocol_version: int = status_field(0, "Protocol version of the server.")
    method: str = status_field("", "Name of the training method, without its options.")
    selection: str = status_field("", "How training rounds select coordinates; auto only before the run has a model.")
    merge: str = status_field("", "Either delay-corrected or overwrite, or the name of a method with its own merge.")
    config: dict[str, Any] = status_field({}, "Settings of the run, by option name.")
    members: tuple[MemberStatus, ...] = status_field((), "Status of each worker, ordered by slot.")
    hosts: tuple[HostStatus, ...] = status_field((), "The hosts of `loscar launch --hosts`; otherwise empty.")
    timelines: dict[str, bytes] = status_field(
        {}, "The latest encoded spans of up to 8 workers by name, in Base64. Empty except in metrics.jsonl."
    )
    departure_counts: dict[str, int] = status_field({}, "Number of departures, by reason code.")
    departures: tuple[DepartureStatus, ...] = status_field((), "The latest 256 departures, oldest first.")
    rejection_counts: dict[str, int] = status_field({}, "Number of rejected streams and calls, by error class.")
    rejections: tuple[RejectionStatus, ...] = status_field((), "Rejections by peer and error class, latest first.")


def is_fraction(name: str) -> bool:
    """Return whether the status field `name` holds a fraction between 0 and 1."""
    return name in ("progress", "density") or name.endswith("_fraction")


def numeric_fields(status: RunStatus | MemberStatus | ShareStatus) -> dict[str, float | None]:
    """Return, by name, the numeric status fields that tables and dashboards display (those with a column heading)."""
    values = {spec.name: getattr(status, spec.name) for spec in fields(status) if spec.metadata["heading"]}
    return {name: value for name, value in values.items() if not isinstance(value, str)}


def config_to_dict(config: RunConfig) -> dict[str, Any]:
    """Return the run's settings by command-line option name, with "auto" for those that are chosen automatically."""
    settings: dict[str, Any] = {"name": config.name}
    for name, spec, option in iter_options(RunConfig):
        value = getattr(config, spec.name)
        if value is None and option.allows_auto:
            settings[name] = "auto"
        elif option.parse is not None:  # An option with its own syntax is shown in that syntax.
            settings[name] = str(value)
        else:
            settings[name] = getattr(value, "value", value)
    return settings
