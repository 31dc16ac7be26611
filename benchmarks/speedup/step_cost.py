"""Measure the training thread's CPU time for a skipped step, and the time that a run adds to a computed step.

A plain loop with a DataLoader, clipping, AdamW and a scheduler runs alone, under `launch` on one machine, and on two
equal machines, of which the joining one is measured. The MLP has 4 tensors, and the transformer has 292 in 24 layers.
With `--baseline`, another checkout runs at the same time, so that the host's load affects both alike.

    python benchmarks/speedup/step_cost.py [--baseline OTHER/.venv/bin/python]      three minutes
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import repeat
from pathlib import Path

import numpy as np

from benchmarks import _bench

SCRIPT = str(Path(__file__).with_name("_skipping_script.py").absolute())
PARTS = "Loading", "Forward and loss", "Backward", "Clipping", "Optimizer", "Rest"
STEPS, TIMEOUT_S = 1000, 600
MODELS = "mlp", "transformer"


def measure(python: str, model: str, num_machines: int) -> np.ndarray:
    """Run the script with an interpreter, and return the rows of `steps.json` without the start and the end.

    With 0 machines, the script runs without LOSCAR.
    """
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:

        def start(name: str, loscar: list[str], steps: int) -> subprocess.Popen[bytes]:
            home = Path(scratch, name)
            home.mkdir()
            prefix = [python, "-m", "loscar_cli", *loscar, "--name", name, "--"] if loscar else []
            command = [*prefix, python, SCRIPT, model, str(steps)]
            log = stack.enter_context((home / "log").open("w"))
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            process = stack.enter_context(subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log))
            stack.callback(process.terminate)
            return process

        options = ["--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", str(num_machines)]
        if num_machines < 2:
            measured = start("measured", ["launch", *options] if num_machines else [], STEPS // 2)
        else:
            launch = start("main", ["launch", *options], STEPS)
            while not (url := _bench.find_join_url(text := Path(scratch, "main/log").read_text())):
                if launch.poll() is not None:
                    sys.exit(text)
                time.sleep(0.1)
            measured = start("measured", ["join", url[0]], STEPS)
        if measured.wait(TIMEOUT_S):
            sys.exit(Path(scratch, "measured/log").read_text())
        steps = np.array(json.loads(Path(scratch, "measured/steps.json").read_text()))
    return steps[len(steps) // 4 : -20]


def measure_build(python: str, model: str) -> tuple[np.ndarray, ...]:
    """Return the mean milliseconds in each part of a step on one machine, and of a computed and a skipped step."""
    lone, shared = measure(python, model, 1), measure(python, model, 2)
    return tuple(steps[:, 1:].mean(axis=0) for steps in (lone, shared[shared[:, 0] == 1], shared[shared[:, 0] == 0]))


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser)
    arguments = parser.parse_args()

    tables: tuple[list[list[str]], ...] = [], []  # Of this checkout, and of the baseline.
    for model in MODELS:
        with ThreadPoolExecutor() as pool:
            runs = pool.map(measure_build, filter(None, [sys.executable, arguments.baseline]), repeat(model))
            alone = measure(sys.executable, model, 0)[:, 1:].mean(axis=0)
        for (lone, computed, skipped), rows in zip(runs, tables, strict=False):
            times_ms = {
                "a step alone": alone,
                "added on one machine": lone - alone,
                "added to a computed step": computed - alone,
                "a skipped step": skipped,
            }
            rows += [[f"{model}: {row}", *(f"{x:.2f}" for x in (*ms, ms.sum()))] for row, ms in times_ms.items()]

    headings = "CPU time (ms)", *PARTS, "Total"
    return _bench.finish("step_cost", arguments, {}, headings, tables[0], baseline_rows=tables[1])


if __name__ == "__main__":
    sys.exit(main())
