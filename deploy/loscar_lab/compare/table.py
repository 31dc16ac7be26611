"""Prints a comparison: a line after each run, and at the end a table for each link and density."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import TracebackType
from typing import IO, Any, Self

from rich.console import Console
from rich.status import Status
from rich.table import Table

from loscar_cli.monitor.progress_table import make_console
from loscar_lab.compare.comparison import DIVERGED, Case, Row
from loscar_lab.speedup import MIN_USEFUL_SPEEDUP

NOT_REACHED = "not reached"
SPREAD = ("seconds_to_target", "loss")
"""The figures that are shown with their deviation; compare.json has it for all."""

LEGEND = """
Mean ± standard deviation; (2/3): of the 2 of 3 runs that have a value.
speedup: time of the fastest machine alone to the same loss, over the variant's.
loss, accuracy: on the test data, median over the last tenth of each run.
idle: share of the time in which the worker that waited most did so."""


class Progress:
    """Prints the outcome of each run, and on a terminal also the present run.

    Args:
        cases: all runs, in their order.
        stream: the output.
    """

    def __init__(self, cases: Sequence[Case], stream: IO[str]) -> None:
        self._cases = cases
        self._console = make_console(stream)
        self._status: Status | None = None
        self._done = 0

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._status = self._console.status(self._going())
            self._status.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._status is not None:
            self._status.stop()

    def done(self, row: Row, target_loss: float | None) -> None:
        self._done += 1
        self.say(f"{self._done:>3}/{len(self._cases)}  {describe(row, target_loss)}")
        if self._status is not None and self._done < len(self._cases):
            self._status.update(self._going())

    def say(self, text: str) -> None:
        self._console.print(text, highlight=False, markup=False, soft_wrap=not self._console.is_terminal)

    def _going(self) -> str:
        case = self._cases[self._done]
        return f"run {self._done + 1} of {len(self._cases)}: {case.name}"


def describe(row: Row, target_loss: float | None) -> str:
    """One run in one line."""
    pieces = [f"{row.variant:<10}  density {row.density}  link {row.link}  seed {row.seed}:"]
    if target_loss is not None:
        reached = row.seconds_to_target
        pieces.append(f"target {NOT_REACHED}," if reached is None else f"target at {reached:.2f} s,")
    pieces.append(DIVERGED if row.loss is None else f"loss {row.loss:.4f} after {row.seconds:.1f} s")
    if row.idle_max is not None:
        pieces.append(f"(idle ≤ {row.idle_max:.1%})")
    if row.lost:
        pieces.append(f"[{row.lost} workers lost]")
    return " ".join(pieces)


def print_tables(console: Console, results: Sequence[dict[str, Any]], target_loss: float | None) -> None:
    """One table for each link and density, for terminals of 80 columns."""
    settings = list(dict.fromkeys((r["link"], r["density"]) for r in results))
    for link, density in settings:
        own = [r for r in results if (r["link"], r["density"]) == (link, density)]
        console.print(f"\ndensity {density} · link {link} · {own[0]['runs']} × each", highlight=False, soft_wrap=True)
        console.print(_table(own, target_loss))
        for entry in own:
            if entry["variant"] == "overlapped" and entry["speedup"] and (speedup := entry["speedup"]["mean"]):
                advice = "; more machines do not help here" if speedup < MIN_USEFUL_SPEEDUP else ""
                console.print(
                    f"\nLOSCAR is {speedup:.2f}× as fast as the fastest machine alone{advice}", highlight=False
                )
    if target_loss is not None:
        console.print(
            f"\ns to {target_loss:g}: run time to the first evaluation at or below it.", end="", soft_wrap=True
        )
    console.print(LEGEND, highlight=False, soft_wrap=True)


def _table(entries: Sequence[dict[str, Any]], target_loss: float | None) -> Table:
    """Columns that nobody has a value for are left out."""
    fewest = min(e["bytes"]["mean"] for e in entries)
    factor, size = next(((f, u) for f, u in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB")) if fewest >= f), (1.0, "bytes"))
    least = min((e["loss"]["mean"] for e in entries if e["loss"]["mean"]), default=1.0)
    places = min(9, max(3, 2 - math.floor(math.log10(abs(least)))))
    columns: list[tuple[str, str, float, str, str]] = [
        ("loss", "loss", 1, f".{places}f", "diverged"),
        ("accuracy", "accuracy", 1, ".1%", "–"),
        (size, "bytes", factor, ".1f", "–"),
        ("idle", "idle_max", 1, ".1%", "–"),
    ]
    if target_loss is None:
        columns.insert(1, ("× overlapped", "loss_ratio", 1, ".2f", "–"))
    else:
        columns.insert(0, (f"s to {target_loss:g}", "seconds_to_target", 1, ".2f", "never"))
        if not any(entry["speedup"] for entry in entries):  # A terminal of 80 columns has room for one ratio.
            columns.insert(1, ("× blocking", "time_ratio", 1, ".2f", "–"))
    columns.insert(1, ("speedup", "speedup", 1, ".2f", "–"))
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("variant", overflow="fold", min_width=10)
    kept = [c for c in columns if c[1] in SPREAD or any(e[c[1]] and e[c[1]]["mean"] is not None for e in entries)]
    for heading, *_ in kept:
        table.add_column(heading, justify="right", no_wrap=True)
    for entry in entries:
        cells = [_cell(entry[name], name in SPREAD, factor, how, missing) for _, name, factor, how, missing in kept]
        table.add_row(entry["variant"], *cells)
    return table


def _cell(found: dict[str, Any] | None, spread: bool, unit: float, how: str, missing: str) -> str:
    """The mean, with its deviation if there is room for it; or how many runs have a value if not all have."""
    if found is None or found["mean"] is None:
        return missing
    text = format(found["mean"] / unit, how)
    known, count = sum(v is not None for v in found["values"]), len(found["values"])
    if known < count:
        return f"{text} ({known}/{count})"
    return f"{text} ± {format(found['deviation'] / unit, how)}" if spread and known > 1 else text
