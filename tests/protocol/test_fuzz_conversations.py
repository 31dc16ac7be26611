"""Tests of the fuzzer itself: its seed inputs, its mutations and a short unguided run."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.harness.processes.commands import Processes
from tests.protocol.fuzz.conversation import MESSAGE, SERVERS, WorkerTarget, drive, frames
from tests.protocol.fuzz.honest import honest_runs
from tests.protocol.fuzz.mutations import mutated

FUZZ = Path(__file__).parent / "fuzz"


def test_honest_conversations_commit_rounds_without_rejections() -> None:
    """Mutations of conversations that end at the hello would never reach the rounds."""
    runs = honest_runs()
    assert len(runs) == 6 * len(SERVERS) + 2
    for data in runs:
        target = drive(data)
        if isinstance(target, WorkerTarget):
            assert target.engine.replica.position.round >= 5
            assert target.engine.contribution_log.included >= 4
            assert not target.ended
        else:
            assert target.machine.replica is not None
            assert target.machine.replica.position.round >= 3
            assert not target.rejections
    slow = drive(runs[-1])
    assert isinstance(slow, WorkerTarget)
    assert slow.engine.replica.history.last(1)[-1].plan.kind.is_async


@pytest.mark.slow
def test_mutated_conversations_violate_no_invariant() -> None:
    rng = random.Random(5)
    pool = honest_runs()
    rejections: dict[str, int] = {}
    rounds = merged = 0
    for _ in range(300):
        target = drive(mutated(rng.choice(pool), rng))
        if isinstance(target, WorkerTarget):
            merged += target.merged > 1
            continue
        machine = target.machine
        rounds += machine.replica is not None and machine.replica.position.round > 1
        for kind, count in target.rejections.items():
            rejections[kind] = rejections.get(kind, 0) + count
    # The mutations must cause rejections, but many conversations must still reach the rounds.
    assert rounds > 100
    assert merged > 30
    assert rejections["MalformedMessageError"] > 30
    assert len(rejections) > 4


def test_mutated_conversations_remain_parseable() -> None:
    rng = random.Random(6)
    [data, *_] = honest_runs()
    original = [f for f in frames(data) if f[0] == MESSAGE]
    changed = [f for f in frames(mutated(data, rng)) if f[0] == MESSAGE]
    assert len(original) > 10
    assert len(changed) > len(original) // 2
    assert any(mutated(data, rng) != data for _ in range(3))


@pytest.mark.extended
def test_fuzzer_command_reports_its_counts(processes: Processes, tmp_path: Path) -> None:
    fuzz = processes.python(str(FUZZ), "--blind", "--runs", "60", "--seed", "3", "--crashes", str(tmp_path / "crashes"))
    assert fuzz.wait() == 0, fuzz.err
    inputs, crashes, hangs, memory = fuzz.out.splitlines()
    assert inputs.startswith("inputs   60 in ")
    assert inputs.endswith("mutated from seed 3")
    assert crashes == "crashes  0"
    assert hangs.startswith("hangs    0 ")
    assert "MB after 10 % of the inputs" in memory
    assert not (tmp_path / "crashes").exists()
    short = processes.python(str(FUZZ), "--blind", "--runs", "1e9", "--seconds", "0.2")
    assert short.wait() == 1  # It ran fewer inputs than requested.
    assert "1000000000 were wanted" in short.out
