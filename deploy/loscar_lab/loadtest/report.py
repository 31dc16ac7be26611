"""Presents the stages of a load test as a table with a verdict, and as an HTML page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from loscar_cli.link_spec import LinkSpec
from loscar_cli.monitor.dashboard.assets import embed_assets, read_asset
from loscar_cli.monitor.status_text import format_algorithm
from loscar_cli.options import to_flag
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import config_to_dict
from loscar_core.units import format_bytes, format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.stage import LinkResult, Stage

COLUMN_WIDTHS = {
    "workers": 7,
    "round ms p50/p95/p99": 20,
    "rounds/s": 8,
    "upload": 8,
    "dtype": 9,
    "MB/s in/out": 11,
    "server CPU": 10,
    "memory": 7,
    "idle": 4,
    "errors": 6,
    "bottleneck": 0,
}
"""The widths are fixed, because each row is printed before the later ones are known."""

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
    lines = [
        format_algorithm(stage.method, stage.selection, stage.merge),
        f"Server: {', '.join(settings)}.",
        f"Workers: {options.num_parameters:,} parameters, steps of {format_duration(options.step_time_s)} "
        f"from step {options.start_step:,} on, link: {options.link}.",
    ]
    if any(link.up.loss or link.down.loss for link in (*options.links, options.server_link)):
        lines.append("Packet loss is emulated as for TCP with BBR. With CUBIC, the usual default, rounds take longer.")
    return lines


def make_rows(stage: Stage) -> list[list[str]]:
    """Return the cells of a stage's row, followed by a row for each kind of link if it has several."""

    def describe(result: Stage | LinkResult) -> dict[str, str]:
        percentiles = "/".join(f"{1e3 * seconds:.0f}" for seconds in result.round_s.values()) or "no round"
        return {
            "workers": str(result.workers),
            "round ms p50/p95/p99": percentiles,
            "idle": f"{result.idle_fraction:.0%}",
        }

    totals = {
        "rounds/s": f"{stage.rounds / stage.seconds:.2f}",
        "upload": format_bytes(stage.bytes_per_contribution),
        "dtype": "+".join(stage.wire_dtypes),
        "MB/s in/out": f"{stage.bytes_in_per_s / 1e6:.2f}/{stage.bytes_out_per_s / 1e6:.2f}",
        "server CPU": f"{stage.server_cpu:.0%}",
        "memory": f"{stage.server_memory_bytes / 1e6:.0f} MB",
        "errors": str(sum(stage.errors.values())),
        "bottleneck": stage.bottleneck,
    }
    rows = [describe(stage) | totals]
    if len(stage.links) > 1:
        rows += [describe(result) | {"bottleneck": f"(only link {name})"} for name, result in stage.links.items()]
    return [[row.get(heading, "") for heading in COLUMN_WIDTHS] for row in rows]


def format_rows(stage: Stage, *, with_headings: bool) -> str:
    """Return the lines of the table for one stage."""
    rows = [list(COLUMN_WIDTHS), *make_rows(stage)] if with_headings else make_rows(stage)
    return "\n".join("  ".join(map(str.rjust, row, COLUMN_WIDTHS.values())) for row in rows)


def describe_result(stages: Sequence[Stage], options: LoadTestOptions, server: Mapping[str, Any]) -> list[str]:
    """Return lines with the setup, including the settings of the `server`, and with the verdict."""
    limit_s, last = options.limit_s, stages[-1]
    lines = describe_setup(last, options, server)
    if limit_s is not None and (capacity := find_capacity(stages, limit_s)):
        untried = "; more were not tried" if capacity == last.workers else ""
        lines.append(f"Up to {capacity} workers, 95% of the rounds take at most {format_duration(limit_s)}{untried}.")
    lines += [
        f"The stage with {each.workers} workers is invalid: {each.invalid_reason}."
        for each in stages
        if each.invalid_reason
    ]
    if last.invalid_reason:
        lines.append(ADVICE["load generator"])
    else:
        parts = ", ".join(f"{name} {format_duration(seconds)}" for name, seconds in last.busy_s.items())
        lines.append(f"With {last.workers} workers, the bottleneck is the {last.bottleneck}. {ADVICE[last.bottleneck]}")
        lines.append(f"Time per round, partly in parallel: {parts}.")
    counts = {**last.errors, "stragglers": last.stragglers}
    return lines + [f"{kind.replace('_', ' ').capitalize()}: {count}." for kind, count in counts.items() if count]


def render_page(stages: Sequence[Stage], lines: Sequence[str], result: Mapping[str, Any]) -> str:
    """Return a self-contained HTML page with the verdict's `lines`, the table, and charts of the JSON `result`."""
    rows = [row for stage in stages for row in make_rows(stage)]
    return embed_assets(
        read_asset("loadtest.html"), {**result, "lines": lines, "headings": [*COLUMN_WIDTHS], "rows": rows}
    )
