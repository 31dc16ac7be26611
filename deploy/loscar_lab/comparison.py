"""Measures the speedup of a fleet over its fastest machine, from the test losses of one run of each."""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from loscar_cli.run_dir.reader import LossPoint, read_loss_curve
from loscar_cli.run_dir.summary import format_test_result
from loscar_core.errors import DivergedError
from loscar_lab.speedup import MIN_USEFUL_SPEEDUP


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one finished run.

    Attributes:
        seconds: Run time, which is virtual in a simulation.
        loss, accuracy: Test metrics of the final model. The accuracy is None for a regression task.
        curve: The test losses during the run, followed by that of the final model.
    """

    directory: str
    seconds: float
    loss: float
    accuracy: float | None
    curve: list[LossPoint]

    @classmethod
    def from_summary(cls, directory: Path, summary: dict[str, Any]) -> RunResult:
        """Combine a run's summary with its evaluations. Raise DivergedError if the final loss is not finite."""
        seconds = summary["wall_seconds"] if "wall_seconds" in summary else summary["virtual_seconds"]
        loss = summary["loss"]
        if not math.isfinite(loss):
            raise DivergedError(f"the final model in {directory} has the test loss {loss}")
        curve = [*read_loss_curve(directory), LossPoint(seconds, loss)]
        return cls(str(directory), seconds, loss, summary["accuracy"], curve)

    def seconds_to(self, loss: float) -> float:
        """Return when the curve first falls to `loss`, interpolated linearly. The curve must reach it."""
        if self.curve[0].loss <= loss:
            return self.curve[0].elapsed_s
        before, after = next((before, after) for before, after in pairwise(self.curve) if after.loss <= loss)
        fraction = (before.loss - loss) / (before.loss - after.loss)
        return before.elapsed_s + fraction * (after.elapsed_s - before.elapsed_s)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of `loscar compare`.

    Attributes:
        common_loss: The target loss if both runs reach it, and otherwise the lowest test loss that both reach.
        fleet_seconds, alone_seconds: Run times until `common_loss` is reached.
        speedup: `alone_seconds` divided by `fleet_seconds`.
    """

    fleet: RunResult
    alone: RunResult
    target_loss: float | None
    common_loss: float
    fleet_seconds: float
    alone_seconds: float
    speedup: float


def compare_runs(fleet: RunResult, alone: RunResult, target_loss: float | None) -> Comparison:
    common_loss = max(min(point.loss for point in run.curve) for run in (fleet, alone))
    if target_loss is not None:
        common_loss = max(common_loss, target_loss)
    fleet_s = fleet.seconds_to(common_loss)
    alone_s = alone.seconds_to(common_loss)
    return Comparison(fleet, alone, target_loss, common_loss, fleet_s, alone_s, speedup=alone_s / fleet_s)


def format_comparison(comparison: Comparison) -> str:
    level = f"test loss {comparison.common_loss:.4g}"
    lines = []
    if comparison.target_loss is not None and comparison.common_loss > comparison.target_loss:
        lines.append(f"target loss {comparison.target_loss:g} NOT reached by both runs; they are compared at {level}")
    for label, run, seconds in (
        ("fleet", comparison.fleet, comparison.fleet_seconds),
        ("alone", comparison.alone, comparison.alone_seconds),
    ):
        final = format_test_result({"loss": run.loss, "accuracy": run.accuracy})
        lines.append(f"{label}: {level} after {seconds:.2f} s; final model after {run.seconds:.1f} s: {final}")
    advice = "; more machines do not help here" if comparison.speedup < MIN_USEFUL_SPEEDUP else ""
    lines.append(f"the fleet is {comparison.speedup:.2f}× as fast as its fastest machine alone{advice}")
    lines.append(f"the run directories are {comparison.fleet.directory} and {comparison.alone.directory}")
    return "\n".join(lines)
