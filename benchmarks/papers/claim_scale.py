"""Simulate 1,000 workers, some of which crash and rejoin.

The workers have step times from 1× to 4× and links of 100 ms and 20 Mbit/s. Every ten virtual seconds, 1 % of them
crash, and they rejoin as new workers five seconds later. The table shows the loss of the average model over time and
the bandwidth that the server would need. The task is a9a (32,561 samples, about 32 per worker), which is cheap
enough to compute real gradients. Targets: the run finishes, the loss is at most 0.36 (centralized training reaches
0.326), and every contribution is accounted for.

    python benchmarks/papers/claim_scale.py --data-dir DIR      about five minutes
"""

from __future__ import annotations

import sys

from benchmarks import _bench, _simulated
from loscar.tasks import Task
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_lab.simulator.result import WorkerChurn
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult
from loscar_netem.link_spec import LinkSpec

WORKERS = 1000


ROUNDS = 60
MAX_LOSS = 0.36


def simulate(task: Task, workers: int, seed: int) -> SimulationResult:
    fixed = {"density": 1.0, "wire_dtype": WireDtype.FLOAT32, "sync_interval_s": 1.0}
    config = RunConfig(seed=seed, rounds=ROUNDS, eval_every=10, **fixed)
    links = (LinkSpec.parse("rtt=100ms,rate=20mbit"),) * workers
    step_s = tuple(0.1 * (1 + 3 * i / max(1, workers - 1)) for i in range(workers))
    limits = ServerLimits(min_workers=workers, worker_timeout_s=60.0, heartbeat_s=5.0, max_workers=4096)
    churn = {"churn": WorkerChurn(0.01, interval_s=10.0, downtime_s=5.0)}
    return Simulation(SimulationPlan(task, config, workers, links, step_s, limits=limits, **churn)).run()


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0")
    parser.add_argument("--workers", type=int, default=WORKERS, help=f"number of workers (default {WORKERS})")
    arguments = parser.parse_args()
    n = arguments.workers
    rows, runs = [], []
    task = _simulated.make_task("a9a", arguments)
    for seed in _bench.parse_seeds(arguments):
        result = simulate(task, n, seed)
        bytes_per_s = (sum(result.per_worker.wire_up) + sum(result.per_worker.wire_down)) / result.virtual_seconds
        counts = result.contributions
        balanced = counts["sent"] == counts["included"] + counts["deferred"] + counts["outstanding"]
        link = f"{8 * bytes_per_s / 1e6:.1f}"
        rows += [
            (seed, f"{e.time:.0f}", e.round, f"{e.loss:.3f}", f"{e.accuracy:.3f}", result.deaths, link)
            for e in result.evaluations
        ]
        runs.append(
            {
                "seed": seed,
                "workers": n,
                "virtual_seconds": result.virtual_seconds,
                "rounds": result.rounds,
                "deaths": result.deaths,
                "server_bytes_per_s": bytes_per_s,
                "steps_total": sum(result.per_worker.steps),
                "contributions": counts,
                "ledger_balances": balanced,
                "evaluations": [{"time": e.time, "loss": e.loss, "accuracy": e.accuracy} for e in result.evaluations],
            }
        )
    headings = ("seed", "virtual s", "round", "loss", "accuracy", "total crashes", "server's link, Mbit/s")
    targets = [
        _bench.Target("loss", max(run["evaluations"][-1]["loss"] for run in runs), "at most", MAX_LOSS),
        _bench.Target("all ledgers balance", all(run["ledger_balances"] for run in runs), "exactly", True),
    ]
    return _bench.finish("claim_scale", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
