"""Averages that wait for the end of a long step."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from loscar._sync.model_sync import SyncOverrides
from loscar._sync.round_reporter import SessionHooks
from loscar._sync.shards import ShardedSync
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods.dppf import Dppf
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import Shard
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, ResetUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync

SIZE, TURNS = 40, 4


def worker_of(**config: Any) -> SimulatedSync:
    """A worker with a model of zeros, which answers rounds without waiting for its steps."""
    view = FlatModel(nn.ParameterList([nn.Parameter(torch.zeros(SIZE))]))
    engine = WorkerEngine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
    engine._run.config = RunConfig(selection=SelectionKind.SWEEP, density=1 / TURNS, **config)
    worker = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
    worker.communicator.enable_prefetch(None)
    return worker


def average(round_: int, anchor: float, change: float, *, sent: float | None = None) -> AggregateUpdate:
    """All values of a round change by the same."""
    plan = RoundPlan(round_, RoundKind.TRAIN, SelectionKind.SWEEP, SIZE // TURNS, WireDtype.FLOAT32)
    where = plan.indexer(0, SIZE)
    old, new, own = (np.full(SIZE // TURNS, value, np.float32) for value in (anchor, anchor + change, sent or 0.0))
    known = sent is not None
    return AggregateUpdate(plan, where, old, new, own if known else None, None, contributed=known, fully_included=known)


def merged(worker: SimulatedSync, round_: int) -> set[float]:
    """The model's values at a round's coordinates, once everything is merged."""
    worker.primary.merge_pending()
    return set(worker.copy_local_values()[average(round_, 0, 0).indices].tolist())


def test_averages_of_the_same_coordinates_wait_as_one() -> None:
    worker = worker_of()
    for round_ in range(1, 3 * TURNS + 1):
        worker.communicator.deliver([average(round_, round_, 2, sent=0.5)])
    assert sum(waiting.selection.size for waiting in worker.mailbox.updates) == SIZE
    assert merged(worker, 1) == {3 * 1.5}
    assert worker.round == 3 * TURNS


def test_they_are_not_joined_across_another_update() -> None:
    worker = worker_of()
    consensus = np.full(SIZE, 10, np.float32)
    for update in (average(1, 0, 1), ResetUpdate(None, consensus), average(1 + TURNS, 10, 1)):
        worker.communicator.deliver([update])
    assert merged(worker, 1) == {11}
    assert merged(worker, 2) == {10}


def test_one_that_leaves_the_worker_where_it_is_is_not_joined() -> None:
    worker = worker_of(method="dppf:alpha=0.5,lambda=0")
    for update in (average(1, 0, 2, sent=1), average(1 + TURNS, 2, 2)):
        worker.communicator.deliver([update])
    assert merged(worker, 1) == {0.5}


def test_all_shards_have_the_progress_of_the_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only that knows the run's end."""
    seen = []
    monkeypatch.setattr(Dppf, "push_at", lambda _, progress: seen.append(progress) or 0.0)
    first, second = worker_of(method="dppf", rounds=100), worker_of(method="dppf", shard=Shard(1, 2))
    first.engine.anchor.position = Position(1, 90)
    shards = [(worker.flat_model, worker.communicator) for worker in (first, second)]
    ShardedSync(first.flat_model, shards, SyncOverrides(), first.stats, SessionHooks())
    for worker in (first, second):
        worker.communicator.deliver([average(90, 0, 1, sent=1)])
    assert seen == [0.9, 0.9]
