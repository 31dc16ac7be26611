"""Tests of the start of a run: the barrier, the initial model, and donors that leave."""

from __future__ import annotations

import pytest

from loscar_core.errors import ConfigError, RunMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Leave,
    LeaveReason,
    OpenRound,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    Welcome,
    WorkerReport,
)
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import LogLine
from loscar_core.server.state import ServerPhase
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.recovery_scenarios import replica_report, server_after_rounds
from tests.harness.protocol.scripted_server import ScriptedServer, layout
from tests.harness.protocol.small_sizes import SMALL


def pending_workers(server: ScriptedServer) -> int:
    """Return the number of pending workers that the server reports to peer 1."""
    server.send(1, Heartbeat(0, 0))
    reply = server.last(1, HeartbeatReply)
    assert reply is not None
    return reply.pending_workers


def test_barrier_waits_for_min_workers() -> None:
    server = ScriptedServer(limits={"min_workers": 3})
    for peer in 1, 2:
        server.hello(peer)
    assert [server.last(p, Welcome).pending_workers for p in (1, 2)] == [2, 1]  # type: ignore[union-attr]
    server.tick(1e5)
    assert server.machine.phase is ServerPhase.WAITING
    assert pending_workers(server) == 1
    server.hello(3)
    assert server.machine.phase is ServerPhase.TRANSFERRING
    assert server.received(1, SnapshotRequest) == [SnapshotRequest(SnapshotKind.INITIAL_MODEL)]
    server.send_initial_model(1)
    server.ready(1)
    assert pending_workers(server) == 2
    server.ready(2)
    assert server.machine.phase is ServerPhase.SYNCING
    server.ready(3)
    assert server.machine.phase is ServerPhase.RUNNING
    assert server.machine.current_round is not None
    assert server.machine.current_round.members == 3
    assert server.machine.handler.elapsed_s(1e5 + 3) == 3


def test_barrier_times_out_if_a_worker_left_before_the_others_joined() -> None:
    server = ScriptedServer(limits={"min_workers": 2, "round_timeout_s": 60.0})
    server.hello(1)
    server.drop(1)
    server.hello(2)
    server.tick(59)
    assert server.machine.phase is ServerPhase.WAITING
    server.tick(60)
    assert server.machine.phase is ServerPhase.TRANSFERRING
    server.send_initial_model(2)
    server.ready(2)
    assert server.machine.phase is ServerPhase.RUNNING


@pytest.mark.parametrize("rejoins", [False, True])
def test_barrier_times_out_if_a_worker_left_before_it_was_ready(*, rejoins: bool) -> None:
    """The timeout also applies if the worker keeps rejoining and leaving."""
    server = ScriptedServer(limits={"min_workers": 3, "round_timeout_s": 60.0})
    server.hello(1)
    server.hello(2)
    server.drop(2)
    server.hello(2)
    server.tick(1e4)
    assert server.machine.phase is ServerPhase.WAITING, "the third worker has never joined"
    server.hello(3)
    server.send_initial_model(1)
    server.ready(1, 2)
    server.drop(3)
    for i in range(11 * rejoins):
        server.tick(1e4 + 5 * i)
        server.hello(10 + i, "w3")
        server.drop(10 + i)
    server.tick(1e4 + 59)
    assert server.machine.phase is ServerPhase.SYNCING
    assert server.machine.next_wakeup() == 1e4 + 60
    server.tick(1e4 + 60)
    assert server.machine.phase is ServerPhase.RUNNING
    server.hello(30, "w3")
    server.ready(30)
    for peer in 1, 2:
        server.contribute(peer)
    assert server.round == 1


def test_donor_is_the_nearest_worker_with_the_initial_model() -> None:
    """The first worker defines the model, but another worker with the same model may have a better connection."""
    server = ScriptedServer(limits={"min_workers": 4})
    server.hello(1)
    server.hello(2, vector_checksum=99)
    server.hello(3)
    for peer, rtt_s in (1, 0.1), (2, 0.01), (3, 0.05):
        server.send(peer, Heartbeat(0, 0, WorkerReport(rtt_s=rtt_s)))
    server.hello(4)
    assert [peer for peer in (1, 2, 3, 4) if server.received(peer, SnapshotRequest)] == [3]


def test_without_a_barrier_the_first_round_opens_after_the_last_join() -> None:
    server = ScriptedServer(limits={"start_delay_s": 5.0})
    assert server.machine.next_wakeup() is None
    server.hello(1)
    server.tick(4.9)
    server.hello(2)
    server.tick(9.8)
    assert server.machine.phase is ServerPhase.WAITING
    assert server.machine.next_wakeup() == pytest.approx(9.9)
    server.tick(9.9)
    assert server.machine.phase is ServerPhase.TRANSFERRING


@pytest.mark.parametrize(("density", "notice"), [(0.9, "density 0.5: selection sweep does not support 0.9"), (0.5, "")])
def test_log_reports_the_density_that_a_sweep_uses_instead(density: float, notice: str) -> None:
    server = ScriptedServer(num_parameters=4813, config={"density": density, "selection": SelectionKind.SWEEP}).start(1)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.count == 2407
    notices = [event.text for event in server.logged(LogLine) if "does not support" in event.text]
    assert notices == ["using density 0.5: selection sweep does not support 0.9"] * (density == 0.9)


def test_worker_that_joins_during_the_initial_transfer_takes_part() -> None:
    server = ScriptedServer()
    server.hello(1)
    server.tick(5.0)
    server.hello(2)
    welcome = server.last(2, Welcome)
    assert welcome is not None
    assert not welcome.recovering
    assert welcome.term == 1
    run = Cluster(1, RunConfig(rounds=3), limits=ServerLimits(start_delay_s=1.0, worker_timeout_s=1e6))
    run.connect_all()
    run.deliver_up(run.workers[0])
    run.tick(2.0)
    assert run.machine.phase is ServerPhase.TRANSFERRING
    late = run.add_worker("late", seed=9)
    run.connect(late)
    run.run()
    run.check_end()
    assert late.engine.contribution_log.included > 1


def test_donor_that_leaves_during_the_transfer_is_replaced() -> None:
    server = ScriptedServer(limits={"min_workers": 2})
    server.hello(1)
    server.hello(2)
    server.send(1, SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, 8, server.vector[:3].tobytes()))
    server.send(1, Leave(LeaveReason.LEFT))
    assert server.machine.phase is ServerPhase.WAITING
    server.hello(3)
    assert server.last(2, SnapshotRequest) is not None
    server.send_initial_model(2)
    assert server.machine.phase is ServerPhase.SYNCING


def test_layout_of_a_rejected_or_departed_worker_is_discarded() -> None:
    server = ScriptedServer()
    server.hello(1, layout=layout(5), slot=1 << 30)
    assert isinstance(server.error(1), ConfigError)
    assert server.machine.layout is None
    server.hello(2, layout=layout(7))
    server.drop(2)
    server.hello(3)
    assert server.machine.layout == server.layout


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize(
    "until", [ServerPhase.WAITING, ServerPhase.TRANSFERRING, ServerPhase.SYNCING, ServerPhase.RUNNING]
)
def test_workers_waiting_for_round_1_join_the_run_of_a_restarted_server(workers: int, until: ServerPhase) -> None:
    """The new run has another ID. Workers that have already trained keep their progress."""
    run = Cluster(workers, RunConfig(rounds=6, seed=5, density=0.5), seed=3, identical=False)
    run.connect_all()
    run.run(until=lambda: run.machine.phase is until)
    for worker in run.workers:
        for _ in range(3):
            run.train(worker)
    run.kill_server()
    run.run_id = b"another run's id"
    run.start_server()
    run.connect_all()
    run.run()
    run.check_end()
    assert {w.engine.run.run_id for w in run.workers} == {run.run_id}


def test_term_of_another_run_is_ignored() -> None:
    """The worker has seen many terms of a run that never started, and then joins a different run."""
    server = ScriptedServer().start(1)
    server.drop(1)
    server.hello(2, run_id=b"another run's id", term=9, position=Position(9, 0), any_run=True)
    assert server.error(2) is None
    welcome = server.last(2, Welcome)
    assert welcome is not None
    assert welcome.term == 1


def test_worker_with_a_committed_round_does_not_join_another_run() -> None:
    run = Cluster(2, RunConfig(seed=5))
    run.connect_all()
    run.run(until=lambda: all(w.engine.replica.position.round > 0 for w in run.workers))
    run.kill_server()
    run.run_id = b"another run's id"
    run.start_server()
    run.expected_errors = (RunMismatchError,)
    run.connect_all()
    run.drain()
    assert [type(w.error) for w in run.workers] == [RunMismatchError] * 2


def test_stop_before_the_start_notifies_all_workers() -> None:
    server = ScriptedServer(limits={"min_workers": 2})
    server.hello(1)
    server.stop()
    assert server.machine.phase is ServerPhase.FINISHED
    assert server.closed[1].goodbye == Goodbye(LeaveReason.FINISHED, "enough")
    server.hello(2)
    assert server.closed[2].goodbye is not None
    syncing = ScriptedServer(limits={"min_workers": 1})
    syncing.hello(1)
    syncing.send_initial_model(1)
    syncing.stop()
    open_round = syncing.last(1, OpenRound)
    assert open_round is not None
    assert open_round.plan.kind is RoundKind.END


@pytest.mark.parametrize("kind", [SnapshotKind.INITIAL_MODEL, SnapshotKind.REPLICA])
def test_donor_that_stalls_is_replaced(kind: SnapshotKind) -> None:
    """A donor has one worker timeout per chunk. After it reconnects, the other workers are asked first."""
    report = replica_report(server_after_rounds(3, 1, 2, 3, value=1.0)) if kind is SnapshotKind.REPLICA else {}
    server = ScriptedServer(
        limits={"worker_timeout_s": 15.0, "start_delay_s": 1.0}, sizes=TransferSizes(snapshot_chunk_size=2)
    )

    def pass_time(seconds: int) -> None:
        for _ in range(seconds):
            for peer in server.machine.members.by_peer.copy():
                server.send(peer, Heartbeat(0, 0))
            server.tick(server.now + 1)

    def donors() -> list[int]:
        return [p for p in range(1, 10) if any(m.kind is kind for m in server.received(p, SnapshotRequest))]

    for peer in (1, 2, 3):
        server.hello(peer, **report)
    pass_time(1)
    assert donors() == [1]
    pass_time(15)
    assert donors() == [1, 2]
    assert server.closed[1].goodbye is not None
    assert server.closed[1].goodbye.reason in RECONNECT_REASONS
    server.hello(4, "w1", **report)
    if kind is SnapshotKind.INITIAL_MODEL:
        for offset in (0, 2):
            server.send(2, SnapshotChunk(kind, offset, 8, bytes(8)))
        pass_time(30)
        assert donors() == [1, 2]
    pass_time(15)
    assert donors() == [1, 2, 3]


def test_worker_that_is_never_ready_does_not_block_the_start() -> None:
    """Restarting the worker does not extend the timeout. The time spent sending it the model does not count."""
    server = ScriptedServer(limits={"min_workers": 3, "round_timeout_s": 60.0}, num_parameters=20, sizes=SMALL)
    for peer in 1, 2, 3:
        server.hello(peer, vector_checksum=peer if peer == 3 else state_checksum(server.vector, server.buffers))
    server.send_initial_model(1)
    server.ready(1, 2)
    server.now = 50.0
    server.drained(3)
    server.tick(109.0)
    assert server.machine.phase is ServerPhase.SYNCING
    server.drop(3)
    server.hello(4, "w3", vector_checksum=3)
    assert server.machine.next_wakeup() == 110.0
    server.tick(110.0)
    assert server.machine.phase is ServerPhase.RUNNING
    assert server.machine.current_round is not None
    assert server.machine.current_round.members == 2
    while server.member(4).replication.transfer is not None:
        server.drained(4)
    server.ready(4)
    for peer in 1, 2:
        server.contribute(peer)
    assert server.machine.current_round.members == 3
