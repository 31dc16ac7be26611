"""`loscar report`: writes a self-contained page about one or several runs, its plots, and a timeline."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import asdict
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli.extras import require_package
from loscar_cli.run_dir.reader import RunData, WorkerStats
from loscar_core.errors import ConfigError
from loscar_core.units import size
from loscar_lab.report import plots
from loscar_lab.report.timeline import write_trace
from loscar_lab.speedup import describe_expected, expected_speedup, measured_speedup
from loscar_proto.system.atomic_files import write_atomic

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WORKERS_LISTED = 64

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

_PICTURES = {
    "loss-seconds": ("Loss against time", ""),
    "loss-steps": ("Loss against steps", ""),
    "loss-bytes": (
        "Loss against bytes",
        "Payload: the values in contributions and answers, without headers, heartbeats and catch-ups.",
    ),
    "staleness": (
        "Staleness",
        "Q, the optimizer steps that a worker took between a snapshot and the merge of its answer; in a long run the "
        "means of neighbouring rounds. Blocking runs have none.",
    ),
    "traffic": ("Traffic", "A dense final round is the step at the end."),
}

_OPTIONS = (
    *("task", "method", "merge", "density", "coordinates", "selection", "wire_dtype", "local_steps", "sync_interval"),
    *("overlap_steps", "workers", "link", "slowdown", "step_time", "device", "batch_size", "lr", "partition", "seed"),
    *("target_loss", "rounds", "duration", "max_steps", "final_round"),
)

_SETTLED = ("method", "merge", "density", "selection", "wire_dtype", "local_steps", "overlap_steps", "seed")
"""Those that the summary has as well."""


def write_report(runs: Sequence[RunData], folder: Path) -> dict[str, Any]:
    """Write the page, the plots and the timeline.

    Args:
        runs: in the order of panels and legends.
        folder: created if it does not exist; files of an earlier report are replaced.

    Returns:
        {"page", "timeline", "figures": [paths], "runs": [{"label", "path", "workers": [figures], …}]}

    Raises:
        ConfigError: nothing can be drawn, the folder cannot be written, or matplotlib is missing.
    """
    require_package("matplotlib", "lab")
    figures = draw(runs)
    if not figures:
        raise ConfigError(f"{runs[0].path} holds no rounds and no losses yet: there is nothing to draw")
    page = folder / "report.html"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        timeline = write_trace(runs, folder / "timeline.json")
        files = {name: plots.save(figure, folder / f"{name}.png") for name, figure in figures.items()}
        write_atomic(page, page_of(runs, files))
    except OSError as error:
        raise ConfigError(f"--output {folder} cannot be written: {error.strerror or error}") from None
    written = {"page": str(page), "timeline": str(timeline), "figures": [str(p) for p in files.values()]}
    return {**written, "runs": [_told(run, runs) for run in runs]}


def draw(runs: Sequence[RunData]) -> dict[str, Figure]:
    """Make the plots for which the runs have data; by file name."""
    series = {"": [(run.label, run, number) for number, run in enumerate(runs)]}
    targets = {run.target_loss for run in runs} - {None}
    target = targets.pop() if len(targets) == 1 else None
    found = {
        "loss-seconds": plots.loss_figure(series, "seconds", target),
        "loss-steps": plots.loss_figure(series, "steps", target),
        "loss-bytes": plots.loss_figure(series, "bytes", target),
        "traffic": plots.traffic_figure(runs),
        "staleness": plots.staleness_figure(runs),
    }
    return {name: figure for name, figure in found.items() if figure is not None}


def page_of(runs: Sequence[RunData], pictures: dict[str, Path]) -> str:
    """The page as HTML, with the plots embedded."""
    pieces = [
        _table([_result(run, _told(run, runs)) for run in runs]),
        f"<p>{escape(_speedup_note(runs))}</p>",
        "<p>Loss and accuracy are of the saved model on the task's test data; steps and payload up and down are sums "
        "over the workers. What each worker did when is in timeline.json beside this page: open it at ui.perfetto.dev."
        "</p>",
        '<div class="charts">',
    ]
    for name, path in pictures.items():
        heading, caption = _PICTURES[name]
        data = base64.b64encode(path.read_bytes()).decode()
        image = f'<img alt="{heading}" src="data:image/png;base64,{data}">'
        pieces.append(f"<section><h2>{heading}</h2>\n{image}<p>{caption}</p></section>")
    pieces.append("</div>")
    pieces.append(
        "<h2>Workers</h2><p>Steps per round: from one merge to the next, N + Q. N: from a merge to the next snapshot. "
        "Staleness Q: from the snapshot to the merge of its answer. These are medians over the rounds without the "
        "final one. Idle: share of its run in which the training thread waited for the service. Missed: rounds that "
        "were closed without the worker's contribution. Up, down: payload.</p>"
    )
    for run in runs:
        workers = run.workers()
        more = f"<p>… and {len(workers) - WORKERS_LISTED} more workers.</p>" if len(workers) > WORKERS_LISTED else ""
        pieces.append(f"<h3>{escape(run.label)}</h3>{_table([_worker(w) for w in workers[:WORKERS_LISTED]])}{more}")
    differ = " Bold rows differ between the runs." if len(runs) > 1 else ""
    pieces.append(f"<h2>Options</h2><p>As the runs used them; a dash: not given, or without effect.{differ}</p>")
    pieces.append(_options(runs))
    title = f"Report of {len(runs)} runs" if len(runs) > 1 else f"Report of the run {runs[0].label}"
    return _PAGE.format(title=escape(title), body="\n".join(pieces))


def _baseline_of(run: RunData, runs: Sequence[RunData]) -> RunData | None:
    """Return the run of a single machine to compare with: of the same task, and of the same seed if possible."""
    alone = [other for other in runs if len(other.rounds) == 1 and other.config.get("task") == run.config.get("task")]
    return min(alone, key=lambda other: other.config.get("seed") != run.config.get("seed"), default=None)


def _speedup_note(runs: Sequence[RunData]) -> str:
    """Explain the speedup column, or give the expected speedup if no run of a single machine is in the report."""
    if any(_baseline_of(run, runs) for run in runs):
        return (
            "Speedup: the time that the run of one machine needed to reach the same loss, divided by this run's time."
        )
    steps = [worker.steps for worker in runs[0].workers()]
    expected = ""
    if any(steps):
        expected = f" The benchmark suggests for {runs[0].label}: {describe_expected(*expected_speedup(steps))}."
    return (
        f"The speedup was not measured.{expected} To measure it, add the folder of a run of the fastest machine alone "
        "to the report; loscar compare makes such a run."
    )


def _table(rows: Sequence[dict[str, str]], bold: Sequence[bool] = ()) -> str:
    """An HTML table; `bold` marks the rows to emphasise. On a phone each row of a wide one is a block with labels."""

    def line(row: dict[str, str], stands_out: bool) -> str:
        before, after = ("<b>", "</b>") if stands_out else ("", "")
        cells = (f'<td data-label="{escape(k)}">{before}{escape(v)}{after}</td>' for k, v in row.items())
        return f"<tr>{''.join(cells)}</tr>"

    lines = [line(row, stands_out) for row, stands_out in zip(rows, bold or [False] * len(rows), strict=True)]
    names = list(rows[0]) if rows else []
    head = "".join(f"<th>{escape(name)}</th>" for name in names)
    kind = "" if len(names) <= 2 else ' class="wide options"' if bold else ' class="wide"'
    return "\n".join([f"<div><table{kind}><thead><tr>{head}</tr></thead><tbody>", *lines, "</tbody></table></div>"])


def _result(run: RunData, told: dict[str, Any]) -> dict[str, str]:
    workers = run.workers()
    idle = [w.idle_fraction for w in workers if w.idle_fraction is not None]
    target, reached = told["target_loss"], told["seconds_to_target"]
    return {
        "run": run.label,
        "run time": f"{told['seconds']:.1f} s" + (" (virtual)" if run.simulated else ""),
        "to the target": "–"
        if target is None
        else f"{reached:.1f} s to {target:g}"
        if reached
        else f"{target:g} not reached",
        "speedup": "–" if told["speedup"] is None else f"{told['speedup']:.2f}×",
        "rounds": _number(told["rounds"], ",d"),
        "steps": f"{sum(w.steps for w in workers):,d}",
        "test loss": _number(told["loss"], ".4f"),
        "accuracy": _number(told["accuracy"], ".4f"),
        "up": size(sum(w.bytes_up for w in workers)),
        "down": size(sum(w.bytes_down for w in workers)),
        "idle ≤": _number(max(idle, default=None), ".1%"),
        "end": told["stopped"] or "did not end in order",
    }


def _worker(w: WorkerStats) -> dict[str, str]:
    return {
        "worker": w.name,
        "steps": f"{w.steps:,d}",
        "rounds": f"{w.rounds:,d}",
        "steps per round": _number(w.steps_per_round, "g"),
        "N": _number(w.local_steps, "g"),
        "staleness Q": _number(w.overlap_steps, "g"),
        "largest Q": _number(w.max_overlap_steps, "g"),
        "idle": _number(w.idle_fraction, ".1%"),
        "missed": _number(w.missed, ",d"),
        "up": size(w.bytes_up),
        "down": size(w.bytes_down),
        "end": "saw the end" if w.finished else "did not see the end",
    }


def _options(runs: Sequence[RunData]) -> str:
    used = [_used(run) for run in runs]
    names = [n for n in _OPTIONS if any(n in own for own in used)]
    values = [{run.label: str(own.get(name, "–")) for run, own in zip(runs, used, strict=True)} for name in names]
    rows = [{"": f"--{name.replace('_', '-')}", **own} for name, own in zip(names, values, strict=True)]
    return _table(rows, [len(set(own.values())) > 1 for own in values])


def _used(run: RunData) -> dict[str, Any]:
    """The options as the run used them: a method fixes some, and some that are not given follow from others."""
    summary = run.summary or {}
    settled = {name: "–" if summary[name] is None else summary[name] for name in _SETTLED if name in summary}
    if own := ",".join(f"{name}={value}" for name, value in summary.get("method_options", {}).items()):
        settled["method"] += f":{own}"
    if "coordinates" in run.config:
        settled["density"] = "–"
    return {**run.config, **settled}


def _number(value: float | None, how: str) -> str:
    return "–" if value is None else format(value, how)


def _told(run: RunData, runs: Sequence[RunData]) -> dict[str, Any]:
    """A run's result in the form of `--json`; `runs` are all runs of the report."""
    baseline = _baseline_of(run, runs)
    summary = run.summary or {}
    reached = None if run.target_loss is None else run.reached(run.target_loss)
    return {
        "label": run.label,
        "path": str(run.path),
        "simulated": run.simulated,
        "seconds": run.seconds,
        **{key: summary.get(key) for key in ("rounds", "loss", "accuracy", "stopped")},
        "target_loss": run.target_loss,
        "seconds_to_target": None if reached is None else reached["elapsed_s"],
        "speedup": None if baseline is None else measured_speedup(run, baseline, run.target_loss),
        "workers": [asdict(w) for w in run.workers()],
    }
