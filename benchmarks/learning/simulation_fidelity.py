"""Compare simulated losses with those of real processes under `loscar launch` and `loscar join`.

Both have the same seed, batches and time per micro-batch. Real machines also need time to attach, to skip and to merge,
and their order varies, so each real run ends a little differently. It needs idle cores.

    python benchmarks/learning/simulation_fidelity.py      eight minutes per seed on two cores
"""

from __future__ import annotations

import sys
from statistics import fmean

from benchmarks import _bench
from benchmarks.learning import _trainings
from benchmarks.learning._runs import FLEETS
from benchmarks.learning._scripts import LONG_SCRIPTS, SCRIPTS
from benchmarks.learning.quality import prepare_data

CASES = (
    ("long_mlp", "three", 300.0),
    ("gpt", "eight", 80.0),
    ("short_lora", "four", 40.0),
    ("muon", "four", 40.0),
    ("denoiser", "four", 40.0),
)
"""Each case's script, its fleet, and the seconds of its run without overhead."""


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0")
    _trainings.add_options(parser)
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    trainings = _trainings.Trainings(arguments, prepare_data(arguments.data_dir))

    def measure(script: str, fleet: str, run_s: float) -> list[list[float]]:
        rate = trainings.tune(script)
        real = [trainings.launch(script, rate, fleet, seed, run_s)["loss"] for seed in seeds]
        simulated = [trainings.simulate(script, rate, fleet, seed, run_s)["loss"] for seed in seeds]
        return [[trainings.train_baseline(script, rate, seed) for seed in seeds], simulated, real]

    rows = []
    for (script, fleet, _), losses in zip(CASES, trainings.map(measure, CASES), strict=True):
        _, simulated, real = map(fmean, losses)
        cells = [_bench.spread(values, digits=4) for values in losses]
        difference = real / simulated - 1
        rows.append([(SCRIPTS | LONG_SCRIPTS)[script].__doc__, FLEETS[fleet].label, *cells, f"{difference:+.1%}"])
    headings = ["Script", "Machines", "Loss alone", "Simulated", "Real", "Real against simulated"]
    return _bench.finish("simulation_fidelity", arguments, {"seeds": seeds}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
