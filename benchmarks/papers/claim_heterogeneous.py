"""Claim: heterogeneous machines do not need to wait for each other.

Four worker processes with step times of 1×, 2×, 3× and 4× train digits in real time over a 100 ms link. With the
`auto` schedule, all workers contribute at the same times, however many steps they have taken. It is compared with
blocking and overlapped runs with equal N, at the same seed and target loss. Targets: in the median over the seeds,
`auto` needs at most half of the blocking run's time to the target loss, and no worker is idle for more than 3 % of
its time.

    python benchmarks/papers/claim_heterogeneous.py      about four minutes
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import _bench, _simulated

MAX_TIME_RATIO, MAX_IDLE_FRACTION = 0.5, 0.03
TARGET_LOSS = 0.25
MODES = {
    "overlapped, auto": ["--local-steps", "auto", "--sync-interval", "150ms", "--overlap-steps", "auto"],
    "overlapped, N = 10": ["--local-steps", "10", "--overlap-steps", "auto"],
    "blocking, N = 10": ["--local-steps", "10", "--overlap-steps", "0"],
}


def measure(mode: str, seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        flags = ["--workers", "4", "--slowdown", "1,2,3,4", "--step-time", "15ms", "--link", "rtt=100ms,rate=20mbit"]
        flags += ["--aggregation", "mean"]  # As in the paper.
        flags += ["--target-loss", str(TARGET_LOSS), "--duration", "180s", "--eval-every", "1", "--seed", str(seed)]
        summary = _bench.run_summary([*flags, *MODES[mode]], Path(scratch) / "run")
    keys = ("seconds_to_target", "wall_seconds", "rounds", "steps", "loss", "accuracy", "idle_fraction", "bytes_up")
    return {"mode": mode, "seed": seed, **{key: summary[key] for key in keys}}


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    runs = []
    for seed in _bench.parse_seeds(arguments):
        for mode in MODES:
            runs.append(measure(mode, seed))
            print(mode, seed, runs[-1]["seconds_to_target"], file=sys.stderr, flush=True)
    by_mode = {mode: [r for r in runs if r["mode"] == mode] for mode in MODES}
    rows = []
    for mode, mode_runs in by_mode.items():
        seconds = [r["seconds_to_target"] for r in mode_runs]
        shown = "not reached" if None in seconds else _bench.spread(seconds, 1)
        rows.append(
            (
                mode,
                shown,
                f"{max(max(r['idle_fraction']) for r in mode_runs):.1%}",
                "/".join(map(str, mode_runs[0]["steps"])),
            )
        )
    pairs = zip(by_mode["overlapped, auto"], by_mode["blocking, N = 10"], strict=True)
    reached = all(r["seconds_to_target"] is not None for r in runs if r["mode"] != "overlapped, N = 10")
    ratio = statistics.median(a["seconds_to_target"] / b["seconds_to_target"] for a, b in pairs) if reached else None
    idle = max(max(r["idle_fraction"]) for r in by_mode["overlapped, auto"])
    targets = [
        _bench.Target("ratio", ratio, "at most", MAX_TIME_RATIO),
        _bench.Target("idle", idle, "at most", MAX_IDLE_FRACTION),
    ]
    headings = ("schedule", f"seconds to {TARGET_LOSS}", "idle, worst worker", "steps (first seed)")
    return _bench.finish("claim_unequal", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
