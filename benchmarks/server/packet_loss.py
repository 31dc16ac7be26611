"""Compare the emulated packet loss with real dropped packets, by the median round of a load test.

In the real case, the server and the load test run in two network namespaces, whose packets are delayed and dropped at
random, so the kernel's TCP recovers them. The result names the congestion control of that kernel. It needs root.

    sudo python benchmarks/server/packet_loss.py      two minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from benchmarks import _bench
from benchmarks._netns import Network
from loscar_cli.link_spec import LinkSpec

LINKS = "200ms", "200ms,loss=2%", "80ms,loss=1%", "100ms,rate=10mbit,loss=5%"
SERVER_OPTIONS = "--json --log-level warning --min-workers 2 --density 0.25 --wire-dtype int2 --sync-interval 100ms"
LOAD_OPTIONS = "--json --log-level warning --workers 2 --duration 60s"


def measure_round_ms(link: str, is_real: bool) -> float:
    """Return the median round of two workers that share one link."""
    network = Network([LinkSpec.parse(link)], mtu=1500)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        host = network.address(0) if is_real else "127.0.0.1"
        addresses = ["--listen", f"{host}:0", "--advertise", host, "--credentials-dir", directory]
        server = _bench.loscar(["server", *addresses, *SERVER_OPTIONS.split()])
        load = _bench.loscar(["loadtest", f"@{directory}/join-url", "--output", directory, *LOAD_OPTIONS.split()])
        if is_real:
            stack.enter_context(network.running())
            server, load = network.command(0, server), network.command(1, load)
        else:
            load += ["--server-link", link]
        process = stack.enter_context(subprocess.Popen(server, cwd=directory, stdout=subprocess.PIPE))
        stack.callback(process.kill)
        assert process.stdout is not None
        process.stdout.readline()
        return float(1e3 * json.loads(subprocess.check_output(load))["stages"][0]["round_s"]["p50"])


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    with ProcessPoolExecutor(2 * len(LINKS)) as pool:  # The measurements mostly wait.
        futures = {case: pool.submit(measure_round_ms, *case) for case in product(LINKS, (True, False))}
    rows = []
    for link in LINKS:
        real, emulated = futures[link, True].result(), futures[link, False].result()
        rows.append([f"`{link}`", f"{real:.0f}", f"{emulated:.0f}", f"{emulated / real - 1:+.0%}"])
    algorithm = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    headings = ["Link", f"Dropped packets, {algorithm.upper()} (ms)", "Emulated (ms)", "Difference"]
    return _bench.finish("packet_loss", arguments, {}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
