"""Checks that states with a table of transitions are changed only by their own modules."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from loscar_core.server.membership.member import (
    MEMBER_TRANSITIONS,
    REPLICATION_TRANSITIONS,
    MemberState,
    ReplicationState,
)
from tests.harness.paths import ROOT

CORE_SERVER = ROOT / "loscar_core" / "server"
SERVER_MODULES = {*CORE_SERVER.rglob("*.py"), *(ROOT / "server").rglob("*.py")}


def attribute_assignments(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the object expression and the attribute name of each assignment to an attribute in a module."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            yield ast.unparse(node.value), node.attr


def test_member_states_change_only_through_their_transition_tables() -> None:
    guarded = {"state", "transfer", "straggler_aggregator"}
    for path in SERVER_MODULES - {CORE_SERVER / "membership" / "member.py"}:
        for owner, name in attribute_assignments(path):
            assert owner == "self" or name not in guarded, f"{path.name}: {owner}.{name}"


def test_phase_changes_only_through_its_transition_table() -> None:
    for path in SERVER_MODULES - {CORE_SERVER / "state.py"}:
        assert "phase" not in {name for _, name in attribute_assignments(path)}, path.name


def test_transition_tables_cover_all_states() -> None:
    assert set(MEMBER_TRANSITIONS) == set(MemberState)
    assert set(REPLICATION_TRANSITIONS) == set(ReplicationState)
    assert not MEMBER_TRANSITIONS[MemberState.GONE]
