"""Compare the validation loss of a small MLP on two machines with its loss alone, for less common optimizers.

The runs use real processes and default settings, as in `quality.py`. The script has a constant learning rate and no
gradient accumulation, so each machine omits every second step. The target is a loss at most 5 % higher.

    python benchmarks/learning/optimizers.py      seven minutes
"""

from __future__ import annotations

import shlex
import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks import _bench
from benchmarks.learning import _optimizer_script
from benchmarks.learning._optimizer_script import OPTIMIZERS
from benchmarks.learning._runs import FLEETS, train

RUN_S = 10.0
MAX_EXCESS = 0.05


def measure_loss(optimizer: str, fleet: str, seed: int, options: list[str]) -> float:
    script = [sys.executable, _optimizer_script.__file__, optimizer, str(seed)]
    with tempfile.TemporaryDirectory() as directory:
        result = train(script, FLEETS.get(fleet), options, Path(directory), RUN_S)
    print(optimizer, fleet, seed, result, file=sys.stderr)
    return float(result["loss"])


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS))
    parser.add_argument("--launch-options", type=shlex.split, default=[], help="for example '--outer-step off'")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    options = arguments.launch_options
    rows, targets = [], []
    for name in arguments.optimizers:
        alone, together = ([measure_loss(name, fleet, seed, options) for seed in seeds] for fleet in ("alone", "two"))
        change = statistics.fmean(together) / statistics.fmean(alone) - 1
        label = OPTIMIZERS[name][0].partition(":")[2]
        rows.append([label, _bench.spread(alone, digits=3), _bench.spread(together, digits=3), f"{change:+.1%}"])
        targets.append(_bench.Target(name, round(change, 4), "at most", MAX_EXCESS))
    headings = ["Optimizer", "Loss alone", "Two machines", "Change"]
    return _bench.finish("optimizers", arguments, {"seeds": seeds}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
