"""Fewer than a majority come back to a server that lost its memory."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from scripted_server import Desk
from test_false_reports import Returned
from test_saved_state import come_back as resume
from test_saved_state import counted, save
from test_unconfirmed_run import claimed

from loscar_core.errors import RejectedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import Leave, Reason
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import MemberLeft, Notice
from loscar_core.server.phases.handler import Phase

LIMITS = ServerLimits(
    min_workers=5, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=30.0, start_delay_s=0.5
)


def after_a_death(*, other_servers: bool) -> Cluster:
    """Five workers have closed some rounds; the server dies, and two of them come back, again and again for a minute;
    the others never do."""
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
        come_back(run)
        run.drain()
        run.tick(1.0)
    return run


def come_back(run: Cluster) -> None:
    for worker in run.workers[:2]:
        if worker.stream is None:
            run.connect(worker)


def test_workers_that_know_one_server_only_go_on_after_the_wait() -> None:
    run = after_a_death(other_servers=False)
    assert run.machine.phase is Phase.RUNNING
    assert run.machine.term == 2
    before = run.machine.open_round
    assert before is not None
    run.run(
        until=lambda: run.machine.open_round is not None and run.machine.open_round.plan.round > before.plan.round + 2
    )
    assert run.machine.open_round.members == 2


def test_workers_that_may_have_been_cut_off_wait_for_a_majority() -> None:
    run = after_a_death(other_servers=True)
    assert run.machine.phase is Phase.RECOVERING
    gone = [e.departure for e in run.events if isinstance(e, MemberLeft)]
    sent_away = [d.name for d in gone if d.reason is Reason.NO_QUORUM]
    assert sent_away == ["w0", "w1", "w0", "w1"], "twice in a minute both look for the others elsewhere"
    wait(run, run.add_worker("new"))
    assert run.machine.phase is Phase.RECOVERING, "a newcomer has no say in where the run goes on"
    run.workers[2].crashed = False
    wait(run, run.workers[2])
    assert run.machine.phase is Phase.RUNNING


def wait(run: Cluster, another: SimWorker) -> None:
    for _ in range(28):
        if another.stream is None:
            run.connect(another)
        come_back(run)
        run.drain()
        run.tick(1.0)


def test_the_operator_may_name_the_state_from_which_a_minority_goes_on() -> None:
    run = after_a_death(other_servers=True)
    told = next(e.text for e in run.events if isinstance(e, Notice) and "--without-majority" in e.text)
    held = run.workers[0].engine.anchor.position
    assert f"--without-majority {held}" in told
    for named in (Position(held.term, held.round + 1), held):
        run.kill_server()
        run.limits = replace(LIMITS, minority=named)
        run.start_server()
        for _ in range(65):
            come_back(run)
            run.drain()
            run.tick(1.0)
        assert (run.machine.phase is Phase.RUNNING) == (named == held)


OTHERS = {"other_servers": True}


def found_nothing_elsewhere(desk: Desk, *peers: int) -> Desk:
    """The workers have looked at their other addresses before the run begins."""
    for peer in peers:
        desk.hello(100 + peer, f"w{peer}", **OTHERS)
    return desk


@pytest.mark.parametrize("stopping", [False, True])
def test_a_server_that_most_have_left_closes_no_round(stopping: bool) -> None:
    """Perhaps it is this server that was cut off, and the others go on at a standby. A wish to stop changes nothing."""
    desk = found_nothing_elsewhere(Desk(), 1, 2, 3).start(1, 2, 3, **OTHERS)
    for peer in (1, 2, 3):
        desk.contribute(peer)
    desk.drop(2)
    desk.drop(3)
    if stopping:
        desk.stop()
    desk.contribute(1)
    assert desk.round == 1
    desk.tick(desk.now + 60)
    assert desk.closed[1].goodbye is not None
    assert desk.closed[1].goodbye.reason is Reason.NO_QUORUM
    desk.drop(1)
    held = claimed(desk) | OTHERS
    for peer, name in ((4, "w1"), (5, "w2")):
        desk.hello(peer, name, **held)
        desk.ready(peer)
        desk.contribute(peer)
    assert desk.round == 2


def test_a_run_does_not_begin_at_a_further_address() -> None:
    desk = Desk()
    for peer in (1, 2):
        desk.hello(peer, "w", other_servers=True, further_address=True)
        assert isinstance(desk.error(peer), RejectedError)
    desk.tick(desk.now + 1000)
    assert desk.machine.phase is Phase.WAITING


def test_before_a_run_begins_a_worker_has_looked_for_it_elsewhere() -> None:
    desk = Desk()
    desk.hello(1, "first", **OTHERS)
    assert isinstance(desk.error(1), RejectedError)
    desk.hello(2, "first", **OTHERS)
    desk.hello(3, "second", **OTHERS)
    assert not {2, 3} & desk.closed.keys(), "one has found nothing: the next one need not look"


def test_those_who_leave_politely_are_not_looked_for() -> None:
    desk = Desk().start(1, 2, 3)
    for peer in (1, 2, 3):
        desk.contribute(peer)
    for peer in (2, 3):
        desk.send(peer, Leave(Reason.LEFT))
        desk.drop(peer)
    desk.contribute(1)
    desk.contribute(1)
    assert 1 not in desk.closed
    assert desk.round == 3


@pytest.mark.parametrize(("rounds", "restarted"), [(8, False), (60, False), (60, True)])
def test_what_a_minority_did_alone_goes_into_the_state_that_turns_up(rounds: int, restarted: bool) -> None:
    """One of three went on from a round before the last one; when the others are back, none of what it contributed is
    lost, however much it had forgotten by then, and none counts twice. The same if it was restarted meanwhile, from its
    saved state."""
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
        for act in (run.deliver_up, run.deliver_down, run.train, run.hand_over):
            act(alone)
        run.pass_time(0.001)
    lives = [alone]
    if restarted:
        run.watchful = False  # its ledger goes on from another incarnation's, which the book does not know
        alone = resume(run, alone, save(alone))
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
    np.testing.assert_allclose(counted(run, *lives), sum(w.progress for w in lives), atol=1e-2)
    assert float(np.abs(alone.live - alone.engine.anchor.vector).max()) > 1.0


@pytest.mark.parametrize("ready_at_once", [True, False])
def test_a_majority_is_not_sent_away_before_the_run_goes_on(ready_at_once: bool) -> None:
    """The others, or a large state, may take longer than a server without a majority keeps its workers."""
    run = Returned(1, 2, 3)
    run.desk = desk = Desk(limits={"start_delay_s": 100.0, "recovery_timeout_s": 60.0})
    for peer in (1, 2):
        desk.hello(peer, f"w{peer}", **run.held, **OTHERS)
    run.offer(1, run.state.vector)
    if ready_at_once:
        desk.ready(1, 2)
    desk.tick(desk.now + 60)
    assert not desk.closed
    assert not [notice for notice in desk.logged(Notice) if "too few" in notice.text]
    desk.ready(1, 2)
    desk.tick(desk.now + 40)
    assert desk.machine.phase is Phase.RUNNING


def test_a_run_that_is_to_end_does_so_when_a_minority_was_sent_to_look_elsewhere() -> None:
    run = Returned(1, 2, 3)
    run.desk.hello(1, "w1", **run.held, **OTHERS)
    run.desk.stop()
    run.desk.tick(run.desk.now + run.desk.machine.limits.recovery_timeout_s)
    assert run.desk.closed.keys() == {1}
    run.desk.tick(run.desk.now + run.desk.machine.limits.recovery_timeout_s)  # it may come back
    assert run.desk.machine.phase is Phase.FINISHED
