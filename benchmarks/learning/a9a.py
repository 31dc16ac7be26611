"""Train logistic regression on a9a with eight heterogeneous workers, density 0.25 and a 100 ms round trip.

Target for every seed: the saved global model has a test accuracy of at least 0.845. The data directory must contain
LIBSVM's files `a9a` and `a9a.t` (see docs/reference/tasks.md).

    python benchmarks/learning/a9a.py --data-dir DIR      three seeds, about three minutes
    python benchmarks/learning/a9a.py --download          download the data first
"""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks import _bench

MIN_ACCURACY = 0.845
RUN_OPTIONS = [
    *("--task", "a9a", "--workers", "8", "--density", "0.25", "--link", "rtt=100ms"),
    *("--slowdown", "1,1,1,1,2,2,3,4", "--step-time", "10ms", "--duration", "30s"),
]


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="data directory (default: LOSCAR_DATA_DIR)")
    parser.add_argument("--download", action="store_true", help="fetch missing data first")
    arguments = parser.parse_args()
    data = ["--download"] if arguments.download else []
    if arguments.data_dir is not None:
        data += ["--data-dir", str(arguments.data_dir)]
    runs = _bench.run_seeds(arguments, [*RUN_OPTIONS, *data])
    result = {
        "options": RUN_OPTIONS,
        "idle_fraction_max": max(max(r["idle_fraction"]) for r in runs),
        "runs": runs,
    }
    rows = [
        (
            r["seed"],
            f"{r['accuracy']:.4f}",
            f"{r['loss']:.4f}",
            r["rounds"],
            "/".join(map(str, r["steps"])),
            f"{max(r['overhead_fraction']):.2%}",
        )
        for r in runs
    ]
    headings = ("seed", "accuracy", "loss", "rounds", "steps", "in step(), worst")
    target = _bench.Target("accuracy_min", min(r["accuracy"] for r in runs), "at least", MIN_ACCURACY)
    return _bench.finish("a9a", arguments, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
