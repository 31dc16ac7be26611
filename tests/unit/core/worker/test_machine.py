"""The worker's half against a server that breaks rules, and the snapshots of its own training thread."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, cluster_of
from scripted_server import incarnation, layout
from small_sizes import SMALL

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError, NonFiniteError, ProtocolError, RoundMismatchError
from loscar_core.protocol import round_plan as plan_module
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import (
    AggregateChunk,
    CatchUp,
    Commit,
    OpenRound,
    RosterChange,
    SlotAssignment,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
)
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.round import make_worker_round


def joined() -> tuple[WorkerEngine, Cluster]:
    run = cluster_of(1, density=0.5)
    run.drain()
    return run.workers[0].engine, run


def test_a_worker_refuses_what_makes_no_sense() -> None:
    engine, _ = joined()
    with pytest.raises(MalformedMessageError, match="not open"):
        engine.on_message(AggregateChunk(7, 0, 0, b""))
    with pytest.raises(MalformedMessageError, match="bucket 3"):
        engine.on_message(AggregateChunk(1, 3, 0, b""))
    with pytest.raises(MalformedMessageError, match="expected offset 0"):
        engine.on_message(AggregateChunk(1, 0, 4, bytes(4)))
    with pytest.raises(MalformedMessageError, match="expected offset 0"):
        engine.on_message(AggregateChunk(1, 0, 0, b""))
    with pytest.raises(MalformedMessageError, match="has indices"):
        engine.on_message(AggregateChunk(1, 0, 0, bytes(4), indices=b"\0\1"))
    plan = engine.plan
    assert plan is not None
    with pytest.raises(MalformedMessageError, match="before its aggregate was complete"):
        engine.on_message(Commit(1, 1, 1, plan, 0))
    with pytest.raises(MalformedMessageError, match="not open"):
        engine.on_message(Commit(2, 1, 1, plan, 0))
    with pytest.raises(MalformedMessageError, match="not announced"):
        engine.on_message(SnapshotChunk(SnapshotKind.CATCH_UP, 0, 40, bytes(160)))
    with pytest.raises(MalformedMessageError, match="slot"):
        engine.on_message(RosterChange((SlotAssignment(1 << 30, b""),)))
    with pytest.raises(ProtocolError):
        engine.on_message(OpenRound(replace(plan, count=1000), 0.0))


def test_a_worker_takes_nothing_before_the_welcome() -> None:
    fresh = WorkerEngine("w", incarnation("w"), layout(8), np.zeros(8, np.float32), np.zeros(0, np.float32))
    engine, run = joined()
    assert engine.plan is not None
    state = run.machine.replica
    assert state is not None
    catch_up = CatchUp(state.position, 0, state.term_history, 0, (), True, {}, (), 0)
    for message in OpenRound(engine.plan, 0.0), catch_up, SnapshotRequest(SnapshotKind.ANCHOR):
        with pytest.raises(MalformedMessageError, match="welcome"):
            fresh.on_message(message)


def test_a_worker_refuses_another_run_and_an_earlier_term() -> None:
    engine, _ = joined()
    welcome = engine.welcome
    assert welcome is not None
    engine.pin_run(engine.run_id, engine.slot)
    with pytest.raises(ProtocolError, match="another run"):
        engine.on_message(replace(welcome, run_id=b"x" * 16))
    plan = engine.plan
    assert plan is not None
    engine.on_message(replace(welcome, term=3))
    engine.on_message(replace(welcome, term=2))  # the other one has opened no round
    engine.on_message(replace(welcome, term=3))
    engine.on_message(OpenRound(plan, 0.0))
    with pytest.raises(RoundMismatchError, match="term 2"):
        engine.on_message(replace(welcome, term=2))
    engine.on_message(replace(welcome, term=2, recovering=True))


def test_values_of_a_catch_up_are_checked() -> None:
    engine, run = joined()
    state = run.machine.replica
    assert state is not None
    engine.on_message(CatchUp(Position(1, 9), 5, state.term_history, 0, (), True, {}, (), 1))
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
    with pytest.raises(MalformedMessageError, match="partial"):
        engine.on_message(CatchUp(Position(1, 9), 5, state.term_history, 0, (engine_plan(),), False, {}, (), 1))


def test_a_catch_up_may_tell_of_a_round_that_carried_nothing() -> None:
    engine, run = joined()
    state = run.machine.replica
    assert state is not None
    empty = HistoryEntry(Position(1, 9), replace(engine_plan(), round=9, count=0), 5)
    engine.on_message(CatchUp(Position(1, 9), 5, state.term_history, 0, (), True, {}, (empty,), 1))
    effects = engine.on_message(SnapshotChunk(SnapshotKind.CATCH_UP, 0, 40, bytes(160)))
    assert any(isinstance(effect, CatchUpUpdate) for effect in effects)


def engine_plan() -> Any:
    return plan_module.RoundPlan(3, RoundKind.TRAIN, SelectionKind.ALL, 40, WireDtype.FLOAT32)


def test_a_snapshot_belongs_to_the_announcement_that_it_followed() -> None:
    """The values are taken in another thread; by the time they are handed over the round may be open on top of
    another state, with which they must not be compared."""
    run = cluster_of(2, density=1.0)
    run.drain()
    worker = run.workers[0]
    worker.step()
    worker.gather()
    run.cut(worker)
    run.connect(worker)
    run.drain()
    run.hand_over(worker)
    assert worker.engine.contribution_log.sent == 0
    run.run()
    run.check_end()


def test_a_snapshot_that_comes_too_late_or_twice() -> None:
    run = cluster_of(1, density=1.0)
    run.drain()
    worker = run.workers[0]
    opened = worker.open
    assert opened is not None
    values = worker.live[opened.indices]
    engine = worker.engine
    another = replace(opened)  # an earlier announcement of the same round
    assert engine.make_contribution(another, values, worker.statistics, 1, 0) is None
    first = engine.make_contribution(opened, values, worker.statistics, 1, 0)
    assert first
    assert engine.make_contribution(opened, values + 1, worker.statistics, 1, 0) == []
    engine.on_disconnect()
    assert engine.make_contribution(opened, values, worker.statistics, 1, 0) is None


def test_updates_are_numbered_by_round_and_settle_what_was_sent() -> None:
    run = cluster_of(1, density=1.0)
    worker = run.workers[0]
    run.run()
    rounds = [u for u in worker.history if isinstance(u, AggregateUpdate)]
    assert [u.plan.round for u in rounds] == list(range(1, 8))
    assert all(u.contributed and u.fully_included and u.sent is not None for u in rounds)


@pytest.mark.parametrize("kind", WireDtype)
def test_parts_without_progress_travel_without_values(kind: WireDtype) -> None:
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.ALL, 9, kind)
    delta, statistics = np.zeros(9, np.float32), np.zeros(2, np.float32)
    delta[3:6] = 1
    current = make_worker_round(plan, 1, 9, 2, SMALL)
    record = current.contribute(delta.copy(), statistics, local_steps=5, message_bytes=1 << 18)
    assert [(m.bucket, bool(m.values)) for m in record.messages] == [(0, False), (1, True), (2, False), (3, True)]
    assert record.messages[0].local_steps == 5
    restored = make_worker_round(plan, 1, 9, 2, SMALL).restore_record(record.messages)
    np.testing.assert_array_equal(restored.sent, record.sent)
    for wrong in (record.messages[:1] * 2, [replace(record.messages[0], bucket=3)]):
        with pytest.raises(MalformedMessageError):
            make_worker_round(plan, 1, 9, 2, SMALL).restore_record(wrong)


@pytest.mark.parametrize("kind", WireDtype)
def test_progress_in_bfloat16_is_sent_as_in_float32(kind: WireDtype) -> None:
    """And what was sent is told from the messages, so that nobody has to keep it."""
    halves = np.random.default_rng(3).normal(size=40).astype(np.float32).view(np.uint32) >> 16
    halves[6:9] = 0  # a part without progress
    exact = (halves << 16).view(np.float32)
    plan = RoundPlan(3, RoundKind.TRAIN, SelectionKind.ALL, 40, kind)
    kept, told = (
        make_worker_round(plan, 1, 40, 0, SMALL).contribute(delta, None, message_bytes=1)
        for delta in (exact, halves.astype(np.uint16))
    )
    assert told.cached_values is None
    assert told.messages == kept.messages
    np.testing.assert_array_equal(told.sent, kept.sent)
    np.testing.assert_array_equal(told.masked_values(0b101), kept.masked_values(0b101))
