"""Unit tests of the server's run clock, phases and member transitions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.blocks import Block
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Hello
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member, MemberState, SnapshotTransfer
from loscar_core.server.membership.member_table import MemberTable
from loscar_core.server.run_clock import RunClock
from loscar_core.server.state import PHASE_TRANSITIONS, ServerPhase
from tests.harness.protocol.scripted_server import incarnation, layout

LIMITS = ServerLimits(recovery_timeout_s=60.0, heartbeat_s=2.0, worker_timeout_s=15.0)


def hello(name: str, **changes: Any) -> Hello:
    return replace(Hello(PROTOCOL_VERSION, b"", name, incarnation(name), None, layout(), 0), **changes)


def make_replica() -> GlobalModelReplica:
    return GlobalModelReplica.initial(np.zeros(8, np.float32), np.zeros(0, np.float32))


def test_run_clock_includes_previous_servers_and_stops_at_the_end() -> None:
    assert RunClock(0.0).elapsed_s(5.0) == -1
    clock = RunClock(100.0)
    assert clock.elapsed_s(5.0) == 100
    clock.start(5.0)
    assert clock.elapsed_s(8.0) == 103
    clock.stop(9.0)
    assert clock.elapsed_s(50.0) == 104


def test_all_phases_are_reachable_and_finished_is_terminal() -> None:
    reached, todo = {ServerPhase.WAITING}, [ServerPhase.WAITING]
    while todo:
        new = PHASE_TRANSITIONS[todo.pop()].keys() - reached
        reached |= new
        todo += new
    assert reached == set(ServerPhase) == set(PHASE_TRANSITIONS)
    assert not PHASE_TRANSITIONS[ServerPhase.FINISHED]


def test_member_is_suspended_during_a_snapshot_transfer_or_resync() -> None:
    table = MemberTable(LIMITS, 0.0)
    member = table.add(1, hello("w1"), 0.0)

    def activate(member: Member) -> None:
        member.start_streaming(3, None)
        member.become_ready()
        member.become_active()

    activate(member)
    member.start_streaming(4, SnapshotTransfer((Block(4, 8),)))
    assert (member.state, member.is_ready, member.is_streaming) == (MemberState.SUSPENDED, False, True)
    member.pause_streaming(make_replica())
    assert (member.replication.transfer, member.is_streaming, member.replication.sent_round) == (None, False, 0)
    assert member.replication.partial_snapshot is not None
    assert member.replication.partial_snapshot.stale == (Block(4, 8),)
    activate(member)
    assert member.replication.partial_snapshot is None
    member.require_resync()
    assert (member.state, member.is_ready, member.is_streaming) == (MemberState.SUSPENDED, False, False)
    with pytest.raises(AssertionError):
        member.become_ready()
