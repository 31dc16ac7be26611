"""Claim: overlapping communication with computation saves time on slow links.

Simulated workers train digits, a9a and MNIST at density 0.05, over a satellite-like link whose round trip is four
times as long as the N local steps. The runs are simulated because the claim is about the mean of the local models,
which `loscar run` does not evaluate. Each overlapped, delay-corrected run is paired with a blocking run that has the
same N, seed and target loss. Target: for each task, the median ratio of overlapped to blocking time to the target loss
is at most 0.4.

    python benchmarks/papers/claim_overlap.py --data-dir DIR      a few minutes
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import _bench, _simulated

MAX_TIME_RATIO = 0.4
DENSITY = 0.05
LOCAL = 10
STEP_MS = 15  # The local steps take 150 ms.
ROUND_TRIP_MS = 600
# task, workers, target test loss of the average of the local models, additional options
TASKS: list[tuple[str, int, float, list[str]]] = [
    ("digits", 4, 0.35, []),
    ("a9a", 8, 0.345, []),
    ("mnist", 4, 0.45, []),
]


def measure(task: str, workers: int, target: float, overlap: str, seed: int, extra_flags: list[str]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        flags = ["--task", task, "--workers", str(workers), "--slowdown", "1", "--density", f"{DENSITY}"]
        flags += ["--local-steps", str(LOCAL), "--overlap-steps", overlap, "--step-time", f"{STEP_MS}ms"]
        flags += ["--aggregation", "mean"]  # As in the paper.
        flags += ["--link", f"rtt={ROUND_TRIP_MS}ms,rate=10mbit", "--target-loss", str(target)]
        flags += ["--duration", "180s", "--eval-every", "1", "--seed", str(seed), *extra_flags]
        summary = _bench.run_summary(flags, Path(scratch) / "run", simulate=True)
    keys = ("seconds_to_target", "virtual_seconds", "rounds", "steps", "loss", "accuracy", "idle_fraction", "bytes_up")
    return {"task": task, "overlap_steps": overlap, "seed": seed, **{key: summary[key] for key in keys}}


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    extra_flags = [] if arguments.data_dir is None else ["--data-dir", str(arguments.data_dir)]
    rows, runs, targets = [], [], []
    for task, workers, target, task_flags in TASKS:
        pairs = []
        for seed in _bench.parse_seeds(arguments):
            pair = [
                measure(task, workers, target, overlap, seed, [*task_flags, *extra_flags]) for overlap in ("auto", "0")
            ]
            runs += pair
            pairs.append(pair)
            print(task, seed, *(r["seconds_to_target"] for r in pair), file=sys.stderr, flush=True)
        reached = all(r["seconds_to_target"] is not None for pair in pairs for r in pair)
        if not reached:
            targets.append(_bench.Target(f"ratio, {task}", None, "at most", MAX_TIME_RATIO))
            rows.append((task, workers, target, "not reached", "not reached", "", "", ""))
            continue
        ratios = [a["seconds_to_target"] / b["seconds_to_target"] for a, b in pairs]
        targets.append(_bench.Target(f"ratio, {task}", statistics.median(ratios), "at most", MAX_TIME_RATIO))
        idle = [max(max(pair[k]["idle_fraction"]) for pair in pairs) for k in (0, 1)]
        seconds = [_bench.spread([pair[k]["seconds_to_target"] for pair in pairs], 1) for k in (0, 1)]
        rows.append((task, workers, target, *seconds, f"{statistics.median(ratios):.2f}", *(f"{i:.1%}" for i in idle)))
    headings = (
        "task",
        "workers",
        "target loss",
        "overlapped, s",
        "blocking, s",
        "ratio",
        "idle, overlapped",
        "blocking",
    )
    return _bench.finish("claim_overlap", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
