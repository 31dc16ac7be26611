"""Measure how many workers a server carries at 200 ms, and what a second shard adds if the server's link is the limit.

The comparison of shards fixes the size of the rounds, because a server with a full link would otherwise reduce it.

    python benchmarks/server/load.py      about 4 minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from typing import Any

from benchmarks import _bench
from loscar_core.errors import InvalidLoadTestError, LimitMissedError

THIN_SERVER_LINK = (
    "--server-link rate=20mbit --params 250k --density 0.25 --wire-dtype int8 --workers 4,8,16 --warm-up 2s "
    "--step-time 200ms --rounds 10"
)
CASES = {
    "default settings": "--workers 8,16,32",
    "one server at 20 Mbit/s": THIN_SERVER_LINK,
    "two shards at 20 Mbit/s": f"{THIN_SERVER_LINK} --shards 2",
}
HEADINGS = ("case", "workers", "round ms p50/p95/p99", "MB/s in", "server CPU", "errors", "bottleneck")


def run_load_test(flags: str, python: str = sys.executable) -> dict[str, Any]:
    """Run `loscar loadtest` and return its result, whatever its verdict."""
    with tempfile.TemporaryDirectory() as directory:
        command = _bench.loscar(["loadtest", *flags.split(), "--json", "--output", directory], python)
        process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode not in (0, LimitMissedError.exit_code, InvalidLoadTestError.exit_code):
        sys.exit(f"loscar loadtest {flags} ended with status {process.returncode}:\n{process.stderr.strip()}")
    result: dict[str, Any] = json.loads(process.stdout)
    return result


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    results = {name: run_load_test(f"--link 200ms --limit 700ms {flags}") for name, flags in CASES.items()}
    rows = [
        [
            name,
            stage["workers"],
            "/".join(f"{1e3 * seconds:.0f}" for seconds in stage["round_s"].values()),
            f"{stage['bytes_in_per_s'] / 1e6:.1f}",
            f"{stage['server_cpu']:.0%}",
            sum(stage["errors"].values()),
            "invalid" if stage["invalid_reason"] else stage["bottleneck"],
        ]
        for name, result in results.items()
        for stage in result["stages"]
    ]
    _, one_server, two_shards = (result["max_workers"] for result in results.values())
    target = _bench.Target("workers_with_two_shards", two_shards, "at least", one_server + 1)
    return _bench.finish("load", arguments, {"cases": results}, HEADINGS, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
