"""Compares the predictions of `loscar plan` with real processes over emulated links.

Rounds are long compared with the delays of a busy machine. tests/unit/lab/test_plan.py tests the arithmetic without
a clock.
"""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

import pytest
from processes import Processes

from loscar.tasks import load_task

WORKERS, ROUNDS = 2, 6
SETTING = ["--workers", str(WORKERS), "--step-time", "40ms", "--link", "rtt=200ms,rate=100kbit"]
SETTING += ["--density", "0.5", "--wire-dtype", "bfloat16", "--no-split-work"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    ("options", "idle_fractions"),
    [
        ("--local-steps 10 --overlap-steps 0", (0.71, 0.71)),
        ("", (0.0, 0.0)),
        ("--local-steps 10 --overlap-steps 10", (0.42, 0.42)),
        ("--local-steps 20 --overlap-steps 0 --slowdown 1,2", (0.69, 0.38)),
    ],
    ids=["blocking", "overlapped", "fixed overlap", "unequal"],
)
def test_run_matches_the_plan(
    options: str, idle_fractions: tuple[float, float], processes: Processes, tmp_path: Path
) -> None:
    """The idle fraction and the traffic are within 10% of the prediction."""
    size = sum(p.numel() for p in load_task("digits").make_model(0).parameters())
    planning = processes.loscar("plan", "--params", str(size), *SETTING, *options.split(), "--json")
    assert planning.wait(60) == 0, planning.err
    plan = json.loads(planning.out)
    assert plan["idle_fraction"] == pytest.approx(idle_fractions, abs=0.01)

    words = shlex.split(plan["commands"]["try"])
    assert words[0] == "loscar"
    out = tmp_path / "out"
    run = processes.loscar(*words[1:], "--rounds", str(ROUNDS), "--final-round", "none", "--json", "--output", str(out))
    assert run.wait(120) == 0, run.err
    summary = json.loads((out / "summary.json").read_text())

    assert summary["rounds"] == ROUNDS
    for measured, expected in zip(summary["idle_fraction"], plan["idle_fraction"], strict=True):
        assert measured == pytest.approx(expected, rel=0.1, abs=0.01)
    for worker in range(WORKERS):
        lines = (out / "workers" / f"w{worker}.rounds.jsonl").read_text().splitlines()
        merges = [json.loads(line) for line in lines]
        # Measure between two merges, so that joining and leaving do not count. A contribution is in flight at both
        # ends, which adds up to one contribution.
        first, last = merges[0], merges[-1]
        days = (last["merged_s"] - first["merged_s"]) / 86_400
        # A contribution that precedes the worker's first step has no values.
        num_uploads = ROUNDS if first["local_steps"] else ROUNDS - 1
        for direction, count in (("up", num_uploads), ("down", ROUNDS)):
            assert summary[f"bytes_{direction}"][worker] == count * plan["round_payload_bytes"]
            assert _bytes_between(last, first, direction) / days == pytest.approx(
                plan["worker_payload_bytes_per_day"], rel=0.1
            )
            wire = summary[f"bytes_wire_{direction}"][worker] - _initial_model_bytes(plan, worker, direction)
            framing = plan[f"round_wire_bytes_{direction}"] - plan["round_payload_bytes"]
            assert 0 < framing < 0.1 * plan["round_payload_bytes"]
            assert wire == pytest.approx(count * plan[f"round_wire_bytes_{direction}"], rel=0.1)


def _bytes_between(last: dict[str, Any], first: dict[str, Any], direction: str) -> int:
    return int(last[f"bytes_{direction}"] - first[f"bytes_{direction}"])


def _initial_model_bytes(plan: dict[str, Any], worker: int, direction: str) -> int:
    """Return the bytes of the initial model. Only the first worker sends it; the other builds it from the seed."""
    return int(plan["start_bytes"]) if (worker, direction) == (0, "up") else 0
