"""Measure how many workers a server carries with the default settings of `loscar loadtest`, at a round trip of 200 ms.

With `--baseline`, another checkout runs afterward with its own load generator, because a test needs all cores.

    python benchmarks/server/capacity.py [--baseline OTHER/.venv/bin/python]      four minutes for each build
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import _bench
from benchmarks.server._load_test import run_load_test

STAGES = "24,32,48,64,96,128,160,192,256,384,512"
HEADINGS = "Workers", "Median round (ms)", "95th percentile (ms)", "Server CPU", "CPU ms per contribution"


def measure(python: str) -> dict[str, Any]:
    """Run the load test with an interpreter, and return its result."""
    subprocess.run([python, "-c", "import loscar_core.compression.kernels"], check=True)  # Fills Numba's cache.
    started_s = time.monotonic()
    result = run_load_test(f"--link 200ms --limit 700ms --workers {STAGES}", python)
    return result | {"seconds_per_stage": (time.monotonic() - started_s) / len(result["stages"])}


def make_row(stage: dict[str, Any]) -> list[str]:
    return [
        str(stage["workers"]),
        f"{1e3 * stage['round_s']['p50']:.0f}",
        f"{1e3 * stage['round_s']['p95']:.0f}",
        f"{stage['server_cpu']:.0%}",
        f"{1e3 * stage['server_cpu_s_per_contribution']:.1f}",
    ]


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser)
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(os.chdir, Path.cwd())
        os.chdir(scratch)  # Otherwise `python -m` would give the baseline this checkout's packages.
        tests = [measure(python) for python in (sys.executable, arguments.baseline) if python]

    rows = [make_row(stage) for stage in tests[0]["stages"]]
    baseline_rows = [make_row(stage) for test in tests[1:] for stage in test["stages"]]
    return _bench.finish("capacity", arguments, {"load_tests": tests}, HEADINGS, rows, baseline_rows=baseline_rows)


if __name__ == "__main__":
    sys.exit(main())
