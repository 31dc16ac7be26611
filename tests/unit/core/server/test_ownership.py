"""Checks that members and the server's shared state are changed only by their own modules."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from paths import ROOT

from loscar_core.server.membership.member import (
    MEMBER_TRANSITIONS,
    REPLICATION_TRANSITIONS,
    Member,
    MemberState,
    MemberStats,
    ReplicationProgress,
    ReplicationState,
)

CORE_SERVER = ROOT / "loscar_core" / "server"


def attribute_assignments(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the object expression and the attribute name of each assignment to an attribute in a module."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            yield ast.unparse(node.value), node.attr


def test_only_the_member_module_assigns_to_a_member() -> None:
    fields = {*Member.__slots__, *MemberStats.__slots__, *ReplicationProgress.__slots__}
    paths = {*CORE_SERVER.rglob("*.py"), *(ROOT / "server").rglob("*.py")} - {CORE_SERVER / "membership" / "member.py"}
    for path in paths:
        for owner, name in attribute_assignments(path):
            assert owner == "self" or name not in fields, f"{path.name}: {owner}.{name}"


def test_phase_handlers_do_not_assign_to_the_server() -> None:
    for path in (CORE_SERVER / "phases").glob("*.py"):
        for owner, name in attribute_assignments(path):
            assert not re.search(r"\b(server|members|aggregator|terms)\b", owner), f"{path.name}: {owner}.{name}"


def test_transition_tables_cover_all_states() -> None:
    assert set(MEMBER_TRANSITIONS) == set(MemberState)
    assert set(REPLICATION_TRANSITIONS) == set(ReplicationState)
    assert not MEMBER_TRANSITIONS[MemberState.GONE]
