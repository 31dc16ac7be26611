"""Presents the result of `loscar compare --delays`: the time to a loss against the round-trip time."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from loscar_core.units import format_duration
from loscar_lab.comparison import Trial
from loscar_lab.output import open_chart

Sweep = Mapping[str, Mapping[float, Trial]]
"""The trial with the best learning rate, by method and by round-trip time in seconds."""

LABELS = {"paper": "delay-corrected", "overwrite": "overwriting"}


def tabulate_sweep(runs: Iterable[Mapping[str, Any]]) -> list[dict[str, str]]:
    """Return a row of cells for each delay, with each method's time. `runs` are those of comparison.json."""
    rows: dict[float, dict[str, str]] = {}
    for run in runs:
        cell = "not reached" if run["seconds"] is None else f"{run['seconds']:.1f} s (lr {run['lr']:g})"
        row = rows.setdefault(run["rtt_s"], {"round trip": format_duration(run["rtt_s"])})
        row[LABELS.get(run["method"], run["method"])] = cell
    return list(rows.values())


def draw_sweep(sweep: Sweep, level: float, title: str, path: Path) -> None:
    """Save a chart of the mean times to the loss `level`, with the range of the seeds as a band."""
    with open_chart(path, title) as axes:
        for index, (method, trials) in enumerate(sweep.items()):
            # A seed that misses the loss has the time NaN, so its delay leaves a gap.
            seeds = [np.array([run.seconds_to(level) for run in trial.runs], float) for trial in trials.values()]
            means, fastest, slowest = np.transpose([(times.mean(), times.min(), times.max()) for times in seeds])
            axes.plot(list(trials), means, marker="os^Dv"[index % 5], label=LABELS.get(method, method))
            axes.fill_between(list(trials), fastest, slowest, alpha=0.15)
        axes.set(xlabel="round-trip time (s)", ylabel=f"time to a test loss of {level:g} (s)", ylim=(0, None))
