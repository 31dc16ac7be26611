"""A fresh worker was first at a restarted server and began the run anew; then come those who hold the run itself."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster
from scripted_server import Desk

from loscar_core.errors import RejectedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, Goodbye, Reason, SnapshotKind, SnapshotRequest
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import MemberLeft
from loscar_core.server.phases.handler import Phase


def claimed(desk: Desk) -> dict[str, Any]:
    """What the hello of a worker says that has followed a server until now."""
    state = desk.machine.replica
    assert state is not None
    return {
        "term": desk.machine.term,
        "position": state.position,
        "digest": state.digest,
        "term_history": state.term_history,
        "recent_rounds": state.history.last(NUM_RECENT_ROUNDS),
        "members": state.members,
        "run_id": desk.machine.run_id,
        "config": desk.machine.config,
        "elapsed_s": desk.machine.elapsed_s(desk.now),
    }


def after(rounds: int, *peers: int, value: float) -> Desk:
    """A run whose members have closed some rounds."""
    desk = Desk().start(*peers)
    for _ in range(rounds):
        for peer in peers:
            desk.contribute(peer, value)
        for peer in peers:
            desk.drained(peer)
    assert desk.round == rounds
    return desk


@pytest.mark.parametrize("rounds", [3, 40])
@pytest.mark.parametrize("first_back", [1, 2])
def test_the_run_itself_is_taken_up_again(rounds: int, first_back: int) -> None:
    """However much further the one that was begun anew has come, and whoever of its two workers comes first."""
    held = claimed(after(rounds, 1, 2, value=1.0))
    desk = after(60, 9, value=2.0)
    own = claimed(desk)
    desk.hello(first_back, **held)
    assert desk.machine.phase is Phase.RECOVERING
    assert desk.closed[9].goodbye == Goodbye(
        Reason.STEPPED_DOWN, "a worker has joined with a conflicting replica of this run"
    )
    desk.hello(19, "w9", **own)
    desk.hello(3 - first_back, **held)
    desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)
    asked = [peer for peer in (1, 2, 19) if desk.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR)]
    assert asked in ([1], [2])


def test_what_was_begun_anew_is_all_there_is_when_the_others_leave_again() -> None:
    held = claimed(after(3, 1, 2, value=1.0))
    desk = after(5, 9, value=2.0)
    own = claimed(desk)
    desk.hello(1, **held)
    desk.drop(1)
    desk.hello(19, "w9", **own)
    desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)
    assert desk.last(19, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR)


def test_losses_of_what_was_begun_anew_are_not_held_against_the_run_itself() -> None:
    """Two of the three workers that began the run anew were lost; the three that hold the run itself go on at once."""
    limits = ServerLimits(
        min_workers=3, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=60.0, start_delay_s=0.5
    )
    run = Cluster(3, RunConfig(density=1.0, local_steps=1), limits=limits, booked=False)
    run.connect_all()
    run.run(until=lambda: all(w.engine.anchor.position.round >= 5 for w in run.workers))
    run.kill_server()
    run.start_server()
    old, run.workers = run.workers, []
    for name in "abc":
        run.add_worker(name)
    run.connect_all()
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round == 2)
    for worker in run.workers[:2]:
        run.cut(worker)
    run.retried, run.workers = (RejectedError,), old
    run.events.clear()
    for _ in range(4):
        for worker in old:
            if worker.stream is None:
                run.connect(worker)
        run.drain()
        run.tick(1.0)
    assert run.machine.phase is Phase.RUNNING
    assert [m.name for m in run.machine.members.active()] == ["w0", "w1", "w2"]
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 10)
    assert Reason.NO_QUORUM not in [e.departure.reason for e in run.events if isinstance(e, MemberLeft)]


def test_a_round_is_not_given_up_while_one_of_its_members_is_missing() -> None:
    """Three of five workers hold the last round, which a fourth was in. The fifth has stopped long before, so it does
    not stand for the third one, which is late."""
    desk = Desk().start(1, 2, 3, 4, 5)
    held = {}
    for rounds, peers in (1, (1, 2, 3, 4, 5)), (3, (1, 2, 3, 4)), (1, (1, 2, 3, 4)):
        for _ in range(rounds):
            for peer in peers:
                desk.contribute(peer)
        held[desk.round] = claimed(desk)
        if 5 in peers:
            desk.drop(5)
    assert [h["members"] for h in held.values()] == [5, 4, 4]
    held[1]["members"] = 4  # another one was away then
    new = Desk()
    for peer, round_ in (5, 1), (4, 4), (1, 5), (2, 5):
        new.hello(peer, **held[round_])
        assert new.machine.phase is Phase.RECOVERING
    new.hello(3, **held[5])
    assert any(new.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR) for peer in (1, 2, 3))
