"""Compare batched steps with separate steps in a simulation of 1,000 workers.

The workers train `digits` with 10 ms steps, links of 100 ms and 20 Mbit/s, and a sync interval of one virtual
second. Both modes are timed in CPU time from the first merge on, because the setup before it is identical. They must
agree in step counts, virtual time and, up to rounding, the final model. The wire dtype is float32, since lower
precision would amplify rounding differences. Target: batched steps are 20 times as fast.

    python benchmarks/commands/simulate.py      about two minutes
"""

from __future__ import annotations

import sys
import time

import numpy as np
import torch

from benchmarks import _bench
from loscar.tasks import load_task
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult
from loscar_netem.link_spec import parse_links

MIN_SPEEDUP = 20
TOLERANCE = 1e-4
"""Largest difference in a coordinate that counts as a rounding error."""


def timed(
    workers: int, rounds: int, interval_s: float, *, separate_steps: bool
) -> tuple[float, float, SimulationResult]:
    """Return the CPU seconds before the first merge, the CPU seconds after it, and the simulation result."""
    config = RunConfig(rounds=rounds, density=1.0, wire_dtype=WireDtype.FLOAT32, sync_interval_s=interval_s)
    links = parse_links("rtt=100ms,rate=20mbit", workers)
    limits = ServerLimits(min_workers=workers, worker_timeout_s=60.0, heartbeat_s=2.0, max_workers=4096)
    plan = SimulationPlan(
        load_task("digits"), config, workers, links, (0.01,) * workers, limits=limits, separate_steps=separate_steps
    )
    times = [time.process_time()]
    result = Simulation(plan, on_merge=lambda *_: times.append(time.process_time())).run()
    return times[1] - times[0], time.process_time() - times[1], result


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--workers", type=int, default=1000, help="number of workers (default 1000)")
    parser.add_argument("--rounds", type=int, default=2, help="rounds before the final round (default 2)")
    parser.add_argument("--interval", type=float, default=1.0, help="virtual seconds before each round (default 1)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    timed(2, 1, 0.1, separate_steps=False)  # Warm up, so that imports are not timed.
    runs = {
        name: timed(arguments.workers, arguments.rounds, arguments.interval, separate_steps=name == "separate")
        for name in ("together", "separate")
    }
    (_, fast_s, fast), (_, slow_s, slow) = runs["together"], runs["separate"]
    assert fast.global_model is not None
    assert slow.global_model is not None
    difference = float(np.abs(fast.global_model.parameters - slow.global_model.parameters).max())
    same = (
        fast.per_worker.steps == slow.per_worker.steps
        and fast.virtual_seconds == slow.virtual_seconds
        and difference <= TOLERANCE
    )
    rows = [
        [name, f"{sum(run.per_worker.steps):,}", f"{before_s:.1f} s", f"{after_s:.1f} s"]
        for name, (before_s, after_s, run) in runs.items()
    ]
    headings = ["steps", "number", "until the first merge", "after it"]
    result = {"workers": arguments.workers, "rounds": fast.rounds, "largest_difference": difference}
    targets = [
        _bench.Target("ratio", round(slow_s / fast_s, 1), "at least", MIN_SPEEDUP),
        _bench.Target("the same result", same, "exactly", True),
    ]
    return _bench.finish("simulate", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
