"""Compares training methods by their test losses over several seeds, in one table and one chart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import numpy as np

from loscar_cli.monitor.status_text import NO_VALUE, format_field
from loscar_cli.run_dir.reader import LossPoint, read_loss_curve
from loscar_lab.output import format_table, open_chart

BASELINE = "alone"
"""Name of the run in which the fastest machine trains without the others."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one run. Only `seed` and `directory` are set if the run has diverged.

    Attributes:
        loss, accuracy: Test metrics of the final model. The accuracy is None for a regression task.
        idle_fraction: The largest fraction of the run time for which a worker has waited.
        bytes_up: Payload that all workers have sent.
        curve: The test losses during the run, followed by that of the final model.
        selection, merge: As in summary.json; None for the baseline, which averages with nobody.
    """

    seed: int
    directory: str
    loss: float | None = None
    accuracy: float | None = None
    idle_fraction: float | None = None
    bytes_up: int | None = None
    curve: list[LossPoint] = field(default_factory=list)
    selection: str | None = None
    merge: str | None = None

    @classmethod
    def from_summary(cls, method: str, directory: Path, summary: dict[str, Any]) -> RunResult:
        """Combine a simulation's summary with the evaluations in its directory."""
        result = cls(
            summary["seed"],
            str(directory),
            summary["loss"],
            summary["accuracy"],
            idle_fraction=max(filter(None, summary["idle_fraction"]), default=0.0),
            curve=[*read_loss_curve(directory), LossPoint(summary["virtual_seconds"], summary["loss"])],
        )
        if method == BASELINE:
            return result
        return replace(
            result, bytes_up=sum(summary["bytes_up"]), selection=summary["selection"], merge=summary["merge"]
        )

    def seconds_to(self, loss: float) -> float | None:
        """Return when the curve first falls to `loss`, interpolated linearly, or None if it never does."""
        if self.curve and self.curve[0].loss <= loss:
            return self.curve[0].elapsed_s
        for before, after in pairwise(self.curve):
            if after.loss <= loss:
                fraction = (before.loss - loss) / (before.loss - after.loss)
                return before.elapsed_s + fraction * (after.elapsed_s - before.elapsed_s)
        return None


@dataclass(frozen=True, slots=True)
class Trial:
    """The runs of one method with one learning rate, in the order of their seeds, up to the first that diverged."""

    method: str
    lr: float
    runs: list[RunResult]

    @property
    def has_diverged(self) -> bool:
        """Whether training has diverged with any seed."""
        return not all(run.curve for run in self.runs)

    @property
    def lowest_loss(self) -> float:
        """The lowest test loss that all seeds reach, which is infinite after a divergence."""
        return max(min((point.loss for point in run.curve), default=math.inf) for run in self.runs)

    def seconds_to(self, level: float) -> float | None:
        """Return the mean time to the loss `level`, or None unless all seeds reach it."""
        return _mean([run.seconds_to(level) for run in self.runs])

    def rank(self, level: float | None) -> tuple[float, ...]:
        """Return a key that sorts the best trial first: by its time to the loss `level`, then by its lowest loss.

        Among diverged trials, the lowest rate comes first, which leads a search towards the stable rates.
        """
        seconds = None if level is None else self.seconds_to(level)
        return math.inf if seconds is None else seconds, self.lowest_loss, self.lr if self.has_diverged else 0.0

    def summarize(self, level: float) -> dict[str, Any]:
        """Return the means over the seeds, with the time to the loss `level`. A mean is None if a seed has no value."""
        metrics = ("loss", "accuracy", "idle_fraction", "bytes_up")
        means = {name: _mean([getattr(run, name) for run in self.runs]) for name in metrics}
        return {"lr": self.lr, "diverged": self.has_diverged, "seconds": self.seconds_to(level), **means}


def _mean(values: Sequence[float | None]) -> float | None:
    """Return the mean, or None if a value is missing: a mean of only the successful seeds would flatter a method."""
    known = [value for value in values if value is not None]
    return fmean(known) if len(known) == len(values) else None


def _speedup(fleet: RunResult | Trial, baseline: RunResult | Trial | None, level: float) -> float | None:
    """Return how many times as fast as `baseline` the fleet reaches the loss `level`, or None unless both reach it."""
    seconds = fleet.seconds_to(level)
    baseline_s = None if baseline is None else baseline.seconds_to(level)
    return baseline_s / seconds if seconds and baseline_s else None


def make_row(trial: Trial, baseline: Trial, level: float) -> dict[str, Any]:
    """Return a method's entry in comparison.json. Each seed is compared with the same seed of the baseline."""
    alone = {run.seed: run for run in baseline.runs}
    return {
        "method": trial.method,
        **trial.summarize(level),
        "speedup": _speedup(trial, baseline, level),
        "selection": trial.runs[0].selection,
        "merge": trial.runs[0].merge,
        "seeds": [
            {"seconds": run.seconds_to(level), "speedup": _speedup(run, alone.get(run.seed), level), **asdict(run)}
            for run in trial.runs
        ],
    }


def format_comparison(rows: Sequence[dict[str, Any]], level: float) -> str:
    """Format the results of `make_row` as a table, with their times to the loss `level`."""
    cells = [
        {
            "method": row["method"],
            "lr": f"{row['lr']:g}",
            "test loss": "diverged" if row["diverged"] else _format_mean(row, "loss", digits=4),
            "accuracy": NO_VALUE if row["accuracy"] is None else f"{row['accuracy']:.1%}",
            f"time to loss {level:.3g}": _format_time(row),
            "speedup": _format_speedup(row),
            "idle": format_field("idle_fraction", row["idle_fraction"]),
            "sent": format_field("bytes_up", row["bytes_up"]),
            "selection": row["selection"] or NO_VALUE,
            "merge": row["merge"] or NO_VALUE,
        }
        for row in rows
    ]
    return format_table(cells, ["method", "speedup", "selection", "merge"])


def _format_mean(row: dict[str, Any], metric: str, *, digits: int) -> str:
    values = [run[metric] for run in row["seeds"]]
    spread = f"±{stdev(values):.{digits}f}" if len(values) > 1 else ""
    return f"{row[metric]:.{digits}f}{spread}"


def _format_time(row: dict[str, Any]) -> str:
    if row["diverged"]:
        return NO_VALUE
    if row["seconds"] is not None:
        return f"{_format_mean(row, 'seconds', digits=2)} s"
    num_reached = sum(run["seconds"] is not None for run in row["seeds"])
    return f"only {num_reached} of {len(row['seeds'])} seeds" if num_reached else "not reached"


def _format_speedup(row: dict[str, Any]) -> str:
    if row["speedup"] is None:
        return NO_VALUE
    speedups = {run["speedup"] for run in row["seeds"]} - {None}
    spread = f" ({min(speedups):.2f}–{max(speedups):.2f})" if len(speedups) > 1 else ""
    return f"{row['speedup']:.2f}×{spread}"


def draw_comparison(trials: Sequence[Trial], level: float, title: str, path: Path) -> None:
    """Draw each trial's mean test loss over time, in a band from its best to its worst seed, and the loss `level`."""
    with open_chart(path, title) as axes:
        for trial in trials:
            label = f"{trial.method}, lr {trial.lr:g}"
            if trial.has_diverged:
                axes.plot([], [], label=f"{label} (diverged)")
                continue
            if trial.method != BASELINE:
                label += f" ({trial.runs[0].selection}, {trial.runs[0].merge})"

            # The seeds are evaluated at different times. A run that has ended keeps its final loss.
            curves = [np.transpose(run.curve) for run in trial.runs]  # The rows are the times and the losses.
            times = np.unique(np.hstack(curves)[0])
            losses = [np.interp(times, *curve) for curve in curves]
            [line] = axes.plot(times, np.mean(losses, 0), "k--" if trial.method == BASELINE else "-", label=label)
            axes.fill_between(times, np.min(losses, 0), np.max(losses, 0), facecolor=line.get_color(), alpha=0.12)

        axes.axhline(level, color="gray", linestyle=":", label=f"compared loss: {level:.3g}")
        axes.set(xlabel="run time (s)", ylabel="test loss", yscale="log" if axes.dataLim.ymin > 0 else "linear")
