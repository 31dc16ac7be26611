"""The style of the documentation's plots.

Series differ in color, dash pattern and marker, so that they can be distinguished in grayscale and by color-blind
readers. The first three colors are dark, medium and light, as on the dashboard. Figures are created without pyplot,
which has global state.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_core.system.atomic_files import open_atomic

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH_IN = 7.6
DPI = 180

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


def style(number: int) -> dict[str, Any]:
    return STYLES[number % len(STYLES)]


def new_figure(height_in: float) -> Figure:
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
    return Figure(figsize=(WIDTH_IN, height_in), dpi=DPI, layout="constrained")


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
