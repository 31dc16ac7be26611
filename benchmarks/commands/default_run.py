"""Measure `loscar run` with default options, once per seed.

Four workers, one of them at half speed, train the digits MLP over links of 100 ms and 20 Mbit/s. Targets for every
seed: the saved global model has a test accuracy of at least 0.95, and no training thread waits for more than 3 % of
the run (`idle_fraction`). With these options a worker waits only for the final round. The remaining cost of
synchronization is the time in `session.step()`, which is also reported (`overhead_fraction`).

    python benchmarks/commands/default_run.py                five seeds, about four minutes
    python benchmarks/commands/default_run.py --seeds 0,1
"""

from __future__ import annotations

import sys

from benchmarks import _bench

MIN_ACCURACY = 0.95
MAX_IDLE_FRACTION = 0.03


def main() -> int:
    arguments = _bench.parser(__doc__, seeds="0,1,2,3,4").parse_args()
    runs = _bench.run_seeds(arguments)
    result = {
        "accuracy_mean": round(sum(r["accuracy"] for r in runs) / len(runs), 4),
        "overhead_fraction_max": max(max(r["overhead_fraction"]) for r in runs),
        "runs": runs,
    }
    rows = [
        (
            r["seed"],
            f"{r['accuracy']:.4f}",
            f"{r['loss']:.4f}",
            r["rounds"],
            "/".join(map(str, r["steps"])),
            f"{max(r['idle_fraction']):.2%}",
            f"{max(r['overhead_fraction']):.2%}",
            sum(r["bytes_up"]),
        )
        for r in runs
    ]
    headings = ("seed", "accuracy", "loss", "rounds", "steps", "idle, worst", "in step(), worst", "bytes up")
    targets = [
        _bench.Target("accuracy_min", min(r["accuracy"] for r in runs), "at least", MIN_ACCURACY),
        _bench.Target("idle_fraction_max", max(max(r["idle_fraction"]) for r in runs), "at most", MAX_IDLE_FRACTION),
    ]
    return _bench.finish("main_job", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
