"""Tests of the rejection table, which is exact for a few peers and bounded for many."""

from __future__ import annotations

import tracemalloc

import pytest

from loscar_core.errors import MalformedMessageError, ModelMismatchError, RejectedError
from loscar_server.admission import MAX_DETAIL_LENGTH, MAX_ENTRIES, MAX_NAME_LENGTH, RejectionTable


def count_by_kind(table: RejectionTable) -> dict[str, int]:
    entries = table.status(0.0)
    return {entry.kind: sum(other.count for other in entries if other.kind == entry.kind) for entry in entries}


def test_rejections_are_counted_by_peer_and_kind() -> None:
    table = RejectionTable()
    assert table.record("10.0.0.1", "w0", MalformedMessageError("one"), 1.0)
    assert not table.record("10.0.0.1", "w0", MalformedMessageError("two"), 2.0)
    assert table.record("10.0.0.1", "w0", ModelMismatchError("three"), 3.0)
    assert table.record("10.0.0.2", "w0", MalformedMessageError("four"), 4.0)
    assert table.record("10.0.0.1", "w1", MalformedMessageError("five"), 5.0)
    assert not table.record("10.0.0.1", "w0", MalformedMessageError("six"), 6.0)
    entries = [(r.address, r.name, r.kind, r.count, r.detail, 10.0 - r.ago_s) for r in table.status(10.0)]
    assert entries == [
        ("10.0.0.1", "w0", "MalformedMessageError", 3, "six", 6.0),
        ("10.0.0.1", "w1", "MalformedMessageError", 1, "five", 5.0),
        ("10.0.0.2", "w0", "MalformedMessageError", 1, "four", 4.0),
        ("10.0.0.1", "w0", "ModelMismatchError", 1, "three", 3.0),
    ]
    assert count_by_kind(table) == {"MalformedMessageError": 5, "ModelMismatchError": 1}


@pytest.mark.extended
def test_table_is_bounded_under_flood_of_names_and_addresses() -> None:
    table = RejectionTable()

    def flood(start: int) -> None:
        for i in range(start, start + 5000):
            error = (MalformedMessageError, RejectedError)[i % 2]
            table.record(f"10.0.{i >> 8}.{i & 255}", f"{i}" * 1000, error("x" * 10_000), float(i))

    flood(0)
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    flood(5000)
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert after - before < 2 * MAX_ENTRIES * (MAX_NAME_LENGTH + MAX_DETAIL_LENGTH + 400)
    assert len(table.status(10_000.0)) == MAX_ENTRIES + 2
    assert count_by_kind(table) == {"MalformedMessageError": 5000, "RejectedError": 5000}
    latest, *_, others, _ = table.status(10_000.0)
    assert latest.name.startswith("99999999")
    assert (others.address, others.name) == ("", "")


def test_control_characters_are_replaced() -> None:
    table = RejectionTable()
    table.record("10.0.0.1", "w\x1b[2J", MalformedMessageError("a\nb\x07"), 0.0)
    [entry] = table.status(10_000.0)
    assert (entry.name, entry.detail) == ("w?[2J", "a?b?")
