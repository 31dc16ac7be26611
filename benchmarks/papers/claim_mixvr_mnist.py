"""Compare the conventions for Local MixVR's β and γ, and Local SGD, on a neural network.

Four simulated workers train a two-layer CNN with batches of 4, in one pass over 32,000 MNIST images with 32
synchronizations. In the authors' earlier code, a momentum of 0.9 is β itself, and γ = 0.1 is the weight of the new w.
The first seed chooses each method's learning rate.

    python benchmarks/papers/claim_mixvr_mnist.py --data-dir DIR      about ten minutes
"""

from __future__ import annotations

import sys
from itertools import product
from pathlib import Path

from benchmarks import _bench, _simulated
from loscar_core.errors import DivergedError
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.tasks import ArrayDataset, load_task

WORKERS, BATCH, SAMPLES, ROUNDS = 4, 4, 32_000, 32
RATES = 0.01, 0.05, 0.1
MIXVR = {f"MixVR, β = {b}, γ = {g}": f"beta={b},gamma={g}" for b, g in ((0.9, 0.1), (0.1, 0.1))}
LOCAL_SGD = {"Local SGD": 0.0, "Local SGD, momentum 0.9": 0.9}


def accuracy(data_dir: Path | None, label: str, rate: float, seed: int) -> float:
    """Return the test accuracy of a run's last average in percent, or 0 if the run has diverged."""
    task = load_task("mnist", data_dir, batch_size=BATCH, lr=rate)
    task.train = ArrayDataset(task.train.inputs[:SAMPLES], task.train.targets[:SAMPLES], task.train.transform)
    budget = SAMPLES // (WORKERS * BATCH * ROUNDS)
    if label in MIXVR:
        method, schedule = f"mixvr:budget={budget},{MIXVR[label]}", {"rounds": 2 * ROUNDS}
    else:
        task.momentum = LOCAL_SGD[label]
        method, schedule = "local-sgd", {"rounds": ROUNDS, "local_steps": budget}
    try:
        result = Simulation(_simulated.plan_method(task, method, workers=WORKERS, seed=seed, **schedule)).run()
    except DivergedError:
        return 0.0
    return 100 * (task.evaluate(_simulated.load_average(task, result.vectors)).accuracy or 0)


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds, rows = _bench.parse_seeds(arguments), []
    _simulated.run_cases(accuracy, list(product(MIXVR | LOCAL_SGD, RATES, seeds[:1])), arguments)  # Uses all cores.
    for label in MIXVR | LOCAL_SGD:
        tuning = _simulated.run_cases(accuracy, [(label, rate, seeds[0]) for rate in RATES], arguments)
        rate = RATES[tuning.index(max(tuning))]
        best = _simulated.run_cases(accuracy, [(label, rate, seed) for seed in seeds], arguments)
        rows.append([label, *(f"{value:.2f}" if value else "diverged" for value in tuning), _bench.spread(best, 2)])
    headings = ["Accuracy, %", *(f"Rate {rate}" for rate in RATES), f"Best rate, {len(seeds)} seeds"]
    return _bench.finish("claim_mixvr_mnist", arguments, {"seeds": seeds}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
