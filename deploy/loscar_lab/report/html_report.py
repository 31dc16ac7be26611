"""Writes a self-contained HTML report about one or several runs, together with its plots and a timeline."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import asdict
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli.extras import require_package
from loscar_cli.run_dir.reader import RecordedRun, WorkerStats
from loscar_core.errors import ConfigError
from loscar_core.units import format_bytes
from loscar_lab.report import plots
from loscar_lab.report.timeline import write_trace
from loscar_lab.speedup import describe_expected, expected_speedup, measured_speedup
from loscar_proto.system.atomic_files import write_atomic

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_LISTED_WORKERS = 64

_PAGE = """<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8"><title>{title}</title>
<meta name="viewport" content="width=device-width, initial-scale=1"><style>
body {{ font: 15px/1.45 system-ui, sans-serif; color: #111; max-width: 68rem; margin: 2rem auto; padding: 0 1rem }}
h1 {{ font-size: 1.5rem }} h2 {{ font-size: 1.15rem; margin: 2.2rem 0 .4rem }}
img {{ width: 100%; height: auto }} p {{ color: #444; font-size: .9rem; max-width: 50rem }}
.charts {{ display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 24rem), 1fr)); gap: 0 2rem }}
div {{ overflow-x: auto }} table {{ border-collapse: collapse; font-size: .88rem; margin: .6rem 0 }}
th, td {{ padding: .25rem .6rem; text-align: right; border-bottom: 1px solid #ccc }}
td {{ white-space: nowrap }} td:first-child {{ white-space: normal; overflow-wrap: anywhere; min-width: 7rem }}
th:first-child, td:first-child {{ text-align: left }} thead th {{ border-bottom: 2px solid #333 }}
@media (max-width: 40rem) {{
  body {{ margin: 1rem auto; padding: 0 .75rem }} table {{ width: 100% }}
  .wide, .wide tbody {{ display: block }} .wide thead {{ display: none }}
  .wide tr {{ display: grid; grid-template-columns: repeat(2, minmax(0, 1fr)); gap: 0 1rem; padding: .5rem 0;
    border-bottom: 1px solid #ccc }}
  .wide.options tr {{ grid-template-columns: 100% }}
  .wide td {{ display: flex; justify-content: space-between; gap: .5rem; padding: .1rem 0; border: 0;
    white-space: normal }}
  .wide td::before {{ content: attr(data-label); color: #555; text-align: left; overflow-wrap: anywhere }}
  .wide td:first-child {{ grid-column: 1 / -1; font-weight: 600 }} .wide td:first-child::before {{ content: none }}
}}
@media print {{ body {{ max-width: none; margin: 0 }} h2 {{ break-after: avoid }} img, tr {{ break-inside: avoid }} }}
</style></head>
<body><h1>{title}</h1>
{body}
</body></html>
"""

_PLOT_CAPTIONS = {
    "loss-seconds": ("Loss against time", ""),
    "loss-steps": ("Loss against steps", ""),
    "loss-bytes": (
        "Loss against bytes",
        "Payload: the values in contributions and aggregates, without headers, heartbeats and catch-ups.",
    ),
    "staleness": (
        "Staleness",
        "Q, the optimizer steps that a worker took between a snapshot and the merge of its aggregate. Long runs show "
        "means over adjacent rounds. Q is 0 in blocking runs.",
    ),
    "traffic": ("Traffic", "The jump at the end is the dense final round."),
}

_OPTIONS = (
    *("task", "method", "merge", "density", "selection", "wire_dtype", "local_steps", "sync_interval"),
    *("overlap_steps", "workers", "link", "slowdown", "step_time", "device", "batch_size", "lr", "partition", "seed"),
    *("target_loss", "rounds", "duration", "max_steps", "final_round"),
)

_RESOLVED_OPTIONS = ("method", "merge", "density", "selection", "wire_dtype", "local_steps", "overlap_steps", "seed")
"""The options whose effective values are in a run's summary."""


def write_report(runs: Sequence[RecordedRun], directory: Path) -> dict[str, Any]:
    """Write report.html, its plots and timeline.json.

    Args:
        runs: The runs, in the order of panels and legends.
        directory: Output directory, which is created if necessary. An earlier report in it is replaced.

    Returns:
        The paths of the written files under "page", "timeline" and "figures", and a summary of each run under "runs".

    Raises:
        ConfigError: If there is nothing to plot, the directory cannot be written, or matplotlib is not installed.
    """
    require_package("matplotlib", "lab")
    figures = make_figures(runs)
    if not figures:
        raise ConfigError(f"{runs[0].path} contains no rounds or losses yet: there is nothing to plot")
    page = directory / "report.html"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        timeline = write_trace(runs, directory / "timeline.json")
        files = {name: plots.save(figure, directory / f"{name}.png") for name, figure in figures.items()}
        write_atomic(page, render_page(runs, files))
    except OSError as error:
        raise ConfigError(f"--output {directory} cannot be written: {error.strerror or error}") from None
    written = {"page": str(page), "timeline": str(timeline), "figures": [str(p) for p in files.values()]}
    return {**written, "runs": [_summarize_run(run, runs) for run in runs]}


def make_figures(runs: Sequence[RecordedRun]) -> dict[str, Figure]:
    """Return the plots for which the runs have data, keyed by file name without suffix."""
    series = {"": [(run.label, run, number) for number, run in enumerate(runs)]}
    targets = {run.target_loss for run in runs} - {None}
    target = targets.pop() if len(targets) == 1 else None
    figures = {
        "loss-seconds": plots.loss_figure(series, "seconds", target),
        "loss-steps": plots.loss_figure(series, "steps", target),
        "loss-bytes": plots.loss_figure(series, "bytes", target),
        "traffic": plots.traffic_figure(runs),
        "staleness": plots.staleness_figure(runs),
    }
    return {name: figure for name, figure in figures.items() if figure is not None}


def render_page(runs: Sequence[RecordedRun], plot_files: dict[str, Path]) -> str:
    """Return the HTML of the report, with the plots embedded."""
    sections = [
        _table([_run_cells(run, _summarize_run(run, runs)) for run in runs]),
        f"<p>{escape(_speedup_note(runs))}</p>",
        "<p>Loss and accuracy refer to the saved model on the test data. Steps and payload up and down are sums "
        "over the workers. For a timeline of each worker, open timeline.json from this directory at ui.perfetto.dev."
        "</p>",
        '<div class="charts">',
    ]
    for name, path in plot_files.items():
        heading, caption = _PLOT_CAPTIONS[name]
        data = base64.b64encode(path.read_bytes()).decode()
        image = f'<img alt="{heading}" src="data:image/png;base64,{data}">'
        sections.append(f"<section><h2>{heading}</h2>\n{image}<p>{caption}</p></section>")
    sections.append("</div>")
    sections.append(
        "<h2>Workers</h2><p>Steps per round: from one merge to the next, N + Q. N: from a merge to the next snapshot. "
        "Staleness Q: from the snapshot to the merge of its aggregate. These are medians over the rounds without the "
        "final one. Idle: fraction of the run time in which training was blocked by a round. Missed: rounds that "
        "were closed without the worker's contribution. Up, down: payload.</p>"
    )
    for run in runs:
        workers = run.workers()
        table = _table([_worker_cells(worker) for worker in workers[:MAX_LISTED_WORKERS]])
        num_omitted = len(workers) - MAX_LISTED_WORKERS
        more = f"<p>… and {num_omitted} more workers.</p>" if num_omitted > 0 else ""
        sections.append(f"<h3>{escape(run.label)}</h3>{table}{more}")
    differ = " Bold rows differ between the runs." if len(runs) > 1 else ""
    sections.append(f"<h2>Options</h2><p>The values used. A dash means not given or without effect.{differ}</p>")
    sections.append(_options_table(runs))
    title = f"Report for {len(runs)} runs" if len(runs) > 1 else f"Report for run {runs[0].label}"
    return _PAGE.format(title=escape(title), body="\n".join(sections))


def _find_baseline(run: RecordedRun, runs: Sequence[RecordedRun]) -> RecordedRun | None:
    """Return the run of a single machine to compare with: of the same task, and of the same seed if possible."""
    alone = [other for other in runs if len(other.rounds) == 1 and other.config.get("task") == run.config.get("task")]
    return min(alone, key=lambda other: other.config.get("seed") != run.config.get("seed"), default=None)


def _speedup_note(runs: Sequence[RecordedRun]) -> str:
    """Explain the speedup column, or give the expected speedup if no run of a single machine is in the report."""
    if any(_find_baseline(run, runs) for run in runs):
        return (
            "Speedup: the time that the run of one machine needed to reach the same loss, divided by this run's time."
        )
    steps = [worker.steps for worker in runs[0].workers()]
    expected = ""
    if any(steps):
        expected = f" The benchmark suggests for {runs[0].label}: {describe_expected(*expected_speedup(steps))}."
    return (
        f"The speedup was not measured.{expected} To measure it, add a run of the fastest machine alone "
        "to the report; loscar compare makes such a run."
    )


def _table(rows: Sequence[dict[str, str]], bold: Sequence[bool] = ()) -> str:
    """Render an HTML table, emphasizing the rows flagged in `bold`. On a phone, wide rows become labeled blocks."""

    def line(row: dict[str, str], is_bold: bool) -> str:
        before, after = ("<b>", "</b>") if is_bold else ("", "")
        cells = (f'<td data-label="{escape(k)}">{before}{escape(v)}{after}</td>' for k, v in row.items())
        return f"<tr>{''.join(cells)}</tr>"

    lines = [line(row, is_bold) for row, is_bold in zip(rows, bold or [False] * len(rows), strict=True)]
    names = list(rows[0]) if rows else []
    head = "".join(f"<th>{escape(name)}</th>" for name in names)
    css_class = "" if len(names) <= 2 else ' class="wide options"' if bold else ' class="wide"'
    return "\n".join(
        [f"<div><table{css_class}><thead><tr>{head}</tr></thead><tbody>", *lines, "</tbody></table></div>"]
    )


def _run_cells(run: RecordedRun, summary: dict[str, Any]) -> dict[str, str]:
    workers = run.workers()
    idle = [worker.idle_fraction for worker in workers if worker.idle_fraction is not None]
    target = summary["target_loss"]
    reached_s = summary["seconds_to_target"]
    if target is None:
        time_to_target = "–"
    elif reached_s:
        time_to_target = f"{reached_s:.1f} s to {target:g}"
    else:
        time_to_target = f"{target:g} not reached"
    return {
        "run": run.label,
        "run time": f"{summary['seconds']:.1f} s" + (" (virtual)" if run.simulated else ""),
        "to the target": time_to_target,
        "speedup": "–" if summary["speedup"] is None else f"{summary['speedup']:.2f}×",
        "rounds": _format_number(summary["rounds"], ",d"),
        "steps": f"{sum(worker.steps for worker in workers):,d}",
        "test loss": _format_number(summary["loss"], ".4f"),
        "accuracy": _format_number(summary["accuracy"], ".4f"),
        "up": format_bytes(sum(worker.bytes_up for worker in workers)),
        "down": format_bytes(sum(worker.bytes_down for worker in workers)),
        "idle ≤": _format_number(max(idle, default=None), ".1%"),
        "end": summary["stopped"] or "did not finish",
    }


def _worker_cells(worker: WorkerStats) -> dict[str, str]:
    return {
        "worker": worker.name,
        "steps": f"{worker.steps:,d}",
        "rounds": f"{worker.rounds:,d}",
        "steps per round": _format_number(worker.steps_per_round, "g"),
        "N": _format_number(worker.local_steps, "g"),
        "staleness Q": _format_number(worker.overlap_steps, "g"),
        "largest Q": _format_number(worker.max_overlap_steps, "g"),
        "idle": _format_number(worker.idle_fraction, ".1%"),
        "missed": _format_number(worker.missed, ",d"),
        "up": format_bytes(worker.bytes_up),
        "down": format_bytes(worker.bytes_down),
        "end": "finished" if worker.finished else "did not finish",
    }


def _options_table(runs: Sequence[RecordedRun]) -> str:
    effective = [_effective_options(run) for run in runs]
    names = [n for n in _OPTIONS if any(n in options for options in effective)]
    values = [
        {run.label: str(options.get(name, "–")) for run, options in zip(runs, effective, strict=True)} for name in names
    ]
    rows = [{"": f"--{name.replace('_', '-')}", **options} for name, options in zip(names, values, strict=True)]
    return _table(rows, [len(set(options.values())) > 1 for options in values])


def _effective_options(run: RecordedRun) -> dict[str, Any]:
    """Return the options that the run actually used, including values fixed by its method or chosen automatically."""
    summary = run.summary or {}
    resolved = {name: "–" if summary[name] is None else summary[name] for name in _RESOLVED_OPTIONS if name in summary}
    if method_options := ",".join(f"{name}={value}" for name, value in summary.get("method_options", {}).items()):
        resolved["method"] += f":{method_options}"
    return {**run.config, **resolved}


def _format_number(value: float | None, format_spec: str) -> str:
    return "–" if value is None else format(value, format_spec)


def _summarize_run(run: RecordedRun, runs: Sequence[RecordedRun]) -> dict[str, Any]:
    """Return the entry of `run` for `--json`. The baseline for its speedup is searched among `runs`."""
    baseline = _find_baseline(run, runs)
    summary = run.summary or {}
    reached = None if run.target_loss is None else run.first_evaluation_below(run.target_loss)
    return {
        "label": run.label,
        "path": str(run.path),
        "simulated": run.simulated,
        "seconds": run.duration_s,
        **{key: summary.get(key) for key in ("rounds", "loss", "accuracy", "stopped")},
        "target_loss": run.target_loss,
        "seconds_to_target": None if reached is None else reached["elapsed_s"],
        "speedup": None if baseline is None else measured_speedup(run, baseline, run.target_loss),
        "workers": [asdict(worker) for worker in run.workers()],
    }
