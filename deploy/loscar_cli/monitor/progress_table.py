"""Displays a run's progress as a live table on a terminal, or as plain lines otherwise."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from types import TracebackType
from typing import IO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text
from typing_extensions import Self

from loscar_cli.monitor.status_text import (
    COLUMNS,
    NO_VALUE,
    NUM_SUMMARY_COLUMNS,
    format_details,
    format_member_cells,
    format_summary,
    mean_loss,
)
from loscar_core.server.status import RunStatus
from loscar_core.units import format_bytes, format_duration

PROGRESS_LINE_INTERVAL_S = 5.0
NON_TTY_CONSOLE_WIDTH = 120
NAME_WIDTH = 20
"""Maximum width in characters of a worker's name, and of any other cell."""
FIELD_WIDTH = 26
"""Width in characters of one column of the headline. Three columns fit in an 80-character terminal."""


class _Console(Console):
    def on_broken_pipe(self) -> None:
        raise  # By default, rich exits the process with its own exit code.


def make_console(stream: IO[str]) -> Console:
    """Create a rich console for `stream`. If it is not a terminal, the console has a fixed width."""
    return _Console(file=stream) if stream.isatty() else _Console(file=stream, width=NON_TTY_CONSOLE_WIDTH)


def render_headline(run_name: str, fields: dict[str, str], width: int) -> list[Text]:
    """Lay out the run's name and labeled `fields` in fixed-width columns, so that they do not move between updates."""
    lines = [Text()]
    for name, text in {"run": run_name, **fields}.items():
        entry = Text.assemble((name, "dim"), " ", (text, "bold"))
        lines[-1].pad_right(-len(lines[-1]) % FIELD_WIDTH)
        if lines[-1] and len(lines[-1]) + len(entry) > width:
            lines.append(Text())
        lines[-1].append(entry).append(" ")
    for line in lines:
        line.rstrip()
    return lines


def render_progress_bar(progress: float | None) -> list[RenderableType]:
    """Return a list with one progress bar for a fraction in [0, 1], or an empty list if the fraction is unknown."""
    return [] if progress is None else [Padding(ProgressBar(total=1.0, completed=progress), 0)]


def member_tables(rows: Sequence[tuple[str, list[str]]], width: int, *, verbose: bool) -> list[Table]:
    """Build tables with one row per member.

    Args:
        rows: Name of each member and its cells from `format_member_cells`.
        width: Terminal width in characters.
        verbose: If true, show all columns, in as many tables as the width requires. Otherwise return one table with
            the summary columns that fit.
    """
    headings = list(COLUMNS.values())[: None if verbose else NUM_SUMMARY_COLUMNS]
    name_width = _column_width("worker", [name for name, _ in rows])
    groups: list[list[int]] = []
    free_width = 0
    for i, heading in enumerate(headings):
        column_width = 2 + _column_width(heading, [cells[i] for _, cells in rows])
        if column_width > free_width:
            groups.append([])
            free_width = width - name_width
        groups[-1].append(i)
        free_width -= column_width

    tables = []
    for group in groups if verbose else groups[:1]:
        table = Table(box=None, pad_edge=False, header_style="bold")
        for heading in ["worker", *(headings[i] for i in group)]:
            is_text = heading in ("worker", "state", "device")
            table.add_column(heading, justify="left" if is_text else "right", max_width=NAME_WIDTH, no_wrap=True)
        for name, cells in rows:
            table.add_row(Text(name), *(Text(cells[i]) for i in group))
        tables.append(table)
    return tables


def _column_width(heading: str, cells: Sequence[str]) -> int:
    return min(NAME_WIDTH, max(len(text) for text in (heading, *cells)))


def status_table(status: RunStatus, width: int, *, verbose: bool = False) -> RenderableType:
    """Render a run's status as a headline, a progress bar and a table of members. `verbose` adds protocol details."""
    fields = format_summary(status) | (format_details(status) if verbose else {})
    rows = [(m.name, format_member_cells(m, status.heartbeat_s)) for m in status.members]
    return Group(
        *render_headline(status.run_name, fields, width),
        *render_progress_bar(status.progress),
        *(member_tables(rows, width, verbose=verbose) if rows else []),
    )


def status_line(status: RunStatus) -> str:
    """Format a run's status as one line."""
    members = status.members
    if status.elapsed_s < 0:
        required = "" if status.min_workers is None else f" of {status.min_workers}"
        return f"{status.phase}: {len(members)}{required} workers connected"
    loss = mean_loss(status)
    steps = [m.steps for m in members] or [0]
    traffic = format_bytes(sum(m.bytes_up + m.bytes_down for m in members))
    eta = "" if status.eta_s is None else f"  {status.progress:.0%}, {format_duration(status.eta_s)} left"
    return (
        f"{status.elapsed_s:6.1f} s  round {status.round}  loss {NO_VALUE if loss is None else f'{loss:.4f}'}  "
        f"steps {min(steps)}–{max(steps)}  sent {traffic}{eta}"
    )


class ProgressDisplay:
    """Displays the successive statuses of a run. Use it as a context manager.

    Args:
        stream: Output stream. Defaults to standard output.
        quiet: If true, display nothing.
    """

    def __init__(self, stream: IO[str] | None = None, *, quiet: bool = False) -> None:
        self._console = make_console(stream or sys.stdout)
        live = self._console.is_terminal and not quiet
        self._display = Live(console=self._console, refresh_per_second=4) if live else None
        self._quiet = quiet
        self._last_line_s = 0.0
        self._last_line = ""

    def __enter__(self) -> Self:
        if self._display is not None:
            self._display.start()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._display is not None:
            self._display.stop()

    def show(self, status: RunStatus, *, last: bool = False) -> None:
        """Update the live table. Without a terminal, print a line periodically and for the `last` status."""
        if self._display is not None:
            self._display.update(status_table(status, self._console.width))
        elif not self._quiet and (last or time.monotonic() - self._last_line_s >= PROGRESS_LINE_INTERVAL_S):
            line = status_line(status)
            if status.elapsed_s < 0 and line == self._last_line:
                return
            self._last_line_s, self._last_line = time.monotonic(), line
            self.print(line)

    def print(self, text: str) -> None:
        """Print a line above the table."""
        if not self._quiet:
            self._console.print(text, highlight=False, markup=False, soft_wrap=True)
