"""Plots of runs, comparisons and load tests.

Series differ in color, dash pattern and marker, so that they can be distinguished in grayscale and by color-blind
readers. The first three colors are dark, medium and light, as on the dashboard. Figures are created without pyplot,
which has global state.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Literal

from loscar_cli.run_dir.reader import LossCurve, RecordedRun
from loscar_proto.system.atomic_files import open_atomic

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH_IN = 7.6
SINGLE_PANEL_WIDTH_IN = 4.4
"""Width in inches at which a figure is legible on a phone, and two figures fit side by side on a monitor."""
DPI = 180
MAX_STYLED_WORKERS = 6
"""With more workers than this, all lines share one style."""
MAX_STALENESS_POINTS = 40
"""Staleness is noisy, so more points per worker would hide the other workers' lines."""

BLUE = "#0B3A82"
VERMILLION = "#C2410C"
GREEN = "#14A08C"
ORANGE = "#E69F00"
PURPLE = "#CC79A7"
BLACK = "#000000"
SKY = "#56B4E9"
_DASHES = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)), (0, (1, 1)), (0, (8, 2)))
STYLES: tuple[dict[str, Any], ...] = tuple(
    {"color": color, "linestyle": dashes, "marker": marker, "markevery": (0.02 * number, 0.14)}
    for number, (color, dashes, marker) in enumerate(
        zip((BLUE, VERMILLION, GREEN, ORANGE, PURPLE, BLACK, SKY), _DASHES, "os^Dv*P", strict=True)
    )
)
"""Keyword arguments of `Axes.plot` for each series. The markers are staggered to reveal curves that coincide."""

XAxis = Literal["seconds", "steps", "bytes"]
"""The quantity on the x-axis of a loss plot."""

Series = tuple[str, RecordedRun, int]
"""A legend label, a run, and the index of its style."""


def style(number: int) -> dict[str, Any]:
    return STYLES[number % len(STYLES)]


def new_figure(height_in: float, width_in: float = WIDTH_IN) -> Figure:
    """Return an empty figure with constrained layout, and set matplotlib's global style parameters."""
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update(
        {
            "font.size": 9,
            "axes.titlesize": 9,
            "legend.fontsize": 8.5,
            "legend.frameon": False,
            "axes.spines.top": False,
            "axes.spines.right": False,
            "axes.grid": True,
            "axes.axisbelow": True,
            "grid.color": "#dddddd",
            "grid.linewidth": 0.6,
            "lines.markersize": 4.5,
            "lines.markerfacecolor": "w",
            "text.parse_math": False,
        }
    )
    return Figure(figsize=(width_in, height_in), dpi=DPI, layout="constrained")


def save(figure: Figure, path: Path) -> Path:
    """Write `figure` atomically as a PNG file, and return `path`."""
    with open_atomic(path) as file:
        figure.savefig(file, format="png", metadata={"Software": None})
    return path


def legend_above(figure: Figure) -> None:
    """Add one legend above all axes, without duplicate labels. A figure with a single label gets no legend."""
    handles = {label: h for a in figure.axes for h, label in zip(*a.get_legend_handles_labels(), strict=True)}
    if len(handles) < 2:
        return
    chars_per_line = int(14.5 * figure.get_figwidth())
    max_label_length = min(80, chars_per_line - 12)
    labels = [label if len(label) <= max_label_length else f"{label[: max_label_length - 1]}…" for label in handles]
    columns = min(5, max(1, chars_per_line // (8 + max(map(len, labels)))))
    figure.set_figheight(figure.get_figheight() + 0.18 * ((len(labels) - 1) // columns))
    figure.legend(list(handles.values()), labels, loc="outside upper left", ncols=columns, handlelength=3.4)


def set_title(axes: Axes, text: str, width_in: float = WIDTH_IN) -> None:
    """Set a title that wraps at `width_in` inches. Spaces are added after commas so that link specs can wrap."""
    axes.set_title(textwrap.fill(text.replace(",", ", ").replace(",  ", ", "), int(width_in / 0.068)), loc="left")


def _legend_label(label: str) -> str:
    """Prefix a space to a label that starts with an underscore, which matplotlib would hide."""
    return f" {label}" if label.startswith("_") else label


def _bytes_axis(axis: Any) -> None:
    from matplotlib.ticker import EngFormatter

    axis.set_major_formatter(EngFormatter(unit="B"))


def loss_axis(axes: Axes, values: Sequence[float], label: str) -> None:
    """Label the y-axis, and make it logarithmic if the positive `values` span more than a factor of two."""
    from matplotlib.ticker import LogLocator, NullFormatter

    axes.set_ylabel(label)
    if min(values) > 0 and max(values) > 2 * min(values):
        axes.set_yscale("log")
        subs = (1, 2, 5) if max(values) < 1000 * min(values) else (1,)
        axes.yaxis.set_major_locator(LogLocator(10, subs=subs, numticks=12))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter(NullFormatter())


def time_label(runs: Sequence[RecordedRun]) -> str:
    simulated = {run.simulated for run in runs}
    return "run time / s" + ("" if simulated == {False} else " (virtual)" if simulated == {True} else " (or virtual)")


def loss_figure(panels: Mapping[str, Sequence[Series]], x_axis: XAxis, target_loss: float | None) -> Figure | None:
    """Plot loss curves with one panel per title and one line per run. Returns None if no run has losses."""
    curves_by_title: dict[str, list[tuple[str, LossCurve, int]]] = {}
    for title, series in panels.items():
        curves = [(label, curve, number) for label, run, number in series if (curve := run.loss_curve()) is not None]
        if curves:
            curves_by_title[title] = curves
    if not curves_by_title:
        return None
    columns = min(2, len(curves_by_title))
    rows = math.ceil(len(curves_by_title) / columns)
    width_in = SINGLE_PANEL_WIDTH_IN if columns == 1 else WIDTH_IN
    figure = new_figure(0.5 + 2.7 * rows, width_in)
    grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
    for axes, (title, curves) in zip(grid.flat, curves_by_title.items(), strict=False):
        for label, curve, number in curves:
            axes.plot(getattr(curve, x_axis), curve.loss, label=_legend_label(label), linewidth=1.2, **style(number))
        if target_loss is not None:
            axes.axhline(target_loss, color="#555555", linewidth=0.9, label=f"target {target_loss:g}")
        set_title(axes, title, width_in / columns - 0.5)
        axes.set_xlim(left=0)
        if x_axis == "bytes":
            _bytes_axis(axes.xaxis)
            axes.locator_params(axis="x", nbins=5)
        axes.set_xlabel(
            {
                "seconds": time_label([run for series in panels.values() for _, run, _ in series]),
                "steps": "optimizer steps (mean over workers)",
                "bytes": "payload of all workers, up and down",
            }[x_axis]
        )
    values = [v for curves in curves_by_title.values() for _, curve, _ in curves for v in curve.loss]
    loss_names = {curve.what for curves in curves_by_title.values() for _, curve, _ in curves}
    loss_axis(grid[0, 0], [*values, *([] if target_loss is None else [target_loss])], " or ".join(sorted(loss_names)))
    for axes in grid.flat[len(curves_by_title) :]:
        axes.remove()
    legend_above(figure)
    return figure


def staleness_figure(runs: Sequence[RecordedRun]) -> Figure | None:
    """Plot the steps that each worker took between sending parameters and merging their average, over time.

    There is one panel per run. Returns None if no round was merged.
    """
    runs = [run for run in runs if any(run.contributed_rounds(w) for w in run.rounds)]
    if not runs:
        return None
    figure = new_figure(1.4 + 1.8 * len(runs), SINGLE_PANEL_WIDTH_IN)
    panels = figure.subplots(len(runs), 1, sharex=True, sharey=True, squeeze=False)[:, 0]
    for run, axes in zip(runs, panels, strict=True):
        too_many = len(run.rounds) > MAX_STYLED_WORKERS
        for number, name in enumerate(run.rounds):
            line_style = {"color": BLUE, "alpha": 0.3} if too_many else style(number)
            label = (f"{len(run.rounds)} workers" if number == 0 else "_") if too_many else _legend_label(name)
            records = run.contributed_rounds(name)
            group_size = max(1, math.ceil(len(records) / MAX_STALENESS_POINTS))
            groups = [records[i : i + group_size] for i in range(0, len(records), group_size)]
            steps = [fmean(r["overlap_steps"] for r in group) for group in groups]
            axes.plot([group[-1]["merged_s"] for group in groups], steps, label=label, linewidth=1.2, **line_style)
        set_title(axes, run.label, SINGLE_PANEL_WIDTH_IN - 0.5)
        axes.set_ylabel("overlap steps Q")
    panels[0].set_ylim(-1, 1.1 * max(1, *(axes.dataLim.y1 for axes in panels)))
    panels[-1].set_xlim(left=0)
    panels[-1].set_xlabel(time_label(runs))
    legend_above(figure)
    return figure


def traffic_figure(runs: Sequence[RecordedRun]) -> Figure | None:
    """Plot each run's cumulative payload in both directions over time. Returns None if no round was merged."""
    if not any(lines for run in runs for lines in run.rounds.values()):
        return None
    figure = new_figure(3.2, SINGLE_PANEL_WIDTH_IN)
    axes = figure.add_subplot()
    for number, run in enumerate(runs):
        times, sent = cumulative_payload(run)
        axes.plot(times, sent, drawstyle="steps-post", label=_legend_label(run.label), **style(number))
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    _bytes_axis(axes.yaxis)
    axes.set_xlabel(time_label(runs))
    axes.set_ylabel("payload of all workers, up and down")
    legend_above(figure)
    return figure


def cumulative_payload(run: RecordedRun) -> tuple[list[float], list[int]]:
    """Return the times of all merges in a run, and the total payload bytes of all workers at each time."""
    merges = [(0.0, 0)]
    for lines in run.rounds.values():
        previous_total = 0
        for line in lines:
            merges.append((line["merged_s"], line["bytes_up"] + line["bytes_down"] - previous_total))
            previous_total += merges[-1][1]
    merges.sort()
    return [time_s for time_s, _ in merges], list(accumulate(sent for _, sent in merges))


def load_test_figure(results: Sequence[dict[str, Any]], limit_s: float) -> Figure:
    """Plot percentiles of the round time against the number of workers. A finite `limit_s` is drawn as a line."""
    figure = new_figure(2.9, SINGLE_PANEL_WIDTH_IN)
    axes = figure.add_subplot()
    workers = [result["workers"] for result in results]
    for number, percentile in enumerate(("p50", "p95", "p99")):
        times = [result["round_ms"][percentile] / 1e3 for result in results]
        axes.plot(workers, times, label=percentile, **{**style(number), "markevery": None})
    if math.isfinite(limit_s):
        axes.axhline(limit_s, color="#555555", linewidth=0.9, label=f"limit {limit_s:g} s")
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.set_xlabel("workers")
    axes.set_ylabel("round time / s")
    legend_above(figure)
    return figure


def metric_by_density_figure(results: Sequence[dict[str, Any]], metric: str, label: str, missing: str) -> Figure | None:
    """Plot one metric of a comparison against density, with one panel per link. Returns None if no run has a value.

    Args:
        results: The entries that `comparison.aggregate_rows` returns.
        metric: Key of the metric in each entry.
        label: Label of the y-axis.
        missing: Annotation for runs without a value, such as "diverged".
    """
    known = [v for entry in results for v in entry[metric]["values"] if v is not None]
    if not known:
        return None
    links, densities, variants = (
        list(dict.fromkeys(e[key] for e in results)) for key in ("link", "density", "variant")
    )
    figure = new_figure(0.6 + 2.6 * len(links))
    panels = figure.subplots(len(links), 1, sharex=True, sharey=True, squeeze=False)[:, 0]
    for link, axes in zip(links, panels, strict=True):
        for entry in (e for e in results if e["link"] == link):
            number = variants.index(entry["variant"])
            x = densities.index(entry["density"]) + 0.22 * (number - (len(variants) - 1) / 2)
            values = [v for v in entry[metric]["values"] if v is not None]
            line_style = {**style(number), "linestyle": "", "markevery": None}
            axes.plot([x] * len(values), values, label=entry["variant"], **line_style)
            if len(values) > 1:
                axes.plot(x, entry[metric]["mean"], **{**line_style, "marker": "_", "markersize": 18}, label="mean")
            if num_missing := entry["runs"] - len(values):
                text = f"{missing} in {num_missing} of {entry['runs']}"
                axes.text(x, 0.98, text, transform=axes.get_xaxis_transform(), rotation=90, va="top", ha="center")
        axes.set_xticks(range(len(densities)), densities)
        axes.set_xlim(-0.5, len(densities) - 0.5)
        axes.set_ylabel(label)
        axes.grid(False, axis="x")
        set_title(axes, f"link {link}")
    if metric == "loss":
        loss_axis(panels[0], known, label)
    else:
        panels[0].set_ylim(0, 1.1 * max(known))
    panels[-1].set_xlabel("density (fraction of the coordinates sent per round)")
    legend_above(figure)
    return figure
