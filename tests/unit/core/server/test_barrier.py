"""The decisions of the round barrier, tested without a server."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Contribution, Hello, LeaveReason
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.disconnected_workers import DisconnectedWorkers
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.member_table import MemberTable
from loscar_core.server.rounds.barrier import (
    AggregateBuckets,
    Decision,
    RestartRound,
    RoundBarrier,
    RoundTiming,
    WaitForWorkers,
)
from tests.harness.protocol.scripted_server import incarnation, layout

LIMITS = ServerLimits(round_timeout_s=100.0, recovery_timeout_s=60.0)


@dataclass
class Case:
    """A round with one bucket that opened at time 0 for the workers a, b and c. Each letter in a field is a worker."""

    expected: str
    now: float = 1.0
    sent: str = ""
    left: str = ""
    joined: str = ""
    idle: str = ""
    final: bool = False
    options: dict[str, bool] = field(default_factory=dict)


CASES = {
    "all-sent": Case("close", sent="abc"),
    "one-missing": Case("wait for c", sent="ab"),
    "deadline-passed-with-majority": Case("close", now=100, sent="ab"),
    "deadline-passed-with-minority": Case("wait", now=100, sent="a"),
    "late-workers-given-up": Case("close", now=200, sent="a"),
    "nothing-sent": Case("wait", now=200),
    "nothing-sent-while-stopping": Case("close", now=200, options={"stopping": True}),
    "nothing-sent-while-others-wait": Case("close", now=200, joined="d"),
    "one-left": Case("close", sent="ab", left="c"),
    "all-left": Case("NoWorkers", left="abc"),
    "all-replaced": Case("restart", left="abc", joined="d"),
    "majority-left": Case("close", sent="a", left="bc"),
    "regular-round-ignores-stragglers": Case("close", sent="abc", options={"stragglers_pending": True}),
    "final-waits-for-disconnected": Case("wait for 1 until 60", sent="ab", left="c", final=True),
    "final-gives-up-on-disconnected": Case("close", now=60, sent="ab", left="c", final=True),
    "final-skips-finished-worker": Case("close", sent="abc", left="c", final=True),
    "final-waits-briefly-for-idle": Case("wait for c", sent="ab", idle="c", final=True),
    "final-skips-idle": Case("close", now=2, sent="ab", idle="c", final=True),
    "final-restarts-for-new-process": Case("restart with c", sent="ab", left="c", joined="c", final=True),
    "final-waits-for-stragglers": Case(
        "WaitForStragglers", sent="abc", final=True, options={"stragglers_pending": True}
    ),
    "final-gives-up-on-stragglers": Case(
        "close", now=100, sent="abc", final=True, options={"stragglers_pending": True}
    ),
}


def join(table: MemberTable, peer: int, name: str) -> Member:
    member = table.add(peer, Hello(PROTOCOL_VERSION, b"", name, incarnation(f"{name}{peer}"), None, layout(), 0), 0.0)
    member.start_streaming(0, None)
    member.become_ready()
    return member


def make_barrier(case: Case) -> RoundBarrier:
    table = MemberTable(LIMITS, 0.0)
    members = {name: join(table, peer, name) for peer, name in enumerate("abc")}
    for member in members.values():
        member.become_active()

    values = np.ones(8, np.float32)
    payload = values.tobytes()
    plan = RoundPlan(1, RoundKind.FINAL if case.final else RoundKind.TRAIN, SelectionKind.ALL, 8, WireDtype.FLOAT32)
    slots = {member.slot: member.incarnation for member in members.values()}
    replica = GlobalModelReplica.initial(values, np.zeros(0, np.float32))
    accumulator = RoundAccumulator(plan, 0, replica, None, slots, LIMITS, lambda *_: pytest.fail("closed a bucket"))
    for name in case.sent:
        contribution = Contribution(number=1, round=1, bucket=0, values=payload, checksum=accumulator.checksum)
        assert accumulator.add(members[name].slot, contribution)

    disconnected = DisconnectedWorkers(LIMITS.recovery_timeout_s)
    for name in case.left:
        table.remove(members[name], LeaveReason.STREAM_CLOSED, "", 0.0)
        disconnected.add(members[name].incarnation, name, 1, 0.0)
    for peer, name in enumerate(case.joined, start=3):
        join(table, peer, name)
    timing = RoundTiming(first_opened_s=0.0, pause_end_s=0.0)
    return RoundBarrier(accumulator, timing, LIMITS, table, disconnected, lambda m: m.name in case.idle)


def describe(decision: Decision) -> str:
    match decision:
        case AggregateBuckets(buckets) if buckets:
            return "close"
        case AggregateBuckets(_, awaited):
            return "wait for " + "".join(member.name for member in awaited) if awaited else "wait"
        case RestartRound(returned):
            return "restart with " + "".join(member.name for member in returned) if returned else "restart"
        case WaitForWorkers(deadlines):
            return f"wait for {len(deadlines)} until {max(deadlines.values()):g}"
    return type(decision).__name__


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_barrier_decides_without_changing_its_state(case: Case) -> None:
    barrier = make_barrier(case)
    before = repr(vars(barrier))
    decision = barrier.decide(case.now, **case.options)
    assert describe(decision) == case.expected
    deadline_s = barrier.next_deadline(case.now)
    assert deadline_s is None or deadline_s > case.now
    assert repr(vars(barrier)) == before
    assert barrier.decide(case.now, **case.options) == decision
