"""Tests that `benchmarks/papers/paper.py` works with the current merge rules and tasks."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import pytest

from benchmarks.papers import paper


def test_paper_experiments_run(tiny_data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    rows = [f"{'+1' if a > 60 else '-1'} {a}:1 {b}:1" for a, b in np.sort(rng.integers(1, 124, (400, 2))) if a < b]
    (tiny_data / "a9a").write_text("\n".join(rows))
    out = tmp_path / "paper.json"
    flags = ["--only", "main", "--seeds", "0", "--data-dir", str(tiny_data), "--output", str(out)]
    monkeypatch.setattr(sys, "argv", ["paper.py", *flags])
    assert paper.main() == 0
    (losses,) = json.loads(out.read_text())["mean_loss"].values()
    # With the delay, overlapping workers take more steps in a round than blocking ones, and the merges differ.
    assert losses["delay-corrected"][1] < losses["blocking"][1] < losses["blocking"][0]
    assert losses["delay-corrected"][1] != losses["overwrite"][1]
