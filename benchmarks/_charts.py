"""Charts of benchmark results, and the style that they share.

Each chart is a function of one result record, so it can be redrawn without running the benchmark. LOSCAR is always
blue and the single machine is always gray.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import _plots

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
OTHER_SYSTEM: dict[str, Any] = {"color": _plots.ORANGE, "linewidth": 1.3, "linestyle": "--"}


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


def headline(result: Result) -> Figure:
    """Draw the validation loss of the first seed's LoRA runs over the time since their first command started."""
    styles = {
        "equal": LOSCAR | {"label": "LOSCAR, two equal machines"},
        "half": LOSCAR | {"label": "LOSCAR, second at half speed", "color": _plots.SKY, "linestyle": "--"},
        "alone": SINGLE_MACHINE | {"label": "One machine"},
        "ddp": STREAMING_DILOCO | {"label": "DDP, second at half speed"},
    }
    curves = {run["setup"]: run["curve"] for run in result["runs"] if "curve" in run and run["setup"] in styles}
    figure = _plots.new_figure(3.4)
    axes = figure.subplots()
    for setup, curve in curves.items():
        plot_curve(axes, curve, styles[setup], marker="o", label=f"{styles[setup]['label']}: {curve[-1][0]:.0f} s")
    label_axes(axes, "SmolLM2-135M with LoRA, one CPU core per machine, 20 Mbit/s (first seed)")
    axes.set_xlabel("Wall-clock time, including start-up (s)")
    axes.set_ylabel("Validation loss (lower is better)")
    axes.set_xlim(left=0)
    return figure


def race(result: Result) -> Figure:
    """Draw the test loss of each system over time, with one panel per fleet, averaged over the seeds."""
    styles = {
        "loscar": LOSCAR | {"label": "LOSCAR"},
        "torchft": STREAMING_DILOCO | {"label": "Streaming DiLoCo (torchft)"},
        "hivemind": OTHER_SYSTEM | {"label": "Hivemind"},
        "alone": SINGLE_MACHINE,
    }
    figure = _plots.new_figure(3.4)
    panels = figure.subplots(1, len(result["runs"]), sharey=True)
    for axes, (fleet, runs) in zip(panels, result["runs"].items(), strict=True):
        for name, style in styles.items():
            plot_curve(axes, mean_curve([timed_curve(run["losses"], result["seconds"]) for run in runs[name]]), style)
        label_axes(axes, f"Machines with speeds {fleet}")
        axes.label_outer()
    return figure


def claim_mixvr(result: Result) -> Figure:
    """Draw each method's excess loss, relative to sequential training, over the number of samples."""
    figure, samples = _plots.new_figure(3.4), result["samples"]
    for axes, (data, ratios) in zip(figure.subplots(1, 2, sharey=True), result["ratios"].items(), strict=True):
        for number, (label, values) in enumerate(ratios.items()):
            axes.semilogx(samples, values, label=label, **_plots.style(number) | {"markevery": 1})
        axes.axhline(1, **SINGLE_MACHINE | {"label": "Sequential SGD", "zorder": 1})
        _plots.loss_axis(axes, [1, *map(max, ratios.values())], "Excess loss / that of sequential SGD")
        axes.set_xticks(samples, [f"{size:,}" for size in samples])
        axes.minorticks_off()
        axes.set_xlabel("Samples")
        axes.set_title(f"{data}, 4 workers, 16 rounds", loc="left", fontsize=10, fontweight="bold")
        axes.label_outer()
    _plots.legend_above(figure)
    return figure


def quality(result: Result) -> Figure:
    """Draw the speedup to an equal loss over the number of machines, for each script and as their geometric mean."""
    machines = 1, 2, 4, 8
    speedups = [result["speedups"][fleet] for fleet in ("two", "four", "eight")]
    means = [1, *map(statistics.geometric_mean, speedups)]
    figure = _plots.new_figure(3.4)
    axes = figure.subplots()
    axes.plot(machines, machines, color=GRAY, linestyle="--", label="Ideal")
    lines = axes.plot(machines, [[1] * len(speedups[0]), *speedups], color=_plots.SKY, linewidth=1)
    lines[0].set_label(f"Each of {len(lines)} scripts")
    axes.plot(machines, means, marker="o", label="Geometric mean", **LOSCAR)
    for count, mean in zip(machines[1:], means[1:], strict=True):
        axes.annotate(f"{mean:.1f}×", (count, mean), (5, -10), textcoords="offset points", fontweight="bold")
    axes.set_title("Against each script alone, without overhead", loc="left", fontsize=10, fontweight="bold")
    axes.set(xlabel="Equal machines", ylabel="Speedup to an equal loss", xticks=machines, xlim=(0.7, 8.6))
    axes.legend(loc="upper left")
    return figure


CHARTS: dict[str, Callable[[Result], Figure]] = {
    "headline_lora": headline,
    "race": race,
    "claim_mixvr": claim_mixvr,
    "quality": quality,
}
"""The chart of each result that has one, by the name of the result."""


def draw(name: str, result: Result, path: Path) -> Path:
    """Write the chart of a result to `path`, and return `path`."""
    return _plots.save(CHARTS[name](result), path)
