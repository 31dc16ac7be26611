"""Speedup of four machines with the traffic of 124M and 1B parameters over 20 Mbit/s, in virtual time.

The runs are those of large_models.py with default settings, so the server chooses the wire dtype. The speedup is
defined as in speedup.py, whose recorded losses of one machine it uses. The rows `before int1` are the runs with the
same seed that `large_models.py --grid` recorded when the narrowest dtype was an int2 without rotation.

    python benchmarks/speedup/slow_links.py      about three CPU minutes for each size
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from benchmarks import _bench
from benchmarks.speedup.large_models import run_system
from benchmarks.speedup.speedup import Job, speedup_of

MACHINES, LINK, SEED = 4, "rtt=50ms,rate=20mbit", 0
SIZES = {"124M": 124e6, "1B": 1e9}
TARGETS = {"124M": 1.9, "1B": 1.2}
BEFORE_INT1 = {"124M": {"loss": 1.9381, "every": 80.8}, "1B": {"loss": 2.0734, "every": 351.6}}


def measure(size: str) -> dict[str, Any]:
    """Simulate one run, and return its final test loss and the steps between two averages of a coordinate."""
    options = argparse.Namespace(
        params=SIZES[size], link=LINK, steps=1000, lr=1e-3, machines=MACHINES, eval_every=100_000, wire_dtype=None
    )
    run = run_system(options, "agreement", SEED)
    return {"loss": round(run["curve"][-1][1], 4), "every": run["every"]}


def speedup(loss: float) -> float:
    """Return how many times longer the fastest machine alone needs to reach `loss`."""
    losses = json.loads((_bench.RESULTS / "speedup.json").read_text(encoding="utf-8"))["losses"]
    job = Job("gpt", "loscar", "slow link", SEED)
    result = speedup_of({**losses, job.key: loss}, job)
    assert result is not None
    return round(result, 2)


def report(arguments: argparse.Namespace, runs: Mapping[str, Mapping[str, float]]) -> int:
    """Write and print the table of the runs, given by size, and return the exit status."""
    rows = [
        [size, label, f"{run['every']:.0f}", f"{run['loss']:.3f}", f"{speedup(run['loss']):.2f}×"]
        for size in SIZES
        for label, run in (("before int1", BEFORE_INT1[size]), ("default", runs[size]))
    ]
    targets = [
        _bench.Target(f"speedup, {size}", speedup(runs[size]["loss"]), "at least", TARGETS[size]) for size in SIZES
    ]
    headings = ["parameters", "wire dtype", "steps between averages", "test loss", "speedup"]
    return _bench.finish("slow_links", arguments, {"runs": runs}, headings, rows, targets)


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    with ProcessPoolExecutor(2) as pool:
        return report(arguments, dict(zip(SIZES, pool.map(measure, SIZES), strict=True)))


if __name__ == "__main__":
    sys.exit(main())
