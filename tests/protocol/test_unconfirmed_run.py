"""Tests in which a restarted server trains before the workers with the run's latest state have reconnected."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from cluster import Cluster
from recovery_scenarios import RecoveryScenario, replica_report, server_after_rounds
from scripted_server import RUN_ID, ScriptedServer

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    Goodbye,
    Heartbeat,
    LeaveReason,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    WorkerReport,
)
from loscar_core.protocol.term_history import Position, TermHistory
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import SteppedDown
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine


@pytest.mark.parametrize("rounds", [3, 40])
@pytest.mark.parametrize("first_to_return", [1, 2])
def test_original_run_replaces_the_unconfirmed_run(rounds: int, first_to_return: int) -> None:
    """This holds even if the unconfirmed run has more rounds, and whichever original worker reconnects first."""
    report = replica_report(server_after_rounds(rounds, 1, 2, value=1.0))
    server = server_after_rounds(60, 9, value=2.0, start_id=7)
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
    server = server_after_rounds(5, 9, value=2.0, start_id=7)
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
    run.workers = old
    for _ in range(4):
        for worker in old:
            if worker.stream is None:
                run.connect(worker)
        run.drain()
        run.tick(1.0)
    assert run.machine.phase is ServerPhase.RUNNING
    assert [m.name for m in run.machine.members.active()] == ["w0", "w1", "w2"]
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 10)


@pytest.mark.parametrize("rounds", [3, 400], ids=["shorter", "much longer"])
def test_worker_of_the_original_run_is_refused_after_the_recovery_timeout(rounds: int) -> None:
    """It keeps its replica, however far the new run has come, and the status says how to recover it."""
    report = replica_report(server_after_rounds(5, 1, 2, value=1.0))
    server = server_after_rounds(rounds, 9, value=2.0, start_id=7)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    server.hello(1, **report)
    assert isinstance(server.error(1), RoundMismatchError)
    assert 1 not in server.sent
    assert "that run was started again" in server.machine.accountant.warnings[-1]


def reconnect_all(run: Cluster, seconds: int) -> None:
    for _ in range(seconds):
        for worker in run.workers:
            if worker.stream is None:
                run.connect(worker)
        run.drain()
        run.tick(1.0)


@pytest.mark.parametrize("has_checkpoint", [False, True], ids=["no checkpoint", "old checkpoint"])
def test_new_worker_that_trained_first_follows_the_original_run(has_checkpoint: bool) -> None:
    limits = ServerLimits(worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=60.0, start_delay_s=0.5)
    run = Cluster(2, RunConfig(density=1.0, local_steps=1), limits=limits, with_oracle=False)
    run.connect_all()
    run.run(until=lambda: all(w.merged_round >= 3 for w in run.workers))
    if has_checkpoint:
        run.save()
    run.run(until=lambda: all(w.merged_round >= 20 for w in run.workers))
    run.kill_server()
    run.start_server()
    old, run.workers = run.workers, []
    latest = max((w.engine.replica.copy() for w in old), key=lambda replica: replica.position)
    new = run.add_worker("new")
    run.connect(new)
    run.run(until=lambda: new.merged_round >= 10)
    run.workers += old
    reconnect_all(run, 4)
    assert run.machine.replica is not None
    assert run.machine.replica.digest_at_position(latest.position) == latest.digest
    run.run(until=lambda: len(run.machine.members.active()) == 3)
    run.drain()
    np.testing.assert_array_equal(new.engine.replica.vector, run.machine.replica.vector)


def test_restarted_worker_that_resumed_from_the_checkpoint_is_not_waited_for() -> None:
    """As after `launch` is repeated: its new worker loads the checkpoint before a remote worker returns."""
    before = server_after_rounds(3, 1, 2, value=1.0)
    before.send(1, Heartbeat(0, 3, WorkerReport(steps=3)))
    *_, saved = before.machine.iter_saved_state()
    at_checkpoint = replica_report(before)
    for peer in (1, 2) * 5:
        before.contribute(peer)
    server = ScriptedServer()
    server.machine = ServerStateMachine(server.machine.config, server.machine.limits, RUN_ID, server.now, saved)
    server.hello(1)
    server.tick(server.machine.limits.start_delay_s)
    assert server.round == 3
    server.hello(2, **replica_report(before))
    server.hello(11, "w1", **at_checkpoint)
    assert server.last(2, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA)


def test_server_warns_if_it_continues_without_the_rounds_of_a_late_worker() -> None:
    run = RecoveryScenario(1, 2)
    server, entry, vector = run.server, run.report["recent_rounds"][2], np.full(8, 3.0, np.float32)
    earlier = {"position": entry.position, "digest": entry.digest, "recent_rounds": run.report["recent_rounds"][:3]}
    run.reconnect(1, **earlier, vector_checksum=state_checksum(vector, run.state.buffers))
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    run.send_snapshot(1, vector, **earlier)
    server.ready(1)
    for _ in range(2):  # The first tick starts the run, and the second ends the time in which it can be replaced.
        server.tick(server.now + server.machine.limits.recovery_timeout_s)
    run.reconnect(2)
    assert server.machine.phase is ServerPhase.RUNNING
    assert server.machine.accountant.account.warnings == (
        "the run continues without rounds 4 to 6, which worker w2 held",
    )


def test_server_steps_down_for_a_later_term_once_it_has_no_workers() -> None:
    server = server_after_rounds(3, 1, value=1.0)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    later = replica_report(server) | {"term": 2, "position": Position(2, 4)}
    server.hello(2, **later)
    assert isinstance(server.error(2), RoundMismatchError)
    assert server.logged(SteppedDown) == []
    server.drop(1)
    server.hello(3, **later)
    assert len(server.logged(SteppedDown)) == 1


def later_report(rounds: int, *peers: int) -> dict[str, Any]:
    return replica_report(server_after_rounds(rounds, *peers, value=1.0))


def server_with_checkpoint(rounds: int, *peers: int) -> ScriptedServer:
    """Return a restarted server without members, whose checkpoint has `rounds` rounds of `peers`."""
    *_, saved = server_after_rounds(rounds, *peers, value=1.0).machine.iter_saved_state()
    server = ScriptedServer()
    server.machine = ServerStateMachine(server.machine.config, server.machine.limits, RUN_ID, server.now, saved)
    return server


def test_later_replica_that_joins_during_the_upload_is_recovered() -> None:
    run = RecoveryScenario(1)
    run.reconnect(1)
    run.server.tick(run.server.machine.limits.start_delay_s)
    for peer in (2, 3):
        run.server.hello(peer, **later_report(20, 2, 3))
    run.send_snapshot(1)
    assert run.server.machine.phase is ServerPhase.TRANSFERRING
    assert run.server.received(2, SnapshotRequest)


def test_later_replica_that_was_not_delivered_does_not_block_the_recovery() -> None:
    run = RecoveryScenario(1)
    server, later = run.server, later_report(20, 2)
    run.reconnect(1)
    server.hello(2, **later)
    server.tick(server.machine.limits.recovery_timeout_s)
    server.send(2, SnapshotChunk(SnapshotKind.REPLICA, 0, 8, bytes(32)))  # The header is missing.
    server.hello(12, "w2", **later)
    run.send_snapshot(1)
    assert server.position == run.state.position


def test_longer_branch_of_an_earlier_term_does_not_replace_the_recovered_run() -> None:
    run = RecoveryScenario(1)
    branch = {"position": Position(3, 6), "term_history": TermHistory(((1, 1), (3, 6)))}
    run.reconnect(1, term=3, **branch)
    run.server.tick(run.server.machine.limits.start_delay_s)
    run.send_snapshot(1, **branch)
    run.server.hello(2, **later_report(20, 2))
    assert run.server.machine.phase is ServerPhase.SYNCING
    assert run.server.position == Position(3, 6)


def test_majority_that_is_behind_the_checkpoint_does_not_confirm_it() -> None:
    server = server_with_checkpoint(10, 1, 2, 3)
    for peer in (1, 2):
        server.hello(peer, **later_report(5, 1, 2, 3))
    assert server.round == 10
    server.hello(3, **later_report(15, 1, 2, 3))
    server.tick(server.machine.limits.recovery_timeout_s)
    assert server.received(3, SnapshotRequest)


@pytest.mark.parametrize("has_replica", [False, True], ids=["new worker", "worker with an earlier replica"])
def test_server_returns_to_its_model_if_the_worker_that_was_ahead_is_lost(has_replica: bool) -> None:
    server = server_with_checkpoint(10, 1, 2)
    timeout_s = server.machine.limits.recovery_timeout_s
    report = later_report(5, 1, 2) if has_replica else {}
    server.hello(1, **report)
    server.tick(timeout_s)
    position = server.position
    server.hello(2, **later_report(15, 1, 2))
    assert server.machine.replica is None
    server.drop(2)
    server.hello(11, "w1", **report)
    server.tick(server.now + timeout_s)
    assert not server.received(11, SnapshotRequest)
    assert server.position == position
