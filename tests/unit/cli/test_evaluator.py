"""Tests of how the evaluator of `loscar run` chooses rounds from the snapshots that workers write."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from loscar._runner.eval_snapshots import EvalSnapshot, EvalSnapshotWriter
from loscar.tasks import load_task
from loscar_cli.launch import evaluator


def test_evaluator_waits_only_once_for_worker_without_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = load_task("digits")
    paths = [tmp_path / f"w{i}" for i in range(3)]
    live = evaluator.LiveEvaluator(paths, task)
    size = sum(p.numel() for p in task.make_model(0).parameters())
    writers = [EvalSnapshotWriter(path, size) for path in paths]

    def write_and_evaluate(round_: int, *workers: int) -> list[int] | None:
        for i in workers:
            writers[i].write(EvalSnapshot(round_, float(round_), round_ + i, np.full(size, i, np.float32)))
        evaluation = live.next_average_model()
        return None if evaluation is None else list(evaluation.steps)

    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 1e9)
    assert write_and_evaluate(10, 0, 1, 2) == [10, 11, 12]
    assert write_and_evaluate(20, 0, 1) is None
    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 0.0)
    assert write_and_evaluate(20) == [20, 21]
    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 1e9)
    assert write_and_evaluate(30, 0) is None
    assert write_and_evaluate(30, 1) == [30, 31]
    assert write_and_evaluate(40, 0, 1, 2) == [40, 41, 42]
    assert write_and_evaluate(50, 0, 1) is None, "a worker that writes again must be waited for"
