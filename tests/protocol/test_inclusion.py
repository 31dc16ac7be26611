"""Tests of what a returning worker learns about its contribution in flight, and of the bounded inclusion table."""

from __future__ import annotations

import numpy as np
import pytest

from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.messages import Leave, LeaveReason
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.inclusion_table import MIN_REMEMBERED_WORKERS
from loscar_core.worker.effects import CorrectionUpdate
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation
from tests.harness.protocol.sim_worker import SimWorker


def test_full_table_keeps_the_members_and_the_participants_of_the_open_round() -> None:
    server = ScriptedServer(limits={"max_workers": 4}).start(1, 2, 3)
    server.contribute(2)
    server.drop(2)
    for peer in range(10, 10 + 2 * MIN_REMEMBERED_WORKERS):
        server.hello(peer)
        server.send(peer, Leave(LeaveReason.LEFT))
    assert server.machine.handler.aggregator is not None
    entries = server.machine.handler.aggregator.inclusion.entries
    assert len(entries) == 2 * 4 + MIN_REMEMBERED_WORKERS
    assert {incarnation("w1"), incarnation("w2")} <= entries.keys()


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


def reconnect_and_catch_up(cluster: Cluster, worker: SimWorker) -> None:
    cluster.connect(worker)
    goal = current_round(cluster)
    while worker.engine.replica.position.round < goal:
        cluster.deliver_up(worker)
        cluster.deliver_down(worker)
    worker.merge()


def disconnect_after_contributing(cluster: Cluster, *, arrived: bool) -> SimWorker:
    """Disconnect a worker before or after its contribution arrives. Return that worker."""
    worker = cluster.workers[0]
    cluster.run(until=lambda: current_round(cluster) >= 3 and not worker.engine.contribution_log.record and worker.open)
    round_ = worker.engine.replica.position.round + 1
    while not worker.engine.contribution_log.record:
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
    return worker


@pytest.mark.parametrize("cause", ["cut", "eviction", "restart"])
@pytest.mark.parametrize("arrived", [True, False])
def test_contribution_in_flight_is_sent_again_only_if_its_server_knows_that_it_is_missing(
    arrived: bool, cause: str
) -> None:
    cluster = cluster_of(3)
    worker = disconnect_after_contributing(cluster, arrived=arrived)
    assert cluster.machine.handler.aggregator is not None
    if cause == "eviction":
        del cluster.machine.handler.aggregator.inclusion.entries[worker.engine.membership.incarnation]
    elif cause == "restart":
        cluster.kill_server()
        cluster.start_server()
        for other in cluster.workers[1:]:
            cluster.connect(other)
        cluster.run(until=lambda: current_round(cluster) > 0)

    record, num_merged = worker.engine.contribution_log.record, len(worker.history)
    assert record is not None
    reconnect_and_catch_up(cluster, worker)
    subtracted = [-update.change for update in worker.history[num_merged:] if isinstance(update, CorrectionUpdate)]
    np.testing.assert_array_equal(subtracted, [] if cause == "cut" and not arrived else [record.sent])
