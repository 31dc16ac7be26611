"""Compare the server's CPU time and the number of workers that it carries with those of another checkout.

Both use the default settings of `loscar loadtest` at a round trip of 200 ms, each with its own load generator. They
take turns, because a test needs all cores.

    python benchmarks/server/capacity.py --baseline OTHER/.venv/bin/python      ten minutes
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import _bench
from benchmarks.server.load import run_load_test

STAGES = 24, 32, 48, 64, 96, 128, 160, 192, 256, 384, 512


def find_capacity(python: str, min_workers: int) -> Any:
    stages = ",".join(str(count) for count in STAGES if count >= min_workers)
    return run_load_test(f"--link 200ms --limit 700ms --workers {stages}", python)


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser, required=True)
    arguments = parser.parse_args()
    builds = arguments.baseline, sys.executable
    os.environ["OMP_NUM_THREADS"] = "1"
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(os.chdir, Path.cwd())
        os.chdir(scratch)  # Otherwise `python -m` would give the baseline this checkout's packages.
        for python in builds:
            subprocess.run([python, "-c", "import loscar_core.compression.kernels"], check=True)  # Fills Numba's cache.
        baseline = find_capacity(arguments.baseline, 0)
        loads = {"Baseline": baseline, "This build": find_capacity(sys.executable, baseline["stages"][-1]["workers"])}

    rows = [
        [
            build,
            stage["workers"],
            f"{1e3 * stage['round_s']['p50']:.0f}",
            f"{1e3 * stage['round_s']['p95']:.0f}",
            f"{stage['server_cpu']:.0%}",
            f"{1e3 * stage['server_cpu_s_per_contribution']:.1f}",
        ]
        for build, load in loads.items()
        for stage in load["stages"]
    ]
    old, new = (load["max_workers"] for load in loads.values())
    targets = [_bench.Target("workers_ratio", round(new / old, 2) if old and new else None, "at least", 4.0)]
    headings = "Build", "Workers", "Median round (ms)", "95th percentile (ms)", "Server CPU", "CPU ms per contribution"
    return _bench.finish("capacity", arguments, {"load_tests": list(loads.values())}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
