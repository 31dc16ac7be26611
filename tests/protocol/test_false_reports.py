"""Tests that one dishonest peer cannot end, replace or split a run that has other workers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster
from recovery_scenarios import RecoveryScenario, replica_report, server_after_rounds
from scripted_server import ScriptedServer, incarnation

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError, RejectedError, RoundMismatchError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.inclusion_table import InclusionEntry
from loscar_core.protocol.messages import SnapshotKind, SnapshotRequest, Welcome
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.term_history import Position, TermHistory
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import SteppedDown
from loscar_core.server.membership.terms import MAX_PLAUSIBLE_TERM_JUMP
from loscar_core.server.phases.base import ServerPhase


def forged_report(position: Position, members: int) -> dict[str, Any]:
    """Return the hello fields of a peer that reports a replica that no other worker has seen."""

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
def test_single_false_report_does_not_replace_an_unconfirmed_run(position: Position, members: int) -> None:
    honest = range(1, 9)
    server = server_after_rounds(10, *honest, value=1.0)
    server.hello(50, "liar", **forged_report(position, members))
    assert isinstance(server.error(50), (RejectedError, RoundMismatchError))
    assert not server.closed.keys() & set(honest)
    for peer in honest:
        server.contribute(peer)
    assert server.round == 11


def test_equally_many_conflicting_reports_replace_an_unconfirmed_run() -> None:
    """Two workers started afresh. The first of three original workers is rejected until the second arrives."""
    report = replica_report(server_after_rounds(5, 1, 2, 3, value=1.0))
    server = server_after_rounds(9, 8, 9, value=2.0)
    server.hello(11, "w1", **report)
    assert isinstance(server.error(11), RejectedError)
    assert server.machine.phase is ServerPhase.RUNNING
    server.hello(12, "w2", **report)
    assert server.machine.phase is ServerPhase.RECOVERING
    for peer, name in ((21, "w1"), (23, "w3")):
        server.hello(peer, name, **report)
    assert any(server.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA) for peer in (12, 21, 23))


@pytest.mark.parametrize("term", [2, MAX_PLAUSIBLE_TERM_JUMP, 10**9, 1 << 62])
def test_single_higher_term_does_not_depose_a_server_with_disconnected_workers(term: int) -> None:
    server = server_after_rounds(3, 1, 2, 3, value=1.0)
    report = replica_report(server)
    server.tick(server.now + 100)
    for peer in (1, 2, 3):
        server.drop(peer)
    for peer, name in enumerate(("stranger", "w1", "w2", "w3", "w1"), start=20):
        server.hello(peer, name, term=term, incarnation=incarnation(f"{peer}"))  # The name does not matter.
        assert isinstance(server.error(peer), RoundMismatchError)
        server.tick(server.now + 50)
    assert server.logged(SteppedDown) == []
    for peer in (1, 2, 3):
        server.hello(10 + peer, f"w{peer}", **report)
        assert server.error(10 + peer) is None


def test_server_steps_down_for_a_majority_or_a_persistent_member() -> None:
    for reporters, wait_s in ((("w1", "w2"), 0.0), (("w1", "w1"), 60.0)):
        server = server_after_rounds(3, 1, 2, 3, value=1.0)
        server.tick(server.now + 100)
        for peer in (1, 2, 3):
            server.drop(peer)
        for peer, name in enumerate(reporters, start=11):
            assert server.logged(SteppedDown) == []
            server.hello(peer, name, term=2)
            server.tick(server.now + wait_s)
        assert len(server.logged(SteppedDown)) == 1


def test_implausibly_high_term_is_rejected_before_the_run_starts() -> None:
    server = ScriptedServer()
    server.hello(9, "stranger", term=1 << 61)
    assert isinstance(server.error(9), RoundMismatchError)
    server.start(1, 2)
    assert server.received(1, Welcome)[-1].term == 1


@pytest.mark.parametrize("extra_rounds", [0, 1])
def test_unconfirmed_replica_is_not_chosen_for_recovery(extra_rounds: int) -> None:
    """The first worker to return reports different values, for the others' position or one round beyond it."""
    run = RecoveryScenario(1, 2, 3, 4)
    report = run.report
    position = Position(report["position"].term, report["position"].round + extra_rounds)
    false_report = report | {"vector_checksum": 666, "position": position}
    if extra_rounds:
        last = report["recent_rounds"][-1]
        entry = HistoryEntry(position, replace(last.plan, round=position.round), 0xDEADBEEF)
        false_report |= {"digest": entry.digest, "recent_rounds": (*report["recent_rounds"], entry), "members": 1}
    run.server.hello(4, "w4", **false_report)
    for peer in (1, 2, 3):
        run.server.hello(peer, f"w{peer}", **report)
    assert run.server.last(4, SnapshotRequest) is None
    assert any(run.server.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA) for peer in (1, 2, 3))


def test_snapshot_that_differs_from_the_report_is_rejected() -> None:
    run = RecoveryScenario(1, 2, 3)
    for peer in (1, 2):
        run.server.hello(peer, f"w{peer}", **run.report)
    run.send_snapshot(1, np.full(8, 1e6, np.float32))
    assert isinstance(run.server.error(1), MalformedMessageError)
    run.server.hello(3, "w3", **run.report)
    run.send_snapshot(2, run.state.vector)
    assert run.server.machine.phase is ServerPhase.SYNCING


def with_last_plan(run: RecoveryScenario, **changes: Any) -> dict[str, Any]:
    """Return the run's recent rounds, with `changes` applied to the plan of the last round."""
    *before, last = run.report["recent_rounds"]
    return {"recent_rounds": (*before, replace(last, plan=replace(last.plan, **changes)))}


FALSIFICATIONS: dict[str, Callable[[RecoveryScenario], dict[str, Any]]] = {
    "endless sync interval": lambda run: {"config": replace(run.report["config"], sync_interval_s=1e9)},
    "no final round": lambda run: {"config": replace(run.report["config"], final_round=FinalRound.NONE)},
    "another seed": lambda run: {"config": replace(run.report["config"], seed=99)},
    "another shard": lambda run: {"config": replace(run.report["config"], shard=Shard(1, 2))},
    "duration elapsed": lambda run: {"elapsed_s": 1e9},
    "last round is final": lambda run: with_last_plan(run, kind=RoundKind.FINAL),
    "plan larger than the model": lambda run: with_last_plan(run, count=9),
    "no recent rounds": lambda run: {"recent_rounds": ()},
    "term near the maximum": lambda run: {"term_history": TermHistory(((1, 1), (1 << 60, 6)))},
    "one member": lambda run: {"members": 1},
    "empty inclusion table": lambda run: {"inclusion": {}},
    "outdated inclusion table": lambda run: {
        "inclusion": dict.fromkeys(run.state.inclusion.entries(), InclusionEntry(2, 1))
    },
    "inclusion in a future round": lambda run: {"inclusion": {incarnation("w9"): InclusionEntry(99, 1)}},
}


@pytest.mark.parametrize("also_in_hello", [False, True], ids=["snapshot header", "snapshot header and hello"])
@pytest.mark.parametrize("falsification", FALSIFICATIONS)
def test_recovery_takes_metadata_from_the_majority_and_not_from_the_donor(
    falsification: str, also_in_hello: bool
) -> None:
    """The donor sends the confirmed values with false metadata. No worker is disconnected because of it."""
    run = RecoveryScenario(1, 2, 3)
    server, changes = run.server, FALSIFICATIONS[falsification](run)
    server.machine.config = replace(server.machine.config, duration_s=1000.0)
    hello_changes = {name: value for name, value in changes.items() if name != "inclusion"}
    run.reconnect(1, **hello_changes if also_in_hello else {})
    run.reconnect(2, 3)
    run.send_snapshot(1, **changes)
    assert server.machine.phase is ServerPhase.SYNCING
    server.ready(1, 2, 3)
    assert not server.closed
    state = server.machine.replica
    assert state is not None
    assert server.machine.config == replace(run.report["config"], duration_s=1000.0)
    assert server.machine.handler.elapsed_s(server.now) < 100
    assert (state.term_history, state.members, state.inclusion.entries()) == (
        run.state.term_history,
        run.state.members,
        run.state.inclusion.entries(),
    )
    assert state.history.last(99) == run.report["recent_rounds"]
    server.tick(server.now + 10)
    for peer in (1, 2, 3):
        server.contribute(peer)
    assert server.round == run.state.position.round + 1


def test_impossible_history_of_a_sole_worker_is_dropped() -> None:
    """The replica is recovered without the rounds that would make joining workers fail."""
    run = RecoveryScenario(1)
    changes = with_last_plan(run, count=9)
    run.reconnect(1, **changes)
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)
    run.send_snapshot(1, **changes)
    run.server.ready(1)
    run.server.hello(2)
    run.server.ready(2)
    run.server.tick(run.server.now + 10)
    assert not run.server.closed
    assert run.server.machine.phase is ServerPhase.RUNNING


def test_straggler_replica_does_not_count_towards_the_recovery_majority() -> None:
    """A worker that missed the last rounds returns first, together with a straggler.

    The straggler's replica is private and says nothing about the state of the run.
    """
    run = RecoveryScenario(1, 2)
    old_entry = run.report["recent_rounds"][2]
    before = {
        "position": old_entry.position,
        "digest": old_entry.digest,
        "recent_rounds": run.report["recent_rounds"][:3],
    }
    run.reconnect(1, **before, vector_checksum=5)
    last = run.report["recent_rounds"][-1]
    async_entry = replace(last, plan=replace(last.plan, kind=RoundKind.ASYNC), digest=99)
    run.reconnect(3, digest=99, recent_rounds=(async_entry,), vector_checksum=6)
    run.server.tick(run.server.now + 10)
    assert run.server.machine.phase is ServerPhase.RECOVERING
    run.reconnect(2)
    run.server.tick(run.server.now + 60)
    run.send_snapshot(2)
    assert run.server.position == run.state.position


def test_new_workers_do_not_outvote_a_worker_with_a_later_replica() -> None:
    """The run was recovered from a worker that missed the last rounds, and new workers have joined since."""
    run = RecoveryScenario(1, 2)
    server, old_entry, vector = run.server, run.report["recent_rounds"][2], np.full(8, 3.0, np.float32)
    before = {
        "position": old_entry.position,
        "digest": old_entry.digest,
        "recent_rounds": run.report["recent_rounds"][:3],
    }
    run.reconnect(1, **before, vector_checksum=state_checksum(vector, run.state.buffers))
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    run.send_snapshot(1, vector, position=old_entry.position, digest=old_entry.digest)
    server.ready(1)
    server.tick(server.now + 10)
    for peer in (8, 9):
        server.hello(peer)
    assert server.machine.phase is ServerPhase.RUNNING
    run.reconnect(2)
    assert server.machine.phase is ServerPhase.RECOVERING


def test_run_with_only_empty_rounds_is_recovered() -> None:
    """The first steps took longer than the round timeout while another worker was waiting to join."""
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
    assert {w.engine.replica.position.round > 0 for w in run.workers} == {True}
    assert {w.steps for w in run.workers} == {0}
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.run()
    run.check_end()
