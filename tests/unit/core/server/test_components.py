"""The server machine's parts by themselves: run time, members' transitions, attendance, terms."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from scripted_server import incarnation, layout

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member, MemberState, SnapshotTransfer
from loscar_core.server.membership.quorum import Quorum
from loscar_core.server.membership.table import MemberTable
from loscar_core.server.membership.terms import MAX_TERM_LEAD, TermTracker
from loscar_core.server.phases.handler import PHASE_TRANSITIONS, Phase
from loscar_core.server.run_clock import RunClock

LIMITS = ServerLimits(recovery_timeout_s=60.0, heartbeat_s=2.0, worker_timeout_s=15.0)


def hello(name: str, **changes: Any) -> Hello:
    return replace(Hello(PROTOCOL_VERSION, b"", name, incarnation(name), None, layout(), 0), **changes)


def state() -> Replica:
    return Replica.initial(np.zeros(8, np.float32), np.zeros(0, np.float32))


def test_run_time_is_counted_over_all_servers_and_stops_at_the_end() -> None:
    clock = RunClock()
    assert clock.elapsed_s(5.0) == -1
    clock = RunClock(previous_elapsed_s=100.0)
    assert clock.elapsed_s(5.0) == 100
    clock.start(5.0)
    assert clock.elapsed_s(8.0) == 103
    clock.end(9.0)
    assert clock.elapsed_s(50.0) == 104


def test_every_phase_can_be_reached_and_the_last_one_leads_nowhere() -> None:
    reached, todo = {Phase.WAITING}, [Phase.WAITING]
    while todo:
        new = PHASE_TRANSITIONS[todo.pop()].keys() - reached
        reached |= new
        todo += new
    assert reached == set(Phase) == set(PHASE_TRANSITIONS)
    assert not PHASE_TRANSITIONS[Phase.FINISHED]


def test_a_member_that_is_brought_to_a_state_again_is_not_waited_for() -> None:
    table = MemberTable(LIMITS, 0.0)
    member = table.add(1, hello("w1"), 0.0)

    def activate(member: Member) -> None:
        member.start_streaming(3, None)
        member.become_ready()
        member.become_active()

    activate(member)
    member.start_streaming(4, SnapshotTransfer(None, 8, 4))
    assert (member.state, member.is_ready, member.is_streaming) == (MemberState.SUSPENDED, False, True)
    member.replication.transfer.offset = 4  # type: ignore[union-attr]
    member.pause_streaming(state(), 1)
    assert (member.replication.transfer, member.is_streaming, member.replication.sent_round) == (None, False, 0)
    assert member.replication.partial_snapshot is not None
    assert member.replication.partial_snapshot.filled == 4
    activate(member)
    assert member.replication.partial_snapshot is None
    member.require_resync()
    assert (member.state, member.is_ready, member.is_streaming) == (MemberState.SUSPENDED, False, False)
    with pytest.raises(AssertionError):
        member.become_ready()


def crew(names: str, **changes: Any) -> dict[int, Member]:
    return {i: Member(i, hello(name, **changes), i, 0.0) for i, name in enumerate(names)}


def test_half_of_the_last_two_rounds_members_close_a_round_where_others_may_be_elsewhere() -> None:
    attendance, members = Quorum(LIMITS, TermTracker(LIMITS), has_other_servers=True), crew("abcd")
    attendance.on_round_opened(members)
    assert attendance.may_close([0])  # there was no round before
    assert not attendance.may_close([])
    attendance.on_commit(range(4))
    attendance.on_round_opened(members)
    assert attendance.may_close([0, 1])
    assert not attendance.may_close([0])
    attendance.on_member_left(members[3])
    attendance.on_member_left(members[2])
    assert attendance.may_close([0])
    assert not attendance.may_continue(())
    attendance.has_other_servers = False
    assert attendance.may_continue(())


@pytest.mark.parametrize(
    ("looked", "counts"), [(None, False), (Position(), True), (Position(2, 3), True), (Position(3, 1), False)]
)
def test_a_restarted_process_counts_if_the_run_is_nowhere_else(looked: Position | None, counts: bool) -> None:
    """Here is term 2, taken over from term 1."""
    attendance = Quorum(LIMITS, TermTracker(LIMITS, 1), has_other_servers=True)
    attendance.on_round_opened(crew("abc"))
    attendance.on_commit(range(3))
    again = crew("abc", incarnation=b"another process!", probed_position=looked)
    assert attendance.may_continue([again[0], again[1]]) == counts
    for member in again.values():
        attendance.on_member_left(member)
    assert attendance.may_continue(()) == counts


def test_a_server_opens_a_term_above_every_one_that_it_has_heard_of() -> None:
    terms = TermTracker(LIMITS)
    assert terms.current == 1
    assert terms.on_hello(hello("w1", term=7))  # another server has opened term 1, and later ones
    assert terms.start_term(state())
    assert terms.current == 8
    assert terms.stale_reason(hello("w2", term=9), state(), no_workers=False) is None
    assert "term 9" in (terms.stale_reason(hello("w2", term=9), state(), no_workers=True) or "")
    with pytest.raises(RoundMismatchError, match="far beyond"):
        terms.check(hello("w3", term=8 + MAX_TERM_LEAD + 1))
