"""Limitation: long overlap hurts with strongly non-IID data. A smaller Q or a higher density helps.

Five workers train digits on partitions that are IID, Dirichlet-distributed, or split by label (two classes each).
They use the delay-corrected merge with N = 10, Q from 0 (blocking) to 40, and the same total number of steps. The
table shows the test accuracy of the average of the local models. The targets check that the limitation is visible:
the longest overlap costs at least five points with data split by label, but not with IID data.

    python benchmarks/papers/claim_non_iid.py      about two minutes
"""

from __future__ import annotations

import sys

from benchmarks import _bench, _simulated

WORKERS = 5
LOCAL = 10
OVERLAPS = (0, 10, 40)
STEPS = 1200
PARTITIONS = ("iid", "dirichlet:0.3", "by-label")
DENSITIES = (1.0, 0.25, 0.05)


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    task = _simulated.make_task("digits", arguments)
    rows, runs, mean_accuracy = [], [], {}
    for partition in PARTITIONS:
        for density in DENSITIES:
            cells = []
            for overlap in OVERLAPS:
                accuracies = []
                for seed in seeds:
                    outcome = _simulated.simulate(
                        task,
                        workers=WORKERS,
                        rounds=STEPS // (LOCAL + overlap),
                        density=density,
                        selection="sweep",
                        local_steps=LOCAL,
                        overlap_steps=overlap,
                        partition=partition,
                        seed=seed,
                    )
                    accuracies.append(outcome.accuracy)
                    case = {"partition": partition, "density": density, "overlap_steps": overlap, "seed": seed}
                    runs.append({**case, "accuracy": outcome.accuracy, "loss": outcome.loss})
                mean_accuracy[partition, density, overlap] = sum(accuracies) / len(accuracies)
                cells.append(_bench.spread(accuracies))
            rows.append((partition, f"{density:g}", *cells))
            print(*rows[-1], file=sys.stderr, flush=True)
    by_label_drop = mean_accuracy["by-label", 0.25, 0] - mean_accuracy["by-label", 0.25, 40]
    iid_drop = mean_accuracy["iid", 0.25, 0] - mean_accuracy["iid", 0.25, 40]
    targets = [
        _bench.Target("hurt", by_label_drop, "at least", 0.05),
        _bench.Target("spared", iid_drop, "at most", 0.05),
    ]
    headings = ("data", "density", *(f"Q = {q}" for q in OVERLAPS))
    return _bench.finish("claim_non_iid", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
