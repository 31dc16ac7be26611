"""Presents the result of `loscar compare --delays`: the time to a loss against the round-trip time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path

from loscar_core.units import format_duration
from loscar_lab.comparison import Trial
from loscar_lab.output import format_table, open_chart

Sweep = Mapping[str, Mapping[float, Trial]]
"""The trial with the best learning rate, by method and by round-trip time in seconds."""

LABELS = {"paper": "delay-corrected", "overwrite": "overwriting"}


def format_sweep(sweep: Sweep, level: float) -> str:
    """Return a table of the mean times to the loss `level`, with a row for each delay."""
    rows: dict[float, dict[str, str]] = {}
    for method, trials in sweep.items():
        for delay_s, trial in trials.items():
            seconds = trial.seconds_to(level)
            cell = "not reached" if seconds is None else f"{seconds:.1f} s (lr {trial.lr:g})"
            rows.setdefault(delay_s, {"round trip": format_duration(delay_s)})[LABELS.get(method, method)] = cell
    return format_table(list(rows.values()))


def draw_sweep(sweep: Sweep, level: float, title: str, path: Path) -> None:
    """Save a chart of the mean times to the loss `level`, with the range of the seeds as a band."""
    with open_chart(path, title) as axes:
        for index, (method, trials) in enumerate(sweep.items()):
            # A delay at which any seed misses the loss leaves a gap.
            seeds = [
                [math.nan] if trial.seconds_to(level) is None else [run.seconds_to(level) or 0.0 for run in trial.runs]
                for trial in trials.values()
            ]
            means = [sum(times) / len(times) for times in seeds]
            axes.plot(list(trials), means, marker="os^Dv"[index % 5], label=LABELS.get(method, method))
            axes.fill_between(list(trials), list(map(min, seeds)), list(map(max, seeds)), alpha=0.15)
        axes.set(xlabel="round-trip time (s)", ylabel=f"time to a test loss of {level:g} (s)", ylim=(0, None))
