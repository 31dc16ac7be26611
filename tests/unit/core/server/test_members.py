"""Names, slots, leases: who is in a run, and in whose place."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from cluster import cluster_of
from scripted_server import Desk, incarnation

from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError, SupersededError
from loscar_core.protocol.identity import make_incarnation
from loscar_core.protocol.messages import (
    Commit,
    Contribution,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Leave,
    Reason,
    RosterChange,
    SlotAssignment,
    Welcome,
)
from loscar_core.server import effects as fx


def test_a_worker_gets_the_smallest_free_slot() -> None:
    desk = Desk()
    desk.hello(1)
    desk.hello(2, slot=5)
    desk.hello(3)
    assert [desk.last(p, Welcome).slot for p in (1, 2, 3)] == [0, 5, 1]  # type: ignore[union-attr]
    desk.hello(5, slot=5)
    assert isinstance(desk.error(5), RejectedError)
    assert "w2" in str(desk.error(5))
    for slot in -1, 1 << 20:
        desk.hello(6, slot=slot)
        assert isinstance(desk.error(6), ConfigError)


def test_a_slot_is_kept_for_its_name_for_a_while() -> None:
    desk = Desk(limits={"slot_ttl_s": 100.0})
    desk.hello(1)
    desk.hello(2)
    desk.drop(1)
    desk.now = 99.0
    desk.hello(3)
    assert desk.member(3).slot == 2
    desk.hello(4, slot=0)
    assert isinstance(desk.error(4), RejectedError)
    desk.hello(5, "w1", incarnation=incarnation("another w1"))
    assert desk.member(5).slot == 0
    desk.drop(5)
    desk.now = 200.0
    desk.hello(6, slot=0)  # nobody has joined since the reservation ran out
    assert desk.member(6).slot == 0


def test_the_slot_of_a_worker_that_comes_back_is_a_wish() -> None:
    desk = Desk()
    desk.hello(1)
    desk.hello(2, slot=0, term=3)
    assert desk.member(2).slot == 1
    desk.hello(3, slot=0)
    assert isinstance(desk.error(3), RejectedError)


def test_the_newest_incarnation_of_a_name_wins() -> None:
    desk = Desk().start(1, 2)
    desk.contribute(1, 7.0)
    desk.hello(3, "w1", incarnation=incarnation("new"))
    assert isinstance(desk.error(1), SupersededError)
    assert desk.machine.members.departures.recent[-1].reason is Reason.SUPERSEDED
    assert desk.member(3).slot == 0
    # The old one's contribution is the old one's: the new one is told so, and not counted in this round.
    assert desk.last(3, Welcome).roster[0] == incarnation("w1")  # type: ignore[union-attr]
    desk.send(3, desk.contribution(100.0))
    desk.contribute(2, 1.0)
    assert desk.round == 1
    state = desk.machine.replica
    assert state is not None
    np.testing.assert_array_equal(state.vector, desk.vector + 4)
    assert state.inclusion.entry_for(incarnation("w1")).round == 1
    assert state.inclusion.entry_for(incarnation("new")).round == 0
    order = [type(m) for m in desk.sent[2]]
    assert order[-2:] == [Commit, RosterChange]
    assert desk.last(2, RosterChange) == RosterChange((SlotAssignment(0, incarnation("new")),))
    # And the old one stays out.
    desk.hello(4, "w1")
    assert isinstance(desk.error(4), SupersededError)
    assert 3 not in desk.closed


def owned(name: str, process: int = 1) -> dict[str, bytes]:
    """What the hello of a worker says that protects its name."""
    secret = incarnation(f"{name}'s secret")
    return {"secret": secret, "incarnation": make_incarnation(secret, bytes([process]) * 16)}


def test_a_name_belongs_to_the_process_that_has_it() -> None:
    desk = Desk(limits={"worker_timeout_s": 15.0})
    for peer in (1, 2, 3):
        desk.hello(peer, **owned(f"w{peer}"))
    # Nobody else gets it, with an incarnation of its own, or with the one that everybody is told.
    desk.hello(11, "w1", **owned("stranger"))
    assert isinstance(desk.error(11), RejectedError)
    assert "belongs to a worker that was last seen 0 s ago" in str(desk.error(11))
    for said in ({}, {"secret": b"x" * 16}):
        for name in ("w1", "another"):
            desk.hello(12, name, **{**said, "incarnation": owned("w1")["incarnation"]})
            assert isinstance(desk.error(12), MalformedMessageError)
            del desk.closed[12]
    assert not desk.closed.keys() & {1, 2, 3}
    # With the secret it is the same worker, on another connection or from its saved state.
    desk.hello(21, "w1", **owned("w1"))
    assert desk.closed[1].error is None
    desk.hello(31, "w1", **owned("w1", process=2))
    assert isinstance(desk.error(21), SupersededError)
    assert desk.member(31).slot == 0
    # A process that was killed is followed by one that knows no secret: at once, or when the old one was silent.
    desk.drop(2)
    desk.hello(22, "w2", **owned("w2 begun anew"))
    assert desk.member(22).slot == 1
    desk.now = 14.0
    desk.send(31, Heartbeat(0, 0))
    desk.tick(15.0)
    desk.hello(23, "w3", **owned("w3 begun anew"))
    assert desk.member(23).slot == 2
    # It was no predecessor of this one: both are in.
    desk.hello(41, "w1", **owned("stranger"))
    assert (desk.member(31).name, desk.member(41).name) == ("w1", "w1~2")


def test_a_worker_that_comes_back_to_a_taken_name_gets_another_one() -> None:
    desk = Desk().start(1, 2)
    desk.hello(3, **owned("w3"))
    desk.drop(3)
    desk.hello(4, "w3", **owned("stranger"))
    held = {"term": 1, "position": desk.position, **owned("w3")}
    for peer in (5, 6):  # and keeps it on its next connection
        desk.hello(peer, "w3", **held)
        assert desk.member(peer).name == "w3~2"
        assert desk.member(4).name == "w3"
    desk.hello(7, "w3", **{**held, **owned("somebody")})
    assert desk.member(7).name == "w3~3"


def test_a_new_incarnation_does_not_take_the_old_one_s_contribution_for_its_own() -> None:
    run = cluster_of(2, density=1.0, local_steps=3)
    run.drain()
    old, other = run.workers
    old.step()
    old.gather()
    run.hand_over(old)
    run.drain(old)
    new = run.crash(old)
    run.connect(new)
    run.drain()
    assert new.engine.slot == 0
    new.step()
    new.gather()
    run.hand_over(new)
    other.gather()
    run.hand_over(other)
    run.drain()
    assert run.machine.replica is not None
    assert run.machine.replica.inclusion.entry_for(old.engine.incarnation).round == 1
    assert (new.engine.contribution_log.included, new.engine.contribution_log.deferred) == (0, 1)
    run.check()


def test_a_worker_whose_slot_has_changed_knows_its_contribution_by_the_roster() -> None:
    run = cluster_of(2, density=1.0, local_steps=3)
    run.machine.limits = replace(run.limits, slot_ttl_s=0.0)
    run.machine.members._limits = run.machine.limits
    run.drain()
    mover, other = run.workers
    mover.step()
    mover.gather()
    run.hand_over(mover)
    run.drain(mover)
    run.cut(mover)
    run.tick(1.0)
    taker = run.add_worker("taker", slot=0, seed=1)
    run.connect(taker)
    run.deliver_up(taker)
    run.connect(mover)
    run.drain()
    assert (taker.engine.slot, mover.engine.slot) == (0, 2)
    other.gather()
    run.hand_over(other)
    run.drain()
    assert mover.engine.contribution_log.included == 1
    run.check()
    run.run()
    run.check_end()


def test_silence_ends_a_membership_and_any_message_renews_it() -> None:
    desk = Desk(limits={"worker_timeout_s": 15.0}).start(1, 2)
    t0 = desk.now
    for member in 1, 2:
        desk.send(member, Heartbeat(7, 0))
    assert desk.last(1, HeartbeatReply) == HeartbeatReply(7)
    desk.tick(t0 + 10)
    desk.contribute(1)
    assert desk.machine.next_wakeup() == pytest.approx(t0 + 15)
    desk.tick(t0 + 15)
    assert list(desk.machine.members.by_peer) == [1]
    gone = desk.closed[2].goodbye
    assert gone is not None
    assert gone.reason is Reason.LEASE_EXPIRED
    assert desk.round == 1  # nobody else was waited for
    desk.tick(t0 + 25)
    assert not desk.machine.members.by_peer


def test_every_departure_has_a_reason() -> None:
    desk = Desk(limits={"worker_timeout_s": 15.0}).start(1, 2, 3, 4)
    desk.drop(1)
    desk.send(2, Leave(Reason.DIVERGED, "bad memory"))
    desk.send(3, Contribution(9, 1, 0, 0, b"", 0))
    desk.tick(100.0)
    reasons = [d.departure.reason for d in desk.logged(fx.MemberLeft)]
    assert reasons == [Reason.STREAM_CLOSED, Reason.DIVERGED, Reason.REJECTED, Reason.LEASE_EXPIRED]
    assert desk.closed[2].goodbye == Goodbye(Reason.DIVERGED, "bad memory")
    assert desk.machine.members.departures.counts[Reason.DIVERGED] == 1


def test_a_full_server_refuses() -> None:
    desk = Desk(limits={"max_workers": 2})
    desk.hello(1)
    desk.hello(2)
    desk.hello(3)
    assert isinstance(desk.error(3), RejectedError)
    desk.hello(4, "w1", incarnation=incarnation("again"))  # in the place of its predecessor
    assert 4 not in desk.closed
