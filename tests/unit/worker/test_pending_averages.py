"""Tests of aggregates that wait in the mailbox for the end of a long step."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from loscar._sync.server_group import ServerGroup
from loscar._torch.flat_model import FlatModel
from loscar.simulation import SimulatedSync
from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.methods.dppf import Dppf
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CorrectionUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.session_engine import merge_pending

SIZE, SWEEP_LENGTH = 40, 4


def make_worker(**config: Any) -> SimulatedSync:
    """Create a worker with a model of zeros that contributes to rounds without waiting for its steps."""
    view = FlatModel(nn.ParameterList([nn.Parameter(torch.zeros(SIZE))]))
    engine = WorkerStateMachine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
    engine.run.config = RunConfig(selection=SelectionKind.SWEEP, density=1 / SWEEP_LENGTH, **config)
    worker = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
    worker.communicator.enable_prefetch(None)
    return worker


def make_aggregate(round_: int, replica: float, change: float, *, sent: float | None = None) -> AggregateUpdate:
    """Create an aggregate that changes all values of the round by `change`."""
    plan = RoundPlan(round_, RoundKind.TRAIN, SelectionKind.SWEEP, SIZE // SWEEP_LENGTH, WireDtype.FLOAT32)
    indexer = plan.indexer(0, SIZE)
    old, new, sent_values = (
        np.full(SIZE // SWEEP_LENGTH, value, np.float32) for value in (replica, replica + change, sent or 0.0)
    )
    contributed = sent is not None
    return AggregateUpdate(
        plan,
        indexer,
        old,
        new,
        EncodedVector.from_float32(new - old),
        EncodedVector.from_float32(sent_values) if contributed else None,
        None,
        contributed=contributed,
        fully_included=contributed,
    )


def merged_values(worker: SimulatedSync, round_: int) -> set[float]:
    """Merge all pending updates and return the model's values at the coordinates of `round_`."""
    merge_pending(worker.primary)
    return set(worker.flat_model.read_values()[make_aggregate(round_, 0, 0).indices].tolist())


def test_aggregates_of_the_same_coordinates_are_combined() -> None:
    worker = make_worker()
    for round_ in range(1, 3 * SWEEP_LENGTH + 1):
        worker.communicator.deliver_to_training_thread([make_aggregate(round_, round_, 2, sent=0.5)])
    assert sum(waiting.selection.size for waiting in worker.mailbox.updates) == SIZE
    assert merged_values(worker, 1) == {3 * 1.5}
    assert worker.primary.round == 3 * SWEEP_LENGTH


def test_aggregates_are_not_combined_across_another_update() -> None:
    worker = make_worker()
    correction = CorrectionUpdate(slice(0, SIZE), np.full(SIZE, 10, np.float32))
    for update in (make_aggregate(1, 0, 1), correction, make_aggregate(1 + SWEEP_LENGTH, 10, 1)):
        worker.communicator.deliver_to_training_thread([update])
    assert all(waiting.selection.size for waiting in worker.mailbox.updates)
    assert merged_values(worker, 1) == {12}
    assert merged_values(worker, 2) == {10}


def test_aggregate_that_does_not_move_the_worker_is_not_combined() -> None:
    worker = make_worker(method="dppf:alpha=0.5,lambda=0")
    for update in (make_aggregate(1, 0, 2, sent=1), make_aggregate(1 + SWEEP_LENGTH, 2, 2)):
        worker.communicator.deliver_to_training_thread([update])
    assert merged_values(worker, 1) == {0.5}


def test_all_shards_use_the_progress_of_shard_0(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only shard 0 knows when the run ends."""
    seen = []
    monkeypatch.setattr(Dppf, "push_strength_at", lambda _, progress: seen.append(progress) or 0.0)
    first, second = make_worker(method="dppf", rounds=100), make_worker(method="dppf", shard=Shard(1, 2))
    first.engine.replica.position = Position(1, 90)
    ServerGroup(first.flat_model, [first.primary, second.primary], first.stats)
    for worker in (first, second):
        worker.communicator.deliver_to_training_thread([make_aggregate(90, 0, 1, sent=1)])
    assert seen == [0.9, 0.9]
