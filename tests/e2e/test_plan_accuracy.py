"""Compares the predictions of `loscar plan` with real processes, whose rounds are limited by emulated links."""

from __future__ import annotations

import json
import statistics
from itertools import pairwise
from pathlib import Path

import pytest
from processes import Processes

from loscar.tasks import load_task

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


@pytest.mark.parametrize("options", ["--density 0.5 --wire-dtype bfloat16", "--wire-dtype float32"])
def test_run_has_the_planned_traffic(options: str, processes: Processes, tmp_path: Path) -> None:
    size = sum(p.numel() for p in load_task("digits").make_model(0).parameters())
    setting = f"--workers 2 --step-time 40ms --link rtt=300ms,rate=100kbit --json {options}".split()
    planning = processes.loscar("plan", "--params", str(size), "--no-split-work", *setting)
    assert planning.wait(60) == 0, planning.err
    run = processes.loscar("run", *setting, "--rounds", "18", "--final-round", "none", "--output", str(tmp_path / "a"))
    assert run.wait(120) == 0, run.err
    merges = [json.loads(line) for line in (tmp_path / "a/workers/w1.rounds.jsonl").read_text().splitlines()]
    rates = [(b["bytes_down"] - a["bytes_down"]) / (b["merged_s"] - a["merged_s"]) for a, b in pairwise(merges[-8:])]
    assert 86_400 * statistics.median(rates) == pytest.approx(json.loads(planning.out)["worker_bytes_per_day"], rel=0.1)
