"""Prints a comparison: a line after each run, and finally a table for each link and density."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import TracebackType
from typing import IO, Any, NamedTuple

from rich.console import Console
from rich.status import Status
from rich.table import Table
from typing_extensions import Self

from loscar_cli.monitor.display import make_console
from loscar_lab.compare.comparison import DIVERGED, ComparisonCase, ComparisonRow
from loscar_lab.speedup import MIN_USEFUL_SPEEDUP

NOT_REACHED = "not reached"
_BYTE_UNITS = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
METRICS_WITH_DEVIATION = ("seconds_to_target", "loss")
"""The metrics that the table shows with a standard deviation. compare.json has the deviation of every metric."""

LEGEND = """
Mean ± standard deviation; (2/3): only 2 of 3 runs have a value.
speedup: time of the fastest machine alone to the same loss / the variant's.
loss, accuracy: on the test data, median over the last tenth of each run.
idle: largest fraction of the run time that any worker spent waiting."""


class ComparisonProgress:
    """Prints the outcome of each run. On a terminal, it also shows a spinner for the current run.

    Args:
        cases: All runs, in the order of execution.
        stream: The stream to print to.
    """

    def __init__(self, cases: Sequence[ComparisonCase], stream: IO[str]) -> None:
        self._cases = cases
        self._console = make_console(stream)
        self._status: Status | None = None
        self._num_done = 0

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._status = self._console.status(self._current_run())
            self._status.start()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._status is not None:
            self._status.stop()

    def report_run(self, row: ComparisonRow, target_loss: float | None) -> None:
        self._num_done += 1
        self.print_line(f"{self._num_done:>3}/{len(self._cases)}  {describe(row, target_loss)}")
        if self._status is not None and self._num_done < len(self._cases):
            self._status.update(self._current_run())

    def print_line(self, text: str) -> None:
        self._console.print(text, highlight=False, markup=False, soft_wrap=not self._console.is_terminal)

    def _current_run(self) -> str:
        case = self._cases[self._num_done]
        return f"run {self._num_done + 1} of {len(self._cases)}: {case.name}"


def describe(row: ComparisonRow, target_loss: float | None) -> str:
    """Return a one-line summary of a run."""
    phrases = [f"{row.variant:<10}  density {row.density}  link {row.link}  seed {row.seed}:"]
    if target_loss is not None:
        reached = row.metrics.seconds_to_target
        phrases.append(f"target {NOT_REACHED}," if reached is None else f"target at {reached:.2f} s,")
    phrases.append(
        DIVERGED if row.metrics.loss is None else f"loss {row.metrics.loss:.4f} after {row.metrics.seconds:.1f} s"
    )
    if row.metrics.idle_max is not None:
        phrases.append(f"(idle ≤ {row.metrics.idle_max:.1%})")
    if row.lost:
        phrases.append(f"[{row.lost} workers lost]")
    return " ".join(phrases)


def print_tables(console: Console, results: Sequence[dict[str, Any]], target_loss: float | None) -> None:
    """Print one table for each link and density, at most 80 columns wide."""
    settings = list(dict.fromkeys((r["link"], r["density"]) for r in results))
    for link, density in settings:
        entries = [r for r in results if (r["link"], r["density"]) == (link, density)]
        console.print(
            f"\ndensity {density} · link {link} · {entries[0]['runs']} × each", highlight=False, soft_wrap=True
        )
        console.print(_table(entries, target_loss))
        for entry in entries:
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


class _Column(NamedTuple):
    """A table column that shows the mean of `metric` divided by `unit`, or `missing` if no run has a value."""

    heading: str
    metric: str
    format_spec: str
    missing: str = "–"
    unit: float = 1.0


def _table(entries: Sequence[dict[str, Any]], target_loss: float | None) -> Table:
    """Return the table for one link and density. Optional columns without any value are omitted."""
    min_bytes = min(entry["bytes"]["mean"] for entry in entries)
    unit, unit_name = next((unit for unit in _BYTE_UNITS if min_bytes >= unit[0]), (1.0, "bytes"))
    min_loss = min((entry["loss"]["mean"] for entry in entries if entry["loss"]["mean"]), default=1.0)
    decimals = min(9, max(3, 2 - math.floor(math.log10(abs(min_loss)))))
    columns = [
        _Column("loss", "loss", f".{decimals}f", missing="diverged"),
        _Column("accuracy", "accuracy", ".1%"),
        _Column(unit_name, "bytes", ".1f", unit=unit),
        _Column("idle", "idle_max", ".1%"),
    ]
    if target_loss is None:
        columns.insert(1, _Column("× overlapped", "loss_ratio", ".2f"))
    else:
        columns.insert(0, _Column(f"s to {target_loss:g}", "seconds_to_target", ".2f", missing="never"))
        if not any(entry["speedup"] for entry in entries):  # Only one ratio fits into 80 columns.
            columns.insert(1, _Column("× blocking", "time_ratio", ".2f"))
    columns.insert(1, _Column("speedup", "speedup", ".2f"))

    def has_value(metric: str) -> bool:
        return any(entry[metric] and entry[metric]["mean"] is not None for entry in entries)

    columns = [column for column in columns if column.metric in METRICS_WITH_DEVIATION or has_value(column.metric)]
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("variant", overflow="fold", min_width=10)
    for column in columns:
        table.add_column(column.heading, justify="right", no_wrap=True)
    for entry in entries:
        table.add_row(entry["variant"], *(_format_cell(entry[column.metric], column) for column in columns))
    return table


def _format_cell(spread: dict[str, Any] | None, column: _Column) -> str:
    """Format a mean, followed by the number of runs that have a value if some do not, or else by its deviation."""
    if spread is None or spread["mean"] is None:
        return column.missing
    mean = format(spread["mean"] / column.unit, column.format_spec)
    num_runs = len(spread["values"])
    num_known = sum(value is not None for value in spread["values"])
    if num_known < num_runs:
        return f"{mean} ({num_known}/{num_runs})"
    if column.metric in METRICS_WITH_DEVIATION and num_known > 1:
        return f"{mean} ± {format(spread['deviation'] / column.unit, column.format_spec)}"
    return mean
