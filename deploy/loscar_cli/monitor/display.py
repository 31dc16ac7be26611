"""Shows the status of a run for `loscar status`: as a table on a terminal, and otherwise as lines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import IO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text
from typing_extensions import Self

from loscar_cli.monitor import status_text
from loscar_cli.monitor.gain_text import format_gain
from loscar_cli.monitor.progress_log import ProgressLog
from loscar_cli.monitor.status_text import COLUMNS, NUM_SUMMARY_COLUMNS, format_member_cells
from loscar_core.server.status import RunStatus

NON_TTY_CONSOLE_WIDTH = 120
MAX_CELL_WIDTH = 20
FIELD_WIDTH = 26
"""Width in characters of one column of the headline. Three columns fit in an 80-character terminal."""


class _Console(Console):
    def on_broken_pipe(self) -> None:
        raise  # By default, rich exits the process with its own exit code.


def make_console(stream: IO[str]) -> Console:
    """Create a rich console for `stream`. If it is not a terminal, the console has a fixed width."""
    return _Console(file=stream) if stream.isatty() else _Console(file=stream, width=NON_TTY_CONSOLE_WIDTH)


class StatusDisplay:
    """Displays the statuses of a run. To `show` successive statuses, use it as a context manager.

    Args:
        quiet: If true, display nothing.
        verbose: If true, tables also show protocol details.
    """

    def __init__(self, stream: IO[str], *, quiet: bool = False, verbose: bool = False) -> None:
        self._console = make_console(stream)
        self._console.quiet = quiet
        is_live = self._console.is_terminal and not quiet
        self._live = Live(console=self._console, auto_refresh=False) if is_live else None
        self._verbose = verbose
        self._log = ProgressLog()
        self._phase = ""

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, status: RunStatus) -> None:
        """Print the events since the previous status, and update the table or print a periodic progress line."""
        for line in self._log.update(status) if self._live is None else self._log.event_lines(status):
            self.print(line)
        if self._live is not None:
            self._live.update(self._render(status, self._console.height), refresh=True)
        elif status.phase != self._phase:
            self._phase = status.phase
            self.print(f"the run is {status_text.format_phase(status)}")

    def print_table(self, status: RunStatus) -> None:
        """Print one status with all its workers, whether or not the stream is a terminal."""
        self._console.print(self._render(status, None))

    def print(self, text: str) -> None:
        """Print a line above the table."""
        self._console.print(text, highlight=False, markup=False, soft_wrap=True)

    def _render(self, status: RunStatus, height: int | None) -> RenderableType:
        """Render the latest status as a headline, a progress bar and as many workers as fit into `height` lines."""
        width = self._console.width
        fields = {"run": status_text.format_title(status), **status_text.format_headline(status)}
        fields |= status_text.format_details(status) if self._verbose else {}
        parts: list[RenderableType] = [*_render_headline(fields, width)]
        if status.progress is not None:
            parts.append(Padding(ProgressBar(total=1.0, completed=status.progress), 0))  # Padding ends the line.
        parts += map(Text, format_gain(status))
        if not status.members:
            return Group(*parts)

        headings = ["worker", *COLUMNS.values()][: None if self._verbose else 1 + NUM_SUMMARY_COLUMNS]
        rows = [[member.name, *format_member_cells(member, status)] for member in status.members]
        column_groups = _group_columns(headings, rows, width)[: None if self._verbose else 1]
        if height is not None:
            # A live display that is taller than the terminal cannot be redrawn in place.
            free_lines = height - len(parts) - 2  # One line is for the cursor, and one counts the hidden workers.
            rows = rows[: max(0, free_lines // len(column_groups) - 1)]
        parts += [_render_table(headings, rows, columns) for columns in column_groups]
        if num_hidden := len(status.members) - len(rows):
            parts.append(Text(f"{num_hidden} more workers are not shown", style="dim"))
        return Group(*parts)


def _render_headline(fields: dict[str, str], width: int) -> list[Text]:
    """Lay out labeled values in fixed-width columns, so that they do not move between updates."""
    lines = [Text()]
    for name, text in fields.items():
        entry = Text.assemble((name, "dim"), " ", (text, "bold"))
        lines[-1].pad_right(-len(lines[-1]) % FIELD_WIDTH)
        if lines[-1] and len(lines[-1]) + len(entry) > width:
            lines.append(Text())
        lines[-1].append(entry).append(" ")
    for line in lines:
        line.rstrip()
    return lines


def _group_columns(headings: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> list[list[int]]:
    """Divide the column indices among tables that fit into `width`. Each table begins with column 0, the name."""
    widths = [min(MAX_CELL_WIDTH, max(len(row[i]) for row in (headings, *rows))) for i in range(len(headings))]
    groups: list[list[int]] = []
    free_width = 0
    for i in range(1, len(headings)):
        padded_width = widths[i] + 2
        if padded_width > free_width:
            groups.append([0])
            free_width = width - widths[0]
        groups[-1].append(i)
        free_width -= padded_width
    return groups


def _render_table(headings: Sequence[str], rows: Sequence[Sequence[str]], columns: Sequence[int]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for i in columns:
        is_text = headings[i] in ("worker", "state", "device")
        table.add_column(headings[i], justify="left" if is_text else "right", max_width=MAX_CELL_WIDTH, no_wrap=True)
    for row in rows:
        table.add_row(*(Text(row[i]) for i in columns))  # `Text` keeps rich from reading a name as markup.
    return table
