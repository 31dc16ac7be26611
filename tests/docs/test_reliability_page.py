"""Checks that docs/development/testing.md lists every guarantee with an existing test."""

from __future__ import annotations

import re

from tests.harness.doc_pages import ROOT

PAGE = ROOT / "docs" / "development" / "testing.md"
ROW = re.compile(r"^\| (.+) \| .+ \| \[`(\w+)`\]\((.+)\) \|$", re.MULTILINE)


def test_each_guarantee_is_listed_and_has_a_test() -> None:
    rows = ROW.findall(PAGE.read_text(encoding="utf-8"))
    assert len(rows) > 8
    for _, test, file in rows:
        assert f"def {test}(" in (PAGE.parent / file).read_text(encoding="utf-8")
    source = (ROOT / "tests" / "protocol" / "test_guarantees.py").read_text(encoding="utf-8")
    tested = re.findall(r"^ {4}(\w+): \w+,$", source.partition("MECHANISMS: ")[2], re.MULTILINE)
    assert set(tested) <= {test for _, test, _ in rows}
