"""The race of `benchmarks/speedup/loss_gain.py`, short and small: that it still fits the session, the server and the links."""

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
def test_two_machines_race_against_one(tmp_path: Path) -> None:
    out = tmp_path / "race.json"
    flags = ["--workers", "2", "--seconds", "4", "--step", "200ms", "--text", str(ROOT / "docs" / "cli.md")]
    command = [sys.executable, str(ROOT / "benchmarks" / "speedup" / "loss_gain.py"), *flags, "--output", str(out)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert out.exists(), done.stderr
    result = json.loads(out.read_text(encoding="utf-8"))
    (run,) = result["runs"]
    losses = run["losses"]
    assert all(map(math.isfinite, [*losses["together"], *losses["alone"], losses["final"]]))
    assert losses["alone"][-1] < losses["alone"][0], "the machine alone has learned nothing"
    assert run["together"]["sent by a worker, MB"] > 0
    assert run["gain"] == losses["alone"][-1] - losses["together"][-1]
    assert done.returncode == (0 if run["gain"] > 0 else 1)
    assert out.with_suffix(".png").exists()
