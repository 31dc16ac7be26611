"""One peer that says what is not true: it neither ends nor replaces nor splits a run that others are in."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster
from scripted_server import Desk, incarnation
from test_unconfirmed_run import after, claimed

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError, RejectedError, RoundMismatchError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.layout import Shard
from loscar_core.protocol.messages import SnapshotChunk, SnapshotHeader, SnapshotKind, SnapshotRequest, Welcome
from loscar_core.protocol.replica import state_checksum
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import SteppedDown
from loscar_core.server.membership.terms import MAX_TERM_LEAD
from loscar_core.server.phases.handler import Phase


def claim(position: Position, members: int) -> dict[str, Any]:
    """What the hello of somebody says who claims a state that nobody else has seen."""

    def entry(round_: int) -> HistoryEntry:
        plan = RoundPlan(round_, RoundKind.TRAIN, SelectionKind.ALL, 8, WireDtype.FLOAT32)
        return HistoryEntry(Position(position.term, round_), plan, 777 + round_)

    return {
        "term": position.term,
        "position": position,
        "digest": 777 + position.round,
        "term_history": TermHistory(((position.term, 1),)),
        "recent_rounds": tuple(entry(r) for r in range(max(1, position.round - 15), position.round + 1)),
        "members": members,
    }


@pytest.mark.parametrize("members", [1, 8])
@pytest.mark.parametrize("position", [Position(1, 12), Position(99, 5), Position(99, 1000)])
def test_a_claim_does_not_replace_a_young_run(position: Position, members: int) -> None:
    honest = range(1, 9)
    desk = after(10, *honest, value=1.0)
    desk.hello(50, "liar", **claim(position, members))
    assert isinstance(desk.error(50), (RejectedError, RoundMismatchError))
    assert not desk.closed.keys() & set(honest)
    for peer in honest:
        desk.contribute(peer)
    assert desk.round == 11


def test_as_many_as_are_here_replace_it() -> None:
    """Two began the run anew; of the three who hold what it was, the first is refused until the next is there."""
    held = claimed(after(5, 1, 2, 3, value=1.0))
    desk = after(9, 8, 9, value=2.0)
    desk.hello(11, "w1", **held)
    assert isinstance(desk.error(11), RejectedError)
    assert desk.machine.phase is Phase.RUNNING
    desk.hello(12, "w2", **held)
    assert desk.machine.phase is Phase.RECOVERING
    for peer, name in ((21, "w1"), (23, "w3")):
        desk.hello(peer, name, **held)
    assert any(desk.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR) for peer in (12, 21, 23))


@pytest.mark.parametrize("term", [2, MAX_TERM_LEAD, 10**9, 1 << 62])
def test_one_voice_does_not_retire_a_server_whose_workers_are_away_for_a_moment(term: int) -> None:
    desk = after(3, 1, 2, 3, value=1.0)
    held = claimed(desk)
    desk.tick(desk.now + 100)
    for peer in (1, 2, 3):
        desk.drop(peer)
    for peer, name in enumerate(("stranger", "w1", "w2", "w3", "w1"), start=20):
        desk.hello(peer, name, term=term, incarnation=incarnation(f"{peer}"))  # whatever it calls itself
        assert isinstance(desk.error(peer), RoundMismatchError)
        desk.tick(desk.now + 50)
    assert desk.logged(SteppedDown) == []
    for peer in (1, 2, 3):
        desk.hello(10 + peer, f"w{peer}", **held)
        assert desk.error(10 + peer) is None


def test_a_majority_of_its_workers_retires_it_and_so_does_one_that_insists() -> None:
    for sayers, wait_s in ((("w1", "w2"), 0.0), (("w1", "w1"), 60.0)):
        desk = after(3, 1, 2, 3, value=1.0)
        desk.tick(desk.now + 100)
        for peer in (1, 2, 3):
            desk.drop(peer)
        for peer, name in enumerate(sayers, start=11):
            assert desk.logged(SteppedDown) == []
            desk.hello(peer, name, term=2)
            desk.tick(desk.now + wait_s)
        assert len(desk.logged(SteppedDown)) == 1


def test_a_server_that_was_left_stays_to_say_so_while_workers_know_others() -> None:
    """It cannot go on, and those that are started again ask at all addresses. A majority of its workers ends it."""
    desk = after(3, 1, 2, 3, value=1.0)
    desk.machine.quorum.has_other_servers = True
    desk.tick(desk.now + 100)
    for peer in (1, 2, 3):
        desk.drop(peer)
    held = claimed(desk) | {"position": Position(2, 9), "term": 2}
    for peer in range(11, 15):
        desk.hello(peer, "w1", **held)
        desk.tick(desk.now + 60)
    assert desk.logged(SteppedDown) == []
    desk.hello(20, "w2", **held)
    assert len(desk.logged(SteppedDown)) == 1


def test_a_term_beyond_all_others_is_refused_before_a_run_begins() -> None:
    desk = Desk()
    desk.hello(9, "stranger", term=1 << 61)
    assert isinstance(desk.error(9), RoundMismatchError)
    desk.start(1, 2)
    assert desk.got(1, Welcome)[-1].term == 1


class Returned:
    """Workers that come back to a server without memory, and what they hold."""

    def __init__(self, *peers: int) -> None:
        before = after(6, *peers, value=1.0)
        state = before.machine.replica
        assert state is not None
        self.state = state
        self.held = claimed(before) | {"vector_checksum": state_checksum(state.vector, state.buffers)}
        self.desk = Desk()

    def come_back(self, *peers: int, **changes: Any) -> None:
        for peer in peers:
            own = self.state.inclusion.entries_for_worker(incarnation(f"w{peer}"))
            self.desk.hello(peer, f"w{peer}", **self.held | {"inclusion": own} | changes)

    def offer(self, peer: int, vector: np.ndarray | None = None, **changes: Any) -> None:
        """Send the state that the server has asked for."""
        assert self.desk.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR)
        vector = self.state.vector if vector is None else vector
        told = {name: self.held[name] for name in ("position", "digest", "term_history", "recent_rounds", "members")}
        offer = SnapshotHeader(
            **told, inclusion=self.state.inclusion.entries(), config=self.held["config"], elapsed_s=1.0
        )
        self.desk.send(peer, replace(offer, **changes))
        self.desk.send(peer, SnapshotChunk(SnapshotKind.ANCHOR, 0, vector.size, vector.tobytes()))


@pytest.mark.parametrize("further", [0, 1])
def test_one_member_cannot_hand_over_a_model_that_it_alone_has(further: int) -> None:
    """The first one back claims the state of the others, or one more round on top of it, with values of its own."""
    run = Returned(1, 2, 3, 4)
    held = run.held
    position = Position(held["position"].term, held["position"].round + further)
    own = held | {"vector_checksum": 666, "position": position}
    if further:
        last = held["recent_rounds"][-1]
        entry = HistoryEntry(position, replace(last.plan, round=position.round), 0xDEADBEEF)
        own |= {"digest": entry.digest, "recent_rounds": (*held["recent_rounds"], entry), "members": 1}
    run.desk.hello(4, "w4", **own)
    for peer in (1, 2, 3):
        run.desk.hello(peer, f"w{peer}", **held)
    assert run.desk.last(4, SnapshotRequest) is None
    assert any(run.desk.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR) for peer in (1, 2, 3))


def test_what_is_handed_over_is_what_was_claimed() -> None:
    run = Returned(1, 2, 3)
    for peer in (1, 2):
        run.desk.hello(peer, f"w{peer}", **run.held)
    run.offer(1, np.full(8, 1e6, np.float32))
    assert isinstance(run.desk.error(1), MalformedMessageError)
    run.desk.hello(3, "w3", **run.held)
    run.offer(2, run.state.vector)
    assert run.desk.machine.phase is Phase.SYNCING


def plan_of_last(run: Returned, **changes: Any) -> dict[str, Any]:
    """The last rounds of a run, of which the very last had another plan."""
    *before, last = run.held["recent_rounds"]
    return {"recent_rounds": (*before, replace(last, plan=replace(last.plan, **changes)))}


LIES: dict[str, Callable[[Returned], dict[str, Any]]] = {
    "no more rounds": lambda run: {"config": replace(run.held["config"], sync_interval_s=1e9)},
    "no final round": lambda run: {"config": replace(run.held["config"], final_round=FinalRound.NONE)},
    "another seed": lambda run: {"config": replace(run.held["config"], seed=99)},
    "another shard": lambda run: {"config": replace(run.held["config"], shard=Shard(1, 2))},
    "the time is over": lambda run: {"elapsed_s": 1e9},
    "it is at its end": lambda run: plan_of_last(run, kind=RoundKind.FINAL),
    "a round that no member could catch up with": lambda run: plan_of_last(run, count=9),
    "no other rounds": lambda run: {"recent_rounds": ()},
    "a term that has no successor": lambda run: {"term_history": TermHistory(((1, 1), (1 << 60, 6)))},
    "hardly any members": lambda run: {"members": 1},
    "nothing is in": lambda run: {"inclusion": {}},
    "others are not in": lambda run: {"inclusion": dict.fromkeys(run.state.inclusion.entries(), InclusionEntry(2, 1))},
    "later rounds are in": lambda run: {"inclusion": {incarnation("w9"): InclusionEntry(99, 1)}},
}


@pytest.mark.parametrize("also_before", [False, True], ids=["in its offer", "in its hello too"])
@pytest.mark.parametrize("lie", LIES)
def test_one_member_alone_does_not_say_what_the_run_is_like(lie: str, also_before: bool) -> None:
    """It hands over the values that the others vouch for. All else is what most of them say, and costs nobody else."""
    run = Returned(1, 2, 3)
    desk, changes = run.desk, LIES[lie](run)
    desk.machine.config = replace(desk.machine.config, duration_s=1000.0)
    told = {name: value for name, value in changes.items() if name != "inclusion"}
    run.come_back(1, **told if also_before else {})
    run.come_back(2, 3)
    run.offer(1, **changes)
    assert desk.machine.phase is Phase.SYNCING
    desk.ready(1, 2, 3)
    assert not desk.closed
    state = desk.machine.replica
    assert state is not None
    assert desk.machine.config == replace(run.held["config"], duration_s=1000.0)
    assert desk.machine.elapsed_s(desk.now) < 100
    assert (state.term_history, state.members, state.inclusion.entries()) == (
        run.state.term_history,
        run.state.members,
        run.state.inclusion.entries(),
    )
    assert state.history.last(99) == run.held["recent_rounds"]
    desk.tick(desk.now + 10)
    for peer in (1, 2, 3):
        desk.contribute(peer)
    assert desk.round == run.state.position.round + 1


def test_a_worker_that_is_alone_is_not_believed_what_cannot_be() -> None:
    """Its state is used without the rounds that would cost those who join."""
    run = Returned(1)
    changes = plan_of_last(run, count=9)
    run.come_back(1, **changes)
    run.desk.tick(run.desk.now + run.desk.machine.limits.recovery_timeout_s)
    run.offer(1, **changes)
    run.desk.ready(1)
    run.desk.hello(2)
    run.desk.ready(2)
    run.desk.tick(run.desk.now + 10)
    assert not run.desk.closed
    assert run.desk.machine.phase is Phase.RUNNING


def test_a_worker_without_a_state_is_no_vote_for_one() -> None:
    """Of two, one was cut off before the last rounds. It comes back first, with one that was aside: what that holds is
    its own, and tells nothing of the state that the run had."""
    run = Returned(1, 2)
    behind = run.held["recent_rounds"][2]
    before = {"position": behind.position, "digest": behind.digest, "recent_rounds": run.held["recent_rounds"][:3]}
    run.come_back(1, **before, vector_checksum=5)
    last = run.held["recent_rounds"][-1]
    own = replace(last, plan=replace(last.plan, kind=RoundKind.ASYNC), digest=99)
    run.come_back(3, digest=99, recent_rounds=(own,), vector_checksum=6)
    run.desk.tick(run.desk.now + 10)
    assert run.desk.machine.phase is Phase.RECOVERING
    run.come_back(2)
    run.desk.tick(run.desk.now + 60)
    run.offer(2)
    assert run.desk.position == run.state.position


def test_newcomers_do_not_keep_out_the_one_that_holds_more() -> None:
    """The run was recovered from a worker that had been cut off before the last rounds; since then others joined."""
    run = Returned(1, 2)
    desk, behind, vector = run.desk, run.held["recent_rounds"][2], np.full(8, 3.0, np.float32)
    before = {"position": behind.position, "digest": behind.digest, "recent_rounds": run.held["recent_rounds"][:3]}
    run.come_back(1, **before, vector_checksum=state_checksum(vector, run.state.buffers))
    desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)
    run.offer(1, vector, position=behind.position, digest=behind.digest)
    desk.ready(1)
    desk.tick(desk.now + 10)
    for peer in (8, 9):
        desk.hello(peer)
    assert desk.machine.phase is Phase.RUNNING
    run.come_back(2)
    assert desk.machine.phase is Phase.RECOVERING


def test_a_run_whose_rounds_had_no_contribution_yet_is_recovered() -> None:
    """The first steps took longer than a round may, and somebody waited to take part."""
    limits = ServerLimits(
        min_workers=3, round_timeout_s=20.0, recovery_timeout_s=60.0, start_delay_s=1.0, worker_timeout_s=1e6
    )
    run = Cluster(3, RunConfig(seed=1, rounds=5, density=0.5), limits=limits)
    run.connect_all()
    run.drain()
    run.connect(run.add_worker("late"))
    for _ in range(60):
        run.pass_time(1.0)
        run.drain()
    assert {w.engine.anchor.position.round > 0 for w in run.workers} == {True}
    assert {w.steps for w in run.workers} == {0}
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.run()
    run.check_end()
