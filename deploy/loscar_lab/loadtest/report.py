"""Presents the stages of a load test as a table with a verdict, and as a chart."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from loscar_cli.monitor.status_text import format_algorithm
from loscar_cli.options import to_flag
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import config_to_dict
from loscar_core.units import format_bytes, format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.stage import Stage
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.output import format_table, open_chart

TITLE_WIDTH = 110
MIN_REPORTED_IDLE_FRACTION = 0.05

ADVICE = {
    "server": "Give the server a faster core of its own, or divide the model among shards.",
    "link": "A faster server would gain little on the slowest link.",
    "load generator": "The server may carry more: run the test from another or a faster machine.",
}


def find_capacity(stages: Sequence[Stage], limit_s: float | None) -> int:
    """Return the largest number of workers whose stage meets the limit, or 0."""
    return max((stage.workers for stage in stages if stage.meets(limit_s)), default=0)


def describe_setup(stage: Stage, options: LoadTestOptions, server: Mapping[str, Any]) -> list[str]:
    """Return lines that name the algorithm, the other settings of the `server` that are not defaults, and the load."""
    settings = ["split work" if server["split_work"] else "no split work", "TLS" if server["tls"] else "no TLS"]
    for name, default in config_to_dict(RunConfig()).items():
        is_named = name in ("name", "split_work", "selection", "merge") or server.get(name) == stage.method
        if not is_named and server.get(name, default) != default:
            settings.append(f"{to_flag(name)} {server[name]}")
    if options.server_link != LinkSpec():
        settings.append(f"link: {options.server_link}")
    return [
        format_algorithm(stage.method, stage.selection, stage.merge),
        f"Server: {', '.join(settings)}.",
        f"Workers: {options.num_parameters:,} parameters, steps of {format_duration(options.step_time_s)} "
        f"from step {options.start_step:,} on, link: {options.link}.",
    ]


def format_stages(stages: Sequence[Stage], options: LoadTestOptions, server: Mapping[str, Any]) -> str:
    """Return the table of the stages, the setup with the settings of the `server`, and the verdict."""
    limit_s = options.limit_s
    rows = [
        {
            "workers": str(stage.workers),
            "round ms p50/p95/p99": "/".join(f"{1e3 * seconds:.0f}" for seconds in stage.round_s.values()),
            "rounds/s": f"{stage.rounds / stage.seconds:.2f}",
            "upload": format_bytes(stage.bytes_per_contribution),
            "dtype": "+".join(stage.wire_dtypes),
            "MB/s in/out": f"{stage.bytes_in_per_s / 1e6:.2f}/{stage.bytes_out_per_s / 1e6:.2f}",
            "server CPU": f"{stage.server_cpu:.0%}",
            "memory": f"{stage.server_memory_bytes / 1e6:.0f} MB",
            "errors": str(sum(stage.errors.values())),
            "bottleneck": stage.bottleneck,
        }
        for stage in stages
    ]
    last = stages[-1]
    lines = [format_table(rows, ["bottleneck"]), "", *describe_setup(last, options, server)]
    if limit_s is not None and (capacity := find_capacity(stages, limit_s)):
        untried = "; more were not tried" if capacity == options.stages[-1] else ""
        lines.append(f"Up to {capacity} workers, 95% of the rounds take at most {format_duration(limit_s)}{untried}.")
    parts = ", ".join(f"{name} {format_duration(seconds)}" for name, seconds in last.busy_s.items())
    lines.append(f"With {last.workers} workers, the bottleneck is the {last.bottleneck}. {ADVICE[last.bottleneck]}")
    lines.append(f"Time per round, partly in parallel: {parts}.")
    if last.idle_fraction >= MIN_REPORTED_IDLE_FRACTION:
        lines.append(f"The workers waited for micro-batches for {last.idle_fraction:.0%} of their time.")
    counts = {**last.errors, "stragglers": last.stragglers}
    lines += [f"{kind.replace('_', ' ').capitalize()}: {count}." for kind, count in counts.items() if count]
    return "\n".join(lines)


def draw_stages(stages: Sequence[Stage], options: LoadTestOptions, server: Mapping[str, Any], path: Path) -> None:
    """Save a chart of the round times and their parts as `path`, with the settings of the `server` in its title."""
    workers = [str(stage.workers) for stage in stages]
    title = "\n".join(textwrap.fill(line, TITLE_WIDTH) for line in describe_setup(stages[-1], options, server))
    with open_chart(path, f"Load test\n{title}", num_panels=2) as (rounds, parts):
        for name in stages[0].round_s:
            rounds.plot(workers, [1e3 * stage.round_s[name] for stage in stages], "o-", label=name)
        if options.limit_s is not None:
            rounds.axhline(1e3 * options.limit_s, color="black", linestyle="--", label="limit for p95")
        rounds.set(xlabel="workers", ylabel="round time (ms)", ylim=(0, None))
        for name, color in zip(stages[0].busy_s, ("C3", "C4", "C7"), strict=True):
            parts.plot(workers, [1e3 * stage.busy_s[name] for stage in stages], "s-", color=color, label=name)
        parts.set(xlabel="workers", ylabel="time per round (ms)", ylim=(0, None))
