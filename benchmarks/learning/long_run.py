"""Measure the traffic and the loss of runs of more than 5,000 steps on two machines, beside another checkout.

The scripts are those of `quality.py`, lengthened and at half their rates. The LSTM is held out from the choice of the
constants. Each run saves its result in `--runs`, and is not repeated while that file exists.

    python benchmarks/learning/long_run.py --baseline OTHER/.venv/bin/python      ten minutes per seed
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

from benchmarks import _bench
from benchmarks.learning import _scripts
from benchmarks.learning._runs import FLEETS, train_once
from benchmarks.learning.quality import prepare_data

LENGTHS = {"gpt": 7, "cnn": 9, "denoiser": 4, "lstm": 7}
RATE = 0.5
SLEEP_S = 50.0
"""With less sleep, the shortest interval between rounds would limit the traffic, and not the number of steps."""

HEADINGS = "Script", "Steps", "Loss alone", "Baseline", "This build", "MB, baseline", "MB, this build", "Ratio"


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1")
    _bench.add_baseline_option(parser, required=True)
    parser.add_argument("--data-dir", type=Path, help="directory of the datasets")
    parser.add_argument("--runs", type=Path, default=Path("runs", f"long-run-{_bench.commit()}"), help="%(default)s")
    arguments = parser.parse_args()
    data = prepare_data(arguments.data_dir).absolute()
    builds = {"alone": sys.executable, "baseline": arguments.baseline, "this": sys.executable}
    seeds = _bench.parse_seeds(arguments)

    def measure(seed: int, script: str, build: str) -> Any:
        command = [builds[build], _scripts.__file__, script, *map(str, (data, seed, RATE, LENGTHS[script]))]
        fleet = None if build == "alone" else FLEETS["two"]
        return train_once(command, fleet, [], arguments.runs / f"{script}-{build}-{seed}", SLEEP_S)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda case: measure(*case), product(seeds, LENGTHS, builds)))
    results = {script: {b: [measure(seed, script, b) for seed in seeds] for b in builds} for script in LENGTHS}
    rows, ratios = [], []
    for script, runs in results.items():
        losses = [_bench.spread([run["loss"] for run in runs[build]], digits=4) for build in builds]
        old_mb, new_mb = (fmean(run["bytes"] for run in runs[build]) / 1e6 for build in ("baseline", "this"))
        ratios.append(new_mb / old_mb)
        rows.append([script, runs["alone"][0]["steps"], *losses, f"{old_mb:.1f}", f"{new_mb:.1f}", f"{ratios[-1]:.2f}"])
    target = _bench.Target("traffic_ratio", round(geometric_mean(ratios), 2), "at most", 0.2)
    return _bench.finish("long_run", arguments, {"seeds": seeds, "runs": results}, HEADINGS, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
