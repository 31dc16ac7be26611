"""The examples that are state machines without a transport."""

from __future__ import annotations

import runpy

import pytest
from doc_pages import ROOT, fences


def test_the_workers_of_a_run_in_memory_end_with_one_model() -> None:
    example = runpy.run_path(str(ROOT / "examples" / "in_memory.py"))
    workers = [example["Worker"](name, goal) for name, goal in (("a", 1), ("b", 2), ("c", 6))]
    assert 0 < example["run"](workers, 200) < 10
    assert len({worker.x.tobytes() for worker in workers}) == 1
    assert workers[0].x == pytest.approx(3, abs=0.1)


def test_amounts_are_in_the_total_exactly_once_but_not_without_a_rule(capsys: pytest.CaptureFixture[str]) -> None:
    """And docs/writing-protocols.md shows what the example prints."""
    runpy.run_path(str(ROOT / "examples" / "exactly_once.py"), run_name="__main__")
    [shown] = [body for language, body in fences(ROOT / "docs" / "writing-protocols.md") if language == "console"]
    assert "$ python examples/exactly_once.py\n" + capsys.readouterr().out == shown
