"""Measure the startup time of `loscar --help`, and check that it does not import torch.

Target: a median below 0.4 s over several fresh processes.

    python benchmarks/commands/cli_start.py
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from pathlib import Path

from benchmarks import _bench

MAX_SECONDS = 0.4
HEAVY_MODULES = ("torch", "grpc", "numpy", "rich")
PROBE = """
import sys
from loscar_cli.main import main
try:
    main(["--help"])
except SystemExit:
    pass
print(*(m for m in sys.argv[1:] if m in sys.modules), file=sys.stderr)
"""


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--runs", type=int, default=21, help="number of runs (default 21)")
    arguments = parser.parse_args()
    script = Path(sys.executable).with_name("loscar")
    command = [str(script), "--help"] if script.exists() else _bench.loscar(["--help"])
    durations = []
    for _ in range(arguments.runs):
        started = time.perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        durations.append(time.perf_counter() - started)
    probe = [sys.executable, "-c", PROBE, *HEAVY_MODULES]
    imported = subprocess.run(probe, check=True, text=True, capture_output=True).stderr.split()
    median = statistics.median(durations)
    result = {"runs": arguments.runs, "seconds_max": round(max(durations), 4), "imports": imported}
    targets = [
        _bench.Target("seconds_median", round(median, 4), "at most", MAX_SECONDS),
        _bench.Target("imports_torch", "torch" in imported, "exactly", False),
    ]
    headings = ["runs", "median", "slowest", "imports"]
    row = [arguments.runs, f"{median:.3f} s", f"{max(durations):.3f} s", ", ".join(imported) or "none"]
    return _bench.finish("cli_start", arguments, result, headings, [row], targets)


if __name__ == "__main__":
    sys.exit(main())
