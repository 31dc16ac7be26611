"""Measure convergence per byte for every wire dtype and selection, on digits and CIFAR-10, at equal round counts.

Four simulated workers have non-IID data (dirichlet:0.3) and run a round every two steps (N = Q = 1), at density 0.05
or 1. For CIFAR-10, a CNN of 0.11 M parameters replaces the task's much slower ResNet, and only the first 2,000 test
images are used. Bytes are the payload that one worker sends, including indices. Target: the mean accuracy of int8
over the seeds is not below the worst seed of float32.

    python benchmarks/learning/convergence.py      digits, three seeds; two minutes on one core
    python benchmarks/learning/convergence.py --task cifar10 --seeds 0,1 --data-dir DIR      ten minutes
"""

from __future__ import annotations

import json
import statistics
import sys
from pathlib import Path
from typing import Any

from torch import nn

from benchmarks import _bench, _simulated
from loscar.tasks import Task
from loscar.tasks.base import ArrayDataset
from loscar.tasks.cifar10 import Cifar10
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.selection.selectors import SelectionKind

WORKERS, LOCAL, OVERLAP, BATCH, DENSITY, PARTITION = 4, 1, 1, 32, 0.05, "dirichlet:0.3"
POINTS = 25
TEST_IMAGES = 2000
# (selection, wire dtype) pairs.
DTYPE_CASES = [("sweep", dtype) for dtype in ("float32", "bfloat16", "float16", "int8")] + [("all", "int8")]
SELECTION_CASES = [(selection, "float32") for selection in ("all", "random", "topk")]
CASES = list(dict.fromkeys([("all", "float32"), ("all", "int8"), *DTYPE_CASES, *SELECTION_CASES]))
# Number of rounds, and the test loss at which the bytes sent are compared.
SETTINGS = {"digits": (400, 0.3), "cifar10": (300, 1.7)}


class SmallCifar10(Cifar10):
    """CIFAR-10 with a network that one core trains in minutes."""

    def build_model(self) -> nn.Module:
        layers: list[nn.Module] = []
        for inputs, outputs in ((3, 16), (16, 32), (32, 64)):
            layers += [nn.Conv2d(inputs, outputs, 3, stride=2, padding=1), nn.ReLU()]
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 80), nn.ReLU(), nn.Linear(80, 10))


def make_task(name: str, data_dir: Path | None) -> Task:
    if name == "digits":
        task = _simulated.load_task(name, data_dir)
    else:
        task = SmallCifar10(data_dir)
        test = task.test
        task.test = ArrayDataset(test.inputs[:TEST_IMAGES], test.targets[:TEST_IMAGES], test.transform)
    task.configure(batch_size=BATCH, lr=0.02 if name == "cifar10" else None)
    return task


def is_supported(selection: str) -> bool:
    """Return whether `RunConfig` accepts this selection."""
    try:
        RunConfig(selection=SelectionKind(selection))
    except ConfigError:
        return False
    return True


def measure(task: Task, selection: str, wire_dtype: str, seed: int, rounds: int) -> dict[str, Any]:
    outcome = _simulated.simulate(
        task,
        workers=WORKERS,
        rounds=rounds,
        density=DENSITY,
        selection=selection,
        wire_dtype=wire_dtype,
        local_steps=LOCAL,
        overlap_steps=OVERLAP,
        seed=seed,
        partition=PARTITION,
        train_loss=False,
        eval_every=max(1, rounds // POINTS),
    )
    bytes_up = outcome.result.per_worker.bytes_up[0]
    return {
        "selection": selection,
        "wire_dtype": wire_dtype,
        "seed": seed,
        "accuracy": outcome.accuracy,
        "loss": outcome.loss,
        "bytes_up": bytes_up,
        # All rounds have the same size, up to a few bytes with sweep and top-k.
        "curve": [[round(bytes_up * e.round / rounds), round(e.loss, 5)] for e in outcome.result.evaluations],
    }


def recorded_runs(path: Path, rounds: int) -> list[dict[str, Any]]:
    """Return the runs in an existing result file, if they have the same number of rounds."""
    if not path.exists():
        return []
    result = json.loads(path.read_text(encoding="utf-8"))
    return list(result["runs"]) if result["rounds"] == rounds else []


def bytes_to(run: dict[str, Any], target: float) -> float | None:
    """Return the payload bytes sent until the loss first reached `target`, interpolated linearly, or None."""
    before = None
    for sent, loss in run["curve"]:
        if loss <= target:
            if before is None:
                return float(sent)
            fraction = (before[1] - target) / (before[1] - loss)
            return float(before[0] + fraction * (sent - before[0]))
        before = sent, loss
    return None


def late_loss(run: dict[str, Any]) -> float:
    """Return the mean test loss over the last quarter of a run, which averages out evaluation noise."""
    losses = [loss for _, loss in run["curve"]]
    return statistics.fmean(losses[-(-3 * len(losses) // 4) :])


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--task", choices=tuple(SETTINGS), default="digits", help="default digits")
    parser.add_argument("--rounds", type=int, help="rounds of each run (default 400, cifar10 300)")
    parser.add_argument("--resume", action="store_true", help="skip the runs that are already recorded")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    rounds, target = SETTINGS[arguments.task]
    rounds = arguments.rounds or rounds
    task = make_task(arguments.task, arguments.data_dir)
    name = f"convergence_{arguments.task}"
    runs = recorded_runs(arguments.output or _bench.RESULTS / f"{name}.json", rounds) if arguments.resume else []
    completed = {(r["selection"], r["wire_dtype"], r["seed"]) for r in runs}
    cases = [case for case in CASES if is_supported(case[0])]
    for seed in seeds:
        for selection, wire_dtype in cases:
            if (selection, wire_dtype, seed) in completed:
                continue
            runs.append(measure(task, selection, wire_dtype, seed, rounds))
            value = runs[-1]["accuracy"]
            print(f"{selection} {wire_dtype}, seed {seed}: {value:.4f}", file=sys.stderr, flush=True)

    def values_of(case: tuple[str, str], key: str) -> list[float]:
        return [r[key] for r in runs if (r["selection"], r["wire_dtype"]) == case]

    targets = []
    for selection in ("sweep", "all"):
        mean, worst = (
            statistics.fmean(values_of((selection, "int8"), "accuracy")),
            min(values_of((selection, "float32"), "accuracy")),
        )
        targets.append(_bench.Target(f"{selection}, int8 against float32's worst seed", mean, "at least", worst))
    rows = []
    for case in cases:
        case_runs = [r for r in runs if (r["selection"], r["wire_dtype"]) == case]
        needed = [value for r in case_runs if (value := bytes_to(r, target)) is not None]
        reached = f"{statistics.fmean(needed) / 1e6:.2f}" if len(needed) == len(case_runs) else "not reached"
        rows.append(
            (
                *case,
                _bench.spread(values_of(case, "accuracy"), 4),
                _bench.spread(values_of(case, "loss")),
                _bench.spread([late_loss(r) for r in case_runs]),
                f"{statistics.fmean(values_of(case, 'bytes_up')) / 1e6:.2f}",
                reached,
            )
        )
    headings = ["selection", "values", "test accuracy", "test loss", "over the last quarter", "MB sent per worker"]
    headings.append(f"MB to a loss of {target:g}")
    result = {
        "task": arguments.task,
        "rounds": rounds,
        "density": DENSITY,
        "partition": PARTITION,
        "seeds": seeds,
        "runs": runs,
    }
    return _bench.finish(name, arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
