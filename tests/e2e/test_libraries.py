"""Runs each training library's example with two workers. `make test-extra NAME=long` installs the libraries."""

from __future__ import annotations

import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.harness.doc_pages import ROOT
from tests.harness.processes.commands import Processes

EXAMPLES_DIR = ROOT / "examples" / "libraries"
SCRIPTS = sorted(path.stem for path in EXAMPLES_DIR.glob("*.py"))
WAIT_S = 300.0


@pytest.mark.long
@pytest.mark.timeout(2 * WAIT_S)
@pytest.mark.skipif(find_spec("ultralytics") is None, reason="the libraries are not installed")
@pytest.mark.parametrize("name", SCRIPTS)
def test_both_workers_save_the_same_model(name: str, processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "2", "--duration", "5s", "--linger", f"{2 * WAIT_S}s")
    script = EXAMPLES_DIR / f"{name}.py"
    joins_itself = re.search(r"loscar\.(join|attach)", script.read_text(encoding="utf-8"))
    started = []
    for worker in ("first", "second"):
        (tmp_path / worker).mkdir()
        command, join = [str(script), str(tmp_path / worker)], {"LOSCAR_JOIN": server.address}
        attached = ("-m", "loscar_cli", "join", "--connect-timeout", "200s", "--", sys.executable)
        started.append(processes.python(*(() if joins_itself else attached), *command, cwd=tmp_path / worker, **join))
    assert [worker.wait(WAIT_S) for worker in started] == [0, 0], started[0].err + started[1].err
    first, second = (re.findall("^saved .*", worker.out, re.MULTILINE) for worker in started)
    assert len(first) == 1
    assert first == second


def test_page_lists_each_example_with_its_tested_version() -> None:
    page = (ROOT / "docs" / "libraries.md").read_text(encoding="utf-8")
    page = page.partition("\n## ")[0]
    assert set(re.findall(r"examples/libraries/(\w+)\.py", page)) == set(SCRIPTS)
    pinned = dict(
        re.findall("^(.+)==(.+)$", (EXAMPLES_DIR / "requirements.txt").read_text(encoding="utf-8"), re.MULTILINE)
    )
    for library, version in re.findall(r"^\| (?:\[)?([\w-]+)(?:\]\S+)? ([\d.]+\d)", page, re.MULTILINE):
        assert pinned.pop(library.lower()) == version
    assert len(pinned) <= 5, "these libraries have no row"
