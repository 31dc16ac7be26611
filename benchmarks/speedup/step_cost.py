"""Measure the training thread's CPU time for a skipped step, and the time that a run adds to a computed step.

A plain loop with a DataLoader, clipping, AdamW and a scheduler runs alone, and under `launch` and `join`. The joining
machine is slower, so that it skips about three steps in four, and it is the one that is measured. With `--baseline`,
another checkout runs at the same time, so that the host's load affects both alike.

    python benchmarks/speedup/step_cost.py [--baseline OTHER/.venv/bin/python]      one minute
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from benchmarks import _bench

SCRIPT = str(Path(__file__).with_name("_skipping_script.py").absolute())
PARTS = "Loading", "Forward and loss", "Backward", "Clipping", "Optimizer", "Rest"
STEPS, TIMEOUT_S = 400, 600


def measure(python: str, *, is_alone: bool = False) -> np.ndarray:
    """Run the script with an interpreter, and return the rows of `steps.json` without the start and the end."""
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:

        def start(name: str, loscar: list[str], steps: int, pass_s: float) -> subprocess.Popen[bytes]:
            home = Path(scratch, name)
            home.mkdir()
            prefix = [python, "-m", "loscar_cli", *loscar, "--name", name, "--"] if loscar else []
            command = [*prefix, python, SCRIPT, str(steps), str(pass_s)]
            log = stack.enter_context((home / "log").open("w"))
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            process = stack.enter_context(subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log))
            stack.callback(process.terminate)
            return process

        if is_alone:
            measured = start("measured", [], STEPS // 4, 0.1)
        else:
            options = ["--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", "2"]
            launch = start("main", ["launch", *options], STEPS, 0.02)
            while not (url := re.search(r"loscar://[^\s']+", text := Path(scratch, "main/log").read_text())):
                if launch.poll() is not None:
                    sys.exit(text)
                time.sleep(0.1)
            measured = start("measured", ["join", url[0]], STEPS, 0.1)
        if measured.wait(TIMEOUT_S):
            sys.exit(Path(scratch, "measured/log").read_text())
        steps = np.array(json.loads(Path(scratch, "measured/steps.json").read_text()))
    return steps[len(steps) // 4 : -20]


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser)
    arguments = parser.parse_args()
    with ThreadPoolExecutor() as pool:
        runs = pool.map(measure, filter(None, [sys.executable, arguments.baseline]))
        alone = measure(sys.executable, is_alone=True)[:, 1:].mean(axis=0)

    def make_rows(steps: np.ndarray) -> list[list[str]]:
        times_ms = {
            "A step alone": alone,
            "Added to a computed step": steps[steps[:, 0] == 1, 1:].mean(axis=0) - alone,
            "A skipped step": steps[steps[:, 0] == 0, 1:].mean(axis=0),
        }
        return [[label, *(f"{ms:.2f}" for ms in (*parts, parts.sum()))] for label, parts in times_ms.items()]

    rows = make_rows(next(runs))
    baseline_rows = make_rows(next(runs)) if arguments.baseline else []
    headings = "CPU time (ms)", *PARTS, "Total"
    return _bench.finish("step_cost", arguments, {}, headings, rows, baseline_rows=baseline_rows)


if __name__ == "__main__":
    sys.exit(main())
