"""Measure the throughput and the CPU time of `--nat` between two homes, against TCP through a forwarded port.

Bytes travel each way without gRPC and TLS, whose cost is the same on all routes. The CPU time is that of all processes
of a machine. The relay is a stand-in in Python that shares the cores with both machines, and is not rate-limited. On a
line of 50 Mbit/s, a direct tunnel must reach 85 % of TCP's throughput. It needs root, nftables and the extra `nat`.

    make bench NAME=nat_tunnel      one minute
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
from processes import wait_until
from two_homes import MACHINES, RELAY_URL, ROUTERS, TwoHomes, running_homes

from benchmarks import _bench
from benchmarks.links._transfer_peer import PORT

PEER = str(Path(__file__).with_name("_transfer_peer.py"))
ROUTES = ("TCP", "direct", "relayed")
MEGABYTES_BY_LINE = {"unlimited": 100, "50mbit": 20}
PORT_FORWARDING = f"""
add chain ip router incoming {{ type nat hook prerouting priority dstnat; }}
add rule ip router incoming iifname "wan" tcp dport {PORT} dnat to {MACHINES["desktop"][1]}
insert rule ip router forwarded tcp dport {PORT} accept
"""


def cpu_seconds(homes: TwoHomes, host: str) -> float:
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in homes.pids(host))


def measure(route: str) -> list[dict[str, Any]]:
    """Return the Mbit/s in each direction, and each machine's CPU seconds per MB, for each line."""
    results = []
    with running_homes(random_ports=route == "relayed") as homes:

        def start(host: str, *arguments: str) -> Any:
            command = homes.command(host, sys.executable, PEER, *arguments)
            return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

        def transfer(direction: str, megabytes: int) -> float:
            worker.stdin.write(f"{direction} {megabytes * 10**6}\n")
            return round(8 * megabytes / float(worker.stdout.readline()), 1)

        def has_route() -> bool:
            server.stdin.write("\n")
            return route == "TCP" or server.stdout.readline().strip() == route

        server = start("desktop", "serve", RELAY_URL)
        address = server.stdout.readline().strip()
        if route == "TCP":
            homes.run("router-a", "nft", PORT_FORWARDING)
            address = f"{ROUTERS['router-a']}:{PORT}"
        worker = start("friend", "connect", address)
        transfer("up", 1)
        wait_until(has_route, f"the tunnel is {route}")
        for line, megabytes in MEGABYTES_BY_LINE.items():
            if line != "unlimited":
                for router in ROUTERS:
                    homes.run(router, *f"tc qdisc add dev wan root tbf rate {line} burst 64kb latency 50ms".split())
            before = {host: cpu_seconds(homes, host) for host in ("friend", "desktop")}
            rates = {direction: transfer(direction, megabytes) for direction in ("up", "down")}
            costs = {host: round((cpu_seconds(homes, host) - before[host]) / (2 * megabytes), 4) for host in before}
            assert has_route()
            results.append({"line": line, "route": route, **rates, **costs})
    return results


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    runs = sorted((run for route in ROUTES for run in measure(route)), key=lambda run: run["line"])
    rates = {run["route"]: min(run["up"], run["down"]) for run in runs if run["line"] == "50mbit"}
    ratio = round(rates["direct"] / rates["TCP"], 2)
    target = _bench.Target("direct throughput at 50 Mbit/s, relative to TCP", ratio, "at least", 0.85)
    headings = ["line", "route", "up, Mbit/s", "down, Mbit/s", "worker, CPU s/MB", "server, CPU s/MB"]
    return _bench.finish("nat_tunnel", arguments, {}, headings, [list(run.values()) for run in runs], [target])


if __name__ == "__main__":
    sys.exit(main())
