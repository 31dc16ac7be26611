"""Real machines of unequal speed share a data set, while one is killed, one comes late and the server restarts: counted
sample by sample."""

from __future__ import annotations

import signal
from collections import Counter
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from doc_pages import ROOT
from processes import Process, Processes, status_of, wait_until

from loscar_core.data.ranges import sample_indices, subtract_ranges
from loscar_server.checkpoint import read_checkpoint

pytestmark = pytest.mark.timeout(900)
LENGTH = 400
BEGIN_S = 300.0
"""Four processes import large libraries at a time."""
LIBRARIES = {"datasets": "datasets", "stream": "datasets", "trainer": "transformers", "lightning": "lightning"}
"""What each kind needs."""


def with_library(kind: str) -> Any:
    missing = pytest.mark.skipif(find_spec(LIBRARIES[kind]) is None, reason=f"{LIBRARIES[kind]} is not installed")
    return pytest.param(kind, marks=[pytest.mark.long, missing])


def said_to_be_trained(checkpoint: Path) -> Counter[int]:
    """How often each sample was trained, as the server knows."""
    [told] = read_checkpoint(checkpoint).data
    known = (
        n for start, stop in subtract_ranges([(0, told.assigned[-1][0])], told.assigned) for n in range(start, stop)
    )
    size = LENGTH // told.length  # of a unit
    places = (place for n in known for place in sample_indices((n, n + 1), told.length, told.seed))
    return Counter(place * size + i for place in places for i in range(size))


@pytest.mark.parametrize(
    "kind",
    [
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("torch", "files", "script")),
        *map(with_library, LIBRARIES),
    ],
)
def test_every_sample_is_trained_whatever_fails(kind: str, processes: Processes, tmp_path: Path) -> None:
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
    flags += ["--recovery-timeout", "6s"]  # so long the run's end may wait for the doomed one
    server = processes.server(*flags, "--min-workers", "3")

    def start(name: str, pause_s: float) -> Process:
        script = str(ROOT / "tests" / "harness" / "data_split_script.py")
        return processes.python(script, kind, server.address, str(tmp_path / f"{name}.txt"), str(pause_s))

    def trained(name: str = "*") -> Counter[int]:
        files = tmp_path.glob(f"{name}.txt")
        return Counter(int(number) for file in files for number in file.read_text(encoding="utf-8").split())

    slow, doomed, fast = start("slow", 0.04), start("doomed", 0.01), start("fast", 0.01)
    wait_until(lambda: trained().total() > LENGTH, "an epoch", BEGIN_S)
    doomed.signal(signal.SIGKILL)
    late = start("late", 0.01)
    wait_until(lambda: trained("late").total() > 100, "the late one trains", BEGIN_S)

    before, checkpoints = trained().total(), set(saved.glob("state*"))
    wait_until(lambda: set(saved.glob("state*")) - checkpoints, "a checkpoint")
    server.signal(signal.SIGKILL)
    server.wait()
    killed = trained().total()
    wait_until(lambda: trained().total() > killed + 100, "they train on without a server")
    server = processes.server(*flags, "--linger", "100s", "--resume", listen=server.address)
    wait_until(
        lambda: sum(m.steps > 0 for m in status_of(server.address).members) == 3, "all have said what they trained"
    )
    in_doubt = trained().total() - before + trained("doomed").total()

    goal = status_of(server.address).epochs + 2
    wait_until(lambda: status_of(server.address).epochs > goal, "two more epochs")
    assert processes.loscar("stop", "--server", server.address).wait() == 0
    assert [machine.wait() for machine in (slow, fast, late)] == [0, 0, 0], slow.err + fast.err + late.err
    counts, known = trained(), said_to_be_trained(max(saved.glob("state*")))
    assert known.total() > 2 * LENGTH
    assert counts >= known, "samples were lost"
    twice = counts.total() - round(status_of(server.address).epochs * LENGTH)
    assert 0 <= twice <= in_doubt, "samples were trained twice without a reason"
    assert trained("fast").total() > trained("slow").total()
    server.signal(signal.SIGINT)
    assert server.wait() == 0
