"""Presents the stages of a load test with their verdict: as text, as JSON and as an HTML page."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from loscar_cli.link_spec import LinkSpec
from loscar_cli.monitor.dashboard.assets import embed_assets, read_asset
from loscar_cli.monitor.status_text import format_algorithm
from loscar_cli.options import to_flag
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import config_to_dict
from loscar_core.units import format_bytes, format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.stage import AbandonedStage, LinkResult, Stage, Verdict

TEXT_WIDTH = 100

TEXT_COLUMNS = {
    "workers": 7,
    "verdict": 7,
    "rounds": 6,
    "round ms p50/p95/p99": 20,
    "upload": 8,
    "server CPU": 10,
    "idle": 4,
    "errors": 6,
    "bottleneck": 0,
}
"""The width of each column in a terminal. With the longest bottleneck, a row fits into `TEXT_WIDTH`."""

PAGE_COLUMNS = (*TEXT_COLUMNS, "rounds/s", "dtype", "MB/s in/out", "memory")

MIN_RELIABLE_ROUNDS = 20
"""Number of rounds from which the 95th percentile can differ from the slowest round."""

ADVICE = {
    "server": "Give the server a faster core of its own, or divide the model among shards.",
    "link": "A faster server would gain little on the slowest link.",
    "load generator": "The server may carry more: run the test from another or a faster machine.",
}
OVERLOAD_ADVICE = "The server or its link is overloaded or down. Try fewer workers or a longer --step-time."


@dataclass(frozen=True, slots=True)
class LoadTestResult:
    """What a load test has found so far. It has at least one stage, which may be the abandoned one.

    Attributes:
        server: The run settings of the first server by option name, and `tls`.
        history: The points [seconds since the start, value] of each curve, by chart and by curve.
    """

    options: LoadTestOptions
    server: Mapping[str, Any]
    stages: Sequence[Stage]
    abandoned: AbandonedStage | None
    history: Mapping[str, Any]

    def find_capacity(self) -> int | None:
        """Return the number of workers of the largest stage that has passed, 0 if none has, or None without a limit."""
        if self.options.limit_s is None:
            return None
        passed = [stage.workers for stage in self.stages if stage.judge(self.options.limit_s) is Verdict.PASSED]
        return max(passed, default=0)

    def judge(self) -> tuple[Verdict, str]:
        """Return the test's verdict and its reason. The last stage decides, because it has the highest load."""
        limit_s = self.options.limit_s
        if self.abandoned:
            reason = self.abandoned.invalid_reason or self.abandoned.cause
            return self.abandoned.verdict, f"with {self.abandoned.workers} workers, {reason}"
        last = self.stages[-1]
        if last.meets(limit_s) and len(self.stages) < len(self.options.stages):
            return Verdict.INVALID, f"the test ended after {len(self.stages)} of {len(self.options.stages)} stages"
        return last.judge(limit_s), last.explain(limit_s)

    def format_verdict(self) -> str:
        verdict, reason = self.judge()
        return f"{verdict.upper()}: {reason}."

    def to_json(self) -> dict[str, Any]:
        """Return the contents of loadtest.json."""
        verdict, reason = self.judge()
        return {
            "verdict": verdict.value,
            "reason": reason,
            "max_workers": self.find_capacity(),
            "options": asdict(self.options) | {"server_link": str(self.options.server_link)},
            "server": self.server,
            "stages": [{"verdict": stage.judge(self.options.limit_s).value} | asdict(stage) for stage in self.stages],
            "abandoned_stage": self.abandoned and asdict(self.abandoned),
            "history": self.history,
        }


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
    if len(stage.links) > 1:
        lines += [f"Link {number}: {name}." for number, name in enumerate(stage.links, start=1)]
    if any(link.up.loss or link.down.loss for link in (*options.links, options.server_link)):
        lines.append("Packet loss is emulated as for TCP with BBR. With CUBIC, the usual default, rounds take longer.")
    return lines


def make_rows(result: LoadTestResult) -> list[dict[str, str]]:
    """Return the cells by heading for each stage, followed by a row for each kind of link if the stage has several."""
    rows = []
    for stage in result.stages:
        totals = {
            "verdict": _mark(stage.judge(result.options.limit_s)),
            "rounds/s": f"{stage.rounds / stage.seconds:.2f}",
            "upload": format_bytes(stage.bytes_per_contribution),
            "dtype": "+".join(stage.wire_dtypes),
            "MB/s in/out": f"{stage.bytes_in_per_s / 1e6:.2f}/{stage.bytes_out_per_s / 1e6:.2f}",
            "server CPU": f"{stage.server_cpu:.0%}",
            "memory": f"{stage.server_memory_bytes / 1e6:.0f} MB",
            "errors": str(sum(stage.errors.values())),
            "bottleneck": stage.bottleneck,
        }
        rows.append(_format_rounds(stage) | totals)
        if len(stage.links) > 1:  # A link's own text may be too long for the table.
            for number, link in enumerate(stage.links.values(), start=1):
                rows.append(_format_rounds(link) | {"bottleneck": f"(only link {number})"})
    if abandoned := result.abandoned:
        cells = {"workers": str(abandoned.workers), "verdict": _mark(abandoned.verdict)}
        rows.append(cells | {"round ms p50/p95/p99": "abandoned"})
    return rows


def _mark(verdict: Verdict) -> str:
    """Return the verdict in capitals unless it is `PASSED`, so that bad rows stand out without color."""
    return verdict.value if verdict is Verdict.PASSED else verdict.upper()


def _format_rounds(result: Stage | LinkResult) -> dict[str, str]:
    return {
        "workers": str(result.workers),
        "rounds": str(result.timed_rounds),
        "round ms p50/p95/p99": "/".join(f"{1e3 * seconds:.0f}" for seconds in result.round_s.values()) or "no round",
        "idle": f"{result.idle_fraction:.0%}",
    }


def format_table(result: LoadTestResult) -> str:
    """Return the table of the stages for a terminal."""
    rows = [list(TEXT_COLUMNS), *([row.get(heading, "") for heading in TEXT_COLUMNS] for row in make_rows(result))]
    return "\n".join("  ".join(map(str.rjust, row, TEXT_COLUMNS.values())).rstrip() for row in rows)


def describe_details(result: LoadTestResult) -> list[str]:
    """Return the sentences below the table: the capacity, what limits it, and the setup."""
    lines = []
    if capacity := result.find_capacity():
        lines.append(f"The largest stage that passed has {capacity} workers.")

    # The verdict already explains the final stage.
    earlier = result.stages if result.abandoned else result.stages[:-1]
    lines += [f"Invalid: {stage.explain(None)}." for stage in earlier if stage.invalid_reason]

    if result.judge()[0] is Verdict.INVALID:
        lines.append("Only the stages that passed say something about the server.")
    elif result.abandoned:
        lines.append(OVERLOAD_ADVICE)
    else:
        lines += _describe_bottleneck(result.stages[-1])
    if result.stages:
        lines += describe_setup(result.stages[-1], result.options, result.server)
    return lines


def _describe_bottleneck(stage: Stage) -> list[str]:
    """Return lines that say what limits a valid stage, and what weakens its measurements."""
    parts = ", ".join(f"{name} {format_duration(seconds)}" for name, seconds in stage.busy_s.items())
    lines = [
        f"With {stage.workers} workers, the bottleneck is the {stage.bottleneck}. {ADVICE[stage.bottleneck]}",
        f"Time per round, partly in parallel: {parts}.",
    ]
    if stage.timed_rounds < MIN_RELIABLE_ROUNDS:
        lines.append(f"With only {stage.timed_rounds} rounds, p95 and p99 are rough. Measure more with --rounds 100.")
    counts = {**stage.errors, "stragglers": stage.stragglers}
    return lines + [f"{kind.replace('_', ' ').capitalize()}: {count}." for kind, count in counts.items() if count]


def format_text(result: LoadTestResult) -> str:
    """Return the result for a terminal: the verdict, the table, and the sentences that explain it."""
    verdict, *details = (
        textwrap.fill(line, TEXT_WIDTH) for line in [result.format_verdict(), *describe_details(result)]
    )
    return "\n".join([verdict, "", format_table(result), "", *details])


def render_page(result: LoadTestResult) -> str:
    """Return a self-contained HTML page with the verdict, the table, the details and charts."""
    texts = {"headline": result.format_verdict(), "lines": describe_details(result)}
    table = {"headings": PAGE_COLUMNS, "rows": make_rows(result)}
    return embed_assets(read_asset("loadtest.html"), result.to_json() | texts | table)
