"""Measure what a skipped micro-batch costs in unmodified third-party programs, relative to a computed one.

Two workers with one thread each split 40 steps of four micro-batches. The model is a Qwen2 with 6M parameters and
random weights. Both times include loading the batch, and come from the line that each worker logs at its end. A program
works if both workers exit with 0 and save the run's final model, and the server counts no untrained micro-batch.
Target: a skipped micro-batch costs at most 5% with Trainer, TRL and Lightning.

It needs the environment of tests/e2e/programs-requirements.txt, which `make bench` creates.

    make bench NAME=skip_cost      10 minutes
"""

from __future__ import annotations

import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path

from benchmarks import _bench
from benchmarks.speedup._programs import PROGRAMS, Program, has_saved_the_final_model, offline_environment, write_inputs

MODEL_SIZES = {"hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 4}
TIMEOUT_S = 600
WITH_TARGET = "transformers", "trl-sft", "trl-dpo", "lightning"


def measure(program: Program, inputs: Path) -> float | None:
    """Return the cost of a skipped micro-batch as a fraction of a computed one, or None if the program fails."""
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:

        def start(name: str, arguments: list[str]) -> subprocess.Popen[bytes]:
            directory = Path(root, name)
            directory.mkdir()
            environment = {**os.environ, **offline_environment(directory), "OMP_NUM_THREADS": "1"}
            log = stack.enter_context((directory / "log").open("w"))
            command = _bench.loscar(arguments)
            process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        start("server", ["server", "--listen", address, "--min-workers", "2", "--split-work"])
        worker = ["join", address, "--connect-timeout", f"{TIMEOUT_S}s", "--"]
        workers = {name: start(name, [*worker, *program.arguments(inputs, MODEL_SIZES)]) for name in "ab"}
        costs = []
        for name, process in workers.items():
            code, log = process.wait(TIMEOUT_S), Path(root, name, "log").read_text()
            if code or " 0 never trained" not in log or not has_saved_the_final_model(program, Path(root, name)):
                print(log, file=sys.stderr)
                return None
            times = re.findall(r"computing one took (\S+) s and skipping one (\S+) s", log)
            costs += [float(skip_s) / float(compute_s) for compute_s, skip_s in times]
    return statistics.fmean(costs)


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS), help="default: all")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as inputs:
        write_inputs(Path(inputs), MODEL_SIZES)
        costs = {name: measure(PROGRAMS[name], Path(inputs)) for name in arguments.programs}
    rows = []
    for name, cost in costs.items():
        program = PROGRAMS[name]
        mechanism = "`training_step`" if program.has_trainer else "replay"
        result = ["fails", "–"] if cost is None else ["works", f"{100 * cost:.1f} %"]
        rows.append([program.title, version(program.package), mechanism, *result])
    targets = [_bench.Target(name, costs[name], "at most", 0.05) for name in WITH_TARGET if name in costs]
    headings = ["Program", "Version", "Skipped by", "Result", "Cost of a skipped micro-batch"]
    return _bench.finish("skip_cost", arguments, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
