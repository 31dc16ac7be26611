"""Tests of the examples that run state machines without a transport."""

from __future__ import annotations

import runpy

import pytest

from tests.harness.doc_pages import ROOT, fences


def test_in_memory_example_ends_with_identical_models() -> None:
    example = runpy.run_path(str(ROOT / "examples" / "in_memory.py"))
    workers = [example["Worker"](name, goal) for name, goal in (("a", 1), ("b", 2), ("c", 6))]
    assert 0 < example["run"](workers, 200) < 10
    assert len({worker.x.tobytes() for worker in workers}) == 1
    assert workers[0].x == pytest.approx(3, abs=0.1)


@pytest.mark.extended
def test_exactly_once_example_prints_the_documented_output(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(ROOT / "examples" / "exactly_once.py"), run_name="__main__")
    printed = "$ python examples/exactly_once.py\n" + capsys.readouterr().out
    assert ("console", printed) in fences(ROOT / "examples" / "README.md")
