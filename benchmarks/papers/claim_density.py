"""Claim: a network still trains at densities down to 0.001, and traffic falls in proportion.

This claim is ours. The paper uses 0.001 only on a9a, where it means one of 124 coordinates, and at least 0.1 on
networks.

Four workers with IID data train the small CIFAR-10 ResNet (0.27 M parameters, batch normalization) for the same
number of steps at every density, with `random` and `sweep`. A coordinate is averaged only every 1/density rounds, so
the rounds must be short: N = Q = 1. Target: at density 0.01, the test accuracy of the average of the local models is
within 2 points of density 1. Density 0.001 is reported without a target.

    python benchmarks/papers/claim_density.py --data-dir DIR                about forty minutes on one core
    python benchmarks/papers/claim_density.py --task digits --steps 4800    a long run of a small model; one minute
"""

from __future__ import annotations

import sys

from benchmarks import _bench, _simulated

WORKERS = 4
LOCAL, OVERLAP = 1, 1
BATCH = 32
CASES = [(1.0, "all"), (0.1, "random"), (0.01, "random"), (0.01, "sweep"), (0.001, "random"), (0.001, "sweep")]
MAX_ACCURACY_GAP = 0.02


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0")
    parser.add_argument("--steps", type=int, default=640, help="optimizer steps of each worker (default 640)")
    parser.add_argument("--task", choices=("cifar10", "digits"), default="cifar10", help="default cifar10")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    task = _simulated.make_task(arguments.task, arguments)
    task.configure(batch_size=BATCH)
    rounds = arguments.steps // (LOCAL + OVERLAP)
    runs = []
    for density, selection in CASES:
        for seed in seeds:
            outcome = _simulated.simulate(
                task,
                workers=WORKERS,
                rounds=rounds,
                density=density,
                selection=selection,
                local_steps=LOCAL,
                overlap_steps=OVERLAP,
                seed=seed,
            )
            runs.append(
                {
                    "density": density,
                    "selection": selection,
                    "seed": seed,
                    "accuracy": outcome.accuracy,
                    "loss": outcome.loss,
                    "bytes_up": outcome.result.workers[0]["bytes_up"],
                    "steps": [worker["steps"] for worker in outcome.result.workers],
                }
            )
            print(f"density {density:g} {selection}, seed {seed}: {outcome.accuracy:.4f}", file=sys.stderr, flush=True)
    dense = [r["accuracy"] for r in runs if r["density"] == 1]
    rows, points = [], 0.0
    for density, selection in CASES:
        case_runs = [r for r in runs if (r["density"], r["selection"]) == (density, selection)]
        accuracies = [r["accuracy"] for r in case_runs]
        gap = sum(dense) / len(dense) - sum(accuracies) / len(accuracies)
        if density == 0.01:
            points = max(points, 100 * gap)
        rows.append(
            (
                f"{density:g}",
                selection,
                _bench.spread(accuracies, 4),
                f"{100 * gap:+.1f}",
                _bench.spread([r["loss"] for r in case_runs]),
                f"{case_runs[0]['bytes_up'] / 1e6:.2f}",
            )
        )
    headings = ("density", "selection", "test accuracy", "points behind density 1", "test loss", "MB sent per worker")
    target = _bench.Target("points", points, "at most", 100 * MAX_ACCURACY_GAP)
    name = "claim_density" if arguments.task == "cifar10" else f"claim_density_{arguments.task}"
    return _bench.finish(name, arguments, {"steps": arguments.steps, "runs": runs}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
