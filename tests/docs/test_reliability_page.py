"""docs/reliability.md and CONTRIBUTING.md against the README and the tests that they name."""

from __future__ import annotations

import re

import pytest
from doc_pages import ROOT

PAGE = ROOT / "docs" / "reliability.md"
ROW = re.compile(r"^\| (.+) \| .+ \| \[`(\w+)`\]\((.+)\) \|$", re.MULTILINE)


def test_each_promise_is_the_readmes_and_has_its_test() -> None:
    readme = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    rows = ROW.findall(PAGE.read_text(encoding="utf-8"))
    assert len(rows) > 8
    for promise, test, file in rows:
        assert [part for part in promise.split("; ") if part not in readme] == []
        assert f"def {test}(" in (PAGE.parent / file).read_text(encoding="utf-8")
    tests = (
        (ROOT / "tests" / "protocol" / "test_guarantees.py").read_text(encoding="utf-8").partition("MECHANISMS: ")[2]
    )
    assert set(re.findall(r"^ {4}(\w+): \w+,$", tests, re.MULTILINE)) <= {test for _, test, _ in rows}


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "docs/reliability.md"])
def test_the_tests_that_are_linked_exist(page: str) -> None:
    path = ROOT / page
    linked = re.findall(r"\((?:\.\./)?(tests/[\w/.]+)\)", path.read_text(encoding="utf-8"))
    assert len(linked) > 8
    assert [name for name in linked if not (ROOT / name).exists()] == []
