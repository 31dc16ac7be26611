"""Compare all methods over the same slow link by time to a target loss, traffic and idle time.

Four worker processes, one at half speed, train digits in real time with 10 ms steps, over links of 200 ms and 5
Mbit/s. All methods use the same seeds, models and data. Each method uses its intended schedule, with about 16 steps
between averages where that is configurable. There is no target.

    python benchmarks/papers/claim_methods.py      about six minutes
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import _bench, _simulated

TARGET_LOSS = 0.2
METHODS = {
    "loscar": ["--sync-interval", "160ms"],
    "dppf:alpha=0.5,lambda=0.25": ["--sync-interval", "160ms"],
    "mixvr:budget=16,schedule=fixed": [],
    "local-sgd": ["--local-steps", "16"],
    "cocod": [],
    "overlap-local-sgd": [],
    "blend": ["--sync-interval", "160ms"],
    "sparta": [],
}


def measure(method: str, seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        flags = ["--link", "rtt=200ms,rate=5mbit", "--slowdown", "1,1,1,2", "--duration", "25s", "--seed", str(seed)]
        flags += ["--target-loss", str(TARGET_LOSS), "--eval-every", "2", "--method", method, *METHODS[method]]
        summary = _bench.run_summary(flags, Path(scratch) / "run")
    keys = ("seconds_to_target", "wall_seconds", "rounds", "steps", "loss", "accuracy", "idle_fraction")
    traffic = sum(summary["bytes_up"]) + sum(summary["bytes_down"])
    return {"method": method, "seed": seed, "payload_bytes": traffic, **{key: summary[key] for key in keys}}


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    runs = []
    for seed in _bench.parse_seeds(arguments):
        for method in METHODS:
            runs.append(measure(method, seed))
            print(method, seed, runs[-1]["seconds_to_target"], runs[-1]["accuracy"], file=sys.stderr, flush=True)
    rows = []
    for method in METHODS:
        method_runs = [r for r in runs if r["method"] == method]
        seconds = [r["seconds_to_target"] for r in method_runs if r["seconds_to_target"] is not None]
        rows.append(
            (
                f"`{method}`",
                _bench.spread(seconds, 1)
                if len(seconds) == len(method_runs)
                else f"{len(seconds)} of {len(method_runs)} reached it",
                f"{sum(r['payload_bytes'] / r['wall_seconds'] for r in method_runs) / len(method_runs) / 1e3:.0f}",
                f"{max(max(r['idle_fraction']) for r in method_runs):.1%}",
                _bench.spread([r["rounds"] for r in method_runs], 0),
                _bench.spread([sum(r["steps"]) for r in method_runs], 0),
                _bench.spread([r["accuracy"] for r in method_runs], 3),
            )
        )
    headings = (
        "method",
        f"seconds to {TARGET_LOSS}",
        "payload, kB/s",
        "idle, worst",
        "rounds",
        "steps",
        "accuracy at the end",
    )
    return _bench.finish("claim_methods", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
