"""Tests of deadlines, suspension and quorum: which workers a round waits for, and how it closes without them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.protocol.bitmaps import decode_bitmap
from loscar_core.protocol.messages import Commit, OpenRound
from loscar_core.protocol.position import Position
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member, MemberState
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation
from tests.harness.protocol.small_sizes import SMALL


def test_worker_is_suspended_after_a_missed_round_and_reactivated_when_ready() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 100.0}).start(1, 2, 3)
    t0 = server.now
    server.contribute(1)
    server.contribute(2)
    server.tick(t0 + 99.9)
    assert server.round == 0
    assert server.machine.next_wakeup() == pytest.approx(t0 + 100)
    server.tick(t0 + 100)
    assert server.round == 1
    assert server.member(3).state is MemberState.SUSPENDED
    assert server.member(3).stats.rounds_missed == 1
    # The suspended worker still receives commits, but it is not a member of the round.
    assert server.received(3, Commit) == server.received(1, Commit)
    assert server.machine.current_round is not None
    assert server.machine.current_round.members == 2
    server.contribute(1)
    server.contribute(2)
    assert server.round == 2
    # The server ignores its late contribution and its contribution to the open round.
    server.send(3, server.contribution(5.0, round=1))
    server.send(3, server.contribution(5.0))
    assert 3 not in server.closed
    server.ready(3)
    assert server.member(3).state is MemberState.SUSPENDED
    server.contribute(1)
    server.contribute(2)
    assert server.member(3).state is MemberState.ACTIVE
    assert server.machine.current_round.members == 3
    server.contribute(1)
    server.contribute(2)
    assert server.round == 3  # The round waits for worker 3 again.
    server.contribute(3)
    assert server.round == 4


def test_round_does_not_wait_for_a_new_worker_before_it_contributes() -> None:
    server = ScriptedServer().start(1, 2, 3)
    silent = (4, 5, 6, 7)
    for peer in silent:
        server.hello(peer)
    for round_ in range(1, 6):
        server.ready(*silent)
        for peer in (1, 2, 3):
            server.contribute(peer)
        assert server.round == round_
    server.contribute(4)  # too late to be counted in this round
    for peer in (1, 2, 3):
        server.contribute(peer)
    assert server.machine.current_round is not None
    assert sorted(server.machine.current_round.slots) == [0, 1, 2, 3]
    server.contribute(4)
    for peer in (1, 2, 3):
        server.contribute(peer)
    assert server.logged(fx.RoundCommitted)[-1].included == (0, 1, 2, 3)


def test_silent_majority_delays_one_round_by_twice_the_round_timeout() -> None:
    """The silent workers report that they are ready and stay connected, but never contribute."""
    server = ScriptedServer(limits={"round_timeout_s": 20.0}).start(*range(1, 8))
    opened, honest, silent = server.now, (1, 2, 3), (4, 5, 6, 7)
    for peer in honest:
        server.contribute(peer)
    server.tick(opened + 39)
    assert server.round == 0
    assert server.machine.next_wakeup() == pytest.approx(opened + 40)
    server.tick(opened + 40)
    for round_ in range(1, 6):
        assert server.round == round_
        server.ready(*silent)
        for peer in honest:
            server.contribute(peer)


def test_round_of_silent_members_closes_when_another_worker_is_ready() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 20.0}).start(1, 2)
    server.tick(server.now + 100)
    assert server.round == 0  # The round stays open because no other worker is waiting.
    server.hello(3)
    server.ready(3)
    server.tick()
    assert server.round == 1
    server.contribute(3)
    assert server.round == 2


def test_deadline_is_a_multiple_of_the_member_latency() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1000.0, "deadline_latency_factor": 4.0}).start(1, 2)
    for latency_s in 20.0, 30.0, 40.0:
        server.tick(server.now + 5)
        server.contribute(1)
        assert server.member(2).deadline_s(server.machine.limits) == 1000
        server.now += latency_s - 5
        server.contribute(2)
    assert server.round == 3
    assert server.member(1).deadline_s(server.machine.limits) == 20  # 4 × 5 s
    assert server.member(2).deadline_s(server.machine.limits) == 120
    opened = server.now
    server.contribute(1)
    assert server.machine.next_wakeup() == pytest.approx(opened + 120)
    server.tick(opened + 119)
    assert server.round == 3
    server.tick(opened + 120)
    assert server.round == 4
    assert [m.slot for m in server.machine.members.active()] == [0]


@pytest.mark.parametrize("only_parameters_change", [True, False])
def test_latency_is_measured_from_parameter_buckets_only(only_parameters_change: bool) -> None:
    """Constant buffers, such as masks, are sent as empty buckets. They may be the majority of a round's buckets."""
    server = ScriptedServer(
        buffer_size=1 << 14, limits={"round_timeout_s": 1000.0, "deadline_latency_factor": 4.0}
    ).start(1)
    for _ in range(3):
        server.tick(server.now + 5)
        assert server.machine.current_round is not None
        for bucket in server.machine.current_round.buckets:
            contribution = server.contribution(bucket=bucket.index)
            server.send(
                1, replace(contribution, values=b"") if bucket.is_buffer == only_parameters_change else contribution
            )
        server.drained(1)
    assert server.member(1).deadline_s(server.machine.limits) == (20 if only_parameters_change else 1000)


def test_deadline_has_a_lower_bound() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1000.0}).start(1, 2)
    for _ in range(4):
        server.now += 0.1
        server.contribute(1)
        server.contribute(2)
    assert server.member(1).deadline_s(server.machine.limits) == 10


def test_worker_that_slows_down_is_included_again() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1000.0}).start(1, 2)
    for _ in range(6):
        server.now += 1
        server.contribute(1)
        server.contribute(2)
    missed = included = 0
    for _ in range(40):  # The latency of worker 2 is now 30 s.
        server.drained(1)
        server.drained(2)
        opened, before = server.now, server.round
        assert server.machine.current_round is not None
        server.contribute(1)
        if server.round > before:
            server.ready(2)  # The round did not wait for worker 2.
            continue
        deadline_s = server.member(2).deadline_s(server.machine.limits)
        if deadline_s > 30:
            server.now = opened + 30
            server.contribute(2)
            included += 1
        else:
            server.tick(opened + deadline_s)
            missed += 1
            server.contribute(2)
            server.ready(2)
        assert server.round == before + 1
    assert missed < 10
    assert included > 20


def test_quorum_is_half_of_the_active_members() -> None:
    for members, needed in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        server = ScriptedServer(limits={"round_timeout_s": 10.0}).start(*range(1, members + 1))
        server.tick(server.now + 11)  # All deadlines have passed.
        for peer in range(1, needed):
            server.contribute(peer)
        assert server.round == 0, members
        server.contribute(needed)
        assert server.round == 1, members
        assert server.logged(fx.RoundCommitted)[-1].included == tuple(range(needed))


def test_absent_worker_counts_as_a_zero_update() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 10.0}).start(1, 2, 3, 4)
    server.contribute(1, 4.0)
    server.contribute(3, 8.0)
    server.tick(server.now + 10)
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + 3)


def test_round_closes_without_disconnected_workers() -> None:
    server = ScriptedServer().start(1, 2, 3)
    server.contribute(1)
    server.contribute(2, 2.0)
    server.drop(2)  # Its contribution remains in the round.
    assert server.round == 0
    server.drop(3)
    assert server.round == 1
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + 1)


def test_round_restarts_for_a_new_worker_after_all_members_left() -> None:
    server = ScriptedServer().start(1, 2)
    server.drop(1)
    server.drop(2)
    server.tick(server.now + 1000)
    assert server.round == 0
    server.hello(3)
    assert server.last(3, OpenRound) is not None
    server.contribute(3)  # The worker contributes before it is a member of the round.
    server.ready(3)
    assert server.machine.current_round is not None
    assert list(server.machine.current_round.slots.values()) == [incarnation("w3")]
    # The server announces the round again, so that the worker resends the ignored contribution.
    assert len(server.received(3, OpenRound)) == 2
    server.contribute(3)
    assert server.round == 1


def test_round_restart_accepts_the_rest_of_a_partially_ignored_contribution() -> None:
    server = ScriptedServer(sizes=SMALL).start(1)
    server.drop(1)
    server.hello(2)
    server.send(2, server.contribution(bucket=0))
    server.ready(2)
    server.send(2, server.contribution(bucket=1))
    assert 2 not in server.closed
    server.contribute(2)
    assert server.round == 1


def test_abandoned_partial_round_is_committed_when_a_new_worker_is_ready() -> None:
    server = ScriptedServer(buffer_size=2, sizes=SMALL).start(1)
    server.send(1, server.contribution(3.0, bucket=0))
    server.drop(1)
    server.tick(server.now + 1000)
    assert server.round == 0
    server.hello(2)
    server.ready(2)
    assert server.round == 1
    assert server.machine.replica is not None
    expected = server.vector.copy()
    expected[:3] += 3
    np.testing.assert_array_equal(server.machine.replica.vector, expected)
    assert decode_bitmap(server.inclusion_of("w1").excluded_buckets) == [1, 2, 3]
    server.contribute(2)
    assert server.round == 2


def test_worker_that_reconnects_during_a_round_is_included() -> None:
    server = ScriptedServer().start(1, 2)
    server.contribute(1)
    server.hello(3, "w1", term=1, position=Position(1, 0))  # the same incarnation on a new stream
    assert 1 in server.closed
    server.contribute(3)  # sent again
    server.ready(3)
    assert server.round == 0
    server.contribute(2)
    assert server.round == 1
    assert server.logged(fx.RoundCommitted)[-1].included == (0, 1)
    assert server.member(3).state is MemberState.ACTIVE


def test_round_waits_for_a_reconnected_worker_until_its_own_deadline() -> None:
    """The deadline of the reconnected worker is earlier than the deadline that the server was waiting for."""
    server = ScriptedServer(limits={"round_timeout_s": 100.0}).start(1, 2, 3, 4)
    for _ in range(3):
        # Workers 1 to 3 have a latency of 20 s, and worker 4 has a latency of 60 s.
        opened = server.now
        server.tick(opened + 20.0)
        for peer in (1, 2, 3):
            server.contribute(peer)
        server.tick(opened + 60.0)
        server.contribute(4)
    assert server.round == 3
    opened = server.now
    early, late = (server.member(peer).deadline_s(server.machine.limits) for peer in (3, 4))
    assert early < late
    server.drop(3)
    server.contribute(1)
    server.contribute(2)
    assert server.machine.next_wakeup() == pytest.approx(opened + late)
    server.hello(5, "w3", term=1, position=server.position)
    server.ready(5)
    assert server.member(5).state is MemberState.ACTIVE
    # The worker keeps the latency that was measured on its previous stream.
    server.contribute(4)
    assert server.round == 3
    assert server.machine.next_wakeup() == pytest.approx(opened + early)
    server.tick(opened + early)
    assert server.round == 4


@pytest.mark.parametrize("backwards", [False, True])
def test_deadline_checks_grow_linearly_with_the_number_of_members(
    backwards: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server must not recompute the deadline of every member for each contribution."""
    count, rounds = 60, 8
    server = ScriptedServer(limits={"min_workers": count})
    peers = range(1, count + 1)
    server.start(*peers)
    num_calls = 0
    original = Member.deadline_s

    def counted(member: Member, limits: ServerLimits, stretch: float = 1.0) -> float:
        nonlocal num_calls
        num_calls += 1
        return original(member, limits, stretch)

    monkeypatch.setattr(Member, "deadline_s", counted)
    for _ in range(rounds):
        before = server.round
        for turn, peer in enumerate(reversed(peers) if backwards else peers):
            server.now += 0.001 * (turn + 1)
            server.contribute(peer)
        assert server.round == before + 1
    assert num_calls < 20 * count * rounds


def test_deadline_scales_with_the_size_of_the_round() -> None:
    """Four rounds take five seconds each on a slow link. The fifth is four times as large."""
    config = {"selection": SelectionKind.SWEEP, "density": 0.25}
    server = ScriptedServer(config=config, limits={"round_timeout_s": 1e4}).start(1, 2)
    assert server.machine.handler.aggregator is not None
    for round_ in range(1, 5):
        if round_ == 4:
            server.machine.handler.aggregator.planner.tuner.count *= 4
        server.contribute(1)
        server.tick(server.now + 5)
        server.contribute(2)
        for peer in (1, 2):
            server.drained(peer)
    opened_s, usual_deadline_s = server.now, 4 * 5.0
    server.contribute(1)
    server.tick(opened_s + 4 * usual_deadline_s - 0.1)
    assert server.round == 4
    server.tick(opened_s + 4 * usual_deadline_s)
    assert server.round == 5
    assert server.member(2).stats.rounds_missed == 1
