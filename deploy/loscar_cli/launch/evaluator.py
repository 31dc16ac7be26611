"""The evaluator process of a run on one machine: tests the exact average of the live models.

`loscar run` starts it as `python -m loscar_cli.launch.evaluator`, with a low priority, so that the workers keep the
cores. If it cannot keep up, it skips to the newest complete evaluation round.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from loscar._runner.eval_snapshots import EvalSnapshot, read_round, read_rounds
from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task, load_task
from loscar_cli.launch.processes import init_child_process
from loscar_core.errors import LoscarError
from loscar_core.protocol.replica import Floats
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_proto.system.log_rotation import append_to_series

POLL_S = 0.05
SNAPSHOT_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class AverageModel:
    """The mean of the live models after one round."""

    round: int
    elapsed_s: float
    steps: tuple[int, ...]
    values: Floats


def average_snapshots(vectors: list[EvalSnapshot]) -> AverageModel:
    """Average the vectors, in float64, and return float32. The time is that of the last worker."""
    total = np.zeros(vectors[0].values.size, np.float64)
    for v in vectors:
        total += v.values
    mean = (total / len(vectors)).astype(np.float32)
    return AverageModel(vectors[0].round, max(v.elapsed_s for v in vectors), tuple(v.steps for v in vectors), mean)


class LiveEvaluator:
    """Finds complete evaluation rounds and tests their average.

    Args:
        paths: each worker's file of live vectors.
        task: supplies the model and the test data.
    """

    def __init__(self, paths: list[Path], task: Task) -> None:
        self._paths = paths
        self._task = task
        self._model = task.make_model(0)
        self._view = FlatModel(self._model)
        self._done = 0
        self._writing = len(paths)
        self._seen_at: dict[int, float] = {}

    def next(self) -> AverageModel | None:
        """The average of the newest round that all workers have written, unless it was returned before.

        Dead workers do not write, nor those aside. So half of the workers are enough once `PATIENCE_S` have passed, and
        from then on as many as wrote the last round.
        """
        rounds = Counter(r for p in self._paths for r in read_rounds(p) if r > self._done)
        now = time.monotonic()
        self._seen_at = {r: self._seen_at.get(r, now) for r in rounds}
        for round_ in sorted(rounds, reverse=True):
            patient = now - self._seen_at[round_] < SNAPSHOT_TIMEOUT_S
            needed = self._writing if patient else (len(self._paths) + 1) // 2
            if rounds[round_] < needed:
                continue
            vectors = [read_round(p, round_) for p in self._paths]
            whole = [v for v in vectors if v is not None]
            if len(whole) >= needed:
                self._done, self._writing = round_, len(whole)
                return average_snapshots(whole)
        return None

    def evaluate(self, average: AverageModel) -> dict[str, float | list[int] | None]:
        """Loss and accuracy of an average on the test data, as a line for evaluations.jsonl."""
        dimension = self._view.layout.num_parameters
        self._view.load_parameters(average.values[:dimension])
        self._view.load_buffers(average.values[dimension:])
        result = self._task.evaluate(self._model)
        return {
            "round": average.round,
            "elapsed_s": average.elapsed_s,
            "steps": list(average.steps),
            "loss": result.loss,
            "accuracy": result.accuracy,
        }


def main() -> int:
    settings = init_child_process()
    data_dir = settings.get("data_dir")
    os.nice(19)
    import torch

    torch.set_num_threads(1)
    try:
        evaluator = LiveEvaluator(
            [Path(slot) for slot in settings["slots"]],
            load_task(settings["task"], None if data_dir is None else Path(data_dir)),
        )
    except LoscarError as error:
        print(f"loscar: {error}", file=sys.stderr)
        return error.exit_code
    expendable = BestEffortWrites(settings["out"])
    while True:
        average = evaluator.next()
        if average is None:
            time.sleep(POLL_S)
            continue
        line = json.dumps(evaluator.evaluate(average)) + "\n"
        with expendable:
            append_to_series(Path(settings["out"]), line, "elapsed_s")


if __name__ == "__main__":
    sys.exit(main())
