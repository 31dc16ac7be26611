"""Tests of `WorkerStateMachine` with invalid server messages and with values from the training thread."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError, NonFiniteError, ProtocolError
from loscar_core.protocol import round_plan as plan_module
from loscar_core.protocol.blocks import Block
from loscar_core.protocol.messages import (
    AggregateChunk,
    CatchUp,
    Commit,
    OpenRound,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
)
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.cluster import Cluster, make_cluster
from tests.harness.protocol.scripted_server import incarnation, layout
from tests.harness.protocol.small_sizes import SMALL


def joined_worker() -> tuple[WorkerStateMachine, Cluster]:
    run = make_cluster(1, density=0.5)
    run.drain()
    return run.workers[0].engine, run


def test_worker_rejects_invalid_messages() -> None:
    engine, _ = joined_worker()
    with pytest.raises(MalformedMessageError, match="not open"):
        engine.on_message(AggregateChunk(7, 0, b""))
    with pytest.raises(MalformedMessageError, match="bucket 3"):
        engine.on_message(AggregateChunk(1, 3, b""))
    with pytest.raises(MalformedMessageError, match="values take"):
        engine.on_message(AggregateChunk(1, 0, bytes(4)))
    with pytest.raises(MalformedMessageError, match="values take"):
        engine.on_message(AggregateChunk(1, 0, b""))
    plan = engine.plan
    assert plan is not None
    with pytest.raises(MalformedMessageError, match="before its aggregate was complete"):
        engine.on_message(Commit(1, 1, 1, plan, 0))
    with pytest.raises(MalformedMessageError, match="not open"):
        engine.on_message(Commit(2, 1, 1, plan, 0))
    with pytest.raises(MalformedMessageError, match="not announced"):
        engine.on_message(SnapshotChunk(SnapshotKind.CATCH_UP, 0, 40, bytes(160)))
    with pytest.raises(ProtocolError):
        engine.on_message(OpenRound(replace(plan, count=1000), 0.0))


def test_worker_rejects_messages_before_the_welcome() -> None:
    fresh = WorkerStateMachine("w", incarnation("w"), layout(8), np.zeros(8, np.float32), np.zeros(0, np.float32))
    engine, run = joined_worker()
    assert engine.plan is not None
    replica = run.machine.replica
    assert replica is not None
    catch_up = CatchUp(replica.position, 0, (), 0)
    for message in OpenRound(engine.plan, 0.0), catch_up, SnapshotRequest(SnapshotKind.REPLICA):
        with pytest.raises(MalformedMessageError, match="welcome"):
            fresh.on_message(message)


def test_worker_rejects_another_run() -> None:
    engine, _ = joined_worker()
    welcome = engine.run.welcome
    assert welcome is not None
    engine.restrict_to_run(engine.run.run_id, engine.membership.slot)
    with pytest.raises(ProtocolError, match="another run"):
        engine.on_message(replace(welcome, run_id=b"x" * 16))


def test_worker_validates_catch_up_chunks() -> None:
    engine, _ = joined_worker()
    catch_up = CatchUp(Position(1, 9), 5, (), 1, stale=(Block(0, 40),))
    engine.on_message(catch_up)
    good = SnapshotChunk(SnapshotKind.CATCH_UP, 0, 40, bytes(40))
    for changes in (
        {"offset": 4},
        {"total": 41},
        {"values": bytes(39)},
        {"values": b""},
        {"values": bytes(164)},
        {"kind": SnapshotKind.INITIAL_MODEL},
    ):
        with pytest.raises(MalformedMessageError):
            engine.on_message(replace(good, **changes))  # type: ignore[arg-type]
    with pytest.raises(NonFiniteError):
        engine.on_message(replace(good, values=np.full(4, np.inf, np.float32).tobytes()))
    with pytest.raises(MalformedMessageError, match="omits blocks"):
        engine.on_message(replace(catch_up, resumes=True, stale=(Block(1, 40),)))
    with pytest.raises(MalformedMessageError, match="not in a model"):
        engine.on_message(replace(catch_up, stale=(Block(0, 41),)))
    with pytest.raises(MalformedMessageError, match="none was interrupted"):
        engine.on_message(replace(catch_up, resumes=True))


def test_catch_up_history_may_contain_an_empty_round() -> None:
    engine, _ = joined_worker()
    empty = HistoryEntry(Position(1, 9), replace(engine_plan(), round=9, count=0), 5)
    engine.on_message(CatchUp(Position(1, 9), 5, (empty,), 1, stale=(Block(0, 40),)))
    effects = engine.on_message(SnapshotChunk(SnapshotKind.CATCH_UP, 0, 40, bytes(160)))
    assert any(isinstance(effect, CatchUpUpdate) for effect in effects)


def engine_plan() -> Any:
    return plan_module.RoundPlan(3, RoundKind.TRAIN, SelectionKind.ALL, 40, WireDtype.FLOAT32)


def test_captured_values_are_discarded_if_the_round_was_announced_again() -> None:
    """The training thread captures the values. Before they arrive, the round may reopen on a different replica."""
    run = make_cluster(2, density=1.0)
    run.drain()
    worker = run.workers[0]
    worker.step()
    worker.capture()
    run.cut(worker)
    run.connect(worker)
    run.drain()
    run.run_io_callbacks(worker)
    assert worker.engine.contribution_log.sent == 0
    run.run()
    run.check_end()


def test_late_or_duplicate_values_are_not_sent() -> None:
    run = make_cluster(1, density=1.0)
    run.drain()
    worker = run.workers[0]
    opened = worker.open
    assert opened is not None
    values = worker.live[opened.indexer]
    engine = worker.engine
    stale = replace(opened)  # an earlier announcement of the same round
    assert engine.make_contribution(stale, values, worker.buffers, 1, 0) is None
    first = engine.make_contribution(opened, values, worker.buffers, 1, 0)
    assert first
    assert engine.make_contribution(opened, values + 1, worker.buffers, 1, 0) == []
    engine.on_disconnect()
    assert engine.make_contribution(opened, values, worker.buffers, 1, 0) is None


def test_updates_arrive_in_round_order_and_include_the_contribution() -> None:
    run = make_cluster(1, density=1.0)
    worker = run.workers[0]
    run.run()
    rounds = [u for u in worker.history if isinstance(u, AggregateUpdate)]
    assert [u.plan.round for u in rounds] == list(range(1, 8))
    assert all(u.contributed and u.fully_included and u.sent is not None for u in rounds)


@pytest.mark.parametrize("dtype", WireDtype)
def test_all_zero_parameter_buckets_are_sent_without_values(dtype: WireDtype) -> None:
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.ALL, 9, dtype)
    delta, buffers = np.zeros(9, np.float32), np.zeros(2, np.float32)
    delta[3:6] = 1
    current = WorkerRound(plan, 1, 9, 2, SMALL)
    record = current.contribute(delta.copy(), buffers)
    assert [(m.bucket, bool(m.values)) for m in record.messages] == [(0, False), (1, True), (2, False), (3, True)]
    np.testing.assert_array_equal(record.sent != 0, delta != 0)
