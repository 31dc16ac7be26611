"""Tests of membership: worker names, slots and leases."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.errors import ConfigError, RejectedError, SupersededError
from loscar_core.protocol.messages import (
    Contribution,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Leave,
    LeaveReason,
    OpenRound,
    Welcome,
    make_incarnation_id,
)
from loscar_core.server.membership.member_table import Departure
from tests.harness.protocol.cluster import make_cluster
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation


def test_a_worker_gets_the_smallest_free_slot() -> None:
    server = ScriptedServer()
    server.hello(1)
    server.hello(2, slot=5)
    server.hello(3)
    assert [server.last(p, Welcome).slot for p in (1, 2, 3)] == [0, 5, 1]  # type: ignore[union-attr]
    server.hello(5, slot=5)
    assert isinstance(server.error(5), RejectedError)
    assert "w2" in str(server.error(5))
    for slot in -1, 1 << 20:
        server.hello(6, slot=slot)
        assert isinstance(server.error(6), ConfigError)


def test_slot_stays_reserved_for_its_name_until_the_ttl_expires() -> None:
    server = ScriptedServer(limits={"slot_ttl_s": 100.0})
    server.hello(1)
    server.hello(2)
    server.drop(1)
    server.now = 99.0
    server.hello(3)
    assert server.member(3).slot == 2
    server.hello(4, slot=0)
    assert isinstance(server.error(4), RejectedError)
    server.hello(5, "w1", incarnation=incarnation("another w1"))
    assert server.member(5).slot == 0
    server.drop(5)
    server.now = 200.0
    server.hello(6, slot=0)  # This is the first join since the reservation expired.
    assert server.member(6).slot == 0


def test_returning_worker_gets_another_slot_if_its_slot_is_taken() -> None:
    server = ScriptedServer()
    server.hello(1)
    server.hello(2, slot=0, term=3)
    assert server.member(2).slot == 1
    server.hello(3, slot=0)
    assert isinstance(server.error(3), RejectedError)


def test_new_incarnation_supersedes_the_old_one() -> None:
    server = ScriptedServer().start(1, 2)
    server.contribute(1, 7.0)
    server.hello(3, "w1", incarnation=incarnation("new"))
    assert isinstance(server.error(1), SupersededError)
    assert server.machine.members.departures.recent[-1].reason is LeaveReason.SUPERSEDED
    assert server.member(3).slot == 0
    # The contribution belongs to the old incarnation. The new one is not part of this round.
    assert server.last(3, OpenRound).slot is None  # type: ignore[union-attr]
    server.send(3, server.contribution(100.0))
    server.contribute(2, 1.0)
    assert server.round == 1
    replica = server.machine.replica
    assert replica is not None
    np.testing.assert_array_equal(replica.vector, server.vector + 4)
    assert (server.inclusion_of("w1").number, server.inclusion_of("new").number) == (1, 0)
    # The old incarnation cannot rejoin.
    server.hello(4, "w1")
    assert isinstance(server.error(4), SupersededError)
    assert 3 not in server.closed


def credentials(name: str) -> dict[str, bytes]:
    """Return the `Hello` fields that identify a process of the worker `name`."""
    return {"incarnation": make_incarnation_id(name.encode().ljust(12, b"."))}


def test_name_of_a_live_worker_passes_to_no_other_process() -> None:
    server = ScriptedServer(limits={"worker_timeout_s": 15.0})
    for peer in (1, 2, 3):
        server.hello(peer, **credentials(f"w{peer}"))
    server.hello(11, "w1", **credentials("stranger"))
    assert isinstance(server.error(11), RejectedError)
    assert "belongs to a worker that was last seen 0 s ago" in str(server.error(11))
    assert not server.closed.keys() & {1, 2, 3}
    # The incarnation identifies the same process on a new connection.
    server.hello(31, "w1", **credentials("w1"))
    assert server.closed[1].error is None
    assert server.member(31).slot == 0
    # A restarted worker gets the name once the old process has disconnected or its lease has expired.
    server.drop(2)
    server.hello(22, "w2", **credentials("w2 restarted"))
    assert server.member(22).slot == 1
    server.now = 14.0
    server.send(31, Heartbeat(0, 0))
    server.tick(15.0)
    server.hello(23, "w3", **credentials("w3 restarted"))
    assert server.member(23).slot == 2
    # The owner of w1 is still alive, so the stranger joins under another name.
    server.hello(41, "w1", **credentials("stranger"))
    assert (server.member(31).name, server.member(41).name) == ("w1", "w1~2")


def test_returning_worker_is_renamed_if_its_name_is_taken() -> None:
    server = ScriptedServer().start(1, 2)
    server.hello(3, **credentials("w3"))
    server.drop(3)
    server.hello(4, "w3", **credentials("stranger"))
    hello_fields = {"term": 1, "position": server.position, **credentials("w3")}
    for peer in (5, 6):  # The worker keeps the new name on its next connection.
        server.hello(peer, "w3", **hello_fields)
        assert server.member(peer).name == "w3~2"
        assert server.member(4).name == "w3"
    server.hello(7, "w3", **{**hello_fields, **credentials("somebody")})
    assert server.member(7).name == "w3~3"


def test_new_incarnation_does_not_claim_the_contribution_of_the_old_one() -> None:
    run = make_cluster(2, density=1.0, local_steps=3)
    run.drain()
    old, other = run.workers
    old.step()
    old.capture()
    run.run_io_callbacks(old)
    run.drain(old)
    new = run.crash(old)
    run.connect(new)
    run.drain()
    assert new.engine.membership.slot == 0
    new.step()
    new.capture()
    run.run_io_callbacks(new)
    other.capture()
    run.run_io_callbacks(other)
    run.drain()
    assert run.machine.replica is not None
    assert run.machine.replica.position.round == 1
    assert (new.engine.contribution_log.included, new.engine.contribution_log.deferred) == (0, 1)
    run.check()


def test_worker_with_a_new_slot_finds_its_contribution_in_the_old_slot() -> None:
    run = make_cluster(2, density=1.0, local_steps=3)
    run.machine.limits = run.machine.handler.limits = replace(run.limits, slot_ttl_s=0.0)
    run.machine.members._limits = run.machine.limits
    run.drain()
    mover, other = run.workers
    mover.step()
    mover.capture()
    run.run_io_callbacks(mover)
    run.drain(mover)
    run.cut(mover)
    run.tick(1.0)
    taker = run.add_worker("taker", slot=0, seed=1)
    run.connect(taker)
    run.deliver_up(taker)
    run.connect(mover)
    run.drain()
    assert (taker.engine.membership.slot, mover.engine.membership.slot) == (0, 2)
    other.capture()
    run.run_io_callbacks(other)
    run.drain()
    assert mover.engine.contribution_log.included == 1
    run.check()
    run.run()
    run.check_end()


def test_lease_expires_after_silence_and_is_renewed_by_any_message() -> None:
    server = ScriptedServer(limits={"worker_timeout_s": 15.0}).start(1, 2)
    t0 = server.now
    for member in 1, 2:
        server.send(member, Heartbeat(7, 0))
    assert server.last(1, HeartbeatReply) == HeartbeatReply(7)
    server.tick(t0 + 10)
    server.contribute(1)
    assert server.machine.next_wakeup() == pytest.approx(t0 + 15)
    server.tick(t0 + 15)
    assert list(server.machine.members.by_peer) == [1]
    goodbye = server.closed[2].goodbye
    assert goodbye is not None
    assert goodbye.reason is LeaveReason.LEASE_EXPIRED
    assert server.round == 1  # The round was waiting only for worker 2.
    server.tick(t0 + 25)
    assert not server.machine.members.by_peer


def test_every_departure_has_a_reason() -> None:
    server = ScriptedServer(limits={"worker_timeout_s": 15.0}).start(1, 2, 3, 4)
    server.drop(1)
    server.send(2, Leave(LeaveReason.DIVERGED, "bad memory"))
    server.send(3, Contribution(1, 9, 0, b"", 0))
    server.tick(100.0)
    reasons = [d.reason for d in server.logged(Departure)]
    assert reasons == [LeaveReason.STREAM_CLOSED, LeaveReason.DIVERGED, LeaveReason.REJECTED, LeaveReason.LEASE_EXPIRED]
    assert server.closed[2].goodbye == Goodbye(LeaveReason.DIVERGED, "bad memory")
    assert server.machine.members.departures.counts[LeaveReason.DIVERGED] == 1


def test_full_server_rejects_new_workers() -> None:
    server = ScriptedServer(limits={"max_workers": 2})
    server.hello(1)
    server.hello(2)
    server.hello(3)
    assert isinstance(server.error(3), RejectedError)
    server.hello(4, "w1", incarnation=incarnation("again"))  # It replaces the previous incarnation.
    assert 4 not in server.closed
