"""`loscar status --watch`: shows the contents of the dashboard's page in a terminal, from the same history."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from itertools import pairwise
from types import TracebackType
from typing import IO, Any, Self

from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from loscar_cli.monitor.dashboard.history import History
from loscar_cli.monitor.progress_table import (
    LINE_EVERY_S,
    NAME_WIDTH,
    make_console,
    members_table,
    render_headline,
    render_progress_bar,
    status_line,
)
from loscar_core.server.status import RunStatus
from loscar_core.units import span

TIMELINE_S = 60
"""Seconds in a lane, one character each."""
MAX_TIMELINES = 12
MAX_ROWS = 32
MAX_EVENTS = 6
TALL_TERMINAL_LINES = 40
"""Number of lines below which a terminal shows fewer events."""
ACTIVITY_WIDTH = 50
"""Room for the words beside a worker's lane; the last ones are left out if there is less than they need."""
CURVE_WIDTH = 20

BLOCKS = "▁▂▃▄▅▆▇█"
MARKS = {"none": " ", "pending": ".", "arriving": "+", "complete": "#", "joining": "/", "suspended": "/", "silent": "!"}
LEGEND = "▁…█ computing, · waiting; below: . pending, + sending, # sent, / out, ! silent"


class WatchDisplay:
    """Shows the statuses of a run, one after the other.

    Args:
        stream: the output; gets plain lines if it is not a terminal.
        quiet: show nothing.
    """

    def __init__(self, stream: IO[str] | None = None, *, quiet: bool = False) -> None:
        self._console = make_console(stream or sys.stdout)
        live = self._console.is_terminal and not quiet
        self._live = Live(console=self._console, auto_refresh=False) if live else None
        self._quiet = quiet
        self._history = History()
        self._last_line_s = -LINE_EVERY_S

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, status: RunStatus, *, last: bool = False) -> None:
        """Show a new status; `last` if no other one follows."""
        before = self._history.number
        now = time.monotonic()
        self._history.add(status, now)
        if self._live is not None:
            width, height = self._console.size
            self._live.update(render_state(self._history.since(0), width, height), refresh=True)
        elif not self._quiet:
            for event in self._history.since(before)["events"]:
                self._say(event["text"])
            if last or now - self._last_line_s >= LINE_EVERY_S:
                self._last_line_s = now
                self._say(status_line(status))

    def _say(self, text: str) -> None:
        self._console.print(text, highlight=False, markup=False, soft_wrap=True)


def render_state(state: dict[str, Any], width: int, height: int | None = None) -> RenderableType:
    """Render the result of `History.plans_since(0)`.

    Args:
        width: of the terminal, in characters.
        height: of the terminal, in lines, or None for no limit. If there is too little room, workers' lanes are left
            out first, then older events and the last rows; the run's figures and the latest departures always stay.
    """
    figures = dict(state["tiles"])
    traffic = figures.pop("traffic", None)
    head, done = render_headline(state["run"]["name"], figures, width), render_progress_bar(state["run"]["done"])
    foot = [_traffic(traffic, state["traffic"])] if traffic else []
    events = MAX_EVENTS if height is None or height >= TALL_TERMINAL_LINES else MAX_EVENTS // 2
    latest = reversed(state["events"][-events:])
    foot += [Text(f"{span(state['now_s'] - e['at_s'])} ago: {e['text']}") for e in latest]
    rows, lanes = min(MAX_ROWS, len(state["members"])), MAX_TIMELINES
    if height is not None:
        left = height - 1 - len(done) - sum(-(-len(text.plain) // width) or 1 for text in (*head, *foot))
        rows = max(0, min(rows, left - 2))
        lanes = max(0, min(lanes, (left - rows - 3) // 2))
    parts: list[RenderableType] = [*head, *done, *_lanes(state, width, lanes)]
    if rows:
        table = members_table([(m["name"], m["cells"]) for m in state["members"][:rows]], width)
        more = len(state["members"]) - rows + state["hidden"]
        table.caption = f"{more} more members are not shown one by one" if more else None
        parts.append(table)
    return Group(*parts, *foot)


def _lanes(state: dict[str, Any], width: int, most: int) -> list[RenderableType]:
    """Two lines per worker: what its training thread did, and what the server has of its contribution."""
    shown = state["members"][:most]
    if not shown:
        return []
    names = min(NAME_WIDTH, max(len(m["name"]) for m in shown))
    seconds = max(10, min(TIMELINE_S, width - names - ACTIVITY_WIDTH - 2))
    table = Table.grid(padding=(0, 1))
    for least in (names, seconds, 0):
        table.add_column(min_width=least, no_wrap=True)
    for m in shown:
        trace = state["traces"][m["name"]]
        losses = [point[2] for point in trace["losses"]]
        curve = f"loss {losses[0]:.4g} {_curve(losses)} {losses[-1]:.4g}" if losses else "no loss yet"
        doing = m["doing"]
        while len(doing) > width - names - seconds - 2 and " · " in doing:
            doing = doing.rpartition(" · ")[0]
        table.add_row(Text(m["name"]), Text(_computing(trace, state["now_s"], seconds)), Text(doing))
        table.add_row("", Text(_marks(trace, state["now_s"], seconds), style="dim"), Text(curve))
    return [table, Text(LEGEND, style="dim")]


def _computing(trace: dict[str, Any], now_s: float, seconds: int) -> str:
    """A character per second: the share of it in which the worker computed, as far as it has reported."""
    cells = [" "] * seconds
    for _, begin, end, waiting, _ in trace["segments"]:
        for i in range(max(0, int(begin - now_s) + seconds), max(0, min(seconds, int(end - now_s) + seconds))):
            cells[i] = BLOCKS[round((1 - waiting) * (len(BLOCKS) - 1))] if waiting < 1 else "·"
    return "".join(cells)


def _marks(trace: dict[str, Any], now_s: float, seconds: int) -> str:
    """A character per second: how much of the contribution to the open round the server had."""
    cells = [" "] * seconds
    for _, at, code in trace["marks"]:
        i = seconds - 1 - int(now_s - at)
        if 0 <= i < seconds:
            cells[i] = MARKS[code]
    return "".join(cells)


def _traffic(rates: str, points: list[list[Any]]) -> Text:
    """The present rates in and out, each with its curve."""
    pieces = []
    for column, rate in enumerate(rates.split(", "), start=2):
        before = [(b[column] - a[column]) / max(0.1, b[1] - a[1]) for a, b in pairwise(points)]
        pieces.append(f"{rate} {_curve(before, 0.0)}")
    return Text("traffic " + ", ".join(pieces))


def _curve(values: Sequence[float], bottom: float | None = None) -> str:
    """Draw values as a line of block characters.

    Args:
        bottom: the value of the lowest block; None stands for the smallest value.
    """
    count = min(CURVE_WIDTH, len(values))
    picked = [values[(i + 1) * len(values) // count - 1] for i in range(count)]
    low = min(picked) if bottom is None else bottom
    high = max(picked)
    if high <= low:
        return BLOCKS[0] * count
    return "".join(BLOCKS[round((v - low) / (high - low) * (len(BLOCKS) - 1))] for v in picked)
