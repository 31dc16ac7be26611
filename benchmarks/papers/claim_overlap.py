"""Claim: overlapping communication with computation saves time on slow links.

Simulated workers train digits, a9a and MNIST at density 0.05, over a satellite-like link whose round trip is four
times as long as the N local steps. The runs are simulated because the claim is about the mean of the local models,
which `loscar run` does not evaluate. Each overlapped, delay-corrected run is paired with a blocking run that has the
same N, seed and target loss. The ratio of their times is the median over the seeds.

A second table follows one case with default settings, and evaluates both the global model and the mean of the local
models. At this density, the global model has each weight from up to 20 rounds ago.

    python benchmarks/papers/claim_overlap.py --data-dir DIR      a few minutes
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import _bench, _simulated
from loscar_cli.main import build_parser
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.simulator import Simulation, SimulationResult

DENSITY = 0.05
LOCAL = 10
STEP_MS = 15  # The local steps take 150 ms.
ROUND_TRIP_MS = 600
# task, workers, target test loss of the average of the local models, additional options
TASKS: list[tuple[str, int, float, list[str]]] = [
    ("digits", 4, 0.35, []),
    ("a9a", 8, 0.345, []),
    ("mnist", 4, 0.45, []),
]


def measure(task: str, workers: int, target: float, overlap: str, seed: int, extra_flags: list[str]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        flags = ["--task", task, "--workers", str(workers), "--slowdown", "1", "--density", f"{DENSITY}"]
        flags += ["--local-steps", str(LOCAL), "--overlap-steps", overlap, "--step-time", f"{STEP_MS}ms"]
        flags += ["--aggregation", "mean"]  # As in the paper.
        flags += ["--link", f"rtt={ROUND_TRIP_MS}ms,rate=10mbit", "--target-loss", str(target)]
        flags += ["--duration", "180s", "--eval-every", "1", "--seed", str(seed), *extra_flags]
        summary = _bench.run_summary(flags, Path(scratch) / "run", simulate=True)
    keys = ("seconds_to_target", "virtual_seconds", "rounds", "steps", "loss", "accuracy", "idle_fraction", "bytes_up")
    return {"task": task, "overlap_steps": overlap, "seed": seed, **{key: summary[key] for key in keys}}


class GlobalModelSimulation(Simulation):
    """Evaluates the server's model in place of the mean of the local models."""

    def run(self) -> SimulationResult:
        evaluator: Any = self._evaluator
        evaluate, server = evaluator.evaluate, self._server
        evaluator.evaluate = lambda *_: evaluate(server.replica.vector, server.replica.buffers)
        return super().run()


def compare_evaluated_models() -> dict[str, Any]:
    """Return a table of the times to one loss, by the model that is evaluated."""

    def simulate(cls: type[Simulation], flags: list[str]) -> Any:
        return cls(simulation_plan(build_parser().parse_args(["simulate", *flags]))).run().seconds_to_target

    case = f"--workers 4 --density {DENSITY} --local-steps {LOCAL} --step-time {STEP_MS}ms --link rtt={ROUND_TRIP_MS}ms"
    flags = f"{case} --task digits --seed 1 --target-loss 0.25 --eval-every 1 --duration 180s --overlap-steps".split()
    ways: dict[str, Callable[[list[str]], float]] = {
        "Global model, simulated": partial(simulate, GlobalModelSimulation),
        "Mean of the local models, simulated": partial(simulate, Simulation),
    }
    times = {label: (way([*flags, "auto"]), way([*flags, "0"])) for label, way in ways.items()}
    rows = [[label, f"{own:.1f}", f"{other:.1f}", f"{own / other:.2f}"] for label, (own, other) in times.items()]
    return {"headings": ["Evaluated model", "Overlapped (s)", "Blocking (s)", "Ratio"], "rows": rows}


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    extra_flags = [] if arguments.data_dir is None else ["--data-dir", str(arguments.data_dir)]
    rows, runs = [], []
    for task, workers, target, task_flags in TASKS:
        pairs = []
        for seed in _bench.parse_seeds(arguments):
            pair = [
                measure(task, workers, target, overlap, seed, [*task_flags, *extra_flags]) for overlap in ("auto", "0")
            ]
            runs += pair
            pairs.append(pair)
            print(task, seed, *(r["seconds_to_target"] for r in pair), file=sys.stderr, flush=True)
        reached = all(r["seconds_to_target"] is not None for pair in pairs for r in pair)
        if not reached:
            rows.append((task, workers, target, "not reached", "not reached", "", "", ""))
            continue
        ratios = [a["seconds_to_target"] / b["seconds_to_target"] for a, b in pairs]
        idle = [max(max(pair[k]["idle_fraction"]) for pair in pairs) for k in (0, 1)]
        seconds = [_bench.spread([pair[k]["seconds_to_target"] for pair in pairs], 1) for k in (0, 1)]
        rows.append((task, workers, target, *seconds, f"{statistics.median(ratios):.2f}", *(f"{i:.1%}" for i in idle)))
    headings = (
        "task",
        "workers",
        "target loss",
        "overlapped, s",
        "blocking, s",
        "ratio",
        "idle, overlapped",
        "blocking",
    )
    result = {"runs": runs, "tables": {"models": compare_evaluated_models()}}
    return _bench.finish("claim_overlap", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
