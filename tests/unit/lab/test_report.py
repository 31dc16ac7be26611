"""Tests of `loscar report`: the saved page, its embedded history, and incomplete or invalid run directories.

tests/e2e/test_dashboard_browser.py tests how a browser shows the page.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from loscar_cli.main import main
from loscar_cli.run_dir.reader import read_summary

NAME = '</script><script>alert("1")'


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("recorded")
    flags = [
        "--task",
        "tests.harness.scripts.tiny_task:Tiny",
        "--workers",
        "2",
        "--step-time",
        "500ms",
        "--sync-interval",
        "1s",
    ]
    assert main(["simulate", *flags, "--rounds", "9", "--eval-every", "3", "--output", str(directory)]) == 0
    return directory


@pytest.fixture
def run_dir(recorded: Path, tmp_path: Path) -> Path:
    """A copy of a simulation's run directory, which the test may change."""
    return Path(shutil.copytree(recorded, tmp_path / "first"))


def embedded_state(page: Path) -> dict[str, Any]:
    (text,) = re.findall(r'<script id="saved-state"[^>]*>(.*?)</script>', page.read_text(encoding="utf-8"), re.DOTALL)
    state: dict[str, Any] = json.loads(text)
    return state


def report(run_dir: Path) -> dict[str, Any]:
    assert main(["report", str(run_dir)]) == 0
    return embedded_state(run_dir / "report.html")


def test_page_refers_to_no_other_file(run_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = tmp_path / "page.html"
    page.write_text("an old report")
    assert main(["report", str(run_dir), "--output", str(page)]) == 0
    assert capsys.readouterr().out == f"wrote the report to {page}\n"
    html = page.read_text(encoding="utf-8")
    assert re.findall(r'\b(?:src|href)="([^"]*)"', html) == ["data:,"]
    assert "<style>\n:root" in html
    assert "The MIT License" in html
    assert html.index('id="events"') < html.index('id="saved-state"') < html.index('<script>\n"use strict"')


def test_page_contains_the_history_and_the_test_results(run_dir: Path) -> None:
    state, summary = report(run_dir), read_summary(run_dir)
    assert summary is not None
    assert (state["run"]["name"], state["run"]["phase"]) == ("first", "finished")
    assert [member["name"] for member in state["members"]] == ["w0", "w1"]
    assert [len(points) >= 3 for points in state["losses"].values()] == [True, True]
    assert state["gain"].startswith("Finished in ")
    assert state["events"][-1][1] == pytest.approx(summary["virtual_seconds"], abs=0.01)
    steps = [point.pop() for point in state["report"]["test_losses"]]
    assert steps == sorted(set(steps))
    assert str(steps[-1]) == state["summary"]["step"]
    assert state["report"] == {
        "note": "saved report of a simulation",
        "tiles": {"test loss": f"{summary['loss']:.4f}", "test accuracy": f"{summary['accuracy']:.1%}"},
        "test_losses": [[e["time"], e["loss"]] for e in summary["evaluations"]],
    }


def test_workers_that_left_at_the_end_are_still_listed(run_dir: Path) -> None:
    metrics = run_dir / "metrics.jsonl"
    *earlier, last = metrics.read_text().splitlines()
    final = json.loads(last)
    final["members"] = [{**final["members"][1], "steps": 777}]
    metrics.write_text("\n".join([*earlier, json.dumps(final), ""]))
    left, stayed = report(run_dir)["members"]
    assert (left["name"], stayed["name"]) == ("w0", "w1")
    assert "777" in stayed["cells"]


def test_worker_name_cannot_inject_markup(run_dir: Path) -> None:
    metrics = run_dir / "metrics.jsonl"
    metrics.write_text(metrics.read_text().replace('"w1"', json.dumps(NAME)))
    assert list(report(run_dir)["losses"]) == ["w0", NAME]
    assert (run_dir / "report.html").read_text(encoding="utf-8").count("<script") == 4


def test_interrupted_run_can_be_reported(run_dir: Path) -> None:
    (run_dir / "summary.json").unlink()
    (run_dir / "evaluations.jsonl").write_text('{"elapsed_s": 1, "loss": 2}\n{"elapsed_s": 2, "loss": NaN}\n{"ela')
    metrics = run_dir / "metrics.jsonl"
    metrics.write_text("".join(metrics.read_text().splitlines(keepends=True)[:4]) + '{"round": 5, "ki')
    state = report(run_dir)
    assert (state["run"]["phase"], state["sample"]) == ("running", 4)
    note = "saved report of a simulation; the run had not finished"
    assert state["report"] == {"note": note, "tiles": {}, "test_losses": [[1, 2, ANY]]}


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("config.toml", "task = ", "config.toml cannot be read: Invalid value"),
        ("summary.json", "[]", "summary.json is damaged, or from a newer release: Expected `object`"),
        ("metrics.jsonl", "[]\n", "metrics.jsonl cannot be read: invalid status JSON"),
        ("metrics.jsonl", '{"elapsed_s": -1}\n', "has no metrics of a started run"),
        ("evaluations.jsonl", "no JSON\n", "evaluations.jsonl cannot be read: line 1 is not a JSON object"),
        ("evaluations.jsonl", '{"loss": 1}\n', "evaluations.jsonl cannot be read: line 1 has no elapsed_s"),
    ],
)
def test_unusable_file_is_named_in_the_error(
    name: str, content: str, message: str, run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (run_dir / name).write_text(content)
    assert main(["report", str(run_dir)]) == 3
    assert message in capsys.readouterr().err
    assert not (run_dir / "report.html").exists()


def test_unwritable_output_is_reported(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = run_dir / "config.toml" / "page.html"
    assert main(["report", str(run_dir), "--output", str(page)]) != 0
    assert capsys.readouterr().err.startswith(f"loscar: {page} cannot be written: Not a directory\n")


def test_page_shows_round_times_absences_and_finished_workers(run_dir: Path) -> None:
    statuses = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    del statuses[-3]["members"][1]
    (run_dir / "metrics.jsonl").write_text("".join(f"{json.dumps(status)}\n" for status in statuses))
    state = report(run_dir)
    assert state["gaps"] == {"w1": [state["sample"] - 1]}
    assert [member["cells"][0] for member in state["members"]] == ["finished", "finished"]
    assert len(state["round_times"]) >= 5
    assert all(1 <= seconds <= 2.2 for _, _, seconds in state["round_times"])
