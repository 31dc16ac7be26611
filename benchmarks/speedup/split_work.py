"""Measure how much sooner an unchanged script ends with `loscar server --split-work`, and how good its model is.

Real processes train a GPT with 1.1M parameters for 400 steps of 24 samples, over loopback with default
settings. A step takes 0.6 s on the fastest machine; machines are emulated by sleeping. Times include starting Python.
Targets: three equal machines need at most 0.42 of one machine's time, and speeds 1, 0.5 and 0.25 at most 0.7. The test
loss of every fleet is no higher than that of one machine, and every script saves the same model.

    python benchmarks/speedup/split_work.py      18 minutes
"""

from __future__ import annotations

import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks import _bench
from benchmarks.speedup import _split_work_script

STEP_S = 0.6
ACCUMULATION = 3
TIMEOUT_S = 900
EQUAL, UNEQUAL = (1.0, 1.0, 1.0), (1.0, 0.5, 0.25)


class Result(NamedTuple):
    duration_s: float
    loss: float
    saved_equal_models: bool


def train(speeds: Sequence[float], seed: int, step_s: float = STEP_S, accumulation: int = ACCUMULATION) -> Result:
    """Run the script on machines with these relative speeds. A single machine runs it without LOSCAR."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as processes:

        def start(command: list[str]) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.DEVNULL)
            processes.enter_context(process)
            processes.callback(process.terminate)
            return process

        prefix = []
        if len(speeds) > 1:
            with socket.create_server(("127.0.0.1", 0)) as free:
                address = f"127.0.0.1:{free.getsockname()[1]}"
            run = ["--min-workers", str(len(speeds)), "--split-work"]
            start(_bench.loscar(["server", "--listen", address, "--log-level", "warning", *run]))
            prefix = _bench.loscar(["join", address, "--log-level", "warning", "--"])
        script = _split_work_script.__file__
        started_s = time.monotonic()
        workers = [
            start([*prefix, sys.executable, script, f"{i}.pt", str(seed), str(step_s / speed), str(accumulation)])
            for i, speed in enumerate(speeds)
        ]
        if any(worker.wait(TIMEOUT_S) for worker in workers):
            sys.exit("a worker has failed")
        duration_s = time.monotonic() - started_s
        first, *others = (torch.load(Path(directory) / f"{i}.pt") for i in range(len(speeds)))
    equal = all(torch.equal(other["model"][name], value) for other in others for name, value in first["model"].items())
    return Result(duration_s, first["loss"], equal)


def main() -> int:
    arguments = _bench.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.parse_seeds(arguments)
    # Only the first seed is timed alone, because the loss of one machine does not depend on its speed.
    alone = [train([1.0], seed, STEP_S if seed == seeds[0] else 0.0) for seed in seeds]
    # The script draws the same samples for a step, however many micro-batches it has.
    fleets = {
        (EQUAL, ACCUMULATION): [train(EQUAL, seed) for seed in seeds],
        (EQUAL, 1): [train(EQUAL, seed, accumulation=1) for seed in seeds],
        (UNEQUAL, ACCUMULATION): [train(UNEQUAL, seeds[0])],
    }
    rows = [["1", ACCUMULATION, len(seeds), "1.00", "1.00", _bench.spread([result.loss for result in alone]), "–"]]
    times, excess_losses = {}, {}
    for fleet, results in fleets.items():
        speeds, accumulation = fleet
        times[fleet] = statistics.fmean(result.duration_s for result in results) / alone[0].duration_s
        losses = [result.loss for result in results]
        excess_losses[fleet] = sum(losses) / sum(result.loss for result in alone[: len(results)]) - 1
        label = ", ".join(f"{speed:g}" for speed in speeds)
        figures = f"{times[fleet]:.2f}", f"{1 / sum(speeds):.2f}", _bench.spread(losses)
        rows.append([label, accumulation, len(results), *figures, f"{100 * excess_losses[fleet]:+.1f} %"])
    are_equal = all(result.saved_equal_models for results in fleets.values() for result in results)
    targets = [
        _bench.Target("time_equal", round(times[EQUAL, ACCUMULATION], 3), "at most", 0.42),
        _bench.Target("time_unequal", round(times[UNEQUAL, ACCUMULATION], 3), "at most", 0.7),
        _bench.Target("excess_loss", round(max(excess_losses.values()), 4), "at most", 0.0),
        _bench.Target("saved_equal_models", are_equal, "exactly", True),
    ]
    headings = [
        "Speeds",
        "Micro-batches per step",
        "Seeds",
        "Time",
        "Ideal time",
        "Test loss",
        "Loss against one machine",
    ]
    return _bench.finish("split_work", arguments, {"alone_s": round(alone[0].duration_s, 1)}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
