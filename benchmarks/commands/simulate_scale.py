"""What `loscar simulate --workers N --task digits --rounds 20` takes with thousands of workers, and for what.

Processor time of the whole simulation with default settings: for the optimizers' steps, and for all the rest, which is
what real workers and a real server do in each round. Targets: with steps computed together a thousand workers are ten
times as fast as with separate ones, ten thousand take two minutes, and the same seed gives the same bits.

    python benchmarks/commands/simulate_scale.py      some 20 minutes
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import replace
from typing import Any, NamedTuple
from unittest.mock import patch

from benchmarks import _bench
from loscar._runner.trainer import Trainer
from loscar_lab.commands.simulate import add_arguments, simulation_plan
from loscar_lab.simulator.batched_steps import BatchedSgd
from loscar_lab.simulator.simulator import Simulation

RATIO, MANY_S = 10, 120


class Timed(NamedTuple):
    workers: int
    way: str
    whole_s: float
    steps_s: float
    global_model: bytes


def timed(workers: int, way: str) -> Timed:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    plan = simulation_plan(parser.parse_args(["--workers", str(workers), "--task", "digits", "--rounds", "20"]))
    owner, name = (Trainer, "step") if way == "separate" else (BatchedSgd, "run_steps")
    take, steps_s = getattr(owner, name), 0.0

    def counted(*arguments: Any) -> Any:
        nonlocal steps_s
        steps_s -= time.process_time()
        losses = take(*arguments)
        steps_s += time.process_time()
        return losses

    began = time.process_time()
    with patch.object(owner, name, counted):
        result = Simulation(replace(plan, separate_steps=way == "separate")).run()
    assert result.global_model is not None
    return Timed(workers, way, time.process_time() - began, steps_s, result.global_model.parameters.tobytes())


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--workers", type=int, default=1000, help="then ten times as many (default 1000)")
    arguments = parser.parse_args()
    first = timed(arguments.workers, "together")  # which imports what the others need
    slow, fast = (timed(arguments.workers, way) for way in ("separate", "together"))
    many = timed(10 * arguments.workers, "together")
    rows = [
        [f"{run.workers:,}", run.way, *(f"{s:.0f}" for s in (run.whole_s, run.steps_s, run.whole_s - run.steps_s))]
        for run in (slow, fast, many)
    ]
    targets = [
        _bench.Target("ratio", round(slow.whole_s / fast.whole_s, 1), "at least", RATIO),
        _bench.Target("seconds of the many", round(many.whole_s), "at most", MANY_S),
        _bench.Target("the same bits", first.global_model == fast.global_model, "exactly", True),
    ]
    headings = ["workers", "steps", "seconds", "for steps", "for the rest"]
    return _bench.finish("simulate_scale", arguments, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
