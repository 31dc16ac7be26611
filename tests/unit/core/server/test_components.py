"""The server machine's parts by themselves: run time, members' transitions, attendance, terms."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from scripted_server import incarnation, layout

from loscar_core.errors import WrongRoundError
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member, MemberState, MemberTable, Stream
from loscar_core.server.membership.quorum import Attendance
from loscar_core.server.membership.terms import MAX_TERM_LEAD, Terms
from loscar_core.server.phases.handler import LEADS_TO, Phase
from loscar_core.server.run_clock import RunClock

LIMITS = ServerLimits(recovery_timeout_s=60.0, heartbeat_s=2.0, worker_timeout_s=15.0)


def hello(name: str, **changes: Any) -> Hello:
    return replace(Hello(PROTOCOL_VERSION, b"", name, incarnation(name), None, layout(), 0), **changes)


def state() -> Replica:
    return Replica.initial(np.zeros(8, np.float32), np.zeros(0, np.float32))


def test_run_time_is_counted_over_all_servers_and_stops_at_the_end() -> None:
    clock = RunClock()
    assert clock.elapsed_s(5.0) == -1
    clock = RunClock(before_s=100.0)
    assert clock.elapsed_s(5.0) == 100
    clock.start(5.0)
    assert clock.elapsed_s(8.0) == 103
    clock.end(9.0)
    assert clock.elapsed_s(50.0) == 104


def test_every_phase_can_be_reached_and_the_last_one_leads_nowhere() -> None:
    reached, todo = {Phase.WAITING}, [Phase.WAITING]
    while todo:
        new = LEADS_TO[todo.pop()].keys() - reached
        reached |= new
        todo += new
    assert reached == set(Phase) == set(LEADS_TO)
    assert not LEADS_TO[Phase.FINISHED]


def test_a_member_that_is_brought_to_a_state_again_is_not_waited_for() -> None:
    table = MemberTable(LIMITS, 0.0)
    member = table.add(1, hello("w1"), 0.0)

    def activate(member: Member) -> None:
        member.become_following(3, None)
        member.become_ready()
        member.become_active()

    activate(member)
    member.become_following(4, Stream(None, 8, 4))
    assert (member.state, member.ready, member.following) == (MemberState.SUSPENDED, False, True)
    member.stream.offset = 4  # type: ignore[union-attr]
    member.become_cut_off(state(), 1)
    assert (member.stream, member.following, member.sent_round) == (None, False, 0)
    assert member.partial is not None
    assert member.partial.filled == 4
    activate(member)
    assert member.partial is None
    member.become_distrusted()
    assert (member.state, member.ready, member.following) == (MemberState.SUSPENDED, False, False)
    with pytest.raises(AssertionError):
        member.become_ready()


def crew(names: str, **changes: Any) -> dict[int, Member]:
    return {i: Member(i, hello(name, **changes), i, 0.0, 0.0) for i, name in enumerate(names)}


def test_half_of_the_last_two_rounds_members_close_a_round_where_others_may_be_elsewhere() -> None:
    attendance, members = Attendance(LIMITS, Terms(LIMITS), elsewhere=True), crew("abcd")
    attendance.opened(members)
    assert attendance.may_close([0])  # there was no round before
    assert not attendance.may_close([])
    attendance.committed(range(4))
    attendance.opened(members)
    assert attendance.may_close([0, 1])
    assert not attendance.may_close([0])
    attendance.left(members[3])
    attendance.left(members[2])
    assert attendance.may_close([0])
    assert not attendance.may_go_on(())
    attendance.elsewhere = False
    assert attendance.may_go_on(())


@pytest.mark.parametrize(
    ("looked", "counts"), [(None, False), (Position(), True), (Position(2, 3), True), (Position(3, 1), False)]
)
def test_a_restarted_process_counts_if_the_run_is_nowhere_else(looked: Position | None, counts: bool) -> None:
    """Here is term 2, taken over from term 1."""
    attendance = Attendance(LIMITS, Terms(LIMITS, 1), elsewhere=True)
    attendance.opened(crew("abc"))
    attendance.committed(range(3))
    again = crew("abc", incarnation=b"another process!", looked=looked)
    assert attendance.may_go_on([again[0], again[1]]) == counts
    for member in again.values():
        attendance.left(member)
    assert attendance.may_go_on(()) == counts


def test_a_server_opens_a_term_above_every_one_that_it_has_heard_of() -> None:
    terms = Terms(LIMITS)
    assert terms.own == 1
    assert terms.hear(hello("w1", term=7))  # another server has opened term 1, and later ones
    assert terms.open(state())
    assert terms.own == 8
    assert terms.later_one(hello("w2", term=9), state(), deserted=False) is None
    assert "term 9" in (terms.later_one(hello("w2", term=9), state(), deserted=True) or "")
    with pytest.raises(WrongRoundError, match="far beyond"):
        terms.check(hello("w3", term=8 + MAX_TERM_LEAD + 1))
