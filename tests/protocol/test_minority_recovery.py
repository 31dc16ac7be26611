"""Tests in which only a minority of the workers reconnects to a server that has lost its state."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from recovery_scenarios import RecoveryScenario, replica_report
from scripted_server import ScriptedServer
from worker_checkpoints import accounted_progress, resume_worker, save_worker

from loscar_core.errors import RejectedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Leave, LeaveReason
from loscar_core.protocol.term_history import Position
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import LogLine, MemberLeft
from loscar_core.server.phases.base import ServerPhase

LIMITS = ServerLimits(
    min_workers=5, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=30.0, start_delay_s=0.5
)


def cluster_after_crash(*, other_servers: bool) -> Cluster:
    """Return five workers whose server crashed. Two of them have kept reconnecting for a minute."""
    run = Cluster(5, RunConfig(seed=5, density=0.5, local_steps=1), limits=LIMITS, seed=3)
    run.connect_all()
    run.run(until=lambda: min(w.merged_round for w in run.workers) >= 3)
    run.kill_server()
    for worker in run.workers:
        worker.engine.set_addresses(has_other_servers=other_servers, is_fallback_address=False)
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


def test_minority_without_other_servers_resumes_after_the_recovery_timeout() -> None:
    run = cluster_after_crash(other_servers=False)
    assert run.machine.phase is ServerPhase.RUNNING
    assert run.machine.term == 2
    before = run.machine.current_round
    assert before is not None
    run.run(
        until=lambda: (
            run.machine.current_round is not None and run.machine.current_round.plan.round > before.plan.round + 2
        )
    )
    assert run.machine.current_round.members == 2


def test_minority_with_other_servers_waits_for_a_majority() -> None:
    run = cluster_after_crash(other_servers=True)
    assert run.machine.phase is ServerPhase.RECOVERING
    departures = [e.departure for e in run.events if isinstance(e, MemberLeft)]
    redirected = [d.name for d in departures if d.reason is LeaveReason.NO_QUORUM]
    assert redirected == ["w0", "w1", "w0", "w1"], "both workers must probe other servers twice a minute"
    run_with_extra_worker(run, run.add_worker("new"))
    assert run.machine.phase is ServerPhase.RECOVERING, "a new worker must not count towards the quorum"
    run.workers[2].crashed = False
    run_with_extra_worker(run, run.workers[2])
    assert run.machine.phase is ServerPhase.RUNNING


def run_with_extra_worker(run: Cluster, extra_worker: SimWorker) -> None:
    for _ in range(28):
        if extra_worker.stream is None:
            run.connect(extra_worker)
        reconnect_minority(run)
        run.drain()
        run.tick(1.0)


def test_minority_resumes_only_from_the_position_that_the_operator_names() -> None:
    run = cluster_after_crash(other_servers=True)
    notice = next(e.text for e in run.events if isinstance(e, LogLine) and "--without-majority" in e.text)
    position = run.workers[0].engine.anchor.position
    assert f"--without-majority {position}" in notice
    for named in (Position(position.term, position.round + 1), position):
        run.kill_server()
        run.limits = replace(LIMITS, minority=named)
        run.start_server()
        for _ in range(65):
            reconnect_minority(run)
            run.drain()
            run.tick(1.0)
        assert (run.machine.phase is ServerPhase.RUNNING) == (named == position)


HAS_OTHER_SERVERS = {"other_servers": True}


def probe_other_servers(server: ScriptedServer, *peers: int) -> ScriptedServer:
    """Send each worker's first hello, which the server rejects so that the worker probes its other addresses."""
    for peer in peers:
        server.hello(100 + peer, f"w{peer}", **HAS_OTHER_SERVERS)
    return server


@pytest.mark.parametrize("stopping", [False, True])
def test_server_without_a_quorum_commits_no_round(stopping: bool) -> None:
    """The other workers may be continuing on a standby. A stop request does not change that."""
    server = probe_other_servers(ScriptedServer(), 1, 2, 3).start(1, 2, 3, **HAS_OTHER_SERVERS)
    for peer in (1, 2, 3):
        server.contribute(peer)
    server.drop(2)
    server.drop(3)
    if stopping:
        server.stop()
    server.contribute(1)
    assert server.round == 1
    server.tick(server.now + 60)
    assert server.closed[1].goodbye is not None
    assert server.closed[1].goodbye.reason is LeaveReason.NO_QUORUM
    server.drop(1)
    report = replica_report(server) | HAS_OTHER_SERVERS
    for peer, name in ((4, "w1"), (5, "w2")):
        server.hello(peer, name, **report)
        server.ready(peer)
        server.contribute(peer)
    assert server.round == 2


def test_run_does_not_start_at_a_fallback_address() -> None:
    server = ScriptedServer()
    for peer in (1, 2):
        server.hello(peer, "w", other_servers=True, further_address=True)
        assert isinstance(server.error(peer), RejectedError)
    server.tick(server.now + 1000)
    assert server.machine.phase is ServerPhase.WAITING


def test_first_worker_probes_other_servers_before_a_run_starts() -> None:
    server = ScriptedServer()
    server.hello(1, "first", **HAS_OTHER_SERVERS)
    assert isinstance(server.error(1), RejectedError)
    server.hello(2, "first", **HAS_OTHER_SERVERS)
    server.hello(3, "second", **HAS_OTHER_SERVERS)
    assert not {2, 3} & server.closed.keys(), "only the first worker has to probe the other servers"


def test_workers_that_leave_gracefully_do_not_count_towards_the_quorum() -> None:
    server = ScriptedServer().start(1, 2, 3)
    for peer in (1, 2, 3):
        server.contribute(peer)
    for peer in (2, 3):
        server.send(peer, Leave(LeaveReason.LEFT))
        server.drop(peer)
    server.contribute(1)
    server.contribute(1)
    assert 1 not in server.closed
    assert server.round == 3


@pytest.mark.parametrize(("rounds", "restarted"), [(8, False), (60, False), (60, True)])
def test_progress_of_a_minority_is_merged_into_the_replica_of_the_returning_majority(
    rounds: int, restarted: bool
) -> None:
    """One of three workers resumes from an outdated round before the other two return.

    Each of its steps counts exactly once, even if it has pruned its contribution log or restarted from a checkpoint.
    """
    limits = ServerLimits(worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=30.0, start_delay_s=0.5)
    run = Cluster(3, RunConfig(seed=5, rounds=None, density=1.0, local_steps=1), limits=limits)
    for worker in run.workers:
        worker.engine.set_addresses(has_other_servers=False, is_fallback_address=False)
    run.connect_all()
    run.run(until=lambda: all(w.merged_round >= 5 for w in run.workers))
    alone, *others = run.workers
    alone.link = 0.0
    run.run(until=lambda: all(w.engine.anchor.position > alone.engine.anchor.position for w in others))
    run.kill_server()
    run.start_server()
    alone.link = 1.0
    run.connect(alone)
    for seconds in (31.0, 1.0, 40.0):
        run.tick(seconds)
        run.drain(alone)
    assert run.machine.term == 2
    while alone.engine.anchor.position.round < rounds:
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
    assert float(np.abs(alone.live - alone.engine.anchor.vector).max()) > 1.0


@pytest.mark.parametrize("ready_at_once", [True, False])
def test_majority_is_not_disconnected_while_recovery_completes(ready_at_once: bool) -> None:
    """Late workers or a large snapshot may take longer than a server without a quorum keeps its workers."""
    run = RecoveryScenario(1, 2, 3)
    run.server = server = ScriptedServer(limits={"start_delay_s": 100.0, "recovery_timeout_s": 60.0})
    for peer in (1, 2):
        server.hello(peer, f"w{peer}", **run.report, **HAS_OTHER_SERVERS)
    run.send_snapshot(1, run.state.vector)
    if ready_at_once:
        server.ready(1, 2)
    server.tick(server.now + 60)
    assert not server.closed
    assert not [notice for notice in server.logged(LogLine) if "too few" in notice.text]
    server.ready(1, 2)
    server.tick(server.now + 40)
    assert server.machine.phase is ServerPhase.RUNNING


def test_stopped_run_finishes_after_redirecting_a_minority() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.server.hello(1, "w1", **run.report, **HAS_OTHER_SERVERS)
    run.server.stop()
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)
    assert run.server.closed.keys() == {1}
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)  # The worker may still return.
    assert run.server.machine.phase is ServerPhase.FINISHED
