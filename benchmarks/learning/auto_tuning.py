"""Compare auto-tuned settings with fixed settings at equal training time, on digits, a9a and CIFAR-10.

Four simulated workers, the last at half speed, use links of 20 Mbit/s and 100 ms. The fixed settings are density
0.05, float32 and a sync interval of 0.25 s. Target: auto-tuning costs no task more than half a point of accuracy.

    python benchmarks/learning/auto_tuning.py --data-dir DIR      a few minutes
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

from benchmarks import _bench, _simulated
from benchmarks.learning.convergence import make_task
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.simulator import Simulation
from loscar_netem.link_spec import parse_links

TIMINGS = {"digits": (30.0, 0.01), "a9a": (30.0, 0.01), "cifar10": (60.0, 0.05)}
"""Duration of the run and of a step for each task, in virtual seconds."""
WORKERS, LINK = 4, "rtt=100ms,rate=20mbit"
VARIANTS: dict[str, dict[str, Any]] = {
    "fixed": {"density": 0.05, "wire_dtype": WireDtype.FLOAT32, "sync_interval_s": 0.25},
    "automatic": {},
}
MAX_ACCURACY_DROP = 0.005
HEADINGS = ["task", "settings", "test accuracy", "test loss", "rounds", "MB sent"]


def main() -> int:
    arguments = _simulated.parser(__doc__, "0,1,2").parse_args()
    rows, means, losses = [], {}, {}
    for name, (seconds, step_s) in TIMINGS.items():
        for variant, settings in VARIANTS.items():
            runs = []
            for seed in _bench.parse_seeds(arguments):
                config = RunConfig(seed=seed, duration_s=seconds, **settings)
                steps_s = (step_s,) * (WORKERS - 1) + (2 * step_s,)
                task = (make_task if name == "cifar10" else _simulated.load_task)(name, arguments.data_dir)
                result = Simulation(SimulationPlan(task, config, WORKERS, parse_links(LINK, WORKERS), steps_s)).run()
                loss, accuracy, _ = _simulated.average(task, result, train_loss=False)
                runs.append((accuracy, loss, result.rounds, statistics.fmean(result.per_worker.bytes_up) / 1e6))
            accuracies, test_losses, rounds, sent = zip(*runs, strict=True)
            means[name, variant] = statistics.fmean(accuracies)
            spreads = _bench.spread(accuracies, 4), _bench.spread(test_losses)
            rows.append((name, variant, *spreads, f"{statistics.fmean(rounds):.0f}", f"{statistics.fmean(sent):.1f}"))
            print(*rows[-1], file=sys.stderr, flush=True)
        losses[name] = round(means[name, "fixed"] - means[name, "automatic"], 4)
    target = _bench.Target("loss_of_accuracy", max(losses.values()), "at most", MAX_ACCURACY_DROP)
    return _bench.finish("automatic", arguments, {"losses_of_accuracy": losses}, HEADINGS, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
