"""Tests of the line at which `LoopEndWatcher` finds that a script's training has ended."""

from __future__ import annotations

import math
import runpy
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from loscar._attach.loop_end import LoopEndWatcher, current_stack


@pytest.fixture(autouse=True)
def no_other_tracer() -> Iterator[None]:
    tracer = sys.gettrace()
    sys.settrace(None)
    yield
    sys.settrace(tracer)


def run(source: str, directory: Path, started_at: float = math.inf) -> str:
    """Run a script, and return its events: `s` for an optimizer step, `w` for a save and `|` for the detected end."""
    events: list[str] = []
    watcher = LoopEndWatcher(lambda: events.append("|"), [current_stack()], started_at)

    def step() -> None:
        watcher.stop()
        events.append("s")
        watcher.record_step()
        watcher.start()

    script = directory / "script.py"
    script.write_text(textwrap.dedent(source))
    try:
        names = {"optimizer": SimpleNamespace(step=step), "save": lambda *_: events.append("w"), "tqdm": iter}
        runpy.run_path(str(script), names)
    finally:
        watcher.stop()
    assert sys.gettrace() is None
    return "".join(events)


SCRIPTS = {
    "loop over data": ("for x in 'ab':\n    optimizer.step()\nsave()", "ss|w"),
    "one line": ("for x in 'ab': optimizer.step()\nsave()", "ss|w"),
    "while with break": ("n = 0\nwhile True:\n    optimizer.step()\n    n += 1\n    if n == 2: break\nsave()", "ss|w"),
    "save in every epoch": (
        """
        def train():
            for x in 'ab':
                optimizer.step()
        config = {'epochs': 2}
        for epoch in tqdm(range(1, int(config['epochs']) + 1)):
            train()
            save()
        """,
        "sswss|w",
    ),
    "early stopping": (
        """
        for epoch in range(9):
            optimizer.step()
            if epoch == 1:
                break
        save()
        """,
        "ss|w",
    ),
    "two phases": (
        """
        def train(steps):
            for _ in range(steps):
                optimizer.step()
            return steps
        print(train(1))
        save()
        print(train(
            2,
        ))
        save()
        """,
        "swss|w",
    ),
    "warm-up before the loop": ("optimizer.step()\nsave()\nfor _ in 'ab':\n    optimizer.step()\nsave()", "swss|w"),
    "comprehension": (
        "def step():\n    optimizer.step()\n    return 0\nfor e in range(1):\n    [step() for _ in 'ab']\n    save()",
        "ss|w",
    ),
    "generator": (
        """
        def steps():
            for _ in 'ab':
                optimizer.step()
                yield
        for _ in steps():
            save()
        save()
        """,
        "swsw|w",
    ),
    "limit that the loop changes": (
        "n = 3\nfor epoch in range(n):\n    optimizer.step()\n    n = 1\n    save()\nsave()",
        "swswsw|w",
    ),
    "exception": (
        "try:\n    for _ in 'ab':\n        optimizer.step()\n        1 / 0\nexcept ZeroDivisionError:\n    save()",
        "sw",
    ),
}


@pytest.mark.parametrize(("source", "events"), SCRIPTS.values(), ids=SCRIPTS)
def test_end_is_found_after_the_last_step_and_before_the_script_uses_the_model(
    source: str, events: str, tmp_path: Path
) -> None:
    assert run(source, tmp_path) == events


def test_source_that_has_changed_since_the_start_is_not_trusted(tmp_path: Path) -> None:
    assert run(SCRIPTS["loop over data"][0], tmp_path, started_at=0.0) == "ssw"


def test_loop_that_is_certain_to_repeat_is_not_traced(tmp_path: Path) -> None:
    source = "import sys\nfor n in range(3):\n    optimizer.step()\n    assert n == 2 or sys.gettrace() is None"
    assert run(source, tmp_path) == "sss|"
