"""Shows a run's progress: a live table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from types import TracebackType
from typing import IO, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from loscar_cli.monitor.status_text import COLUMNS, NO_VALUE, format_member_cells, format_run_fields, mean_loss
from loscar_core.server.status import RunStatus
from loscar_core.units import size, span

LINE_EVERY_S = 5.0
PIPE_WIDTH = 120
NAME_WIDTH = 20
FIELD_WIDTH = 26
"""Of a column of the run's figures: three fit into 80 characters."""


class _Console(Console):
    def on_broken_pipe(self) -> None:
        raise  # rich would exit the process here, with its own status


def make_console(stream: IO[str]) -> Console:
    """A console on a stream. Without a terminal it is as wide as the tables need."""
    return _Console(file=stream) if stream.isatty() else _Console(file=stream, width=PIPE_WIDTH)


def render_headline(run_name: str, shown: dict[str, str], width: int) -> list[Text]:
    """The run's figures in lines, one below the other in columns, so that they stay where they are."""
    lines = [Text()]
    for name, text in {"run": run_name, **shown}.items():
        figure = Text.assemble((name, "dim"), " ", (text, "bold"))
        lines[-1].pad_right(-len(lines[-1]) % FIELD_WIDTH)
        if lines[-1] and len(lines[-1]) + len(figure) > width:
            lines.append(Text())
        lines[-1].append(figure).append(" ")
    for line in lines:
        line.rstrip()
    return lines


def render_progress_bar(progress: float | None) -> list[RenderableType]:
    """How much of the run is over, as a line; nothing when that is not known."""
    return [] if progress is None else [Padding(ProgressBar(total=1.0, completed=progress), 0)]


def members_table(rows: Sequence[tuple[str, list[str]]], width: int) -> Table:
    """One row a member.

    Args:
        rows: name and cells, see `words.cells`.
        width: of the terminal; columns that do not fit are left out.
    """
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("worker", max_width=NAME_WIDTH, no_wrap=True)
    room, count = width - max([len("worker"), *(min(NAME_WIDTH, len(name)) for name, _ in rows)]), 0
    for i, heading in enumerate(COLUMNS.values()):
        room -= 2 + max([len(heading), *(len(found[i]) for _, found in rows)])
        if room < 0:
            break
        table.add_column(heading, justify="left" if heading == "state" else "right", no_wrap=True)
        count += 1
    for name, found in rows:
        table.add_row(Text(name), *map(Text, found[:count]))
    return table


def status_table(status: RunStatus, width: int) -> RenderableType:
    """The run's figures, with a table of its members."""
    rows = [(m.name, format_member_cells(m, status.heartbeat_s)) for m in status.members]
    table = [members_table(rows, width)] if rows else []
    return Group(
        *render_headline(status.run_name, format_run_fields(status), width),
        *render_progress_bar(status.progress),
        *table,
    )


def status_line(status: RunStatus) -> str:
    """A run's status in one line."""
    there = status.members
    if status.elapsed_s < 0:
        wanted = "" if status.min_workers is None else f" of {status.min_workers}"
        return f"{status.phase}: {len(there)}{wanted} workers are there"
    loss = mean_loss(status)
    steps = [m.steps for m in there] or [0]
    traffic = size(sum(m.bytes_up + m.bytes_down for m in there))
    left = "" if status.eta_s is None else f"  {status.progress:.0%}, {span(status.eta_s)} left"
    return (
        f"{status.elapsed_s:6.1f} s  round {status.round}  loss {NO_VALUE if loss is None else f'{loss:.4f}'}  "
        f"steps {min(steps)}–{max(steps)}  sent {traffic}{left}"
    )


class ProgressDisplay:
    """Shows the statuses of a run, one after the other.

    Args:
        stream: the output; standard error by default.
        quiet: show nothing.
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
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._display is not None:
            self._display.stop()

    def show(self, status: RunStatus, *, last: bool = False) -> None:
        """Show a new status; as a plain line only every few seconds."""
        if self._display is not None:
            self._display.update(status_table(status, self._console.width))
        elif not self._quiet and (last or time.monotonic() - self._last_line_s >= LINE_EVERY_S):
            line = status_line(status)
            if status.elapsed_s < 0 and line == self._last_line:
                return  # nothing new
            self._last_line_s, self._last_line = time.monotonic(), line
            self.say(line)

    def say(self, text: str) -> None:
        """Print a line above the table."""
        if not self._quiet:
            self._console.print(text, highlight=False, markup=False, soft_wrap=True)
