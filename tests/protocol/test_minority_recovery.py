"""Tests in which only a minority of the workers reconnects to a server that has lost its state."""

from __future__ import annotations

import numpy as np
import pytest
from cluster import Cluster
from recovery_scenarios import RecoveryScenario
from worker_checkpoints import accounted_progress, resume_worker, save_worker

from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.server.phases.base import ServerPhase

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


@pytest.mark.parametrize(("rounds", "restarted"), [(8, False), (60, False), (60, True)])
def test_progress_of_a_minority_is_merged_into_the_replica_of_the_returning_majority(
    rounds: int, restarted: bool
) -> None:
    """One of three workers resumes from an outdated round before the other two return.

    Each of its steps counts exactly once, even if it has pruned its contribution log or restarted from a checkpoint.
    """
    limits = ServerLimits(worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=30.0, start_delay_s=0.5)
    run = Cluster(3, RunConfig(seed=5, rounds=None, density=1.0, local_steps=1), limits=limits)
    run.connect_all()
    run.run(until=lambda: all(w.merged_round >= 5 for w in run.workers))
    alone, *others = run.workers
    alone.link = 0.0
    run.run(until=lambda: all(w.engine.replica.position > alone.engine.replica.position for w in others))
    run.kill_server()
    run.start_server()
    alone.link = 1.0
    run.connect(alone)
    for seconds in (31.0, 1.0, 40.0):
        run.tick(seconds)
        run.drain(alone)
    assert run.machine.terms.current == 2
    while alone.engine.replica.position.round < rounds:
        for act in (run.deliver_up, run.deliver_down, run.train, run.run_io_callbacks):
            act(alone)
        run.pass_time(0.001)
    lives = [alone]
    if restarted:
        run.check_continuously = False  # The oracle does not know that the log continues that of another incarnation.
        alone = resume_worker(run, alone, save_worker(alone))
        lives.append(alone)
    for _ in range(20):
        for worker in (alone, *others):
            if worker.stream is None:
                run.connect(worker)
        run.drain()
        run.tick(1.0)
    state = run.machine.replica
    assert state is not None
    assert state.term_history.term_starts == ((1, 1),)
    assert alone.engine.contribution_log.deferred >= rounds - 7
    alone.merge()
    np.testing.assert_allclose(accounted_progress(run, *lives), sum(w.progress for w in lives), atol=1e-2)
    assert float(np.abs(alone.live - alone.engine.replica.vector).max()) > 1.0


def test_stopped_run_finishes_after_the_only_holder_of_a_replica_has_left() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.reconnect(1)
    run.server.stop()
    run.server.drop(1)
    phases = [run.server.machine.phase]  # The worker may still return.
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)
    assert [*phases, run.server.machine.phase] == [ServerPhase.RECOVERING, ServerPhase.FINISHED]
