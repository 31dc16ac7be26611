"""The plots of runs and comparisons.

Series differ in colour, dash pattern and marker, to be distinguishable in grey print and for colour-blind readers: the
first three colours are a dark, a middle and a light one, as on the dashboard. Figures are made without pyplot, which
has global state.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Literal

from loscar_cli.run_dir.reader import LossCurve, RunData
from loscar_proto.system.atomic_files import open_atomic

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH_IN = 7.6
NARROW_IN = 4.4
"""Of a figure with one panel: its text can be read on a phone, and two of them stand side by side on a screen."""
DPI = 180
LINES_SHOWN = 6
"""If there are more workers, all their lines have one style."""
POINTS_SHOWN = 40
"""Of a worker's staleness, which changes from round to round: more would hide the other workers' lines."""

BLUE, VERMILLION, GREEN, ORANGE, PURPLE, BLACK, SKY = (
    *("#0B3A82", "#C2410C", "#14A08C", "#E69F00", "#CC79A7", "#000000", "#56B4E9"),
)
_DASHES = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)), (0, (1, 1)), (0, (8, 2)))
STYLES: tuple[dict[str, Any], ...] = tuple(
    {"color": colour, "linestyle": dashes, "marker": marker, "markevery": (0.02 * number, 0.14)}
    for number, (colour, dashes, marker) in enumerate(
        zip((BLUE, VERMILLION, GREEN, ORANGE, PURPLE, BLACK, SKY), _DASHES, "os^Dv*P", strict=True)
    )
)
"""The styles of the first series, the second and so on, as keywords of `Axes.plot`. Their markers are at different
places, to show curves that coincide."""

Against = Literal["seconds", "steps", "bytes"]
"""The x-axis of a plot of losses."""

Series = tuple[str, RunData, int]
"""A run, its label in the legend, and the number of its style."""


def style(number: int) -> dict[str, Any]:
    return STYLES[number % len(STYLES)]


def new_figure(height_in: float, width_in: float = WIDTH_IN) -> Figure:
    """An empty figure with automatic layout, by itself as wide as a page."""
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
    """Write a PNG; returns its path."""
    with open_atomic(path) as file:
        figure.savefig(file, format="png", metadata={"Software": None})
    return path


def legend_above(figure: Figure) -> None:
    """Add one legend above all axes, with each label once; a single line needs none."""
    found = {label: h for a in figure.axes for h, label in zip(*a.get_legend_handles_labels(), strict=True)}
    if len(found) < 2:
        return
    room = int(14.5 * figure.get_figwidth())
    most = min(80, room - 12)
    labels = [label if len(label) <= most else f"{label[: most - 1]}…" for label in found]
    columns = min(5, max(1, room // (8 + max(map(len, labels)))))
    figure.set_figheight(figure.get_figheight() + 0.18 * ((len(labels) - 1) // columns))
    figure.legend(list(found.values()), labels, loc="outside upper left", ncols=columns, handlelength=3.4)


def set_title(axes: Axes, text: str, width_in: float = WIDTH_IN) -> None:
    """Set a title that is wrapped to a width; spaces after commas let a link's description wrap."""
    axes.set_title(textwrap.fill(text.replace(",", ", ").replace(",  ", ", "), int(width_in / 0.068)), loc="left")


def _named(label: str) -> str:
    """A label for the legend: matplotlib hides labels with a leading underscore."""
    return f" {label}" if label.startswith("_") else label


def _bytes_axis(axis: Any) -> None:
    from matplotlib.ticker import EngFormatter

    axis.set_major_formatter(EngFormatter(unit="B"))


def loss_axis(axes: Axes, values: Sequence[float], label: str) -> None:
    """Set up an axis for losses: logarithmic if the range is large enough, with plain numbers."""
    from matplotlib.ticker import LogLocator, NullFormatter

    axes.set_ylabel(label)
    if min(values) > 0 and max(values) > 2 * min(values):
        axes.set_yscale("log")
        subs = (1, 2, 5) if max(values) < 1000 * min(values) else (1,)
        axes.yaxis.set_major_locator(LogLocator(10, subs=subs, numticks=12))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter(NullFormatter())


def time_label(runs: Sequence[RunData]) -> str:
    simulated = {run.simulated for run in runs}
    return "run time / s" + ("" if simulated == {False} else " (virtual)" if simulated == {True} else " (or virtual)")


def loss_figure(panels: Mapping[str, Sequence[Series]], against: Against, target_loss: float | None) -> Figure | None:
    """Losses, with a panel per title and a line per run; None if no run has any."""
    drawn: dict[str, list[tuple[str, LossCurve, int]]] = {}
    for title, series in panels.items():
        curves = [(label, curve, number) for label, run, number in series if (curve := run.curve()) is not None]
        if curves:
            drawn[title] = curves
    if not drawn:
        return None
    columns = min(2, len(drawn))
    rows = -(-len(drawn) // columns)
    width_in = NARROW_IN if columns == 1 else WIDTH_IN
    figure = new_figure(0.5 + 2.7 * rows, width_in)
    grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
    for axes, (title, curves) in zip(grid.flat, drawn.items(), strict=False):
        for label, curve, number in curves:
            axes.plot(getattr(curve, against), curve.loss, label=_named(label), linewidth=1.2, **style(number))
        if target_loss is not None:
            axes.axhline(target_loss, color="#555555", linewidth=0.9, label=f"target {target_loss:g}")
        set_title(axes, title, width_in / columns - 0.5)
        axes.set_xlim(left=0)
        if against == "bytes":
            _bytes_axis(axes.xaxis)
            axes.locator_params(axis="x", nbins=5)
        axes.set_xlabel(
            {
                "seconds": time_label([run for series in panels.values() for _, run, _ in series]),
                "steps": "optimizer steps (mean over workers)",
                "bytes": "payload of all workers, up and down",
            }[against]
        )
    values = [v for curves in drawn.values() for _, curve, _ in curves for v in curve.loss]
    kinds = {curve.what for curves in drawn.values() for _, curve, _ in curves}
    loss_axis(grid[0, 0], [*values, *([] if target_loss is None else [target_loss])], " or ".join(sorted(kinds)))
    for axes in grid.flat[len(drawn) :]:
        axes.remove()
    legend_above(figure)
    return figure


def staleness_figure(runs: Sequence[RunData]) -> Figure | None:
    """Q, the steps from each snapshot to its merge, over the time of each run; None without any merged round."""
    runs = [run for run in runs if any(run.contributed_rounds(w) for w in run.rounds)]
    if not runs:
        return None
    figure = new_figure(1.4 + 1.8 * len(runs), NARROW_IN)
    panels = figure.subplots(len(runs), 1, sharex=True, sharey=True, squeeze=False)[:, 0]
    for run, axes in zip(runs, panels, strict=True):
        many = len(run.rounds) > LINES_SHOWN
        for number, name in enumerate(run.rounds):
            look = {"color": BLUE, "alpha": 0.3} if many else style(number)
            label = (f"{len(run.rounds)} workers" if number == 0 else "_") if many else _named(name)
            own = run.contributed_rounds(name)
            each = max(1, -(-len(own) // POINTS_SHOWN))
            groups = [own[i : i + each] for i in range(0, len(own), each)]
            steps = [fmean(r["overlap_steps"] for r in group) for group in groups]
            axes.plot([group[-1]["merged_s"] for group in groups], steps, label=label, linewidth=1.2, **look)
        set_title(axes, run.label, NARROW_IN - 0.5)
        axes.set_ylabel("overlap steps Q")
    panels[0].set_ylim(-1, 1.1 * max(1, *(axes.dataLim.y1 for axes in panels)))
    panels[-1].set_xlim(left=0)
    panels[-1].set_xlabel(time_label(runs))
    legend_above(figure)
    return figure


def traffic_figure(runs: Sequence[RunData]) -> Figure | None:
    """Payload of all workers over the time of each run, up and down together; None without any merged round."""
    if not any(lines for run in runs for lines in run.rounds.values()):
        return None
    figure = new_figure(3.2, NARROW_IN)
    axes = figure.add_subplot()
    for number, run in enumerate(runs):
        times, sent = payload(run)
        axes.plot(times, sent, drawstyle="steps-post", label=_named(run.label), **style(number))
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    _bytes_axis(axes.yaxis)
    axes.set_xlabel(time_label(runs))
    axes.set_ylabel("payload of all workers, up and down")
    legend_above(figure)
    return figure


def payload(run: RunData) -> tuple[list[float], list[int]]:
    """(times, bytes): the sum over the workers after each merge of any of them."""
    merges = [(0.0, 0)]
    for lines in run.rounds.values():
        before = 0
        for line in lines:
            merges.append((line["merged_s"], line["bytes_up"] + line["bytes_down"] - before))
            before += merges[-1][1]
    merges.sort()
    return [at for at, _ in merges], list(accumulate(sent for _, sent in merges))


def load_figure(results: Sequence[dict[str, Any]], limit_s: float) -> Figure:
    """Times of a round over the number of workers, from the results of load tests; the limit may be infinite."""
    figure = new_figure(2.9, NARROW_IN)
    axes = figure.add_subplot()
    workers = [result["workers"] for result in results]
    for number, (name, share) in enumerate({"p50": "half", "p95": "95 %", "p99": "99 %"}.items()):
        times = [result["round_ms"][name] / 1e3 for result in results]
        axes.plot(workers, times, label=f"{share} of the rounds", **{**style(number), "markevery": None})
    if math.isfinite(limit_s):
        axes.axhline(limit_s, color="#555555", linewidth=0.9, label=f"limit {limit_s:g} s")
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.set_xlabel("workers")
    axes.set_ylabel("take less than / s")
    legend_above(figure)
    return figure


def figure_by_density(results: Sequence[dict[str, Any]], name: str, label: str, missing: str) -> Figure | None:
    """A figure of a comparison's variants against density, with a panel per link; None if no run has it.

    Args:
        results: see `compare.results_of`.
        name: of the figure.
        missing: text for runs without it.
    """
    known = [v for entry in results for v in entry[name]["values"] if v is not None]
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
            place = densities.index(entry["density"]) + 0.22 * (number - (len(variants) - 1) / 2)
            own = [v for v in entry[name]["values"] if v is not None]
            look = {**style(number), "linestyle": "", "markevery": None}
            axes.plot([place] * len(own), own, label=entry["variant"], **look)
            if len(own) > 1:
                axes.plot(place, entry[name]["mean"], **{**look, "marker": "_", "markersize": 18}, label="mean")
            if lacking := entry["runs"] - len(own):
                text = f"{missing} in {lacking} of {entry['runs']}"
                axes.text(place, 0.98, text, transform=axes.get_xaxis_transform(), rotation=90, va="top", ha="center")
        axes.set_xticks(range(len(densities)), densities)
        axes.set_xlim(-0.5, len(densities) - 0.5)
        axes.set_ylabel(label)
        axes.grid(False, axis="x")
        set_title(axes, f"link {link}")
    if name == "loss":
        loss_axis(panels[0], known, label)
    else:
        panels[0].set_ylim(0, 1.1 * max(known))
    panels[-1].set_xlabel("density (share of the coordinates that a round carries)")
    legend_above(figure)
    return figure
