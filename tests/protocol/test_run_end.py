"""Tests of what the final model contains after restarts, and of how a run reports missing progress."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import PROTOCOL_VERSION, FinalRound, RunConfig
from loscar_core.protocol.messages import (
    Heartbeat,
    Hello,
    LogMessage,
    StopRun,
    WorkerReport,
)
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import CallerIdentity, MemberState
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status_builder import build_status
from tests.harness.protocol.cluster import Cluster, SimWorker, make_cluster
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer
from tests.harness.protocol.slow_link import FAST_S, ConstantSteps, SlowLink
from tests.harness.protocol.small_sizes import POLICY_SIZES


@pytest.mark.parametrize("download_s", [50, 70])
def test_final_round_waits_for_a_returning_straggler_whose_download_is_cut(download_s: int) -> None:
    """The recovery timeout of 60 s counts from the cut, and not from the start of the download."""
    run = SlowLink(workers=2, wire_dtype=WireDtype.FLOAT32)
    fast, slow = run.workers
    run.run_until_straggler()
    assert slow.stream is not None
    while run.member(slow).state is MemberState.STRAGGLER:  # Its link has recovered.
        run.pass_time(FAST_S)
        run.turn(fast)
        run.train(slow)
        run.run_io_callbacks(slow)
        while slow.stream.up:
            run.deliver_up(slow)
        while slow.stream.down and run.member(slow).state is MemberState.STRAGGLER:
            run.deliver_down(slow)
    run.stop()
    for _ in range(download_s):
        run.pass_time(1)
        run.turn(fast)
        slow.send([slow.engine.make_heartbeat(0, WorkerReport(steps=slow.steps))])
        run.deliver_up(slow)
    run.cut(slow)
    run.pass_time(1)
    run.turn(fast)
    run.connect(slow)
    run.run_until_finished()
    assert [event for event in run.events if isinstance(event, fx.RoundCommitted)][-1].included == (0, 1)
    assert not run.machine.ending.lost_progress


def server_before_final_round() -> ScriptedServer:
    """Return a run of two workers that have trained, and whose next round is the final one."""
    server = ScriptedServer(config={"rounds": 1}).start(1, 2)
    for peer in (1, 2):
        server.send(peer, Heartbeat(1, 0, WorkerReport(steps=10, elapsed_s=1.0)))
        server.send(peer, server.contribution(total_steps=10, update_steps=10))
    return server


def test_complete_run_reports_no_lost_progress() -> None:
    server = server_before_final_round()
    server.contribute(1)
    server.contribute(2)
    assert server.machine.phase == "finished"
    assert not server.machine.ending.lost_progress


def test_worker_that_misses_the_final_round_is_named_in_log_status_and_its_own_log() -> None:
    server = server_before_final_round()
    server.contribute(1)
    server.tick(server.now + server.machine.limits.round_timeout_s)
    text = "the final model lacks progress of worker w2: its contribution did not arrive within --round-timeout"
    assert [notice.is_warning for notice in server.logged(fx.LogLine) if notice.text.startswith(text)] == [True]
    assert [message.text.startswith(text) for message in server.received(2, LogMessage)] == [True]
    assert not server.received(1, LogMessage)
    assert build_status(server.machine, server.now).lost_progress.keys() == {"w2"}
    *_, saved = server.machine.iter_saved_state()
    assert ServerStateMachine(
        server.machine.config, server.machine.limits, RUN_ID, 0.0, saved
    ).ending.lost_progress.keys() == {"w2"}


@pytest.mark.parametrize(("absent_s", "reason"), [(0, "it was disconnected"), (100, "it returned after the end")])
def test_worker_that_returns_after_the_end_learns_that_its_progress_is_missing(absent_s: float, reason: str) -> None:
    server = ScriptedServer().start(1, 2)
    server.contribute(1)
    server.contribute(2)
    assert server.machine.replica is not None
    state = server.machine.replica.copy()
    server.drop(2)
    server.now += absent_s
    server.contribute(1)
    server.stop()
    server.contribute(1)
    server.contribute(1)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    assert server.machine.phase == "finished"
    server.hello(3, "w2", position=state.position, digest=state.digest, term=1)
    assert server.machine.ending.lost_progress == {"w2": reason}
    assert [reason in message.text for message in server.received(3, LogMessage)] == [True]


def test_straggler_that_does_not_deliver_in_time_is_reported() -> None:
    run = SlowLink()
    run.run_until_straggler()
    run.run_for(4)
    run.stop()
    run.slow_s = 1e9
    run.run_for(1)
    for worker in run.workers:  # All stay connected while the round's time runs out.
        run.machine.members.renew_lease(run.member(worker), run.now + run.limits.round_timeout_s)
    run.tick(run.limits.round_timeout_s)
    assert run.machine.ending.lost_progress.keys() == {run.slow_worker.name}


def test_stop_without_workers_ends_a_resumed_run_with_its_checkpoint() -> None:
    server = ScriptedServer().start(1)
    server.contribute(1)
    server.drop(1)
    server.stop("enough")
    *_, saved = server.machine.iter_saved_state()
    assert saved is not None
    server.machine = ServerStateMachine(server.machine.config, server.machine.limits, RUN_ID, server.now, saved)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)
    assert (server.machine.phase, server.machine.ending.stop_reason, server.round) == ("finished", "enough", 1)


@pytest.mark.parametrize(("term", "num_relaying", "stops"), [(0, 3, False), (1, 1, True)])
def test_relayed_stop_needs_an_earlier_server(term: int, num_relaying: int, stops: bool) -> None:
    """No worker has a join URL with permission to stop the run."""
    server = ScriptedServer()
    hello = Hello(PROTOCOL_VERSION, b"", "", b"", None, server.layout, 0, term=term)
    server.machine.term += term
    for peer in range(3):
        named = replace(hello, name=f"w{peer}", incarnation=bytes([peer + 1] * 16))
        server.machine.on_message(peer, named, server.now, CallerIdentity("192.0.2.1", "anna", may_stop=False))
    for peer in range(num_relaying):
        server.send(peer, StopRun("enough", relayed=True))
    assert (server.machine.ending.stop_reason is not None) is stops


@pytest.mark.slow
def test_long_pause_does_not_create_spurious_progress() -> None:
    """A bfloat16 sum would stop growing at 256 times its terms. The worker that keeps training is not an outlier."""
    size, sizes = 64, TransferSizes(memory=MemoryLimits(large_model_size=16, very_large_model_size=1))
    run = Cluster(2, RunConfig(density=0.5), num_parameters=size, sizes=sizes, with_oracle=False)
    busy, paused = run.workers
    busy.rng, paused.rng = ConstantSteps(0.01), ConstantSteps(0.0)
    run.connect_all()

    def train(rounds: int, *workers: SimWorker) -> None:
        last_round = busy.merged_round + rounds
        while busy.merged_round < last_round:
            run.pass_time(0.05)
            run.drain()
            for worker in workers:
                run.train(worker)

    train(20, busy, paused)
    before = paused.engine.replica.vector.copy()
    train(800, busy)
    paused.merge()
    replica = paused.engine.replica.vector
    assert np.abs(paused.live - replica).max() < 0.005 * (replica - before).min()


def finish_run(policy: str, num_sweeps: int, final_round: FinalRound = FinalRound.DENSE) -> ScriptedServer:
    """Return a server that has finished a run of `num_sweeps` sweeps in int2, with the named memory policy."""
    config = {"rounds": num_sweeps, "wire_dtype": WireDtype.INT2, "final_round": final_round}
    server = ScriptedServer(num_parameters=64, config=config, sizes=POLICY_SIZES[policy]).start(1)
    while not server.logged(fx.RunFinished):
        server.contribute(1)
        server.drained(1)
    return server


@pytest.mark.parametrize(
    ("policy", "num_sweeps", "dtype"),
    [("standard", 3, WireDtype.INT8), ("large", 1, WireDtype.INT8), ("large", 3, WireDtype.INT4)],
)
def test_final_rounds_of_a_large_model_use_int4_after_few_sweeps(
    policy: str, num_sweeps: int, dtype: WireDtype
) -> None:
    plans = [event.plan for event in finish_run(policy, num_sweeps).logged(fx.RoundCommitted)]
    assert {plan.wire_dtype for plan in plans if plan.kind is RoundKind.FINAL} == {dtype}


@pytest.mark.parametrize(("final_round", "has_residual"), [(FinalRound.DENSE, False), (FinalRound.NONE, True)])
def test_checkpoint_of_a_large_model_has_no_residual_after_the_final_rounds(
    final_round: FinalRound, has_residual: bool
) -> None:
    """Without final rounds, the residual may still hold the updates of stragglers."""
    *_, saved = finish_run("large", 1, final_round).machine.iter_saved_state()
    assert saved is not None
    assert (saved.residual is not None) is has_residual


def test_checkpoint_of_a_large_model_keeps_a_stragglers_update_that_arrived_during_the_final_rounds() -> None:
    config = {"rounds": 1, "wire_dtype": WireDtype.INT2}
    server = ScriptedServer(num_parameters=64, config=config, sizes=POLICY_SIZES["large"]).start(1)
    aggregator = server.machine.handler.aggregator
    assert aggregator is not None
    while not any(event.plan.kind is RoundKind.FINAL for event in server.logged(fx.RoundCommitted)):
        server.contribute(1)
        server.drained(1)
    assert not server.logged(fx.RunFinished)
    aggregator.apply_async_update(slice(0, 64), np.ones(64, np.float32))
    while not server.logged(fx.RunFinished):
        server.contribute(1)
        server.drained(1)
    *_, saved = server.machine.iter_saved_state()
    assert saved is not None
    assert saved.residual is not None
    assert saved.residual.max() > 0.9


@pytest.mark.parametrize("returns", [True, False])
def test_disconnected_worker_loses_micro_batches_only_if_the_final_round_lacks_them(returns: bool) -> None:
    run = make_cluster(2, rounds=3, steps=400, local_steps=8, density=0.2)
    run.machine.limits = run.machine.handler.limits = replace(run.limits, round_timeout_s=5.0, recovery_timeout_s=5.0)
    leaver, other = run.workers
    while (current := run.machine.current_round) is None or current.plan.kind is not RoundKind.FINAL:
        if run.random.random() < 0.03:
            run.random.choice(run.workers).send_heartbeat()
        run.step()
    leaver.send_heartbeat()
    run.drain(leaver)
    assert run.machine.count_unsent_micro_batches(run.machine.members.names.by_name[leaver.name]) > 0
    run.cut(leaver)
    if returns:  # The run then ends before the worker's next heartbeat.
        run.connect(leaver)
    run.run(until=lambda: other.finished)
    assert (run.machine.split_run.scheduler.ledger.num_dropped == 0) == returns
