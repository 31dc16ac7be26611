"""Charts of benchmark results, and the style that they share.

Each chart is a function of one result record, so it can be redrawn without running the benchmark. LOSCAR is always
blue and the single machine is always gray.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import _plots
from loscar_lab.speedup import MIN_USEFUL_SPEEDUP

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Curve = Sequence[Sequence[float]]
"""Pairs of an x value and a test loss."""
Result = dict[str, Any]

GRAY = "#777777"
LOSCAR: dict[str, Any] = {"color": _plots.BLUE, "linewidth": 2.4, "zorder": 3}
SINGLE_MACHINE: dict[str, Any] = {"color": GRAY, "linewidth": 2.4, "label": "Single machine"}
STREAMING_DILOCO: dict[str, Any] = {"color": _plots.VERMILLION, "linewidth": 1.3, "linestyle": "-."}
DILOCO: dict[str, Any] = {"color": _plots.GREEN, "linewidth": 1.3, "linestyle": ":"}
OTHER_SYSTEM: dict[str, Any] = {"color": _plots.ORANGE, "linewidth": 1.3, "linestyle": "--"}

FLEET_LABELS = {
    "eight at 1": "8 equal machines",
    "four at 1": "4 equal machines",
    "1, 1": "2 equal machines",
    "1, 0.5": "1 fast + 1 at half speed",
    "1, 0.25, 0.1, 0.1": "1 fast + 3 that are 4–10× slower",
    "1 and ten at 0.1": "1 fast + 10 that are 10× slower",
    "1, 0.1": "1 fast + 1 that is 10× slower",
    "1": "1 machine with LOSCAR's outer step",
}
"""The fleets of the speedup benchmark that the documentation shows, by their keys in the result."""


def format_speedup(speedup: float) -> str:
    """Return a speedup with one decimal, and a remark if it is too small to be useful."""
    if round(speedup, 1) < 1:
        return f"{speedup:.1f}× (slower)"
    if speedup < MIN_USEFUL_SPEEDUP:
        return "no gain"
    return f"{speedup:.1f}×"


def time_to_loss(curve: Curve, level: float) -> float | None:
    """Return the interpolated time at which a curve of (seconds, loss) reaches `level`, or None if it never does."""
    for (before_s, before), (after_s, after) in pairwise(curve):
        if after <= level:
            return before_s + (after_s - before_s) * max(0.0, before - level) / max(1e-9, before - after)
    return None


def mean_curve(curves: Sequence[Curve]) -> Curve:
    """Return the pointwise mean of the curves of several seeds."""
    return [[statistics.fmean(values) for values in zip(*points, strict=True)] for points in zip(*curves, strict=False)]


def timed_curve(losses: Sequence[float], seconds: float) -> Curve:
    """Return the curve of losses that were measured at equal intervals during a run of `seconds`."""
    return [(seconds * number / len(losses), loss) for number, loss in enumerate(losses, 1)]


def plot_curve(axes: Axes, curve: Curve, style: dict[str, Any], **overrides: Any) -> None:
    axes.plot(*zip(*curve, strict=True), **(style | overrides))


def label_axes(axes: Axes, title: str) -> None:
    """Add the title, the axis labels and the legend of a loss chart."""
    axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
    axes.set_xlabel("Training time (s)")
    axes.set_ylabel("Test loss (lower is better)")
    axes.legend(loc="upper right")


def mark_time_saved(
    axes: Axes, curve: Curve, baseline: Curve, template: str = "Same loss after {:.0f} s\ninstead of {:.0f} s"
) -> None:
    """Mark the point at which `curve` reaches the final loss of `baseline`, if it does.

    `template` formats the times of `curve` and `baseline` in seconds.
    """
    end_s, level = baseline[-1]
    reached_s = time_to_loss(curve, level)
    if reached_s is None:
        return
    axes.plot([reached_s, end_s], [level, level], "o-", color="black", linewidth=0.8, zorder=4)
    text = template.format(reached_s, end_s)
    axes.annotate(text, (reached_s, level), (-8, -4), textcoords="offset points", ha="right", va="top")


def speedup(result: Result) -> Figure:
    """Draw the GPT's speedups as bars, averaged over the seeds."""
    measured = result["speedups"]["gpt"]
    fleets = [fleet for fleet in FLEET_LABELS if measured[fleet]]
    figure = _plots.new_figure(2.9)
    axes = figure.subplots()
    for row, fleet in enumerate(fleets):
        values = measured[fleet]
        mean = statistics.fmean(values)
        axes.barh(row, mean, 0.65, color=_plots.BLUE)
        label = format_speedup(mean)
        axes.annotate(label, (mean, row), (4, 0), textcoords="offset points", va="center", fontweight="bold")
    axes.barh(len(fleets), 1, 0.65, color=GRAY)
    axes.axvline(1, color=GRAY, linewidth=1, linestyle="--")
    axes.set_yticks(
        range(len(fleets) + 1), [*(FLEET_LABELS[fleet] for fleet in fleets), "Single fast machine (baseline)"]
    )
    axes.invert_yaxis()
    axes.margins(x=0.1)
    axes.grid(False)
    axes.set_title(
        "Simulated training of a small GPT (124M-parameter traffic):\nmachines of similar speed gain most",
        loc="left",
        fontsize=10,
        fontweight="bold",
    )
    axes.set_xlabel("Speedup to the same test loss (×, higher is better)")
    return figure


def race(result: Result) -> Figure:
    """Draw LOSCAR and the three best other systems in the first scenario, averaged over the seeds."""
    scenario = result["races"][0]
    curves = {
        name: mean_curve([timed_curve(run["losses"], scenario["settings"]["seconds"]) for run in runs])
        for name, runs in scenario["runs"].items()
        if runs
    }
    styles = {
        "loscar": LOSCAR | {"label": "LOSCAR"},
        "diloco-streaming": STREAMING_DILOCO | {"label": "Streaming DiLoCo (torchft)"},
        "diloco": DILOCO | {"label": "DiLoCo (torchft)"},
        "hivemind-tuned": OTHER_SYSTEM | {"label": "Hivemind"},
        "alone": SINGLE_MACHINE,
    }
    figure = _plots.new_figure(3.4)
    axes = figure.subplots()
    for name, style in styles.items():
        if name in curves:
            plot_curve(axes, curves[name], style)
    if "loscar" in curves and "alone" in curves:
        mark_time_saved(axes, curves["loscar"], curves["alone"])
    label_axes(axes, "Small GPT on four emulated machines: LOSCAR and other systems")
    return figure


CHARTS: dict[str, Callable[[Result], Figure]] = {"speedup": speedup, "race": race}
"""The chart of each result that has one, by the name of the result."""


def draw(name: str, result: Result, path: Path) -> Path:
    """Write the chart of a result to `path`, and return `path`."""
    return _plots.save(CHARTS[name](result), path)
