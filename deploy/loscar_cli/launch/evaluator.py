"""The evaluator process of a local run: tests the exact average of the workers' local models during training.

`loscar run` starts it as `python -m loscar_cli.launch.evaluator`. It runs at low priority, so that it does not slow
down the workers. If it falls behind, it skips to the latest complete evaluation round.
"""

from __future__ import annotations

import json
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
from loscar_core.protocol.global_model_replica import Floats
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_proto.system.log_rotation import append_to_series
from loscar_proto.system.processes import lower_priority

SNAPSHOT_POLL_INTERVAL_S = 0.05
SNAPSHOT_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class AverageModel:
    """The mean of the workers' local models after one round.

    Attributes:
        elapsed_s: Run time at which the last worker took its snapshot.
        steps: Optimizer steps of each worker that is included in the mean.
        values: Flat float32 array of the parameters, followed by the buffers.
    """

    round: int
    elapsed_s: float
    steps: tuple[int, ...]
    values: Floats


def average_snapshots(snapshots: list[EvalSnapshot]) -> AverageModel:
    """Average the workers' snapshots of one round, accumulating in float64."""
    total = np.zeros(snapshots[0].values.size, np.float64)
    for snapshot in snapshots:
        total += snapshot.values
    mean = (total / len(snapshots)).astype(np.float32)
    return AverageModel(
        snapshots[0].round,
        max(snapshot.elapsed_s for snapshot in snapshots),
        tuple(snapshot.steps for snapshot in snapshots),
        mean,
    )


class LiveEvaluator:
    """Polls the workers' evaluation snapshots and tests their average.

    Args:
        paths: Snapshot file of each worker.
        task: Task that provides the model and the test data.
    """

    def __init__(self, paths: list[Path], task: Task) -> None:
        self._paths = paths
        self._task = task
        self._model = task.make_model(0)
        self._flat_model = FlatModel(self._model)
        self._last_round = 0
        self._num_writers = len(paths)
        self._first_seen_s: dict[int, float] = {}

    def next_average_model(self) -> AverageModel | None:
        """Return the average of the latest round that all workers have written, or None if there is no new such round.

        Dead workers and stragglers write no snapshots. After `SNAPSHOT_TIMEOUT_S`, half of the workers are therefore
        enough, and later rounds wait only for as many workers as the last returned round had.
        """
        rounds = Counter(r for p in self._paths for r in read_rounds(p) if r > self._last_round)
        now = time.monotonic()
        self._first_seen_s = {r: self._first_seen_s.get(r, now) for r in rounds}
        for round_ in sorted(rounds, reverse=True):
            within_timeout = now - self._first_seen_s[round_] < SNAPSHOT_TIMEOUT_S
            needed = self._num_writers if within_timeout else (len(self._paths) + 1) // 2
            if rounds[round_] < needed:
                continue
            snapshots = [read_round(p, round_) for p in self._paths]
            valid = [snapshot for snapshot in snapshots if snapshot is not None]
            if len(valid) >= needed:
                self._last_round, self._num_writers = round_, len(valid)
                return average_snapshots(valid)
        return None

    def evaluate(self, average: AverageModel) -> dict[str, float | list[int] | None]:
        """Test the average model and return a record for evaluations.jsonl."""
        num_parameters = self._flat_model.layout.num_parameters
        self._flat_model.load_parameters(average.values[:num_parameters])
        self._flat_model.load_buffers(average.values[num_parameters:])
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
    lower_priority()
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
    best_effort = BestEffortWrites(settings["out"])
    while True:
        average = evaluator.next_average_model()
        if average is None:
            time.sleep(SNAPSHOT_POLL_INTERVAL_S)
            continue
        line = json.dumps(evaluator.evaluate(average)) + "\n"
        with best_effort:
            append_to_series(Path(settings["out"]), line, "elapsed_s")


if __name__ == "__main__":
    sys.exit(main())
