"""Compare the server's CPU time per contribution with that of a bare gRPC echo, with 64 workers.

The echo returns messages of the same sizes at the same rate. Load test and echo alternate, and the result is the median
of their ratios. The target applies to small rounds, whose cost is that of the protocol. With default settings, the
server also decodes and combines ten times as many values, which the echo does not.

    python benchmarks/server/server_cpu.py      about 5 minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
from statistics import median

from benchmarks import _bench
from benchmarks._echo import measure_echo
from benchmarks.server.load import run_load_test
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.buckets import make_buckets
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.system import event_loops

WORKERS = 64
MAX_CPU_RATIO = 1.4
CASES = {
    "small rounds": (
        "--density 0.001 --wire-dtype float32 --sync-interval 1ms",
        "--params 25M --warm-up 2s --rounds 60",
    ),
    "default settings": ("", ""),
}


def measure_pair(server_flags: str, flags: str) -> dict[str, float]:
    # Like the echo, this server has no TLS and assigns no micro-batches.
    command = _bench.loscar(["server", "--listen", "127.0.0.1:0", "--json", "--min-workers", str(WORKERS)])
    with subprocess.Popen([*command, "--log-level", "error", *server_flags.split()], stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            address = json.loads(server.stdout.readline())["listening"]
            (stage,) = run_load_test(f"{address} --workers {WORKERS} {flags}")["stages"]
        finally:
            server.kill()
    wire_dtype = WireDtype(max(stage["wire_dtypes"], key=stage["wire_dtypes"].get))
    buckets = make_buckets(stage["coordinates"], bucket_size=TransferSizes().max_bucket_size)
    sizes = [payload_size(wire_dtype, bucket.size) for bucket in buckets]
    echo_s = event_loops.run(measure_echo(WORKERS, sizes, stage["rounds"], stage["seconds"] / stage["rounds"]))
    server_s = stage["server_cpu_s_per_contribution"]
    return {"kB": sum(sizes) / 1e3, "server ms": 1e3 * server_s, "echo ms": 1e3 * echo_s, "ratio": server_s / echo_s}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--pairs", type=int, default=5, help="pairs of measurements per case (default 5)")
    arguments = parser.parse_args()
    pairs = {name: [measure_pair(*flags) for _ in range(arguments.pairs)] for name, flags in CASES.items()}
    headings = list(pairs["small rounds"][0])
    rows = [[name, *(f"{median(pair[key] for pair in case):.3g}" for key in headings)] for name, case in pairs.items()]
    ratio = median(pair["ratio"] for pair in pairs["small rounds"])
    target = _bench.Target("cpu_ratio", round(ratio, 2), "at most", MAX_CPU_RATIO)
    return _bench.finish("server_cpu", arguments, {"pairs": pairs}, ["case", *headings], rows, [target])


if __name__ == "__main__":
    sys.exit(main())
