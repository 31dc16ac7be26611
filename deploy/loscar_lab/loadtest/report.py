"""Presents the stages of a load test as a table with a verdict, and as a chart."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from loscar_cli.monitor.status_text import format_algorithm
from loscar_core.units import format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.stage import Stage
from loscar_lab.output import format_table, open_chart

ADVICE = {
    "server": "Give the server a faster core of its own, or divide the model among shards.",
    "link": "A faster server would gain little on the slowest link.",
    "load generator": "The server may carry more: run the test from another or a faster machine.",
}


def find_capacity(stages: Sequence[Stage], limit_s: float | None) -> int:
    """Return the largest number of workers whose stage meets the limit, or 0."""
    return max((stage.workers for stage in stages if stage.meets(limit_s)), default=0)


def format_stages(stages: Sequence[Stage], limit_s: float | None) -> str:
    rows = [
        {
            "workers": str(stage.workers),
            "round ms p50/p95/p99": "/".join(f"{1e3 * seconds:.0f}" for seconds in stage.round_s.values()),
            "round size": f"{stage.coordinates:,} {stage.wire_dtype}",
            "MB/s in/out": f"{stage.bytes_in_per_s / 1e6:.2f}/{stage.bytes_out_per_s / 1e6:.2f}",
            "server CPU": f"{stage.server_cpu:.0%}",
            "memory": f"{stage.server_memory_bytes / 1e6:.0f} MB",
            "errors": str(sum(stage.errors.values())),
            "bottleneck": stage.bottleneck,
        }
        for stage in stages
    ]
    last = stages[-1]
    lines = [format_table(rows, ["bottleneck"]), "", format_algorithm(last.method, last.selection, last.merge)]
    if limit_s is not None and (capacity := find_capacity(stages, limit_s)):
        untried = "; more were not tried" if capacity == last.workers else ""
        lines.append(f"Up to {capacity} workers, 95% of the rounds take at most {format_duration(limit_s)}{untried}.")
    parts = ", ".join(f"{name} {format_duration(seconds)}" for name, seconds in last.busy_s.items())
    lines.append(f"With {last.workers} workers, the bottleneck is the {last.bottleneck}. {ADVICE[last.bottleneck]}")
    lines.append(f"Time per round, partly in parallel: {parts}.")
    counts = {**last.errors, "stragglers": last.stragglers}
    lines += [f"{kind.replace('_', ' ').capitalize()}: {count}." for kind, count in counts.items() if count]
    return "\n".join(lines)


def draw_stages(stages: Sequence[Stage], options: LoadTestOptions, path: Path) -> None:
    workers = [str(stage.workers) for stage in stages]
    title = f"Load test with {options.num_parameters:,} parameters, link: {options.link}"
    last = stages[-1]
    title += f"\n{format_algorithm(last.method, last.selection, last.merge)}"
    with open_chart(path, title, num_panels=2) as (rounds, parts):
        for name in stages[0].round_s:
            rounds.plot(workers, [1e3 * stage.round_s[name] for stage in stages], "o-", label=name)
        if options.limit_s is not None:
            rounds.axhline(1e3 * options.limit_s, color="black", linestyle="--", label="limit for p95")
        rounds.set(xlabel="workers", ylabel="round time (ms)", ylim=(0, None))
        for name, color in zip(stages[0].busy_s, ("C3", "C4", "C7"), strict=True):
            parts.plot(workers, [1e3 * stage.busy_s[name] for stage in stages], "s-", color=color, label=name)
        parts.set(xlabel="workers", ylabel="time per round (ms)", ylim=(0, None))
