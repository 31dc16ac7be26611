"""Tests of the end of a run: by round count, duration or request, and with absent workers."""

from __future__ import annotations

import math

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ModelMismatchError, RoundMismatchError
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.messages import (
    Commit,
    Heartbeat,
    HeartbeatReply,
    Leave,
    LeaveReason,
    OpenRound,
    SnapshotRequest,
    StopRun,
    WorkerReport,
)
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind, plan_round
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.state import ServerPhase
from loscar_core.split_work.micro_batches import MicroBatchReport
from tests.harness.protocol.cluster import Cluster, make_cluster
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer, layout
from tests.harness.protocol.small_sizes import SMALL


@pytest.mark.extended
@pytest.mark.parametrize(
    ("wire_dtype", "final_dtype"),
    [(WireDtype.FLOAT32, WireDtype.FLOAT32), (WireDtype.INT8, WireDtype.INT8), (WireDtype.INT2, WireDtype.INT8)],
)
@pytest.mark.parametrize(("large_model_size", "rounds"), [(40, 1), (7, 6), (2, 20)])
def test_final_rounds_cover_the_entire_model(
    wire_dtype: WireDtype, final_dtype: WireDtype, large_model_size: int, rounds: int
) -> None:
    run = make_cluster(
        3,
        sizes=TransferSizes(memory=MemoryLimits(large_model_size=large_model_size)),
        density=0.1,
        wire_dtype=wire_dtype,
        aggregation=Aggregation.MEAN,
    )
    run.run(until=lambda: all(w.session.in_final_round for w in run.workers))
    mean, steps = np.mean([w.live for w in run.workers], axis=0), [w.steps for w in run.workers]
    run.run()
    run.check_end()
    plans = [e.plan for e in run.events if isinstance(e, fx.RoundCommitted)]
    assert [p.kind for p in plans] == [RoundKind.TRAIN] * 6 + [RoundKind.FINAL] * rounds
    assert {p.wire_dtype for p in plans[6:]} == {final_dtype}
    assert np.concatenate([np.arange(40)[p.indexer(0, 40)] for p in plans[6:]]).size == 40
    assert [w.steps for w in run.workers] == steps
    assert len({w.live.tobytes() for w in run.workers}) == 1
    np.testing.assert_array_equal(run.workers[0].live, run.workers[0].engine.replica.vector)
    if rounds == 1 and wire_dtype is WireDtype.FLOAT32:  # Only float32 rounds leave no residual.
        np.testing.assert_allclose(run.workers[0].live, mean, atol=1e-5)


def test_final_round_of_an_int2_run_uses_int4_after_many_sweeps() -> None:
    def final_dtype(wire_dtype: WireDtype, averages: int) -> WireDtype:
        config = RunConfig(wire_dtype=wire_dtype, rounds=10 * averages)
        return plan_round(config, 400, TransferSizes(), 10 * averages + 1, 40, wire_dtype, stopping=False).wire_dtype

    assert [final_dtype(WireDtype.INT2, 8), final_dtype(WireDtype.INT2, 9), final_dtype(WireDtype.INT8, 9)] == [
        WireDtype.INT8,
        WireDtype.INT4,
        WireDtype.INT8,
    ]


def test_local_models_stay_distinct_without_a_final_round() -> None:
    run = make_cluster(3, density=0.1, final_round=FinalRound.NONE)
    run.run()
    run.check_end()
    assert len({w.live.tobytes() for w in run.workers}) == 3
    assert run.machine.replica is not None
    assert run.machine.replica.position.round == 6


def test_run_ends_after_its_duration() -> None:
    server = ScriptedServer(config={"duration_s": 100.0, "final_round": FinalRound.NONE}).start(1)
    t0 = server.now
    server.now = t0 + 99
    server.contribute(1)
    server.now = t0 + 101
    server.contribute(1)
    assert server.machine.phase is ServerPhase.FINISHED
    assert server.last(1, Commit).plan.kind is RoundKind.END  # type: ignore[union-attr]
    assert server.machine.handler.elapsed_s(t0 + 500) == 101
    assert server.logged(fx.RunFinished)[-1].reason == "the duration is over"


@pytest.mark.parametrize("by", ["a worker", "the operator"])
def test_run_ends_on_a_stop_request(by: str) -> None:
    server = ScriptedServer().start(1, 2)
    if by == "a worker":
        server.send(2, StopRun("max steps"))
    else:
        server.stop("max steps")
    for peer in 1, 2:
        server.contribute(peer)
    plan = server.last(1, Commit).plan  # type: ignore[union-attr]
    assert plan.kind is RoundKind.FINAL
    for peer in 1, 2:
        server.contribute(peer)
    assert server.machine.phase is ServerPhase.FINISHED
    assert server.logged(fx.RunFinished)[-1].reason == "max steps"


def test_step_count_follows_the_fastest_worker_that_has_caught_up() -> None:
    """With --max-steps, every learning rate follows this count."""
    server = ScriptedServer(config={"max_steps": 100}).start(1, 2)

    def report_steps(peer: int, steps: int) -> int:
        server.send(peer, Heartbeat(0, 0, WorkerReport(steps=steps)))
        reply = server.last(peer, HeartbeatReply)
        assert reply is not None
        return reply.steps

    server.hello(3)  # Its count may be from before a rollback.
    assert [report_steps(1, 20), report_steps(2, 5), report_steps(3, 90)] == [20, 20, 20]
    server.drop(1)
    assert report_steps(2, 6) == 6


def test_worker_with_a_conflicting_final_replica_is_not_counted_as_synced() -> None:
    """A worker returns after the end with a different model at the last position."""
    server = ScriptedServer(config={"rounds": 2}).start(1, 2)
    while server.machine.phase is not ServerPhase.FINISHED:
        for peer in 1, 2:
            server.contribute(peer)
    last = server.machine.replica
    assert last is not None
    for peer in 1, 2:
        assert not server.machine.all_workers_synced
        server.send(peer, Heartbeat(0, last.position.round))
    assert server.machine.all_workers_synced
    server.hello(3, position=last.position, digest=1, term=1)
    server.send(3, Heartbeat(0, last.position.round))
    server.drained(3)
    assert not server.machine.all_workers_synced
    server.ready(3)
    assert server.machine.all_workers_synced


def test_micro_batch_report_does_not_advance_a_run_that_does_not_split_work() -> None:
    server = ScriptedServer(config={"max_steps": 100}).start(1, 2)
    for _ in range(2):
        server.send(2, Heartbeat(0, 0, micro_batches=MicroBatchReport(1, trained=((0, 1 << 40),))))
    reply = server.last(2, HeartbeatReply)
    assert reply is not None
    assert (reply.steps, reply.micro_batches) == (0, None)


def report_done(server: ScriptedServer, peer: int, done: bool = True) -> int:
    """Report whether `peer` has finished training, and return the number of workers that the server waits for."""
    server.send(peer, Heartbeat(0, 0, WorkerReport(done=done)))
    reply = server.last(peer, HeartbeatReply)
    assert reply is not None
    return reply.pending_workers


def test_run_ends_when_all_workers_have_finished_training() -> None:
    server = ScriptedServer().start(1, 2, 3)
    assert [report_done(server, 1), report_done(server, 2), report_done(server, 3, False)] == [2, 1, 0]
    assert server.machine.ending.stop_reason is None
    assert report_done(server, 3) == 0
    assert server.machine.ending.stop_reason == "all workers have finished training"
    for peer in 1, 2, 3:
        server.contribute(peer)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.kind is RoundKind.FINAL
    assert report_done(server, 1) == 3
    server.contribute(2)
    assert report_done(server, 1) == 2
    server.contribute(1)
    server.contribute(3)
    assert server.machine.phase is ServerPhase.FINISHED


def test_run_does_not_end_while_a_disconnected_worker_may_return() -> None:
    server = ScriptedServer(limits={"recovery_timeout_s": 60.0}).start(1, 2)
    server.drop(2)
    server.now += 59
    report_done(server, 1)
    assert server.machine.ending.stop_reason is None
    server.hello(2)
    server.now += 100
    report_done(server, 1)
    assert server.machine.ending.stop_reason is None
    server.drop(2)
    server.now += 61
    report_done(server, 1)
    assert server.machine.ending.stop_reason is not None


def test_worker_that_joins_after_the_end_gets_the_final_model() -> None:
    run = make_cluster(2, density=0.2, rounds=4)
    run.run()
    late = run.add_worker("late", seed=77)
    run.connect(late)
    run.drain(late)
    run.train(late)
    assert late.finished
    np.testing.assert_array_equal(late.live, run.machine.replica.vector)  # type: ignore[union-attr]
    run.check_end()


def test_worker_with_another_model_is_told_that_the_run_has_finished() -> None:
    server = ScriptedServer(config={"rounds": 1, "final_round": FinalRound.NONE}).start(1)
    server.hello(2, layout=layout(9))
    assert isinstance(server.error(2), ModelMismatchError)
    server.contribute(1)
    server.hello(3, layout=layout(9))
    assert str(server.error(3)) == f"run {RUN_ID.hex()} has finished, and it trained a different model"


def stopping_cluster(n: int, **limits: float) -> Cluster:
    """Return a sparse run that was asked to stop while most of its progress is still unsent."""
    settings = {
        "worker_timeout_s": 1e6,
        "round_timeout_s": 1e6,
        "recovery_timeout_s": 60.0,
        "start_delay_s": 0.5,
    } | limits
    run = Cluster(n, RunConfig(seed=5, wire_dtype=WireDtype.FLOAT32, density=0.05), limits=ServerLimits(n, **settings))
    run.connect_all()
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 6)
    run.apply_effects(run.machine, run.machine.request_stop("enough", run.now))
    return run


def is_in_final_round(run: Cluster) -> bool:
    return run.machine.current_round is not None and run.machine.current_round.plan.kind is RoundKind.FINAL


def assert_no_progress_lost(run: Cluster) -> None:
    """Check the final invariants, and that the final model contains every step of every worker."""
    run.check_end()
    last = run.check_server(run.machine)
    for worker in run.workers:
        included = last.content.total_of(worker.engine.membership.incarnation)
        np.testing.assert_allclose(included, worker.progress, atol=1e-4, err_msg=worker.name)


@pytest.mark.parametrize("when", ["before the final round", "in the final round"])
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_final_round_waits_for_recently_disconnected_workers(lost: int, when: str) -> None:
    run = stopping_cluster(3)
    if when == "in the final round":
        run.run(until=lambda: is_in_final_round(run))
    for worker in run.workers[:lost]:
        run.cut(worker)
    until = run.now + 5
    run.run(until=lambda: run.now >= until)
    assert run.machine.phase is ServerPhase.RUNNING
    for worker in run.workers[:lost]:
        run.connect(worker)
    run.run()
    assert_no_progress_lost(run)


@pytest.mark.parametrize("lost", [1, 2], ids=["one worker", "all workers"])
def test_final_round_waits_for_disconnected_workers_at_most_the_recovery_timeout(lost: int) -> None:
    run = stopping_cluster(2)
    for worker in run.workers[:lost]:
        run.cut(worker)
    start_s = run.now
    run.run(until=lambda: run.finished)
    assert 60 <= run.now - start_s < 61
    for worker in run.workers[:lost]:
        run.connect(worker)  # The late workers also get the global model.
    run.run()
    run.check_end()


def test_final_round_waits_longer_for_a_slow_worker_than_training_rounds() -> None:
    """Progress that misses a training round is sent later, but no round follows the final round."""
    server = ScriptedServer(limits={"round_timeout_s": 100.0}).start(1, 2, 3)
    for _ in range(4):
        for peer in 1, 2, 3:
            server.contribute(peer)
    assert server.member(3).deadline_s(server.machine.limits) == 10
    server.stop()
    for peer in 1, 2, 3, 1, 2:
        server.contribute(peer)
    server.tick(server.now + 99)
    assert server.machine.phase is ServerPhase.RUNNING
    server.contribute(3)
    assert server.machine.phase is ServerPhase.FINISHED
    assert server.logged(fx.RoundCommitted)[-1].included == (0, 1, 2)


def run_until_finished(server: ScriptedServer, *peers: int, timeout_s: float) -> float:
    """Advance time, with heartbeats from `peers`, until the run finishes. Return the elapsed seconds."""
    start_s = server.now
    while server.machine.phase is not ServerPhase.FINISHED:
        assert server.now < start_s + timeout_s, "the run does not end"
        due = server.machine.next_wakeup()
        server.now = min(server.now + 5.0, max(server.now + 0.01, due or math.inf))
        for peer in peers:
            server.send(peer, Heartbeat(0, 0, WorkerReport()))
        server.tick()
    return server.now - start_s


@pytest.mark.parametrize("member", ["never ready", "silent"])
def test_run_ends_although_its_only_member_contributes_nothing(member: str) -> None:
    server = ScriptedServer(limits={"worker_timeout_s": 15.0, "round_timeout_s": 100.0}).start(1, 2)
    if member == "never ready":
        server.drop(2)
        server.hello(2, "another")
    server.drop(1)
    server.stop()
    run_until_finished(server, 2, timeout_s=500)


def test_worker_still_receiving_the_model_is_notified_of_the_end() -> None:
    """The run ends because no worker could contribute to the final round in time."""
    server = ScriptedServer(limits={"round_timeout_s": 100.0}).start(1)
    server.contribute(1)
    server.stop()
    server.contribute(1)  # This commits round 2.
    server.hello(2)
    server.drop(1)
    run_until_finished(server, 2, timeout_s=500)
    open_round = server.last(2, OpenRound)
    assert open_round is not None
    assert open_round.plan.kind is RoundKind.END


@pytest.mark.parametrize("both", [False, True])
def test_final_round_waits_for_the_rest_of_a_contribution(both: bool) -> None:
    """Streams break after the first bucket is aggregated. The other buckets still include every worker."""
    server = ScriptedServer(
        num_parameters=6, sizes=SMALL, config={"rounds": 1}, limits={"round_timeout_s": 100.0}
    ).start(1, 2)
    for peer in 1, 2:
        server.contribute(peer)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.kind is RoundKind.FINAL
    before, state = server.machine.replica.vector.copy(), server.machine.replica  # type: ignore[union-attr]
    for peer in 1, 2:
        server.send(peer, server.contribution(1.0))
    server.drop(1)
    if both:
        server.drop(2)
    else:
        server.contribute(2)
    server.tick(server.now + 10.0)
    assert server.machine.phase is ServerPhase.RUNNING, "the progress of the first worker would be lost"
    assert state is not None
    for peer, name in [(3, "w1"), (4, "w2")][: 1 + both]:
        server.hello(peer, name, term=1, position=state.position, digest=state.digest)
        server.ready(peer)
    for peer in (3, 4)[: 1 + both]:
        server.contribute(peer)
    assert server.machine.phase is ServerPhase.FINISHED
    np.testing.assert_array_equal(state.vector, before + 1)


def test_ready_worker_that_never_contributes_delays_the_end_only_once() -> None:
    """A large model ends with many final rounds."""
    server = ScriptedServer(
        num_parameters=32,
        limits={"round_timeout_s": 100.0},
        sizes=TransferSizes(memory=MemoryLimits(large_model_size=2)),
    ).start(1, 2, 3)
    server.stop()
    start_s = server.now
    while server.machine.phase is not ServerPhase.FINISHED:
        for peer in 1, 2:
            server.drained(peer)
            server.contribute(peer)
        if server.machine.current_round is not None:
            server.ready(3)
            server.tick(server.now + 5.0)
        assert server.now < start_s + 400, f"round {server.round} waits for the worker again"


def test_final_round_reopens_once_for_all_returning_workers() -> None:
    """Each reopening makes every worker resend the entire model."""
    server = ScriptedServer().start(1, 2, 3, 4, 5)
    server.stop()
    for peer in range(1, 6):
        server.contribute(peer)
    state, opened = server.machine.replica, len(server.received(1, OpenRound))
    assert state is not None
    for peer in 3, 4, 5:
        server.drop(peer)
    server.contribute(1)
    assert report_done(server, 1) == 4
    for peer in 3, 4, 5:
        server.hello(
            peer + 10,
            f"w{peer}",
            term=1,
            position=server.position,
            digest=state.digest,
        )
    server.ready(13, 14, 15)
    for peer in 1, 2, 13, 14, 15:
        server.contribute(peer)
    assert server.machine.phase is ServerPhase.FINISHED
    assert len(server.received(1, OpenRound)) <= opened + 1
    assert server.logged(fx.RoundCommitted)[-1].included == (0, 1, 2, 3, 4)


def test_final_round_waits_for_a_worker_that_is_catching_up() -> None:
    """The catch-up has already taken longer than the recovery timeout."""
    server = ScriptedServer(limits={"recovery_timeout_s": 60.0, "round_timeout_s": 100.0}).start(1, 2, 3)
    server.drop(3)
    server.hello(4, "w3", term=1, position=Position(1, 0))
    for _ in range(3):
        for peer in 1, 2:
            server.contribute(peer)
        server.tick(server.now + 30)
    server.stop()
    for _ in range(2):
        for peer in 1, 2:
            server.contribute(peer)
    assert server.machine.phase is ServerPhase.RUNNING
    server.ready(4)
    for peer in 1, 2, 4:
        server.contribute(peer)
    assert server.machine.phase is ServerPhase.FINISHED
    assert server.logged(fx.RoundCommitted)[-1].included == (0, 1, 2)


def test_worker_that_joins_in_the_final_round_triggers_no_snapshot_request() -> None:
    """Another worker's progress is as large as the model, and the final round delivers it anyway."""
    server = ScriptedServer(num_parameters=32, config={"selection": SelectionKind.SWEEP, "density": 0.1}).start(1, 2)
    server.stop()
    for peer in 1, 2:
        server.contribute(peer)
    num_requests = len(server.received(1, SnapshotRequest) + server.received(2, SnapshotRequest))
    server.hello(3)
    server.ready(3)
    assert len(server.received(1, SnapshotRequest) + server.received(2, SnapshotRequest)) == num_requests


def test_final_round_work_is_linear_in_the_number_of_disconnected_workers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    count = 60
    server = ScriptedServer(limits={"min_workers": count}).start(*range(1, count + 1))
    num_lookups, original = 0, Member.incarnation.__get__  # type: ignore[attr-defined]

    def counted(member: Member) -> bytes:
        nonlocal num_lookups
        num_lookups += 1
        return original(member)  # type: ignore[no-any-return]

    server.stop()
    for peer in range(count // 2, count + 1):
        server.drop(peer)
    for peer in range(1, count // 2):
        server.contribute(peer)
    monkeypatch.setattr(Member, "incarnation", property(counted))
    for peer in range(1, count // 2):
        server.contribute(peer)
    assert server.machine.phase is ServerPhase.RUNNING
    assert num_lookups < 20 * count


def test_final_round_does_not_wait_for_a_worker_that_left() -> None:
    server = ScriptedServer().start(1, 2, 3)
    server.stop()
    server.send(3, Leave(LeaveReason.LEFT))
    for _ in range(2):
        server.contribute(1)
        server.contribute(2)
    assert server.machine.phase is ServerPhase.FINISHED


def test_progress_made_during_an_outage_keeps_the_original_divisor() -> None:
    """All three workers disconnect, and one returns first.

    Its progress during the outage counts as one of three. After that, only connected workers count.
    """
    server = ScriptedServer().start(1, 2, 3)
    for peer in 1, 2, 3:
        server.contribute(peer, 0.0)
    for peer in 1, 2, 3:
        server.drop(peer)
    report = {"term": 1, "position": server.position, "digest": server.machine.replica.digest}  # type: ignore[union-attr]
    server.hello(4, "w1", **report)
    server.ready(4)
    for divisor in 3, 3, 1:  # The open round, the first round without the others, and the round after it.
        before = server.machine.replica.vector.copy()  # type: ignore[union-attr]
        server.contribute(4, 6.0)
        np.testing.assert_array_equal(server.machine.replica.vector - before, 6.0 / divisor)  # type: ignore[union-attr]


def test_stop_request_survives_a_server_crash() -> None:
    run = stopping_cluster(3)
    assert not run.machine.is_stop_request_replicated
    run.drain()
    assert run.machine.is_stop_request_replicated
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.run()
    assert_no_progress_lost(run)
    assert run.machine.ending.stop_reason == "enough"


def test_shutdown_commits_nothing_and_sends_goodbyes() -> None:
    server = ScriptedServer().start(1, 2, 3)
    for peer in 1, 2:
        server.contribute(peer)
    server._apply_effects(server.machine.shut_down(server.now))
    assert server.round == 0
    for peer in 1, 2, 3:
        goodbye = server.closed[peer].goodbye
        assert goodbye is not None
        assert goodbye.reason is LeaveReason.SERVER_STOPPED
    server.hello(4)
    assert isinstance(server.error(4), RoundMismatchError)


def test_duration_excludes_the_silence_before_the_last_lease_expires() -> None:
    server = ScriptedServer(config={"duration_s": 100.0}, limits={"worker_timeout_s": 15.0}).start(1)
    before_s = server.machine.handler.elapsed_s(server.now)
    server.send(1, Heartbeat(0, 0))
    server.tick(server.now + 15)
    assert server.machine.handler.elapsed_s(server.now + 1000) == before_s
