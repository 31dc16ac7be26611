"""Check the simulator against real processes in a case that only CPU time limits.

A server and two workers with 124 M parameters run on loopback. Their steps are short and mostly sleep, so that neither
the steps nor the link limit the rate of averaging. The same case is then simulated as `loscar plan` does it: without
CPU time, with `DEFAULT_CPU_COSTS`, and with the costs that the real run has just shown. A second real run with
`--outer-step off` separates the server's time for the contributions from its time for the outer step.

With the measured costs, the simulated rate may be at most 1.15 times the real one, and must be at least 0.6 times it.
The default costs fit only machines as fast as the one that ran cpu_cost.py. Run this on an otherwise idle machine.

    python benchmarks/server/simulated_cpu.py      about two minutes
"""

from __future__ import annotations

import sys
from dataclasses import astuple
from pathlib import Path

from benchmarks import _bench
from benchmarks.server import cpu_cost
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.plan.run_estimator import ClusterScenario, WorkerGroup, estimate_run
from loscar_lab.simulator.cpu import DEFAULT_CPU_COSTS, CpuCosts

WORKERS, WIRE_DTYPE = 2, WireDtype.INT2
STEP_SLEEP_S, TENSOR_STRIDE = 0.04, 16
MIN_RATE_RATIO, MAX_RATE_RATIO = 0.6, 1.15


def simulate_rate(millions: int, step_s: float, costs: CpuCosts) -> float:
    """Return the millions of values per second that the simulator averages with these CPU costs."""
    group = WorkerGroup(step_s, LinkSpec.parse("rtt=1ms"), WORKERS)
    scenario = ClusterScenario(millions * 10**6, (group,), RunConfig(wire_dtype=WIRE_DTYPE), cpu_costs=costs)
    estimate = estimate_run(scenario)
    return estimate.coordinates / estimate.round_s / 1e6


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--millions", type=int, default=124, help="millions of parameters (default %(default)s)")
    parser.add_argument("--warmup", type=float, default=20, help="seconds before measuring (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=15, help="seconds to measure (default %(default)s)")
    arguments = parser.parse_args()
    case = {
        "millions": arguments.millions,
        "workers": WORKERS,
        "wire_dtype": WIRE_DTYPE.value,
        "warmup_s": arguments.warmup,
        "seconds": arguments.seconds,
    }
    real = cpu_cost.measure(case, __file__)
    real_rate = real["million_values_per_s"]
    without_outer_step = cpu_cost.measure({**case, "outer_step": "off"}, __file__)
    measured = CpuCosts(
        worker_ns=real["worker_ns"],
        server_ns_per_contribution=without_outer_step["server_ns"] / WORKERS,
        # On a busy machine, noise can make the difference negative.
        outer_step_ns=max(0.0, round(real["server_ns"] - without_outer_step["server_ns"], 2)),
    )
    rows = [["real processes", *astuple(measured), real_rate, ""]]
    ratios = {}
    for name, costs in {
        "no CPU time": CpuCosts(0, 0),
        "default costs": DEFAULT_CPU_COSTS,
        "measured costs": measured,
    }.items():
        rate = simulate_rate(arguments.millions, 1 / real["steps_per_s"], costs)
        ratios[name] = round(rate / real_rate, 2)
        rows.append([f"simulated, {name}", *astuple(costs), round(rate, 1), ratios[name]])
    headings = ["run", "worker ns", "server ns per contribution", "outer step ns", "M values/s", "relative to real"]
    targets = [
        _bench.Target("simulated rate, upper limit", ratios["measured costs"], "at most", MAX_RATE_RATIO),
        _bench.Target("simulated rate, lower limit", ratios["measured costs"], "at least", MIN_RATE_RATIO),
    ]
    result = {**case, "real": real, "without_outer_step": without_outer_step}
    return _bench.finish("simulated_cpu", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["worker", address, size, report]:
            cpu_cost.run_worker(address, int(size), Path(report), STEP_SLEEP_S, TENSOR_STRIDE)
        case _:
            sys.exit(main())
