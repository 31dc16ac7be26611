"""Checks quoted messages, departure reasons and exit codes in the documentation against the code."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from loscar.client.connection import RECONNECT_REASONS
from loscar_core.errors import all_errors
from loscar_core.protocol.messages import LeaveReason
from tests.harness.paths import ROOT

FAILURE_MATRIX = ROOT / "docs" / "reference" / "failures.md"
TROUBLESHOOTING = ROOT / "docs" / "troubleshooting.md"
METRICS = ROOT / "docs" / "reference" / "metrics.md"
CLI = ROOT / "docs" / "reference" / "exit-codes.md"
PACKAGES = (
    "loscar_core",
    "proto/loscar_proto",
    "server/loscar_server",
    "worker/loscar",
    "deploy/loscar_cli",
    "deploy/loscar_lab",
)
CODE = re.compile(r"`([^`]+)`")


def tables(page: Path) -> Iterator[tuple[list[str], list[list[str]]]]:
    """Yield the header and the rows of each table of a page. Each row is a list of cells."""
    for block in re.findall(r"(?:^\|.*\n)+", page.read_text(encoding="utf-8"), re.MULTILINE):
        head, _, *rows = [
            [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
            for line in block.splitlines()
        ]
        yield head, rows


def table(page: Path, first: str) -> list[list[str]]:
    """Return the rows of the only table whose first column has the heading `first`."""
    [rows] = [rows for head, rows in tables(page) if head[0] == first]
    return rows


def quoted_messages(page: Path) -> set[str]:
    """Return all code spans in the Message columns of a page's tables."""
    cells = (row[head.index("Message")] for head, rows in tables(page) if "Message" in head for row in rows)
    return {code for cell in cells for code in CODE.findall(cell)}


def test_departure_reasons_match_the_code() -> None:
    rows = table(METRICS, "Reason")
    assert [reason for reason, _ in rows] == [f"`{r.value}`" for r in LeaveReason]
    assert {reason for reason, text in rows if "reconnects automatically" in text} == {
        f"`{r.value}`" for r in RECONNECT_REASONS
    }


def test_exit_codes_match_the_code() -> None:
    listed = {int(code): (set(CODE.findall(raised)), hint) for code, _, raised, hint in table(CLI, "Code")}
    expected: dict[int, tuple[set[str], str]] = {}
    for error in all_errors():
        expected.setdefault(error.exit_code, (set(), error.hint))[0].add(error.__name__)
    assert {code: entry for code, entry in listed.items() if code not in (0, 2, 141)} == expected


def strings(source: str) -> Iterator[str]:
    """Yield the string literals of a module, except docstrings, with … in place of each formatted value."""
    tree = ast.parse(source)
    documentation = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(v.value if isinstance(v, ast.Constant) else "…" for v in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in documentation:
            yield re.sub(r"%[.\d]*[sdgf]", "…", node.value)


@cache
def source_strings() -> set[str]:
    """Return all string literals of the source packages, and the field names of the protocol."""
    sources = [p for package in PACKAGES for p in (ROOT / package).rglob("*.py") if "_generated" not in p.parts]
    texts = {text for path in sources for text in strings(path.read_text(encoding="utf-8"))}
    [proto] = (ROOT / "proto").rglob("parameter_server.proto")
    return texts | set(re.findall(r"^ +[\w. ]+ (\w+) = \d+;", proto.read_text(encoding="utf-8"), re.MULTILINE))


def occurs_in(quotation: str, texts: set[str]) -> bool:
    """Return whether a single word equals one of `texts`, or each piece of a message between … occurs in one."""
    if re.fullmatch(r"[\w-]+", quotation):
        return quotation in texts
    pieces = [piece.strip() for piece in quotation.split("…")]
    return all(any(piece in text for text in texts) for piece in pieces) and max(map(len, pieces)) > 5


@pytest.mark.extended
@pytest.mark.parametrize("page", [FAILURE_MATRIX, TROUBLESHOOTING], ids=lambda page: page.name)
def test_quoted_messages_occur_in_the_source(page: Path) -> None:
    texts = source_strings()
    messages = quoted_messages(page)
    assert len(messages) > 30
    assert [message for message in sorted(messages) if not occurs_in(message, texts)] == []


def test_invented_messages_are_detected() -> None:
    texts = source_strings()
    assert occurs_in("connection to … lost (…): reconnecting in the background", texts)
    for wrong in ("connection to … gone (…): training on", "suspend", "… … (…)"):
        assert not occurs_in(wrong, texts), wrong
