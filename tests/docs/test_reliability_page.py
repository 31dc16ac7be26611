"""Checks that tests/FAILURES.md lists every guarantee, and that the tests it and CONTRIBUTING.md link to exist."""

from __future__ import annotations

import re

import pytest

from tests.harness.doc_pages import ROOT

PAGE = ROOT / "tests" / "FAILURES.md"
ROW = re.compile(r"^\| (.+) \| .+ \| \[`(\w+)`\]\((.+)\) \|$", re.MULTILINE)


def test_each_guarantee_is_in_the_readme_and_has_a_test() -> None:
    readme = " ".join((ROOT / "README.md").read_text(encoding="utf-8").lower().split())
    rows = ROW.findall(PAGE.read_text(encoding="utf-8"))
    assert len(rows) > 8
    for guarantee, test, file in rows:
        assert [part for part in guarantee.lower().split(" … ") if part not in readme] == []
        assert f"def {test}(" in (PAGE.parent / file).read_text(encoding="utf-8")
    source = (ROOT / "tests" / "protocol" / "test_guarantees.py").read_text(encoding="utf-8")
    tested = re.findall(r"^ {4}(\w+): \w+,$", source.partition("MECHANISMS: ")[2], re.MULTILINE)
    assert set(tested) <= {test for _, test, _ in rows}


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "tests/FAILURES.md"])
def test_linked_tests_exist(page: str) -> None:
    path = ROOT / page
    targets = [(path.parent / link).resolve() for link in re.findall(r"\]\(([\w/.]+)\)", path.read_text("utf-8"))]
    tests = [target for target in targets if target.is_relative_to(ROOT / "tests")]
    assert len(tests) > 8
    assert [test for test in tests if not test.exists()] == []
