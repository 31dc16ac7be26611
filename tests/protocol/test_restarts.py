"""Tests of how long a restarted server waits for workers, whose state it continues, and whom it then refuses."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.errors import MalformedMessageError, RoundMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import (
    CatchUp,
    Heartbeat,
    Leave,
    LeaveReason,
    SnapshotKind,
    SnapshotRequest,
    WorkerReport,
)
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchReport, Watermark
from tests.harness.protocol.cluster import Cluster, make_cluster
from tests.harness.protocol.recovery_scenarios import RecoveryScenario, replica_report, server_after_rounds
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer, incarnation

TIMEOUT_S = ServerLimits().recovery_timeout_s


def report_after(rounds: int, *peers: int) -> dict[str, Any]:
    return replica_report(server_after_rounds(rounds, *peers, value=1.0))


def server_with_checkpoint(rounds: int, *peers: int, **config: Any) -> ScriptedServer:
    """Return a restarted server without members, whose checkpoint has `rounds` rounds of `peers`."""
    before = server_after_rounds(rounds, *peers, value=1.0)
    for peer in peers:
        before.send(peer, Heartbeat(0, rounds, WorkerReport(steps=rounds)))
    *_, saved = before.machine.iter_saved_state()
    assert saved is not None
    saved = replace(saved, config=replace(saved.config, **config))
    server = ScriptedServer(config=config)
    server.machine = ServerStateMachine(server.machine.config, server.machine.limits, RUN_ID, server.now, saved)
    return server


def donors(server: ScriptedServer) -> list[int]:
    return [peer for peer in server.sent if server.received(peer, SnapshotRequest)]


@pytest.mark.parametrize(
    ("positions", "donor"), [([(1, 4), (1, 6), (1, 5)], 2), ([(1, 20), (3, 6)], 2)], ids=["round", "term"]
)
def test_server_recovers_the_highest_position_after_the_start_delay(
    positions: list[tuple[int, int]], donor: int
) -> None:
    run = RecoveryScenario(1)
    for peer, position in enumerate(positions, start=1):
        run.reconnect(peer, position=Position(*position))
        run.server.tick(run.server.now + 1)
    assert not donors(run.server)
    run.server.tick(run.server.machine.limits.start_delay_s)
    assert donors(run.server) == [donor]


@pytest.mark.parametrize(("name", "waits"), [("w1", False), ("stranger", True)])
def test_server_resumes_from_its_checkpoint_once_a_known_worker_is_back(name: str, waits: bool) -> None:
    server = server_with_checkpoint(10, 1, 2)
    server.hello(1, name)
    assert server.machine.replica is None
    server.wait_for_start_delay()
    assert (server.machine.replica is None) is waits
    server.tick(TIMEOUT_S)
    assert server.round == 10


def test_first_worker_with_a_replica_gives_the_others_the_whole_start_delay() -> None:
    """The server's network may have come up long after the server itself."""
    server = server_with_checkpoint(10, 1, 2)
    server.tick(30.0)
    server.hello(1, **report_after(5, 1, 2))
    server.tick(34.0)
    server.hello(2, **report_after(15, 1, 2))
    server.tick(35.0)
    assert donors(server) == [2]


def test_server_falls_back_on_its_checkpoint_if_the_worker_that_was_ahead_is_lost() -> None:
    server = server_with_checkpoint(10, 1, 2)
    server.hello(1)
    server.hello(2, **report_after(15, 1, 2))
    server.wait_for_start_delay()
    server.drop(2)
    assert server.round == 10


@pytest.mark.parametrize(("rounds", "warnings"), [(7, ()), (9, ("rounds 7 to 9, which worker w2 held",))])
def test_late_worker_loses_its_rounds_with_a_warning(rounds: int, warnings: tuple[str, ...]) -> None:
    """A single round holds no more than the last contributions, which any restart may cost."""
    run = RecoveryScenario(1, 2)
    run.reconnect(1)
    run.server.wait_for_start_delay()
    run.send_snapshot(1)
    run.server.ready(1)
    run.server.hello(2, **report_after(rounds, 1, 2))
    catch_up = run.server.last(2, CatchUp)
    assert catch_up is not None
    assert (catch_up.position, catch_up.replaces(8)) == (run.state.position, True)
    assert run.server.machine.accountant.account.warnings == tuple(f"the run continues without {w}" for w in warnings)


@pytest.mark.parametrize("is_straggler", [False, True])
def test_steps_that_only_a_late_worker_has_known_do_not_count_as_trained(is_straggler: bool) -> None:
    """The model has no steps, and the worker's replica has had 50. The last 2 are still its unsent progress."""
    server = server_with_checkpoint(3, 1, split_work=True)
    server.hello(1)
    report = report_after(9, 1, 2) | {"steps": 50}
    if is_straggler:  # It need not be late, because no run is recovered from it.
        last = report["recent_rounds"][-1]
        report["recent_rounds"] = (replace(last, plan=replace(last.plan, kind=RoundKind.ASYNC)),)
    else:
        server.wait_for_start_delay()
    server.hello(2, **report)
    tick = 52 * TICKS_PER_STEP
    for _ in range(2):
        server.send(
            2,
            Heartbeat(0, 9, micro_batches=MicroBatchReport(1, position=tick, frontier=tick, watermark=Watermark(tick))),
        )
        server.wait_for_start_delay()
    assert server.machine.split_run.scheduler.ledger.trained_steps == 2


@pytest.mark.parametrize("rounds", [0, 3])
def test_worker_of_an_earlier_start_is_refused_once_the_first_round_is_open(rounds: int) -> None:
    """It keeps its replica, and the status says how to recover it."""
    server = server_after_rounds(rounds, 9, value=2.0, start_id=7)
    server.hello(1, **report_after(5, 1, 2))
    assert isinstance(server.error(1), RoundMismatchError)
    assert 1 not in server.sent
    assert "that run was started again" in server.machine.accountant.warnings[-1]


def test_worker_with_a_replica_replaces_a_start_that_has_opened_no_round() -> None:
    server = ScriptedServer(config={"start_id": 7}, limits={"min_workers": 1})
    server.hello(9)
    server.send_initial_model(9)
    server.hello(1, **report_after(5, 1))
    server.wait_for_start_delay()
    assert server.last(1, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA)


def test_stale_server_refuses_a_worker_with_rounds_of_a_later_term() -> None:
    server = server_after_rounds(3, 1, value=1.0)
    server.hello(2, **replica_report(server) | {"term": 2, "position": Position(2, 4)})
    assert isinstance(server.error(2), RoundMismatchError)
    assert "from a newer server" in server.machine.accountant.warnings[-1]


@pytest.mark.parametrize(
    ("reason", "drains", "waits"),
    [
        (LeaveReason.RESTARTING, False, True),
        (LeaveReason.LEFT, True, True),
        (LeaveReason.FAILED, False, True),
        (LeaveReason.LEFT, False, False),
    ],
)
@pytest.mark.parametrize("returns", [True, False])
def test_run_waits_for_a_worker_that_has_left_for_a_restart(
    reason: LeaveReason, drains: bool, waits: bool, returns: bool
) -> None:
    """The other worker has taken its last step, so that nothing else keeps the run from ending."""
    server = server_after_rounds(3, 1, 2, value=1.0)
    done = Heartbeat(0, 3, WorkerReport(steps=3, done=True))
    server.send(2, server.contribution(is_leaving=drains))
    server.send(2, Leave(reason))
    server.send(1, done)
    assert (server.machine.ending.stop_reason is None) is waits
    if returns:
        server.hello(3, "w2", incarnation=incarnation("restarted"))
    server.tick(server.now + TIMEOUT_S)
    server.send(1, done)
    assert (server.machine.ending.stop_reason is None) is (waits and returns)


def test_stopped_run_finishes_after_the_only_holder_of_a_replica_has_left() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.reconnect(1)
    run.server.stop()
    run.server.drop(1)
    phases = [run.server.machine.phase]  # The worker may still return.
    run.server.tick(run.server.now + run.server.machine.limits.recovery_timeout_s)
    assert [*phases, run.server.machine.phase] == [ServerPhase.RECOVERING, ServerPhase.FINISHED]


def test_donor_whose_values_do_not_match_its_checksum_is_replaced() -> None:
    run = RecoveryScenario(1, 2, 3)
    run.reconnect(1, 2)
    run.server.wait_for_start_delay()
    run.send_snapshot(1, np.full(8, 1e6, np.float32))
    assert isinstance(run.server.error(1), MalformedMessageError)
    run.reconnect(3)
    run.send_snapshot(2)
    assert run.server.machine.phase is ServerPhase.SYNCING


@pytest.mark.parametrize("field", ["vector_checksum", "digest"])
def test_damaged_replica_is_not_recovered(field: str) -> None:
    """Its values differ from those of the other workers, or its worker has noticed that it has diverged."""
    run = RecoveryScenario(1, 2, 3, 4)
    run.reconnect(1, **{field: run.report[field] ^ 0xFFFFFFFF})
    run.reconnect(2, 3)
    run.server.wait_for_start_delay()
    assert donors(run.server) == [2]


def test_run_is_not_recovered_from_a_straggler() -> None:
    """Its replica is private, and its rounds have numbers of their own."""
    run = RecoveryScenario(1, 2)
    last = run.report["recent_rounds"][-1]
    async_entry = replace(last, plan=replace(last.plan, kind=RoundKind.ASYNC))
    run.reconnect(3, position=Position(1, 99), recent_rounds=(async_entry,))
    run.reconnect(1)
    run.server.wait_for_start_delay()
    assert donors(run.server) == [1]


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


def test_steps_of_a_contribution_that_counts_as_included_are_not_reported_again() -> None:
    """Otherwise the next update would look tiny for its steps, and the guard would find the others' updates harmful."""
    cluster = make_cluster(2, rounds=100, density=1.0, local_steps=5)
    worker = cluster.workers[0]
    cluster.run(until=lambda: cluster.machine.replica is not None and cluster.machine.replica.position.round > 2)
    cluster.run(until=lambda: worker.engine.contribution_log.record is not None)
    record = worker.engine.contribution_log.record
    assert record is not None

    # The worker misses the commit, and a new server continues from the other worker's replica.
    while worker.stream is not None and worker.stream.up:
        cluster.deliver_up(worker)
    other = cluster.workers[1]
    while other.engine.replica.position.round < record.plan.round:
        cluster.train(other)
        cluster.drain(other)
    cluster.kill_server()
    cluster.start_server()
    cluster.connect_all()
    cluster.run(until=lambda: worker.engine.contribution_log.sent > record.messages[0].number)
    assert worker.engine.contribution_log.record is not None
    first = worker.engine.contribution_log.record.messages[0]
    assert first.update_steps == first.total_steps - record.messages[0].total_steps
