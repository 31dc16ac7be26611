"""The pages of results against the files in benchmarks/results/."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks import _bench, _tables, figures
from tests.harness.paths import ROOT

RESULT_NAMES = sorted(path.stem for path in _bench.RESULTS.glob("*.json"))
TEXT = "".join(page.read_text(encoding="utf-8") for page in figures.PAGES)


@pytest.mark.parametrize("page", figures.PAGES, ids=lambda page: page.name)
def test_tables_match_the_result_files(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert figures.BLOCK.search(text)
    assert text == figures.with_tables(page), "run python benchmarks/figures.py"


def test_each_table_stands_once() -> None:
    shown = figures.BLOCK.findall(TEXT)
    assert len(shown) == len(set(shown))
    assert set(_tables.SUMMARIES) <= set(shown)
    other_pages = set(ROOT.glob("docs/**/*.md")) - set(figures.PAGES)
    assert [page for page in other_pages if figures.BLOCK.search(page.read_text(encoding="utf-8"))] == []


def test_each_result_is_shown_or_listed_for_developers() -> None:
    shown = {name.partition(":")[0].partition(".")[0] for name in figures.BLOCK.findall(TEXT)}
    assert [name for name in RESULT_NAMES if name not in shown and f"| `{name}` |" not in TEXT] == []


def test_commands_name_existing_benchmarks() -> None:
    scripts = re.findall(r"python (benchmarks/\S+\.py)", TEXT)
    assert scripts
    assert [script for script in scripts if not (ROOT / script).is_file()] == []


def test_each_result_names_a_commit_without_local_changes() -> None:
    commits = {name: _tables.load(name)["machine"]["commit"] for name in RESULT_NAMES}
    assert [name for name, commit in commits.items() if not re.fullmatch("[0-9a-f]{7,}", commit)] == []


def test_new_result_records_its_commit_and_processor_and_fails_with_errors(tmp_path: Path) -> None:
    head = subprocess.run(["git", "-C", ROOT, "rev-parse", "HEAD"], capture_output=True, text=True, check=False)
    if head.returncode:
        pytest.skip("not a Git repository")
    output = tmp_path / "result.json"
    arguments = _bench.parser("").parse_args(["--output", str(output)])
    assert _bench.finish("example", arguments, {}, ["value"], [[1]]) == 0
    assert _bench.finish("example", arguments, {}, ["value"], [[1]], errors=["an invariant is violated"]) == 1
    machine = json.loads(output.read_text(encoding="utf-8"))["machine"]
    assert re.fullmatch(r"[0-9a-f]{7,}\+?", machine["commit"])
    assert head.stdout.startswith(machine["commit"].removesuffix("+"))
    assert re.fullmatch(r"\d{4}-\d\d-\d\d", machine["date"])
    assert machine["cpu"] == _bench.cpu_model()
