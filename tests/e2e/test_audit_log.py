"""The books that a worker of a chaos run keeps for the audit."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
import torch
from chaos_run.audit_log import AuditLog, read_sent, write_sent
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from loscar.tasks.models import mlp
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, ModelUpdate, ResetUpdate

SIZE = 4 * 2 + 2
NOTHING = np.empty(0, np.float32)


def plan(round_: int, selection: SelectionKind) -> RoundPlan:
    return RoundPlan(round_, RoundKind.TRAIN, selection, 5, WireDtype.INT4)


def test_contributions_are_read_as_they_were_written(tmp_path: Path) -> None:
    """A process that is killed leaves half of the last one."""
    path = tmp_path / f"w0.{'ab' * 16}.7.sent"
    records = [
        ContributionRecord(
            plan(1, SelectionKind.SWEEP), slice(0, 5), np.arange(5, dtype=np.float32), (), (), terms={1}
        ),
        ContributionRecord(
            plan(2, SelectionKind.TOPK), np.arange(10, 15), np.full(5, 0.1, np.float32), (), (), terms={3}
        ),
    ]
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    for record in records:
        write_sent(file, record, 7)
    os.close(file)
    found = list(read_sent(path))
    assert [(t.incarnation.hex(), t.plan, t.term) for t in found] == [("ab" * 16, r.plan, *r.terms) for r in records]
    assert all(t.sent.tobytes() == r.sent.tobytes() for t, r in zip(found, records, strict=True))
    assert found[0].chosen is None
    np.testing.assert_array_equal(found[1].chosen, records[1].indices)
    for size in range(path.stat().st_size - 1, 0, -7):
        os.truncate(path, size)
        assert len(list(read_sent(path))) <= 1


class Trained:
    """A model whose parameters are one vector, and its books."""

    def __init__(self, folder: Path) -> None:
        self.model = mlp((4, 2))
        self.books = AuditLog(folder, "w0", self.model)

    def change(self, by: float) -> None:
        with torch.no_grad():
            vector_to_parameters(parameters_to_vector(self.model.parameters()) + by, self.model.parameters())

    def step(self, by: float) -> None:
        self.books.stepping()
        self.change(by)
        self.books.stepped()

    def merge(self, update: ModelUpdate, by: float) -> None:
        self.books.before_merge(update)
        self.change(by)
        self.books.after_merge(update)


@pytest.fixture
def trained(tmp_path: Path) -> Trained:
    return Trained(tmp_path)


def test_only_steps_count(trained: Trained) -> None:
    trained.step(0.5)
    average = AggregateUpdate(plan(1, SelectionKind.SWEEP), None, NOTHING, NOTHING, None, None, True, True)
    trained.merge(average, 3.0)
    np.testing.assert_allclose(trained.books.learned, np.full(SIZE, 0.5), atol=1e-6)


def test_a_step_in_the_middle_of_a_merge_counts_once(trained: Trained) -> None:
    """A large merge is spread over several steps."""
    moved = CatchUpUpdate(None, np.zeros(SIZE, np.float32), np.full(SIZE, 0.5, np.float32), None, long_absence=False)
    trained.books.before_merge(moved)
    trained.change(0.25)
    trained.step(1.0)
    trained.change(0.25)
    trained.books.after_merge(moved)
    np.testing.assert_allclose(trained.books.learned, np.ones(SIZE), atol=1e-6)


def test_what_is_left_out_after_a_long_absence_does_not_count(trained: Trained) -> None:
    trained.step(1.0)
    before, after = np.zeros(SIZE, np.float32), np.full(SIZE, 2.0, np.float32)
    trained.merge(CatchUpUpdate(None, before, after, None, long_absence=False), 2.0)
    np.testing.assert_allclose(trained.books.learned, np.ones(SIZE), atol=1e-6)
    trained.merge(CatchUpUpdate(None, before, after, None, long_absence=True), 1.75)
    np.testing.assert_allclose(trained.books.learned, np.full(SIZE, 0.75), atol=1e-6)


def test_after_progress_of_unknown_size_was_dropped_the_books_begin_anew(trained: Trained) -> None:
    trained.books.lives = [("former", 0, 3)]
    trained.step(1.0)
    trained.merge(ResetUpdate(None, NOTHING), -7.0)
    assert trained.books.lives == []
    assert not trained.books.learned.any()
    trained.step(0.5)
    np.testing.assert_allclose(trained.books.learned, np.full(SIZE, 0.5), atol=1e-6)
