"""Tests of eviction from the bounded inclusion table, and of workers that return after their entry was evicted."""

from __future__ import annotations

import numpy as np
import pytest
from cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st
from scripted_server import ScriptedServer
from sim_worker import SimWorker

from loscar_core.errors import ConfigError
from loscar_core.protocol import inclusion_table as state_module
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.inclusion_table import EVICTED_ENTRIES_KEY, InclusionEntry, InclusionTable, encode_bitmap
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits


def incarnation_of(number: int) -> bytes:
    return number.to_bytes(16, "big")


@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(st.integers(1, 30), min_size=1, max_size=3, unique=True), min_size=1, max_size=120))
def test_table_reports_an_evicted_outcome_as_unknown(rounds: list[list[int]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_module, "MIN_INCLUSION_TABLE_CAPACITY", 6)
        table = InclusionTable()
        last: dict[int, int] = {}
        for round_, members in enumerate(rounds, start=1):
            roster = [incarnation_of(m) for m in members]
            table.record_round(round_, [encode_bitmap(range(len(members)), len(members))], roster)
            last |= dict.fromkeys(members, round_)
            if round_ % 7 == 0:
                table = InclusionTable(table.entries())  # Rebuild the table, as a snapshot transfer does.
        assert len(table.entries()) <= max(6, len(rounds[-1]) * 2) + 32 * 3
        for member, round_ in last.items():
            entry = table.entry_for(incarnation_of(member))
            assert entry.round == round_ or (
                entry.round == 0 and not table.knows_if_included(incarnation_of(member), round_)
            )
        for member in rounds[-1]:
            assert table.entry_for(incarnation_of(member)).round == len(rounds), (
                "a current member must never be evicted"
            )


def test_table_size_is_bounded_under_churn() -> None:
    table = InclusionTable()
    for round_ in range(1, 5001):
        table.record_round(round_, [b"\x03"], [incarnation_of(round_), incarnation_of(10**6)])
    entries = table.entries()
    assert len(entries) <= state_module.MIN_INCLUSION_TABLE_CAPACITY
    assert entries[incarnation_of(10**6)].round == 5000
    assert entries[EVICTED_ENTRIES_KEY].round == 5000 - (len(entries) - 2)
    assert table.knows_if_included(incarnation_of(77), 4999)
    assert not table.knows_if_included(incarnation_of(77), 77)


def test_rounds_with_the_same_members_are_coalesced() -> None:
    table, eager_table, rosters = InclusionTable(), InclusionTable(), ([b"a", b"b"], [b"c", b"b"])
    bitmaps = ([b"\3", b"\3"], [b"\3", b"\3"], [b"\1", b"\2"], [b"\3", b"\3"])
    for round_ in range(1, 17):
        row = bitmaps[round_ // 2 % 4], rosters[round_ // 9]
        table.record_round(round_, *row)
        eager_table.record_round(round_, *row)
        eager_table.entries()  # Reading the entries applies the pending rounds.
    assert list(table.entries().items()) == list(eager_table.entries().items())
    for round_ in range(17, 17 + 100):
        table.record_round(round_, bitmaps[0], rosters[0])
    assert len(table._pending) == 1


def test_table_without_evictions_knows_every_outcome() -> None:
    table = InclusionTable({incarnation_of(1): InclusionEntry(5, 1)})
    assert table.knows_if_included(incarnation_of(1), 3)
    assert table.knows_if_included(incarnation_of(2), 1)


def test_hello_with_the_reserved_incarnation_is_rejected() -> None:
    server = ScriptedServer()
    server.hello(1, incarnation=EVICTED_ENTRIES_KEY)
    assert isinstance(server.error(1), ConfigError)


# --- Returning workers --------------------------------------------------------------------------------------


def cluster_of(n: int) -> Cluster:
    config = RunConfig(
        density=1.0,
        selection=SelectionKind.ALL,
        aggregation=Aggregation.MEAN,
        local_steps=2,
        final_round=FinalRound.NONE,
    )
    limits = ServerLimits(
        min_workers=n, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e9, start_delay_s=0.5
    )
    cluster = Cluster(n, config, limits=limits, with_oracle=False)
    cluster.connect_all()
    return cluster


def current_round(cluster: Cluster) -> int:
    state = cluster.machine.replica
    return 0 if state is None else state.position.round


def evict(cluster: Cluster, worker: SimWorker, last: int) -> None:
    """Evict the worker from the server's table, as if all entries up to round `last` had been evicted."""
    state = cluster.machine.replica
    assert state is not None
    entries = state.inclusion.entries()
    entries.pop(worker.engine.membership.incarnation, None)
    state.inclusion = InclusionTable({EVICTED_ENTRIES_KEY: InclusionEntry(last), **entries})


def reconnect_and_catch_up(cluster: Cluster, worker: SimWorker) -> None:
    cluster.connect(worker)
    goal = current_round(cluster)
    while worker.engine.replica.position.round < goal:
        cluster.deliver_up(worker)
        cluster.deliver_down(worker)
    worker.merge()


def disconnect_after_contributing(cluster: Cluster, *, arrived: bool) -> tuple[SimWorker, int]:
    """Disconnect a worker before or after its contribution arrives. Return the worker and the round."""
    worker = cluster.workers[0]
    cluster.run(
        until=lambda: current_round(cluster) >= 3 and worker.engine.contribution_log.outstanding == 0 and worker.open
    )
    round_ = worker.engine.replica.position.round + 1
    while not worker.engine.contribution_log.outstanding:
        cluster.train(worker)
    if arrived:
        while not (
            cluster.machine.current_round is not None
            and cluster.machine.current_round.has_received_all_buckets(worker.engine.membership.slot)
        ):
            cluster.deliver_up(worker)
        assert current_round(cluster) < round_
        cluster.cut(worker)
    else:
        assert worker.stream is not None
        worker.stream.up.clear()
        cluster.cut(worker)
    cluster.run(until=lambda: current_round(cluster) >= round_ + 3)
    return worker, round_


def test_evicted_worker_with_an_unknown_outcome_resets_to_the_global_model() -> None:
    cluster = cluster_of(3)
    worker, round_ = disconnect_after_contributing(cluster, arrived=True)
    evict(cluster, worker, round_ + 1)
    reconnect_and_catch_up(cluster, worker)
    np.testing.assert_array_equal(worker.live, worker.engine.replica.vector)
    log = worker.engine.contribution_log
    assert log.outstanding == 0
    assert log.sent == log.included + log.deferred


@pytest.mark.parametrize("arrived", [True, False])
def test_worker_with_a_known_outcome_keeps_its_progress(arrived: bool) -> None:
    cluster = cluster_of(3)
    worker, round_ = disconnect_after_contributing(cluster, arrived=arrived)
    if not arrived:
        evict(cluster, worker, round_ - 1)  # Only entries of earlier rounds were evicted.
    unsent, included = worker.live - worker.engine.replica.vector, worker.engine.contribution_log.included
    sent = worker.engine.contribution_log.records[round_].sent.copy()
    reconnect_and_catch_up(cluster, worker)
    expected = unsent - sent if arrived else unsent
    np.testing.assert_allclose(worker.live - worker.engine.replica.vector, expected, rtol=1e-4, atol=1e-5)
    assert worker.engine.contribution_log.included - included == int(arrived)


def test_evicted_worker_does_not_resend_a_confirmed_contribution() -> None:
    """The worker received the commit of its last contribution before it disconnected."""
    cluster = cluster_of(3)
    worker = cluster.workers[0]
    cluster.run(
        until=lambda: current_round(cluster) >= 3 and not worker.engine.contribution_log.outstanding and worker.open
    )
    last = worker.engine.replica.inclusion.entry_for(worker.engine.membership.incarnation).round
    assert last in worker.engine.contribution_log.records, (
        "the record must be kept, because the round may still be undone"
    )
    cluster.cut(worker)
    cluster.run(until=lambda: current_round(cluster) >= last + 4)
    evict(cluster, worker, last)
    unsent = worker.live - worker.engine.replica.vector
    reconnect_and_catch_up(cluster, worker)
    np.testing.assert_allclose(worker.live - worker.engine.replica.vector, unsent, rtol=1e-4, atol=1e-5)
