"""`loscar status --watch`: renders the same `StatusHistory` as the web dashboard, in a terminal."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Sequence
from itertools import pairwise
from types import TracebackType
from typing import IO, Any

from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text
from typing_extensions import Self

from loscar_cli.monitor.dashboard.history import StatusHistory
from loscar_cli.monitor.progress_table import (
    NAME_WIDTH,
    PROGRESS_LINE_INTERVAL_S,
    make_console,
    member_tables,
    render_headline,
    render_progress_bar,
    status_line,
)
from loscar_core.server.status import RunStatus
from loscar_core.units import format_duration

TIMELINE_S = 60
"""Maximum length of a worker's timeline in seconds, at one character per second."""
MAX_TIMELINES = 12
MAX_ROWS = 32
MAX_EVENTS = 6
TALL_TERMINAL_LINES = 40
"""Terminals with fewer lines than this show half as many events."""
ACTIVITY_WIDTH = 50
"""Characters reserved for the activity text next to a worker's timeline. Trailing items that do not fit are dropped."""
CURVE_WIDTH = 20

SPARKLINE_CHARACTERS = "▁▂▃▄▅▆▇█"
TIMELINE_SYMBOLS = {
    "none": " ",
    "pending": ".",
    "arriving": "+",
    "complete": "#",
    "joining": "/",
    "suspended": "/",
    "silent": "!",
}
LEGEND = "▁…█ computing, · waiting; below: . pending, + sending, # sent, / out, ! silent"


class WatchDisplay:
    """Displays a run's status and its recent events. Use it as a context manager.

    Args:
        stream: Output stream, by default standard output. If it is not a terminal, plain lines are printed.
        quiet: If true, display nothing.
        verbose: If true, a terminal also shows protocol details and a timeline of each worker.
    """

    def __init__(self, stream: IO[str] | None = None, *, quiet: bool = False, verbose: bool = False) -> None:
        self._console = make_console(stream or sys.stdout)
        live = self._console.is_terminal and not quiet
        self._live = Live(console=self._console, auto_refresh=False) if live else None
        self._quiet = quiet
        self._verbose = verbose
        self._history = StatusHistory()
        self._last_line_s = -PROGRESS_LINE_INTERVAL_S

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, status: RunStatus, *, last: bool = False) -> None:
        """Add a status to the history and update the display. Set `last` for the final status."""
        previous_sample = self._history.number
        now = time.monotonic()
        self._history.add(status, now)
        if self._live is not None:
            width, height = self._console.size
            view = render_state(self._history.since(0), width, height, verbose=self._verbose)
            self._live.update(view, refresh=True)
        elif not self._quiet:
            state = self._history.since(previous_sample)
            for event in state["events"]:
                self._print(event["text"])
            if last or now - self._last_line_s >= PROGRESS_LINE_INTERVAL_S:
                self._last_line_s = now
                self._print(status_line(status))
            if last:
                for text in state["lost_progress"]:
                    self._print(text)

    def _print(self, text: str) -> None:
        self._console.print(text, highlight=False, markup=False, soft_wrap=True)


def render_state(
    state: dict[str, Any], width: int, height: int | None = None, *, verbose: bool = False
) -> RenderableType:
    """Render a run's complete history for a terminal.

    Args:
        state: Result of `StatusHistory.since(0)`.
        width: Terminal width in characters.
        height: Terminal height in lines, or None for no limit. A short terminal shows fewer events, timelines and
            table rows. The headline and the latest events are always shown.
        verbose: If true, also show protocol details and a timeline of each worker.
    """
    fields = state["summary"] | (state["details"] if verbose else {})
    traffic = fields.pop("server traffic", None)
    head = render_headline(state["run"]["name"], fields, width)
    progress_bar = render_progress_bar(state["run"]["done"])
    foot = [_render_traffic(traffic, state["traffic"])] if traffic else []
    foot += [Text(text, style="bold red") for text in state["lost_progress"]]
    events = MAX_EVENTS if height is None or height >= TALL_TERMINAL_LINES else MAX_EVENTS // 2
    latest = reversed(state["events"][-events:])
    foot += [Text(f"{format_duration(state['now_s'] - e['at_s'])} ago: {e['text']}") for e in latest]
    rows = [(member["name"], member["cells"]) for member in state["members"][:MAX_ROWS]]
    num_timelines = MAX_TIMELINES if verbose else 0
    if height is not None:
        text_lines = sum(math.ceil(len(text.plain) / width) or 1 for text in (*head, *foot))
        free_lines = height - 2 - len(progress_bar) - text_lines  # Two lines are for the cursor and the caption.
        num_tables = len(member_tables(rows, width, verbose=verbose))
        rows = rows[: max(0, free_lines // num_tables - 1)]
        free_lines -= num_tables * (len(rows) + 1)
        num_timelines = max(0, min(num_timelines, (free_lines - 1) // 2))
    parts: list[RenderableType] = [*head, *progress_bar]
    if rows:
        parts += member_tables(rows, width, verbose=verbose)
    if num_hidden := len(state["members"]) - len(rows) + state["hidden"]:
        parts.append(Text(f"{num_hidden} more workers are not shown", style="dim"))
    parts += _render_timelines(state, width, num_timelines)
    return Group(*parts, *foot)


def _render_timelines(state: dict[str, Any], width: int, max_timelines: int) -> list[RenderableType]:
    """Render two lines per worker: the time it spent computing, and the state of its upload as seen by the server."""
    shown = state["members"][:max_timelines]
    if not shown:
        return []
    name_width = min(NAME_WIDTH, max(len(member["name"]) for member in shown))
    seconds = max(10, min(TIMELINE_S, width - name_width - ACTIVITY_WIDTH - 2))
    table = Table.grid(padding=(0, 1))
    for min_width in (name_width, seconds, 0):
        table.add_column(min_width=min_width, no_wrap=True)
    for member in shown:
        trace = state["traces"][member["name"]]
        losses = [point[2] for point in trace["losses"]]
        curve = f"loss {losses[0]:.4g} {_sparkline(losses)} {losses[-1]:.4g}" if losses else "no loss yet"
        activity = member["activity"]
        while len(activity) > width - name_width - seconds - 2 and " · " in activity:
            activity = activity.rpartition(" · ")[0]
        table.add_row(Text(member["name"]), Text(_compute_strip(trace, state["now_s"], seconds)), Text(activity))
        table.add_row("", Text(_upload_strip(trace, state["now_s"], seconds), style="dim"), Text(curve))
    return [table, Text(LEGEND, style="dim")]


def _compute_strip(trace: dict[str, Any], now_s: float, seconds: int) -> str:
    """Return one block character per second, whose height is the fraction of that second spent computing."""
    cells = [" "] * seconds
    for _, begin, end, waiting, _ in trace["segments"]:
        for i in range(max(0, int(begin - now_s) + seconds), max(0, min(seconds, int(end - now_s) + seconds))):
            cells[i] = (
                SPARKLINE_CHARACTERS[round((1 - waiting) * (len(SPARKLINE_CHARACTERS) - 1))] if waiting < 1 else "·"
            )
    return "".join(cells)


def _upload_strip(trace: dict[str, Any], now_s: float, seconds: int) -> str:
    """Return one character from `MARKS` per second, showing the state of the worker's upload to the server."""
    cells = [" "] * seconds
    for _, at, code in trace["marks"]:
        i = seconds - 1 - int(now_s - at)
        if 0 <= i < seconds:
            cells[i] = TIMELINE_SYMBOLS[code]
    return "".join(cells)


def _render_traffic(rates: str, points: list[list[Any]]) -> Text:
    """Render the current inbound and outbound traffic rates, each followed by a sparkline of its history."""
    entries = []
    for column, rate in enumerate(rates.split(", "), start=2):
        rate_history = [(b[column] - a[column]) / max(0.1, b[1] - a[1]) for a, b in pairwise(points)]
        entries.append(f"{rate} {_sparkline(rate_history, 0.0)}")
    return Text("traffic " + ", ".join(entries))


def _sparkline(values: Sequence[float], bottom: float | None = None) -> str:
    """Draw `values` as at most `CURVE_WIDTH` block characters. The lowest block is `bottom`, or else the minimum."""
    count = min(CURVE_WIDTH, len(values))
    samples = [values[(i + 1) * len(values) // count - 1] for i in range(count)]
    low = min(samples) if bottom is None else bottom
    high = max(samples)
    if high <= low:
        return SPARKLINE_CHARACTERS[0] * count
    return "".join(
        SPARKLINE_CHARACTERS[round((v - low) / (high - low) * (len(SPARKLINE_CHARACTERS) - 1))] for v in samples
    )
