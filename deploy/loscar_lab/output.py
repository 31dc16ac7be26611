"""Formats the tables and draws the charts of `loscar compare`."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from loscar_cli.extras import install_hint

log = logging.getLogger("loscar")


def format_table(rows: Sequence[dict[str, str]], text_columns: Sequence[str] = ()) -> str:
    """Format rows that map headings to cells. Only the `text_columns` are aligned to the left."""
    widths = {heading: max(len(heading), *(len(row[heading]) for row in rows)) for heading in rows[0]}
    lines = []
    for row in ({heading: heading for heading in widths}, *rows):
        cells = (f"{row[name]:{'<' if name in text_columns else '>'}{width}}" for name, width in widths.items())
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def can_draw_charts() -> bool:
    """Return whether Matplotlib is installed, and warn if it is not."""
    if find_spec("matplotlib") is None:
        log.warning("no chart is drawn without matplotlib; %s", install_hint("lab"))
        return False
    return True


@contextmanager
def open_chart(path: Path, title: str) -> Iterator[Any]:
    """Yield the Matplotlib axes of a new chart, and then add its legend and save it as the image `path`."""
    logging.getLogger("matplotlib").setLevel(logging.WARNING)
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.5), dpi=120, layout="constrained")
    figure.suptitle(title)
    axes = figure.subplots()
    yield axes
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(path)
