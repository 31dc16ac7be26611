"""Simulation of a thousand workers: steps computed together against separate ones.

1,000 workers on `digits` with links of 100 ms and 20 Mbit/s, steps of 10 ms, and a pause of one virtual second before
each round. Both ways are timed in this process, by its processor time, from the first merge on: until then models are
made and workers join, which is the same work. They must agree in steps, virtual time and, within rounding, in the final
average; values travel as float32, since coarser types would enlarge differences. Target: 20 times as fast.

    python benchmarks/commands/simulate.py      some two minutes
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

RATIO = 20
CLOSE = 1e-4
"""Largest difference of a coordinate that counts as rounding."""


def timed(
    workers: int, rounds: int, interval_s: float, *, separate_steps: bool
) -> tuple[float, float, SimulationResult]:
    """Processor seconds until the first merge and after it, and the result."""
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
    parser.add_argument("--workers", type=int, default=1000, help="how many (default 1000)")
    parser.add_argument("--rounds", type=int, default=2, help="before the final one (default 2)")
    parser.add_argument("--interval", type=float, default=1.0, help="virtual seconds before each round (default 1)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    timed(2, 1, 0.1, separate_steps=False)  # imports what the first run needs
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
        and difference <= CLOSE
    )
    rows = [
        [name, f"{sum(run.per_worker.steps):,}", f"{before_s:.1f} s", f"{after_s:.1f} s"]
        for name, (before_s, after_s, run) in runs.items()
    ]
    headings = ["steps", "number", "until the first merge", "after it"]
    result = {"workers": arguments.workers, "rounds": fast.rounds, "largest_difference": difference}
    targets = [
        _bench.Target("ratio", round(slow_s / fast_s, 1), "at least", RATIO),
        _bench.Target("the same result", same, "exactly", True),
    ]
    return _bench.finish("simulate", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
