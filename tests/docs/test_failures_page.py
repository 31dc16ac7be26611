"""docs/failures.md against the code: reasons, and what it quotes from the program; and the exit codes."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from paths import ROOT

from loscar._sync.connection import RECONNECT_REASONS
from loscar_core.errors import all_errors
from loscar_core.protocol.messages import Reason

PAGE = ROOT / "docs" / "failures.md"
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
    """(head, rows) of a page's tables, each row as its cells."""
    for block in re.findall(r"(?:^\|.*\n)+", page.read_text(encoding="utf-8"), re.MULTILINE):
        head, _, *rows = [
            [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
            for line in block.splitlines()
        ]
        yield head, rows


def table(page: Path, first: str) -> list[list[str]]:
    """The rows of the one table whose first column is called so."""
    [rows] = [rows for head, rows in tables(page) if head[0] == first]
    return rows


def quotations() -> set[str]:
    """What the page quotes from the program: all code in the columns `what you see`."""
    cells = (row[head.index("what you see")] for head, rows in tables(PAGE) if "what you see" in head for row in rows)
    return {code for cell in cells for code in CODE.findall(cell)}


# --- the lists ----------------------------------------------------------------------------------------------


def test_reasons_are_those_of_the_code() -> None:
    rows = table(PAGE, "reason")
    assert [reason for reason, _ in rows] == [f"`{r.value}`" for r in Reason]
    assert {reason for reason, text in rows if "comes back by itself" in text} == {
        f"`{r.value}`" for r in RECONNECT_REASONS
    }


def test_exit_codes_are_those_of_the_code() -> None:
    listed = {int(code): (set(CODE.findall(raised)), hint) for code, _, raised, hint in table(CLI, "Code")}
    expected: dict[int, tuple[set[str], str]] = {}
    for error in all_errors():
        expected.setdefault(error.exit_code, (set(), error.hint))[0].add(error.__name__)
    assert {code: entry for code, entry in listed.items() if code not in (0, 2, 141)} == expected


# --- quotations ---------------------------------------------------------------------------------------------


def strings(source: str) -> Iterator[str]:
    """The texts of a module, docstrings left out, with … for every value that is put into them."""
    tree = ast.parse(source)
    documentation = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(v.value if isinstance(v, ast.Constant) else "…" for v in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in documentation:
            yield re.sub(r"%[.\d]*[sdgf]", "…", node.value)


def said() -> set[str]:
    """What the program can say, and the names of the fields that it answers with."""
    sources = [p for package in PACKAGES for p in (ROOT / package).rglob("*.py") if "_generated" not in p.parts]
    texts = {text for path in sources for text in strings(path.read_text(encoding="utf-8"))}
    [proto] = (ROOT / "proto").rglob("parameter_server.proto")
    return texts | set(re.findall(r"^ +[\w. ]+ (\w+) = \d+;", proto.read_text(encoding="utf-8"), re.MULTILINE))


def is_said(quotation: str, texts: set[str]) -> bool:
    """A single word is a value or a field; of a longer text every piece between two … is in some text."""
    if re.fullmatch(r"[\w-]+", quotation):
        return quotation in texts
    pieces = [piece.strip() for piece in quotation.split("…")]
    return all(any(piece in text for text in texts) for piece in pieces) and max(map(len, pieces)) > 5


def test_quotations_are_what_the_program_says() -> None:
    texts = said()
    quoted = quotations()
    assert len(quoted) > 30
    assert [q for q in sorted(quoted) if not is_said(q, texts)] == []


def test_what_nobody_says_is_noticed() -> None:
    texts = said()
    assert is_said("connection to … lost (…): training continues while reconnecting", texts)
    for wrong in ("connection to … gone (…): training on", "suspend", "… … (…)"):
        assert not is_said(wrong, texts), wrong
