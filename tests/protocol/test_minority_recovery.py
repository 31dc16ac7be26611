"""Tests of how long a server that has lost its state waits for workers, and whose replica it recovers."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from cluster import Cluster
from recovery_scenarios import RecoveryScenario, replica_report
from scripted_server import ScriptedServer

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import SnapshotRequest
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.state import ServerPhase

LIMITS = ServerLimits(
    min_workers=5, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=30.0, start_delay_s=0.5
)


def cluster_after_crash() -> Cluster:
    """Return five workers whose server crashed. Two of them have kept reconnecting for a minute."""
    run = Cluster(5, RunConfig(seed=5, density=0.5, local_steps=1), limits=LIMITS, seed=3)
    run.connect_all()
    run.run(until=lambda: min(w.merged_round for w in run.workers) >= 3)
    run.kill_server()
    run.start_server()
    for worker in run.workers[2:]:
        worker.crashed = True
    for _ in range(65):
        reconnect_minority(run)
        run.drain()
        run.tick(1.0)
    return run


def reconnect_minority(run: Cluster) -> None:
    for worker in run.workers[:2]:
        if worker.stream is None:
            run.connect(worker)


def test_minority_resumes_after_the_recovery_timeout() -> None:
    run = cluster_after_crash()
    assert run.machine.phase is ServerPhase.RUNNING
    assert run.machine.terms.current == 2
    before = run.machine.current_round
    assert before is not None
    run.run(
        until=lambda: (
            run.machine.current_round is not None and run.machine.current_round.plan.round > before.plan.round + 2
        )
    )
    assert run.machine.current_round.members == 2


def test_stopped_run_finishes_after_the_only_holder_of_a_replica_has_left() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.reconnect(1)
    run.server.stop()
    run.server.drop(1)
    phases = [run.server.machine.phase]  # The worker may still return.
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)
    assert [*phases, run.server.machine.phase] == [ServerPhase.RECOVERING, ServerPhase.FINISHED]


def test_recovery_waits_for_a_majority_of_the_last_round() -> None:
    """The fifth worker stopped much earlier, so it does not count towards a majority of the other four."""
    server = ScriptedServer().start(1, 2, 3, 4, 5)
    report = {}
    for rounds, peers in (1, (1, 2, 3, 4, 5)), (3, (1, 2, 3, 4)), (1, (1, 2, 3, 4)):
        for _ in range(rounds):
            for peer in peers:
                server.contribute(peer)
        report[server.round] = replica_report(server)
        if 5 in peers:
            server.drop(5)
    restarted = ScriptedServer()
    for peer, round_ in (5, 1), (4, 4), (1, 5), (2, 4):
        assert not restarted.received(1, SnapshotRequest)
        restarted.hello(peer, **report[round_])
    assert restarted.received(1, SnapshotRequest)


def test_donor_whose_values_do_not_match_its_checksum_is_replaced() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.reconnect(1, 2)
    run.send_snapshot(1, np.full(8, 1e6, np.float32))
    assert isinstance(run.server.error(1), MalformedMessageError)
    run.reconnect(3)
    run.send_snapshot(2)
    assert run.server.machine.phase is ServerPhase.SYNCING


@pytest.mark.parametrize("field", ["vector_checksum", "digest"])
def test_damaged_replica_is_not_recovered(field: str) -> None:
    """Its values differ from those of the other workers, or its worker has noticed that it has diverged."""
    run = RecoveryScenario(1, 2, 3, 4)
    run.reconnect(1, **{field: run.report[field] ^ 0xFFFFFFFF})
    run.reconnect(2, 3)
    assert [peer for peer in (1, 2, 3) if run.server.received(peer, SnapshotRequest)] == [2]


def test_straggler_replica_does_not_count_towards_the_recovery_majority() -> None:
    """A worker that missed the last rounds returns first, together with a straggler.

    The straggler's replica is private and says nothing about the state of the run.
    """
    run = RecoveryScenario(1, 2)
    old_entry = run.report["recent_rounds"][2]
    before = {
        "position": old_entry.position,
        "digest": old_entry.digest,
        "recent_rounds": run.report["recent_rounds"][:3],
    }
    run.reconnect(1, **before, vector_checksum=5)
    last = run.report["recent_rounds"][-1]
    async_entry = replace(last, plan=replace(last.plan, kind=RoundKind.ASYNC), digest=99)
    run.reconnect(3, digest=99, recent_rounds=(async_entry,), vector_checksum=6)
    run.server.tick(run.server.now + 10)
    assert run.server.machine.phase is ServerPhase.RECOVERING
    run.reconnect(2)
    run.server.tick(run.server.now + 60)
    run.send_snapshot(2)
    assert run.server.position == run.state.position


def test_run_with_only_empty_rounds_is_recovered() -> None:
    """The first steps took longer than the round timeout while another worker was waiting to join."""
    limits = ServerLimits(
        min_workers=3, round_timeout_s=20.0, recovery_timeout_s=60.0, start_delay_s=1.0, worker_timeout_s=1e6
    )
    run = Cluster(3, RunConfig(seed=1, rounds=5, density=0.5), limits=limits)
    run.connect_all()
    run.drain()
    run.connect(run.add_worker("late"))
    for _ in range(60):
        run.pass_time(1.0)
        run.drain()
    assert {w.engine.replica.position.round > 0 for w in run.workers} == {True}
    assert {w.steps for w in run.workers} == {0}
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.run()
    run.check_end()
