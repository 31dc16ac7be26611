"""Calibrate the speedup to an equal loss that a run's summary shows, and measure its error on held-out scripts.

The summary multiplies the measured throughput by an estimated *useful fraction*. This benchmark compares that fraction
with the true one in the recorded results of `quality.py`, `rare_averages.py` and `thin_link.py`, so it trains nothing.
A case is a script on a fleet, with the means of its seeds. The constants minimize the squared logarithmic error on the
scripts that are not held out. If they differ from `CALIBRATION` in loscar_core/server/equal_loss.py, copy them there.

    python benchmarks/learning/estimated_speedup.py      a few seconds
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from itertools import product, starmap
from statistics import fmean, median
from typing import Any, NamedTuple

from benchmarks import _bench, _tables
from benchmarks.learning import _scripts, quality, rare_averages
from loscar_core.server.equal_loss import CALIBRATION, Averaging, Calibration

HELD_OUT = *_scripts.HELD_OUT, rare_averages.HELD_OUT
GRID = range(6, 17), range(100, 1501, 50), [index / 20 for index in range(21)]
"""The candidates for each field of `Calibration`."""


class Case(NamedTuple):
    """The inputs of the estimate, and the true useful fraction."""

    regime: str
    script: str
    averaging: Averaging
    useful_fraction: float

    def find_ratio(self, calibration: Calibration) -> float:
        """Return the estimated speedup, divided by the true one."""
        return self.averaging.estimate_useful_fraction(calibration) / self.useful_fraction


def describe(runs: Sequence[dict[str, Any]]) -> Averaging:
    """Return the means of the runs' inputs. Only results with short updates omit their length, which counts as 0."""
    return Averaging(
        largest_share=fmean(run["share"] for run in runs),
        steps_per_average=fmean(run.get("steps_per_average", 0.0) for run in runs),
        top_k_fraction=fmean(1 - run["share"] if run.get("top_k_workers") else 0.0 for run in runs),
    )


def load_cases() -> Iterator[Case]:
    for case, fleet in product(quality.load_recorded_cases().values(), quality.DEFAULT_FLEETS):
        length = quality.equivalent_length(case.mean_loss(fleet), [*map(fmean, case.alone)])
        yield Case("Frequent averages", case.script, describe(case.runs[fleet]), length)

    rare = _tables.load("rare_averages")
    for by_script in rare["cases"].values():
        for script, result in by_script.items():
            length = quality.equivalent_length(fmean(run["loss"] for run in result["loscar"]), rare["alone"][script])
            yield Case("Rare averages", script, describe(result["loscar"]), length)

    for fleet in "two", "four":
        for script, result in _tables.load("thin_link")["cases"][fleet].items():
            averaging = describe(result["runs"])
            yield Case("Top-k messages", script, averaging, result["speedup"] * averaging.largest_share)


def calibrate(cases: Sequence[Case]) -> Calibration:
    """Return the constants on the grid that suit the cases which are not held out."""
    known = [case for case in cases if case.script not in HELD_OUT]
    candidates = starmap(Calibration, product(*GRID))
    return min(candidates, key=lambda calibration: sum(math.log(case.find_ratio(calibration)) ** 2 for case in known))


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    cases = list(load_cases())
    rows = []
    for is_held_out, regime in product((True, False), dict.fromkeys(case.regime for case in cases)):
        selected = [case for case in cases if (case.script in HELD_OUT, case.regime) == (is_held_out, regime)]
        errors = [case.find_ratio(CALIBRATION) - 1 for case in selected]
        excess = median(1 / case.useful_fraction - 1 for case in selected)
        cells = f"{median(map(abs, errors)):.0%}", f"{min(errors):+.0%} to {max(errors):+.0%}", f"{excess:.0%}"
        rows.append(["Held out" if is_held_out else "Used for calibration", regime, len(selected), *cells])
    headings = ["Scripts", "Runs", "Cases", "Median error", "All errors", "Median error of the throughput"]
    fitted = calibrate(cases)
    errors = [f"the results call for {fitted}, but the server has {CALIBRATION}"] * (fitted != CALIBRATION)
    return _bench.finish("estimated_speedup", arguments, {"calibration": fitted}, headings, rows, errors=errors)


if __name__ == "__main__":
    sys.exit(main())
