"""Measure how exactly `--max-bandwidth` is kept, and whether a limited worker slows down the others.

Three workers train a million parameters with default settings on emulated lines of 50 Mbit/s. The traffic is counted in
IP packets, so it includes all headers. `Sweeps` are the times per minute that the first worker, which has no limit,
averages every parameter. The traffic must not exceed the limit by more than 10 %, and a limited worker must not lower
the others' sweeps by more than 10 %. It needs root.

    python benchmarks/links/bandwidth_limit.py      five minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import Any

from benchmarks import _bench
from benchmarks._netns import Network
from benchmarks.links.ssh_tunnels import PORT, WORKER, read_until
from loscar_core.units import read_rate
from loscar_lab.netem.link_spec import LinkSpec

PARAMETERS, WORKERS, WARMUP_S, MEASURED_S = 1_000_000, 3, 30.0, 30.0
CASES = {"none": None, "third worker, 1mbit": "1mbit", "third worker, 10mbit": "10mbit", "server, 10mbit": "10mbit"}


def measure(case: str) -> dict[str, Any]:
    """Run one case, and return the Mbit/s of the limited host and the settings of the synchronous rounds."""
    limit = [text for text in [CASES[case]] if text]
    is_server_limited = case.startswith("server")
    network = Network([LinkSpec.parse("rtt=20ms,rate=50mbit")] * WORKERS, mtu=1500)
    address = f"{network.address(0)}:{PORT}"
    with network.running():

        def start(host: int, *command: str) -> Any:
            pipes: Any = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
            return subprocess.Popen(network.command(host, command), text=True, bufsize=1, **pipes)

        def status() -> Any:
            return json.loads(start(0, *_bench.loscar(["status", address, "--json"])).communicate()[0])

        flags = ["--listen", address, "--insecure", "--min-workers", str(WORKERS), "--duration", "1h"]
        flags += ["--max-bandwidth", *limit] if is_server_limited else []
        server = start(0, *_bench.loscar(["server", "--json", *flags]))
        read_until(server.stdout, "listening")
        workers = []
        for host in range(1, WORKERS + 1):
            own_limit = limit if host == WORKERS and not is_server_limited else []
            workers.append(start(host, sys.executable, WORKER, address, str(host), str(PARAMETERS), *own_limit))
        for worker in workers:
            read_until(worker.stdout, "ready")
            worker.stdin.write("\n")
        read_until(workers[0].stdout, "joined")
        time.sleep(WARMUP_S)
        host = 0 if is_server_limited else WORKERS
        lines = (network.up[host], network.down[host])
        first = status()
        before = [line.bytes for line in lines]
        time.sleep(MEASURED_S)
        mbit = [(line.bytes - count) * 8e-6 / MEASURED_S for line, count in zip(lines, before, strict=True)]
        last = status()
    sweeps_per_s = (last["round"] - first["round"]) * last["density"] / (last["elapsed_s"] - first["elapsed_s"])
    return {
        "case": case,
        "up": round(mbit[0], 2),
        "down": round(mbit[1], 2),
        "wire_dtype": last["wire_dtype"],
        "sweeps": round(60 * sweeps_per_s),
        "stragglers": sum(member["state"] == "straggler" for member in last["members"]),
    }


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    runs = [measure(case) for case in CASES]
    unlimited, *limited = runs
    excess = max(max(run["up"], run["down"]) / (read_rate("limit", str(CASES[run["case"]])) * 8e-6) for run in limited)
    sweeps = min(run["sweeps"] for run in limited if "worker" in run["case"]) / unlimited["sweeps"]
    targets = [
        _bench.Target("traffic, relative to the limit", round(excess, 3), "at most", 1.1),
        _bench.Target("sweeps of the others, relative", round(sweeps, 2), "at least", 0.9),
    ]
    headings = ["limit", "sent, Mbit/s", "received, Mbit/s", "wire dtype", "sweeps per minute", "stragglers"]
    return _bench.finish("bandwidth_limit", arguments, {}, headings, [list(run.values()) for run in runs], targets)


if __name__ == "__main__":
    sys.exit(main())
