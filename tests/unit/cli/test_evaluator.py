"""Which rounds the evaluator of `loscar run` tests, by the files that workers write."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from loscar._runner.eval_snapshots import EvalSnapshot, EvalSnapshotWriter
from loscar.tasks import load_task
from loscar_cli.launch import evaluator


def test_it_does_not_wait_again_for_a_worker_that_does_not_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = load_task("digits")
    paths = [tmp_path / f"w{i}" for i in range(3)]
    live = evaluator.LiveEvaluator(paths, task)
    size = sum(p.numel() for p in task.make_model(0).parameters())
    writers = [EvalSnapshotWriter(path, size) for path in paths]

    def written(round_: int, *workers: int) -> list[int] | None:
        for i in workers:
            writers[i].write(EvalSnapshot(round_, float(round_), round_ + i, np.full(size, i, np.float32)))
        found = live.next()
        return None if found is None else list(found.steps)

    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 1e9)
    assert written(10, 0, 1, 2) == [10, 11, 12]
    assert written(20, 0, 1) is None
    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 0.0)
    assert written(20) == [20, 21]
    monkeypatch.setattr(evaluator, "SNAPSHOT_TIMEOUT_S", 1e9)
    assert written(30, 0) is None
    assert written(30, 1) == [30, 31]
    assert written(40, 0, 1, 2) == [40, 41, 42]
    assert written(50, 0, 1) is None, "it writes again, so it is waited for"
