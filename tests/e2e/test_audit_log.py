"""Tests of the audit log that each worker of a chaos run keeps."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, ModelUpdate
from loscar_lab.tasks.models import mlp
from tests.harness.processes.chaos_run.audit_log import AuditLog, read_sent, write_sent

SIZE = 4 * 2 + 2
EMPTY = np.empty(0, np.float32)


def plan(round_: int, selection: SelectionKind) -> RoundPlan:
    return RoundPlan(round_, RoundKind.TRAIN, selection, 5, WireDtype.INT4)


def test_sent_contributions_round_trip(tmp_path: Path) -> None:
    """A truncated last record, as a killed process leaves it, is ignored."""
    path = tmp_path / f"w0.{'ab' * 16}.7.sent"
    delta = np.arange(5, dtype=np.float32)
    records = [
        WorkerRound(plan(1, SelectionKind.SWEEP), 0, SIZE, 0).contribute(delta, None),
        WorkerRound(plan(2, SelectionKind.RANGE), 0, SIZE, 0).contribute(delta / 3, None, own_dtype=WireDtype.INT8),
    ]
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    for record in records:
        write_sent(file, record, 3, 7)
    os.close(file)
    loaded = list(read_sent(path))
    assert [(t.incarnation.hex(), t.plan, t.term) for t in loaded] == [("ab" * 16, r.plan, 3) for r in records]
    assert all(t.sent.tobytes() == r.sent.tobytes() for t, r in zip(loaded, records, strict=True))
    assert [t.wire_dtype for t in loaded] == [WireDtype.INT4, WireDtype.INT8]
    for size in range(path.stat().st_size - 1, 0, -7):
        os.truncate(path, size)
        assert len(list(read_sent(path))) <= 1


class AuditedModel:
    """A model with an audit log, whose parameters all change by the same amount."""

    def __init__(self, directory: Path) -> None:
        self.model = mlp((4, 2))
        self.audit_log = AuditLog(directory, "w0", self.model)

    def change(self, delta: float) -> None:
        with torch.no_grad():
            vector_to_parameters(parameters_to_vector(self.model.parameters()) + delta, self.model.parameters())

    def step(self, delta: float) -> None:
        self.audit_log.before_step()
        self.change(delta)
        self.audit_log.after_step()

    def merge(self, update: ModelUpdate, delta: float) -> None:
        self.audit_log.before_merge(update)
        self.change(delta)
        self.audit_log.after_merge(update)


@pytest.fixture
def audited(tmp_path: Path) -> AuditedModel:
    return AuditedModel(tmp_path)


def test_only_steps_count_as_progress(audited: AuditedModel) -> None:
    audited.step(0.5)
    nothing = EncodedVector.from_float32(EMPTY)
    average = AggregateUpdate(plan(1, SelectionKind.SWEEP), slice(0, 0), EMPTY, EMPTY, nothing, None, None, True, True)
    audited.merge(average, 3.0)
    np.testing.assert_allclose(audited.audit_log.learned, np.full(SIZE, 0.5), atol=1e-6)


def test_a_step_in_the_middle_of_a_merge_counts_once(audited: AuditedModel) -> None:
    """A large merge is spread over several steps."""
    moved = CatchUpUpdate(
        slice(0, SIZE), np.zeros(SIZE, np.float32), np.full(SIZE, 0.5, np.float32), None, long_absence=False
    )
    audited.audit_log.before_merge(moved)
    audited.change(0.25)
    audited.step(1.0)
    audited.change(0.25)
    audited.audit_log.after_merge(moved)
    np.testing.assert_allclose(audited.audit_log.learned, np.ones(SIZE), atol=1e-6)


def test_progress_discarded_after_a_long_absence_does_not_count(audited: AuditedModel) -> None:
    audited.step(1.0)
    before, after = np.zeros(SIZE, np.float32), np.full(SIZE, 2.0, np.float32)
    audited.merge(CatchUpUpdate(slice(0, SIZE), before, after, None, long_absence=False), 2.0)
    np.testing.assert_allclose(audited.audit_log.learned, np.ones(SIZE), atol=1e-6)
    audited.merge(CatchUpUpdate(slice(0, SIZE), before, after, None, long_absence=True), 1.75)
    np.testing.assert_allclose(audited.audit_log.learned, np.full(SIZE, 0.75), atol=1e-6)
