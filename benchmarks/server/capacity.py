"""Compare the server's CPU time and the number of workers that it carries with those of another checkout.

The two builds run at the same time for the CPU time, so that the host's load affects both alike. They take turns for
the number of workers, which needs all cores. Each build uses its own load generator, and no work is split.

    python benchmarks/server/capacity.py --baseline OTHER/.venv/bin/python      ten minutes
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import _bench
from benchmarks.server.load import run_load_test

STAGES = "64,128,192,256,384,512,768"


def load_server(python: str, flags: str) -> Any:
    # An earlier load test has no such option, and splits no work.
    probe = _bench.loscar(["loadtest", "--no-split-work", "--workers", "0"], python)
    error = subprocess.run(probe, capture_output=True, text=True, check=False).stderr
    no_split = "" if "unrecognized" in error else "--no-split-work"
    return run_load_test(f"--link 200ms --density 0.25 --wire-dtype int2 --warm-up 6s {no_split} {flags}", python)


def measure_contribution_ms(python: str) -> float:
    (stage,) = load_server(python, "--workers 64 --rounds 60")["stages"]
    return float(1e3 * stage["server_cpu_s_per_contribution"])


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser, required=True)
    arguments = parser.parse_args()
    builds = arguments.baseline, sys.executable
    os.environ["OMP_NUM_THREADS"] = "1"
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(os.chdir, Path.cwd())
        os.chdir(scratch)  # Otherwise `python -m` would give the baseline this checkout's packages.
        for python in builds:
            subprocess.run([python, "-c", "import loscar_core.compression.kernels"], check=True)  # Fills Numba's cache.
        contribution_ms = list(pool.map(measure_contribution_ms, builds))
        loads = [load_server(python, f"--limit 700ms --workers {STAGES}") for python in builds]
    measures = {
        "Workers within 700 ms, at a round trip of 200 ms": [load["max_workers"] for load in loads],
        "CPU ms per contribution, 64 workers": contribution_ms,
    }
    ratios = [round(new / old, 2) if old else None for old, new in measures.values()]
    rows = [
        [label, f"{old:.3g}", f"{new:.3g}", ratio]
        for (label, (old, new)), ratio in zip(measures.items(), ratios, strict=True)
    ]
    targets = [
        _bench.Target("workers_ratio", ratios[0], "at least", 3.0),
        _bench.Target("contribution_ratio", ratios[1], "at most", 0.45),
    ]
    headings = "One server", "Baseline", "This build", "Ratio"
    return _bench.finish("capacity", arguments, {"load_tests": loads}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
