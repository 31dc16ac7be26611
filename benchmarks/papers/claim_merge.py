"""Claim: the delay-corrected merge beats overwriting, by more at longer delays and by less at lower densities.

The paper shows this on a9a, and finds no difference on networks at densities 0.25 and 0.1. The large difference on a
network at density 1 is our own claim.

Four identical workers take the same number of steps with both merges, at Q/N = 1, 4 and 20. The table shows the
training loss of the average of the local models after the last merge. Targets: on digits at density 1, the loss with
overwriting is at least 1.5, 3 and 10 times the corrected loss, and the ratios are smaller at density 0.05. a9a and
the small CIFAR-10 ResNet are included if their data is available.

    python benchmarks/papers/claim_merge.py --data-dir DIR      about ten minutes, mostly for CIFAR-10
"""

from __future__ import annotations

import sys

from benchmarks import _bench, _simulated
from loscar_core.errors import DataMissingError

WORKERS = 4
SCHEDULES = [(10, 10), (5, 20), (2, 40)]
MIN_RATIOS = {(10, 10): 1.5, (5, 20): 3.0, (2, 40): 10.0}
# task, steps of each worker, batch size, densities
TASKS = [
    ("digits", 600, 16, (1.0, 0.25, 0.05)),
    ("a9a", 600, None, (1.0, 0.25, 0.05)),
    ("cifar10", 252, 16, (1.0, 0.05)),
]


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    rows, runs, ratios = [], [], {}
    for name, steps, batch, densities in TASKS:
        try:
            task = _simulated.make_task(name, arguments)
        except DataMissingError as error:
            print(f"skipping {name}: {error}", file=sys.stderr)
            continue
        task.configure(batch_size=batch)
        task_seeds = seeds if name != "cifar10" else seeds[:1]
        for density in densities:
            for local, overlap in SCHEDULES:
                losses: dict[str, list[float]] = {}
                for merge in ("delay-corrected", "overwrite"):
                    for seed in task_seeds:
                        outcome = _simulated.simulate(
                            task,
                            workers=WORKERS,
                            rounds=steps // (local + overlap),
                            density=density,
                            merge=merge,
                            local_steps=local,
                            overlap_steps=overlap,
                            seed=seed,
                        )
                        losses.setdefault(merge, []).append(outcome.train_loss)
                        runs.append(
                            {
                                "task": name,
                                "density": density,
                                "local_steps": local,
                                "overlap_steps": overlap,
                                "merge": merge,
                                "seed": seed,
                                "train_loss": outcome.train_loss,
                                "test_loss": outcome.loss,
                                "accuracy": outcome.accuracy,
                            }
                        )
                corrected, naive = losses["delay-corrected"], losses["overwrite"]
                ratio = sum(naive) / sum(corrected)
                ratios[name, density, local, overlap] = ratio
                row = (name, f"{density:g}", local, overlap, _bench.spread(corrected), _bench.spread(naive))
                rows.append((*row, f"{ratio:.2f}"))
                print(*rows[-1], file=sys.stderr, flush=True)
    targets = [
        _bench.Target(f"ratio, N = {schedule[0]}", ratios[("digits", 1.0, *schedule)], "at least", min_ratio)
        for schedule, min_ratio in MIN_RATIOS.items()
    ]
    closer = all(ratios[("digits", 0.05, *schedule)] < ratios[("digits", 1.0, *schedule)] for schedule in SCHEDULES)
    targets.append(_bench.Target("smaller ratios at density 0.05", closer, "exactly", True))
    headings = ("task", "density", "N", "Q", "corrected", "overwriting", "ratio")
    return _bench.finish("claim_merge", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
