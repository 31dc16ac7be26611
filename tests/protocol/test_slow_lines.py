"""Tests of the server's rules for slow and metered lines: the final round, limited workers and the traffic estimate."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_core.protocol.messages import SnapshotChunk, SnapshotKind, SnapshotRequest
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import MemberState
from tests.harness.protocol.recovery_scenarios import replica_report, server_after_rounds
from tests.harness.protocol.scripted_server import ScriptedServer
from tests.harness.protocol.small_sizes import SMALL

ROUND_TIMEOUT_S = 120.0


def server_in_final_round() -> ScriptedServer:
    """Return a server whose final round has several buckets, and has the contribution of peer 1 but not of peer 2."""
    server = ScriptedServer(num_parameters=64, sizes=SMALL).start(1, 2)
    server.stop()
    for peer in (1, 2):
        server.contribute(peer)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.kind is RoundKind.FINAL
    assert len(server.machine.current_round.buckets) > 1
    server.contribute(1)
    return server


def test_final_round_waits_while_an_upload_advances() -> None:
    server = server_in_final_round()
    assert server.machine.current_round is not None
    for bucket in server.machine.current_round.buckets:
        server.tick(server.now + 0.9 * ROUND_TIMEOUT_S)
        server.send(2, server.contribution(bucket=bucket.index))
    assert server.logged(fx.RoundCommitted)[-1].plan.kind is RoundKind.FINAL
    assert server.member(2).state is MemberState.ACTIVE


def test_final_round_waits_while_a_download_advances_and_no_longer() -> None:
    server = server_in_final_round()
    for _ in range(3):
        server.tick(server.now + 0.9 * ROUND_TIMEOUT_S)
        server.machine.on_transfer(2, server.now)
    assert server.member(2).state is MemberState.ACTIVE
    server.tick(server.now + ROUND_TIMEOUT_S)
    assert server.member(2).state is MemberState.SUSPENDED


def test_initial_model_comes_from_a_worker_without_a_limit() -> None:
    server = ScriptedServer(limits={"min_workers": 2})
    server.hello(1, is_bandwidth_limited=True)
    server.hello(2)
    server.tick(10.0)
    assert [server.last(peer, SnapshotRequest) is not None for peer in (1, 2)] == [False, True]


def test_run_is_recovered_from_a_worker_without_a_limit() -> None:
    report = replica_report(server_after_rounds(3, 1, 2, value=1.0))
    server = ScriptedServer(limits={"min_workers": 2})
    server.hello(1, is_bandwidth_limited=True, **report)
    server.hello(2, **report)
    server.wait_for_start_delay()
    assert [server.last(peer, SnapshotRequest) is not None for peer in (1, 2)] == [False, True]


def test_donor_that_delivers_only_the_smallest_chunks_is_not_replaced() -> None:
    limits = {"min_workers": 1, "worker_timeout_s": 15.0}
    server = ScriptedServer(limits=limits, sizes=TransferSizes(min_snapshot_chunk_size=2))
    server.hello(1)
    for start in range(0, 8, 2):
        server.tick(server.now + 10)
        assert not server.closed
        server.send(1, SnapshotChunk(SnapshotKind.INITIAL_MODEL, start, 8, server.vector[start : start + 2].tobytes()))
    assert server.machine.replica is not None


@pytest.mark.parametrize(("is_limited", "state"), [(True, MemberState.STRAGGLER), (False, MemberState.ACTIVE)])
def test_moderately_slow_worker_becomes_a_straggler_only_if_it_is_limited(is_limited: bool, state: MemberState) -> None:
    server = ScriptedServer(config={"local_steps": None}, limits={"min_workers": 2, "min_sync_workers": 1}).start(1, 2)
    server.member(2).hello = replace(server.member(2).hello, is_bandwidth_limited=is_limited)
    while server.round < 20 and server.member(2).state is MemberState.ACTIVE:
        for peer in (1, 2):
            server.tick(server.now + 1.0)
            server.contribute(peer)
        for peer in (1, 2):
            server.drained(peer)
    assert server.member(2).state is state


def test_limited_worker_with_a_long_latency_delays_only_one_round() -> None:
    server = ScriptedServer(config={"local_steps": None}, limits={"min_workers": 2, "min_sync_workers": 1}).start(1, 2)
    server.member(2).hello = replace(server.member(2).hello, is_bandwidth_limited=True)
    server.contribute(1)
    server.tick(server.now + 30)
    server.contribute(2)
    assert server.member(2).state is MemberState.STRAGGLER


def test_worker_that_returns_within_a_round_counts_once_in_the_mean() -> None:
    """Otherwise the updates of a straggler, whose rounds open at any time, would get too little weight."""
    server = ScriptedServer().start(1, 2)
    server.drop(1)
    server.hello(3, "w1")
    while server.member(3).replication.transfer is not None:
        server.drained(3)
    server.ready(3)
    assert server.member(3).state is MemberState.ACTIVE
    assert server.machine.handler.aggregator is not None
    assert server.machine.handler.aggregator.workers_counted_in_mean() == ["w1", "w2"]


def test_new_straggler_that_the_previous_server_knew_counts_once_in_the_mean() -> None:
    server = ScriptedServer().start(1)
    server.hello(2)
    aggregator = server.machine.handler.aggregator
    assert aggregator is not None
    aggregator.disconnected.add(server.member(2).incarnation, "", server.round, server.now)
    assert aggregator.workers_counted_in_mean([server.member(2)]) == ["w1", "w2"]


@pytest.mark.parametrize("num_cuts", [1, 2])
def test_long_final_round_still_waits_for_a_worker_whose_stream_is_cut(num_cuts: int) -> None:
    server = server_in_final_round()
    assert server.machine.current_round is not None
    first, *others = server.machine.current_round.buckets
    server.tick(server.now + 0.9 * ROUND_TIMEOUT_S)
    server.send(2, server.contribution(bucket=first.index))
    server.tick(server.now + 0.5 * ROUND_TIMEOUT_S)
    final_round = server.round + 1
    for peer in range(2, 2 + num_cuts):
        server.drop(peer)
        server.tick(server.now + 1)
        assert server.round < final_round
        server.hello(peer + 1, "w2")
        while server.member(peer + 1).replication.transfer is not None:
            server.drained(peer + 1)
        server.ready(peer + 1)
    for bucket in others:
        server.send(2 + num_cuts, server.contribution(bucket=bucket.index))
    assert server.logged(fx.RoundCommitted)[-1].position.round == final_round
    assert server.member(2 + num_cuts).state is MemberState.ACTIVE
