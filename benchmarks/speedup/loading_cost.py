"""Measure the CPU time of torchvision's transforms, alone and under `loscar launch`. It needs torchvision.

The transforms run in the script's process, and in a persistent loader process of each start method. A host's speed
varies between runs, so each sample's time is divided by that of a fixed NumPy computation right after it.
Target: a sample costs at most 1.1 times as much as alone.

    python benchmarks/speedup/loading_cost.py    2 minutes
"""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks import _bench

SCRIPT = Path(__file__).with_name("_loading_script.py")


def measure(prefix: list[str], start_method: str) -> float:
    """Run the script after the command `prefix`, and return the median cost of a sample. Exit if it fails."""
    command = [*prefix, sys.executable, str(SCRIPT), start_method]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as directory:
        process = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
        if process.returncode:
            sys.exit(process.stderr)
        return float((Path(directory) / "cost.txt").read_text(encoding="utf-8"))


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    launch = _bench.loscar(["launch", "--listen", "127.0.0.1:0", "--advertise", "127.0.0.1", "--"])
    rows, ratios = [], []
    for method in ("none", *multiprocessing.get_all_start_methods()):
        alone, launched = measure([], method), measure(launch, method)
        ratios.append(launched / alone)
        rows.append([method, f"{alone:.3f}", f"{launched:.3f}", f"{ratios[-1]:.2f}"])
    target = _bench.Target("cpu_ratio", round(max(ratios), 3), "at most", 1.1)
    headings = ["Loader process", "Alone", "With `launch`", "Ratio"]
    return _bench.finish("loading_cost", arguments, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
