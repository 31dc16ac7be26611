"""Formats the estimate for a run as a table, as JSON, and as the commands that start the run."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from rich.console import Console
from rich.table import Table

from loscar_cli.options import to_arguments, to_settings
from loscar_core.protocol.round_plan import num_final_rounds, resolve_selection
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.config import ServerLimits
from loscar_core.units import format_bytes, format_duration, format_rate
from loscar_lab.plan.run_estimator import DAY_S, RunEstimate


def round_timeout_s(plan: RunEstimate) -> float | None:
    """Return a value for --round-timeout, or None if the server's default is long enough."""
    final_rounds = max(1, num_final_rounds(plan.scenario.config, plan.scenario.num_parameters, TransferSizes()))
    max_round_s = max(plan.final_s / final_rounds, plan.round_s)
    return None if 1.5 * max_round_s <= ServerLimits().round_timeout_s else math.ceil(2 * max_round_s)


def build_commands(plan: RunEstimate, emulation: Sequence[str]) -> dict[str, str]:
    """Return the commands `launch` and `join`, which start the planned run, and `try`, which emulates it.

    Args:
        emulation: The options that describe the links and the workers' speeds to `loscar run`.
    """
    timeout_s = round_timeout_s(plan)
    config = plan.scenario.config
    options = to_arguments(to_settings(replace(config, split_work=False)))  # Neither command has --split-work.
    if timeout_s is not None:
        options.append(f"--round-timeout={timeout_s:g}s")
    mode = [] if config.split_work else ["--no-split-work"]
    return {
        "launch": shlex.join(["loscar", "launch", *mode, *options, "--", "python", "train.py"]),
        "join": "loscar join JOIN_URL -- python train.py",
        "try": shlex.join(["loscar", "run", "--workers", str(plan.scenario.workers), *emulation, *options]),
    }


def plan_to_json(plan: RunEstimate, emulation: Sequence[str]) -> dict[str, Any]:
    """Return the estimate as a dictionary. Times are in seconds and sizes in bytes. Lists are per worker."""
    scenario = plan.scenario
    profiles = plan.profiles_by_slot
    server_in, server_out = plan.server_bytes_per_day
    worker_memory, server_memory = plan.memory()
    return {
        "params": scenario.num_parameters,
        "workers": scenario.workers,
        "coordinates": plan.coordinates,
        "density": plan.coordinates / scenario.num_parameters,
        "wire_dtype": plan.wire_dtype.value,
        "sync_interval_seconds": plan.sync_interval_s,
        "round_seconds": plan.round_s,
        "flight_seconds": plan.flight_s,
        "rounds_per_coordinate": plan.rounds_per_coordinate,
        "seconds_per_coordinate": plan.rounds_per_coordinate * plan.round_s,
        "steps_per_coordinate": plan.steps_per_coordinate,
        "straggler": [c.is_straggler for c in profiles],
        "steps_per_round": [c.steps for c in profiles],
        "overlap_steps": [c.overlap_steps for c in profiles],
        "idle_fraction": [c.idle_fraction for c in profiles],
        "link_utilization_up": [c.uplink_utilization for c in profiles],
        "link_utilization_down": [c.downlink_utilization for c in profiles],
        "round_payload_bytes": plan.payload,
        "round_wire_bytes_up": max(c.wire_up for c in plan.synchronous_profiles),
        "round_wire_bytes_down": max(c.wire_down for c in plan.synchronous_profiles),
        "worker_payload_bytes_per_day": plan.payload * DAY_S / plan.round_s,
        "worker_bytes_up_per_day": [c.bytes_per_day.up for c in profiles],
        "worker_bytes_down_per_day": [c.bytes_per_day.down for c in profiles],
        "server_bytes_in_per_day": server_in,
        "server_bytes_out_per_day": server_out,
        "worker_memory_bytes": worker_memory,
        "server_memory_bytes": server_memory,
        "start_bytes": 4 * scenario.num_parameters,
        "start_seconds": plan.start_s,
        "final_round_seconds": plan.final_s,
        "round_timeout_seconds": round_timeout_s(plan),
        "commands": build_commands(plan, emulation),
    }


def print_plan(plan: RunEstimate, emulation: Sequence[str], console: Console) -> None:
    """Print the run's predicted settings and costs as a table, followed by the commands that start it."""
    console.print(_table(plan))
    if round_timeout_s(plan) is not None:
        console.print("\n--round-timeout is set because the default would close rounds while workers are sending.")
    commands = build_commands(plan, emulation)
    for purpose, name in (
        ("To try these links on one machine, with workers that train at their own pace", "try"),
        ("To start it on the first machine", "launch"),
        ("On each other machine, with the join URL that this prints", "join"),
    ):
        # The terminal wraps a long command, so that it can still be copied as one line.
        console.print(f"\n{purpose}:\n\n    {commands[name]}", highlight=False, markup=False, soft_wrap=True)


def _table(plan: RunEstimate) -> Table:
    config, n = plan.scenario.config, plan.scenario.workers
    server_in, server_out = plan.server_bytes_per_day
    table = Table(show_header=False, box=None, pad_edge=False)
    table.add_column(no_wrap=True)
    table.add_column()
    row = table.add_row

    density = plan.coordinates / plan.scenario.num_parameters
    selection = resolve_selection(config, plan.scenario.num_parameters, TransferSizes())
    row("density", f"{density:.4g} by {selection.value}: {plan.coordinates:,} coordinates per round")
    row("wire dtype", f"{plan.wire_dtype.value}: {format_bytes(plan.payload)} per round in each direction")
    row("round", f"every {format_duration(plan.round_s)}, {format_duration(plan.flight_s)} of it in flight")
    rounds_per_coordinate = plan.rounds_per_coordinate
    steps = _format_range(rounds_per_coordinate * c.steps for c in plan.synchronous_profiles)
    row("each coordinate", f"once in {format_duration(rounds_per_coordinate * plan.round_s)}, {steps} steps")
    if plan.num_stragglers:
        row("stragglers", f"{plan.num_stragglers} of {n} workers, whose links are too slow for synchronous rounds")
    row(
        "staleness",
        f"{_format_range(c.overlap_steps for c in plan.synchronous_profiles)} steps from a contribution to its merge",
    )
    idle = max(c.idle_fraction for c in plan.profiles)
    row("idle", f"{idle:.1%} of the time" if idle else "never")
    busiest = max(plan.profiles, key=lambda c: max(c.uplink_utilization, c.downlink_utilization))
    row("link utilization", f"up {busiest.uplink_utilization:.0%}, down {busiest.downlink_utilization:.0%} of the time")
    for number, line in enumerate(_worker_traffic(plan)):
        row("" if number else "traffic per day", line)
    row("", f"the server in {format_bytes(server_in)}, out {format_bytes(server_out)}")
    server_link = plan.scenario.server_link
    rates = f"{format_rate(server_in / DAY_S)} in, {format_rate(server_out / DAY_S)} out on average"
    row("the server's link", f"{rates}{'' if server_link else '; --server-link sets its bandwidth'}")
    worker, server = map(format_bytes, plan.memory())
    row("memory", f"about {worker} for a worker, besides model and optimizer; {server} for the server")
    row(
        "start and end",
        f"up to {format_duration(plan.start_s)} to distribute the model, "
        f"{format_duration(plan.final_s)} for the final rounds",
    )
    return table


def _worker_traffic(plan: RunEstimate) -> list[str]:
    """Return the daily traffic of each group of equal workers, or one line if it is the same for all."""
    texts = ["up {}, down {}".format(*map(format_bytes, profile.bytes_per_day)) for profile in plan.profiles]
    if len(set(texts)) == 1:
        return [f"each worker {texts[0]}"]
    lines, first = [], 0
    for group, text in zip(plan.scenario.groups, texts, strict=True):
        names = f"w{first}" if group.count == 1 else f"each of w{first} to w{first + group.count - 1}"
        lines.append(f"{names} {text}")
        first += group.count
    return lines


def _format_range(values: Iterable[float]) -> str:
    """Format values as "min to max", or as one number if they agree to three digits."""
    texts = sorted({f"{v:.3g}" for v in values}, key=float)
    return texts[0] if len(texts) == 1 else f"{texts[0]} to {texts[-1]}"
