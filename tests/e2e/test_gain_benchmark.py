"""Smoke test of `benchmarks/speedup/loss_gain.py`."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_benchmark_compares_two_workers_with_one(tmp_path: Path) -> None:
    out = tmp_path / "race.json"
    flags = ["--workers", "2", "--seconds", "4", "--step", "200ms", "--text", str(ROOT / "proto" / "SPEC.md")]
    command = [sys.executable, str(ROOT / "benchmarks" / "speedup" / "loss_gain.py"), *flags, "--output", str(out)]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert out.exists(), process.stderr
    result = json.loads(out.read_text(encoding="utf-8"))
    (run,) = result["runs"]
    losses = run["losses"]
    assert all(map(math.isfinite, [*losses["together"], *losses["alone"], losses["final"]]))
    assert losses["alone"][-1] < losses["alone"][0], "the single worker's loss did not decrease"
    assert run["together"]["sent by a worker, MB"] > 0
    assert run["gain"] == losses["alone"][-1] - losses["together"][-1]
    assert process.returncode == (0 if run["gain"] > 0 else 1)
    assert out.with_suffix(".png").exists()
