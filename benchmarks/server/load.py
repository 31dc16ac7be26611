"""Measure the cost of a round on one server with 4, 16, 64 and 256 workers, and behind slow links.

`loscar loadtest` uses 25 M coordinates at density 0.001. With 64 workers, the server's CPU time per contribution may
be 1.5 times that of a plain gRPC echo of the same messages at the same rate. Its memory may be four times the model,
plus an allowance per worker.

Then 4 and 64 workers use links of 200 ms ± 50 ms per direction and 50 Mbit/s. The 99th percentile of the round time
is compared with the slowest round trip plus the transfer time. Server, workers and links share this machine's CPUs,
so 64 workers are also measured on four times slower links, which emulates four times as many CPUs. In that case, the
ratio may be at most 1.25.

    python benchmarks/server/load.py                  about 15 minutes
    python benchmarks/server/load.py --rounds 50      a quick check
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import numpy as np

from benchmarks import _bench
from benchmarks._echo import measure_echo
from loscar_core.protocol.buckets import make_buckets
from loscar_proto.system import event_loops

WORKERS = (4, 16, 64, 256)
DIMENSION, DENSITY = 25_000_000, 0.001
LINK, RTT_S, RATE_BYTES = "rtt=200ms,jitter=50ms,rate=50mbit", 0.3, 50e6 / 8
SLOWER, SLOWER_LINK = 4, "rtt=800ms,jitter=200ms,rate=12.5mbit"
MAX_CPU_RATIO, MAX_MEMORY_RATIO, MAX_P99_RATIO = 1.5, 4.0, 1.25
MEMBER_BYTES = 16 * 4 * int(DENSITY * DIMENSION)
"""Memory allowance per worker: a few buffers of the size of a contribution."""


def measure(workers: int, rounds: int, *extra_flags: str) -> dict[str, Any]:
    flags = ["loadtest", "--workers", str(workers), "--params", str(DIMENSION), "--density", str(DENSITY)]
    command = _bench.loscar([*flags, "--rounds", str(rounds), "--json", *extra_flags])
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode:
        sys.exit(f"{' '.join(command)} ended with status {process.returncode}:\n{process.stderr.strip()}")
    result: dict[str, Any] = json.loads(process.stdout)
    print(result, file=sys.stderr, flush=True)
    return result


def with_echo_baseline(result: dict[str, Any]) -> dict[str, Any]:
    """Add the CPU time of a gRPC echo server that receives the messages of a load test at the same rate."""
    sizes = [4 * bucket.size for bucket in make_buckets(result["coordinates"])]
    round_s = result["seconds"] / result["rounds"]
    echo_ms = 1e3 * event_loops.run(measure_echo(result["workers"], sizes, result["rounds"], round_s))
    ratio = result["server_cpu_ms_per_contribution"] / echo_ms
    return {**result, "echo_cpu_ms_per_contribution": round(echo_ms, 4), "cpu_ratio": round(ratio, 3)}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=200, help="rounds of each case (default 200)")
    arguments = parser.parse_args()
    cases = [with_echo_baseline(measure(workers, arguments.rounds)) for workers in WORKERS]
    link_cases = (4, LINK), (64, LINK), (64, SLOWER_LINK)
    few, far, slower = (measure(n, arguments.rounds, "--link", link) for n, link in link_cases)
    # Fit: server CPU time per round = fixed + slope · workers.
    cpu = [c["server_cpu_ms_per_contribution"] * c["workers"] for c in cases]
    slope, fixed = np.polyfit(WORKERS, cpu, 1)
    residual = max(abs(slope * n + fixed - c) / c for n, c in zip(WORKERS, cpu, strict=True))
    min_round_s = RTT_S + 2 * 4 * far["coordinates"] / RATE_BYTES
    wait_of_few, wait, wait_if_slower = (case["round_ms"]["p99"] / 1e3 / min_round_s for case in (few, far, slower))
    ratio = cases[WORKERS.index(64)]["cpu_ratio"]
    memory = [(c["server_peak_bytes"] - MEMBER_BYTES * c["workers"]) / c["model_bytes"] for c in cases]
    rows = []
    for case in [*cases, few, far, slower]:
        r = case["round_ms"]
        rows.append(
            [
                str(case["workers"]),
                case["link"],
                f"{r['p50']:.1f}/{r['p95']:.1f}/{r['p99']:.1f}",
                f"{case['rounds_per_s']:.1f}",
                f"{case['server_cpu_ms_per_contribution']:.2f}",
                "" if "cpu_ratio" not in case else f"{case['echo_cpu_ms_per_contribution']:.2f}",
                "" if "cpu_ratio" not in case else f"{case['cpu_ratio']:.1f}",
                f"{case['server_peak_bytes'] / 1e6:.0f}",
            ]
        )
    headings = [
        "workers",
        "link",
        "round ms p50/p95/p99",
        "rounds/s",
        "server CPU ms per contribution",
        "echo CPU ms",
        "ratio",
    ]
    headings.append("server MB")
    result = {
        "p99_to_least": {"with 4": round(wait_of_few, 3), "with 64": round(wait, 3)},
        "cpu_ms_a_round": {
            "fixed": round(fixed, 2),
            "for each worker": round(slope, 3),
            "residual": round(residual, 3),
        },
        "runs": [*cases, few, far, slower],
    }
    targets = [
        _bench.Target("cpu_ratio", ratio, "at most", MAX_CPU_RATIO),
        _bench.Target("memory", round(max(memory), 2), "at most", MAX_MEMORY_RATIO),
        _bench.Target("p99", round(wait_if_slower / SLOWER, 3), "at most", MAX_P99_RATIO),
    ]
    text = f"server CPU per round: {fixed:.1f} ms and {slope:.2f} ms for each worker (within {residual:.0%})"
    return _bench.finish("load", arguments, result, headings, rows, targets, text)


if __name__ == "__main__":
    sys.exit(main())
