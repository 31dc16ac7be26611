"""Simulate scripts of 15,000 steps or more, and compare their losses with the script alone and with data parallelism.

A step takes 0.5 s, and each further machine has a home connection. LOSCAR uses the rate that is best for the script
alone, and synchronous data parallelism has its own best rate.

    python benchmarks/learning/long_runs.py      ten minutes on two cores
"""

from __future__ import annotations

import sys
from itertools import product
from statistics import fmean

from benchmarks import _bench
from benchmarks.learning import _trainings
from benchmarks.learning._runs import FLEETS
from benchmarks.learning._scripts import LONG_SCRIPTS, make_recipe
from benchmarks.learning.quality import prepare_data

CASES = {"long_ngram": "two", "long_mlp": "three", "long_gpt": "four"}
STEP_S = 0.5
LINK = "rtt=150ms,rate=20mbit"


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    _trainings.add_options(parser)
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    data = prepare_data(arguments.data_dir)
    trainings = _trainings.Trainings(arguments, data)
    machines = {script: len(FLEETS[fleet].speeds) for script, fleet in CASES.items()}

    def measure(seed: int, script: str) -> tuple[float, float, float]:
        rate, count = trainings.tune(script), machines[script]
        run_s = STEP_S * make_recipe(script, data).steps / count
        return (
            trainings.train_baseline(script, rate, seed),
            trainings.train_baseline(script, trainings.tune(script, count), seed, machines=count),
            trainings.simulate(script, rate, CASES[script], seed, run_s, LINK)["loss"],
        )

    trainings.map(trainings.tune, machines.items())
    cases = list(product(seeds, CASES))
    results = dict(zip(cases, trainings.map(measure, cases), strict=True))
    rows = []
    for script, count in machines.items():
        losses = list(zip(*(results[seed, script] for seed in seeds), strict=True))
        alone, _, ours = map(fmean, losses)
        rows.append([LONG_SCRIPTS[script].__doc__, count, *map(_bench.spread, losses), f"{ours / alone - 1:+.1%}"])
    headings = ["Script", "Machines", "Loss alone", "Data parallelism", "LOSCAR", "Against the script alone"]
    return _bench.finish("long_runs", arguments, {"seeds": seeds}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
