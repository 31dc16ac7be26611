"""Measure when `--drift-correction` helps two sites with five digits each, under `loscar launch` and `loscar join`.

The second site has a round trip of 600 ms. Each run has 600 steps of Adam. Only the time of a step differs, and with it
the number of averages. The gap is the test loss above that with shuffled data.

    python benchmarks/learning/two_sites.py      three minutes
"""

from __future__ import annotations

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import _bench
from benchmarks.learning import _site_script
from benchmarks.learning._runs import REFERENCE_RUN_S, Fleet, train

STEPS, RTT_MS = 600, 600
VARIANTS = ("iid",), ("by-label",), ("by-label", "--drift-correction")


def measure(step_s: float, variant: tuple[str, ...]) -> dict[str, Any]:
    partition, *options = variant
    run_s = STEPS * step_s / 2  # `train` expects two machines to halve the time.
    fleet = Fleet("", rtt_ms=RTT_MS * REFERENCE_RUN_S / run_s, options=("--no-split-work", "--min-workers", "2"))
    script = [sys.executable, _site_script.__file__, partition, str(STEPS)]
    with tempfile.TemporaryDirectory() as directory:
        return train(script, fleet, options, Path(directory), run_s)


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    rows = []
    for step_s in (0.02, 0.2):
        with ThreadPoolExecutor() as pool:
            runs = list(pool.map(partial(measure, step_s), VARIANTS))
        shuffled, plain, corrected = losses = [run["loss"] for run in runs]
        closed = (plain - corrected) / (plain - shuffled)
        rows.append([f"{1000 * step_s:g} ms", runs[-1]["rounds"], *(f"{loss:.3f}" for loss in losses), f"{closed:.0%}"])
    headings = ["Step", "Rounds", "Shuffled", "By label", "With the correction", "Gap closed"]
    return _bench.finish("two_sites", arguments, {}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
