"""Measure the CPU time of `loscar simulate --workers N --task digits --rounds 20` with thousands of workers.

The time is split into optimizer steps and everything else, which is the per-round work of real workers and a real
server. Targets: with 1,000 workers, batched steps are ten times as fast as separate steps; 10,000 workers take at
most two minutes; and the same seed gives bitwise identical results.

    python benchmarks/commands/simulate_scale.py      about 20 minutes
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import replace
from typing import Any, NamedTuple
from unittest.mock import patch

from loscar_lab.simulator.batched_steps import BatchedSgd

from benchmarks import _bench
from loscar._runner.trainer import Trainer
from loscar_lab.commands.simulate import add_arguments, simulation_plan
from loscar_lab.simulator.simulator import Simulation

MIN_SPEEDUP, MAX_LARGE_RUN_S = 10, 120


class Timed(NamedTuple):
    workers: int
    mode: str
    total_s: float
    steps_s: float
    global_model: bytes


def timed(workers: int, mode: str) -> Timed:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    plan = simulation_plan(parser.parse_args(["--workers", str(workers), "--task", "digits", "--rounds", "20"]))
    owner, name = (Trainer, "step") if mode == "separate" else (BatchedSgd, "run_steps")
    original, steps_s = getattr(owner, name), 0.0

    def timed_call(*arguments: Any) -> Any:
        nonlocal steps_s
        steps_s -= time.process_time()
        losses = original(*arguments)
        steps_s += time.process_time()
        return losses

    began = time.process_time()
    with patch.object(owner, name, timed_call):
        result = Simulation(replace(plan, separate_steps=mode == "separate")).run()
    assert result.global_model is not None
    return Timed(workers, mode, time.process_time() - began, steps_s, result.global_model.parameters.tobytes())


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument(
        "--workers",
        type=int,
        default=1000,
        help="size of the small runs; the large run has ten times as many (default 1000)",
    )
    arguments = parser.parse_args()
    first = timed(arguments.workers, "together")  # This run also warms up the imports.
    slow, fast = (timed(arguments.workers, mode) for mode in ("separate", "together"))
    large = timed(10 * arguments.workers, "together")
    rows = [
        [f"{run.workers:,}", run.mode, *(f"{s:.0f}" for s in (run.total_s, run.steps_s, run.total_s - run.steps_s))]
        for run in (slow, fast, large)
    ]
    targets = [
        _bench.Target("ratio", round(slow.total_s / fast.total_s, 1), "at least", MIN_SPEEDUP),
        _bench.Target("seconds of the many", round(large.total_s), "at most", MAX_LARGE_RUN_S),
        _bench.Target("the same bits", first.global_model == fast.global_model, "exactly", True),
    ]
    headings = ["workers", "steps", "seconds", "for steps", "for the rest"]
    return _bench.finish("simulate_scale", arguments, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
