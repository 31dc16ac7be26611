"""Compares training runs by their test losses, in one table and one chart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from loscar_cli.monitor.status_text import NO_VALUE, format_field
from loscar_cli.run_dir.reader import LossPoint, read_loss_curve
from loscar_lab.output import format_table, open_chart

BASELINE = "alone"
"""Name of the run in which the fastest machine trains without the others."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one run. Only `method` is set if the run has diverged.

    Attributes:
        loss, accuracy: Test metrics of the final model. The accuracy is None for a regression task.
        idle_fraction: The largest fraction of the run time for which a worker has waited.
        bytes_up: Payload that all workers have sent.
        curve: The test losses during the run, followed by that of the final model.
        selection, merge: As in summary.json; None for the baseline, which averages with nobody.
    """

    method: str
    loss: float | None = None
    accuracy: float | None = None
    idle_fraction: float | None = None
    bytes_up: int | None = None
    curve: list[LossPoint] = field(default_factory=list)
    selection: str | None = None
    merge: str | None = None

    @classmethod
    def from_summary(cls, method: str, directory: Path, summary: dict[str, Any]) -> RunResult:
        """Combine a run's summary with the evaluations in its directory."""
        seconds = summary["wall_seconds"] if "wall_seconds" in summary else summary["virtual_seconds"]
        return cls(
            method,
            summary["loss"],
            summary["accuracy"],
            idle_fraction=max(filter(None, summary["idle_fraction"]), default=0.0),
            bytes_up=None if method == BASELINE else sum(summary["bytes_up"]),
            curve=[*read_loss_curve(directory), LossPoint(seconds, summary["loss"])],
            selection=None if method == BASELINE else summary["selection"],
            merge=None if method == BASELINE else summary["merge"],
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

    def speedup_over(self, baseline: RunResult, loss: float) -> float | None:
        """Return how many times as fast as `baseline` this run reaches `loss`, or None unless both reach it."""
        seconds, baseline_s = self.seconds_to(loss), baseline.seconds_to(loss)
        return baseline_s / seconds if seconds and baseline_s else None


def find_common_loss(runs: Sequence[RunResult]) -> float:
    """Return the lowest test loss that all runs reach, apart from those that have diverged."""
    return max(min(point.loss for point in run.curve) for run in runs if run.curve)


def format_comparison(runs: Sequence[RunResult], level: float) -> str:
    """Format one row per run, with its time to the loss `level`. The last run is the baseline."""
    rows = []
    for run in runs:
        seconds, speedup = run.seconds_to(level), run.speedup_over(runs[-1], level)
        row = {
            "method": run.method,
            "test loss": "diverged" if run.loss is None else f"{run.loss:.4f}",
            "accuracy": NO_VALUE if run.accuracy is None else f"{run.accuracy:.1%}",
            f"time to loss {level:.3g}": "not reached" if seconds is None else f"{seconds:.1f} s",
            "speedup": NO_VALUE if speedup is None else f"{speedup:.2f}×",
            "idle": format_field("idle_fraction", run.idle_fraction),
            "sent": format_field("bytes_up", run.bytes_up),
            "selection": run.selection or NO_VALUE,
            "merge": run.merge or NO_VALUE,
        }
        rows.append(row)
    return format_table(rows, ["method", "selection", "merge"])


def draw_comparison(runs: Sequence[RunResult], title: str, path: Path) -> None:
    with open_chart(path, title) as (axes,):
        for run in runs:
            times, losses = [point.elapsed_s for point in run.curve], [point.loss for point in run.curve]
            label = run.method if run.curve else f"{run.method} (diverged)"
            if run.selection is not None:
                label += f" (selection: {run.selection}, merge: {run.merge})"
            axes.plot(times, losses, "k--" if run.method == BASELINE else "-", label=label)
        axes.set(xlabel="run time (s)", ylabel="test loss", yscale="log" if axes.dataLim.ymin > 0 else "linear")
