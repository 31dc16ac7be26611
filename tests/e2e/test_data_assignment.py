"""Tests that workers of unequal speed train on every sample of a split dataset, despite failures.

One worker is killed, another joins late, and the server restarts.
"""

from __future__ import annotations

import signal
from collections import Counter
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from doc_pages import ROOT
from processes import Process, Processes, status_of, wait_until

from loscar_core.data.sample_ranges import sample_indices
from loscar_server.checkpoint import read_checkpoint

pytestmark = pytest.mark.timeout(900)
LENGTH = 400
STARTUP_TIMEOUT_S = 300.0
"""Startup timeout. Four processes import large libraries at the same time."""
LIBRARIES = {"datasets": "datasets", "stream": "datasets"}
"""The library that each kind of data source needs."""


def with_library(kind: str) -> Any:
    missing = pytest.mark.skipif(find_spec(LIBRARIES[kind]) is None, reason=f"{LIBRARIES[kind]} is not installed")
    return pytest.param(kind, marks=[pytest.mark.long, missing])


def recorded_sample_counts(checkpoint: Path) -> Counter[int]:
    """Return how often each sample was trained on, according to the server's checkpoint."""
    [assignment] = read_checkpoint(checkpoint).data
    known = (n for start, stop in assignment.trained for n in range(start, stop))
    size = LENGTH // assignment.length  # Samples per item.
    indices = (index for n in known for index in sample_indices((n, n + 1), assignment.length, assignment.seed))
    return Counter(index * size + i for index in indices for i in range(size))


@pytest.mark.parametrize(
    "kind",
    [
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("torch", "files")),
        *map(with_library, LIBRARIES),
    ],
)
def test_every_sample_is_trained_despite_failures(kind: str, processes: Processes, tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    flags = [
        "--run-name",
        "shared",
        "--checkpoint-dir",
        str(saved),
        "--checkpoint-every",
        "1s",
        "--worker-timeout",
        "4s",
    ]
    flags += ["--recovery-timeout", "6s"]  # How long the end of the run may wait for the killed worker.
    server = processes.server(*flags, "--min-workers", "3")

    def start(name: str, pause_s: float) -> Process:
        script = str(ROOT / "tests" / "harness" / "data_split_script.py")
        return processes.python(script, kind, server.address, str(tmp_path / f"{name}.txt"), str(pause_s))

    def trained(name: str = "*") -> Counter[int]:
        files = tmp_path.glob(f"{name}.txt")
        return Counter(int(number) for file in files for number in file.read_text(encoding="utf-8").split())

    slow, doomed, fast = start("slow", 0.04), start("doomed", 0.01), start("fast", 0.01)
    wait_until(lambda: trained().total() > LENGTH, "an epoch", STARTUP_TIMEOUT_S)
    doomed.signal(signal.SIGKILL)
    late = start("late", 0.01)
    wait_until(lambda: trained("late").total() > 100, "the late worker trains", STARTUP_TIMEOUT_S)

    before, checkpoints = trained().total(), set(saved.glob("state*"))
    wait_until(lambda: set(saved.glob("state*")) - checkpoints, "a checkpoint")
    server.signal(signal.SIGKILL)
    server.wait()
    killed = trained().total()
    wait_until(lambda: trained().total() > killed + 100, "the workers train without a server")
    server = processes.server(*flags, "--linger", "100s", "--resume", listen=server.address)
    wait_until(
        lambda: sum(m.steps > 0 for m in status_of(server.address).members) == 3, "all workers report their progress"
    )
    in_doubt = trained().total() - before + trained("doomed").total()

    goal = status_of(server.address).epochs + 2
    wait_until(lambda: status_of(server.address).epochs > goal, "two more epochs")
    assert processes.loscar("stop", server.address).wait() == 0
    assert [machine.wait() for machine in (slow, fast, late)] == [0, 0, 0], slow.err + fast.err + late.err
    counts, known = trained(), recorded_sample_counts(max(saved.glob("state*")))
    assert known.total() > 2 * LENGTH
    assert counts >= known, "samples were lost"
    twice = counts.total() - round(status_of(server.address).epochs * LENGTH)
    assert 0 <= twice <= in_doubt, "more samples were repeated than the failures explain"
    assert trained("fast").total() > trained("slow").total()
    server.signal(signal.SIGINT)
    assert server.wait() == 0
