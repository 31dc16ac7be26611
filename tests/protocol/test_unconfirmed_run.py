"""Tests in which a new worker starts the run afresh on a restarted server before the original workers reconnect."""

from __future__ import annotations

import pytest
from cluster import Cluster
from recovery_scenarios import replica_report, server_after_rounds
from scripted_server import ScriptedServer

from loscar_core.errors import RejectedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Goodbye, LeaveReason, SnapshotKind, SnapshotRequest
from loscar_core.server.config import ServerLimits
from loscar_core.server.phases.base import ServerPhase


@pytest.mark.parametrize("rounds", [3, 40])
@pytest.mark.parametrize("first_to_return", [1, 2])
def test_original_run_replaces_the_unconfirmed_run(rounds: int, first_to_return: int) -> None:
    """This holds even if the unconfirmed run has more rounds, and whichever original worker reconnects first."""
    report = replica_report(server_after_rounds(rounds, 1, 2, value=1.0))
    server = server_after_rounds(60, 9, value=2.0)
    fresh_report = replica_report(server)
    server.hello(first_to_return, **report)
    assert server.machine.phase is ServerPhase.RECOVERING
    assert server.closed[9].goodbye == Goodbye(
        LeaveReason.STEPPED_DOWN, "a worker has joined with a conflicting model of this run"
    )
    server.hello(19, "w9", **fresh_report)
    server.hello(3 - first_to_return, **report)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    donors = [
        peer for peer in (1, 2, 19) if server.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA)
    ]
    assert donors in ([1], [2])


def test_unconfirmed_run_is_recovered_if_the_original_worker_leaves_again() -> None:
    report = replica_report(server_after_rounds(3, 1, 2, value=1.0))
    server = server_after_rounds(5, 9, value=2.0)
    fresh_report = replica_report(server)
    server.hello(1, **report)
    server.drop(1)
    server.hello(19, "w9", **fresh_report)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    assert server.last(19, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA)


def test_workers_lost_from_the_unconfirmed_run_do_not_delay_the_recovery() -> None:
    """Two of the three new workers are lost. The three original workers still resume without waiting."""
    limits = ServerLimits(
        min_workers=3, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=60.0, start_delay_s=0.5
    )
    run = Cluster(3, RunConfig(density=1.0, local_steps=1), limits=limits, with_oracle=False)
    run.connect_all()
    run.run(until=lambda: all(w.engine.replica.position.round >= 5 for w in run.workers))
    run.kill_server()
    run.start_server()
    old, run.workers = run.workers, []
    for name in "abc":
        run.add_worker(name)
    run.connect_all()
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round == 2)
    for worker in run.workers[:2]:
        run.cut(worker)
    run.retried_errors, run.workers = (RejectedError,), old
    for _ in range(4):
        for worker in old:
            if worker.stream is None:
                run.connect(worker)
        run.drain()
        run.tick(1.0)
    assert run.machine.phase is ServerPhase.RUNNING
    assert [m.name for m in run.machine.members.active()] == ["w0", "w1", "w2"]
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 10)


def test_recovery_waits_for_a_missing_member_of_the_last_round() -> None:
    """Three of five workers hold the last round, in which a fourth worker took part.

    The fifth worker stopped much earlier, so its report must not substitute for that of the late third worker.
    """
    server = ScriptedServer().start(1, 2, 3, 4, 5)
    report = {}
    for rounds, peers in (1, (1, 2, 3, 4, 5)), (3, (1, 2, 3, 4)), (1, (1, 2, 3, 4)):
        for _ in range(rounds):
            for peer in peers:
                server.contribute(peer)
        report[server.round] = replica_report(server)
        if 5 in peers:
            server.drop(5)
    assert [h["members"] for h in report.values()] == [5, 4, 4]
    report[1]["members"] = 4  # Pretend that another worker was absent in that round.
    restarted = ScriptedServer()
    for peer, round_ in (5, 1), (4, 4), (1, 5), (2, 5):
        restarted.hello(peer, **report[round_])
        assert restarted.machine.phase is ServerPhase.RECOVERING
    restarted.hello(3, **report[5])
    assert any(restarted.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA) for peer in (1, 2, 3))
