"""Tests of stragglers: rounds continue without a worker on a very slow link, and its progress is not lost."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.blocks import count_values
from loscar_core.protocol.config import Aggregation, FinalRound
from loscar_core.protocol.messages import (
    CatchUp,
    Leave,
    LeaveReason,
    WorkerReport,
)
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.effects import AsyncUpdateApplied, LogLine
from loscar_core.server.membership.member import MemberState
from loscar_core.server.state import ServerPhase
from loscar_core.system.memory import allocate_file_backed
from tests.harness.protocol.audit_records import AuditRecords
from tests.harness.protocol.scripted_server import ScriptedServer
from tests.harness.protocol.slow_link import FAST_S, LEASE_S, SLOW_S, ConstantSteps, SlowLink
from tests.harness.protocol.small_sizes import SMALL


@pytest.mark.extended
def test_rounds_continue_without_a_straggler_and_lose_nothing() -> None:
    """The global model plus the residual equals the sum of all contributions."""
    run = SlowLink(aggregation=Aggregation.MEAN)
    initial = run.workers[0].live.copy()
    run.run_until_straggler()
    rounds, straggler_round = run.replica.position.round, run.slow_worker.engine.replica.position.round
    for _ in range(10):
        run.run_for(2 * SLOW_S)
        np.testing.assert_allclose(run.model_plus_residual, initial + run.contributed_mean, atol=1e-3)
    assert run.replica.position.round > rounds + 10 * SLOW_S / FAST_S / 4
    assert run.slow_worker.engine.replica.position.round > straggler_round + 5
    assert run.slow_worker.engine.contribution_log.included > 5


def test_worker_is_not_demoted_by_comparison_with_empty_contributions() -> None:
    """Between its long steps, the other worker sends empty contributions, which arrive immediately."""
    run = SlowLink(workers=2)
    run.fast_workers[0].rng = ConstantSteps(0.0)
    for _ in range(100):
        run.run_for(SLOW_S)
        assert run.member(run.slow_worker).state is MemberState.ACTIVE


@pytest.mark.slow
def test_first_round_does_not_wait_long_for_a_snapshot_on_a_slow_link() -> None:
    run = SlowLink(workers=4, identical=False)
    run.last_slow_turn_s = 45.0  # The slow worker receives nothing until then.
    run.run_for(40.0)
    assert run.replica.position.round > 10
    assert run.slow_worker.steps == 0
    run.run_for(60.0)
    assert run.slow_worker.engine.contribution_log.included > 0
    run.stop()
    run.run_until_finished()


@pytest.mark.slow
def test_straggler_and_other_workers_converge_to_the_global_model() -> None:
    run = SlowLink()
    run.run_until_straggler()
    run.run_for(10 * SLOW_S)
    for worker in run.workers:
        worker.rng = ConstantSteps(0.0)  # Stop learning.
    run.run_for(100 * SLOW_S)
    for worker in run.workers:
        np.testing.assert_allclose(worker.live, run.replica.vector, atol=1e-2)  # Quantized values only converge.


@pytest.mark.slow
def test_straggler_progress_follows_the_rounds_of_the_run() -> None:
    """The learning rate must not follow the straggler's asynchronous rounds, which are fewer."""
    run = SlowLink(rounds=5000)
    run.run_until_straggler()
    run.run_for(100 * SLOW_S)
    fractions = [
        w.engine.run.config.progress(w.engine.last_round, w.engine.progress.elapsed_s, 0)
        for w in (run.slow_worker, run.fast_workers[0])
    ]
    assert fractions == pytest.approx([run.replica.position.round / 5000] * 2, rel=0.05)


def test_straggler_that_missed_a_commit_gets_it_from_its_own_log() -> None:
    """A round of a sweep changes every block, so without the log the slow link would have to carry the whole model."""
    run = SlowLink(num_parameters=400, selection=SelectionKind.SWEEP)
    run.run_until_straggler()
    worker = run.slow_worker
    aggregator = run.member(worker).straggler_aggregator
    assert aggregator is not None
    run.drain(worker)
    while aggregator.replica.position == worker.engine.replica.position:
        run.train(worker)
        run.run_io_callbacks(worker)
        run.pass_time(0.1)
        while worker.stream is not None and worker.stream.up:
            run.deliver_up(worker)
    run.cut(worker)
    stream = run.connect(worker)
    run.deliver_up(worker)
    assert [(m.num_replayed, m.stale) for m in stream.down if isinstance(m, CatchUp)] == [(1, ())]
    run.drain(worker)
    np.testing.assert_array_equal(worker.engine.replica.vector, aggregator.replica.vector)


@pytest.mark.slow
def test_reconnected_straggler_resumes_with_a_partial_catch_up() -> None:
    """This holds however much of its contribution had reached the server."""
    run = SlowLink(num_parameters=1 << 13, sizes=TransferSizes(max_bucket_size=512), aggregation=Aggregation.MEAN)
    initial = run.workers[0].live.copy()
    run.run_until_straggler()
    num_interrupted = 0
    for _ in range(40):
        run.train(run.slow_worker)
        run.run_io_callbacks(run.slow_worker)
        assert run.slow_worker.stream is not None
        num_delivered = run.random.randrange(len(run.slow_worker.stream.up) + 1)
        num_interrupted += 0 < num_delivered < len(run.slow_worker.stream.up)
        for _ in range(num_delivered):
            run.deliver_up(run.slow_worker)
        run.cut(run.slow_worker)
        stream = run.connect(run.slow_worker)
        while stream.up:
            run.deliver_up(run.slow_worker)
        catch_ups = [m for m in stream.down if isinstance(m, CatchUp)]
        assert [count_values(m.stale) < initial.size for m in catch_ups] == [True]
        assert run.member(run.slow_worker).state is MemberState.STRAGGLER
        run.run_for(run.random.random() * 3 * SLOW_S)
    assert num_interrupted
    np.testing.assert_allclose(run.model_plus_residual, initial + run.contributed_mean, atol=1e-3)


@pytest.mark.extended
def test_server_recovers_from_the_synchronous_workers_and_not_the_straggler() -> None:
    """The straggler replaces its private replica with the recovered one and is demoted again."""
    run = SlowLink()
    run.run_until_straggler()
    run.run_for(10 * SLOW_S)
    before = run.replica.position
    run.kill_server()
    run.start_server()
    run.connect(run.slow_worker)
    run.run_for(2 * SLOW_S)
    for worker in run.fast_workers:
        run.connect(worker)
    run.run_for(5 * SLOW_S)
    assert run.machine.phase is ServerPhase.RUNNING, run.describe()
    assert run.replica.position.round >= before.round
    run.run_until_straggler()
    run.finish_and_check_models()


@pytest.mark.parametrize("final", FinalRound)
def test_straggler_that_returns_after_the_end_finishes(final: FinalRound) -> None:
    run = SlowLink(final_round=final)
    run.run_until_straggler()
    run.cut(run.slow_worker)
    run.stop()
    run.run_for(run.limits.recovery_timeout_s + 5 * SLOW_S)  # The server waits for it to return.
    assert all(w.finished for w in run.fast_workers)
    run.connect(run.slow_worker)
    run.run_until_finished()
    assert (run.slow_worker.live.tobytes() == run.replica.vector.tobytes()) is (final is FinalRound.DENSE)


@pytest.mark.extended
@pytest.mark.parametrize("final", FinalRound)
def test_straggler_gets_the_final_state_and_the_server_detects_that(final: FinalRound) -> None:
    """The straggler has had fewer rounds than the other workers. Without a final round, it keeps its local model."""
    run = SlowLink(final_round=final)
    run.run_until_straggler()
    run.run_for(5 * SLOW_S)
    run.stop()
    for _ in range(400):
        run.run_for(FAST_S)
        if run.machine.phase is ServerPhase.FINISHED and run.machine.all_workers_synced:
            break
    assert run.machine.all_workers_synced
    if final is FinalRound.DENSE:
        assert run.slow_worker.engine.replica.vector.tobytes() == run.replica.vector.tobytes()
    run.run_until_finished()
    assert (run.slow_worker.live.tobytes() == run.replica.vector.tobytes()) is (final is FinalRound.DENSE)


@pytest.mark.slow
def test_run_restarts_from_the_stragglers_model_if_no_other_replica_survives() -> None:
    run = SlowLink(workers=2)
    run.run_until_straggler()
    run.run_for(100 * SLOW_S)
    initial, last = run.workers[0].live.copy() - run.workers[0].progress, run.replica.vector.copy()
    run.kill_server()
    fresh = run.crash(run.fast_workers[0])
    run.start_server()
    run.fast_workers = [fresh]
    run.connect(fresh)
    run.connect(run.slow_worker)
    run.run_for(10 * SLOW_S)
    assert run.machine.phase is ServerPhase.RUNNING, run.describe()
    current = run.replica.vector
    assert np.linalg.norm(current - last) < np.linalg.norm(last - initial) / 2


@pytest.mark.parametrize("later_s", [0.0, 1.0, 2.5])
@pytest.mark.slow
def test_restarted_server_does_not_count_async_updates_twice(later_s: float) -> None:
    """Each step adds 1 to every coordinate."""
    run = SlowLink(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    initial = run.workers[0].live.copy()
    for worker in run.workers:
        worker.rng = ConstantSteps(1.0)
    while run.member(run.slow_worker).state is not MemberState.STRAGGLER:
        run.run_for(FAST_S)
    run.run_for(later_s)
    for worker in run.workers:
        worker.rng = ConstantSteps(0.0)
    run.last_slow_turn_s = run.now + 30  # Meanwhile the rounds distribute the straggler's updates.
    run.run_for(30)
    learned = initial + sum(w.progress for w in run.workers) / 3
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.fast_workers, run.last_slow_turn_s = run.workers, np.inf
    run.run_for(30)
    assert run.machine.phase is ServerPhase.RUNNING
    assert (run.replica.vector < learned + 0.01).all()


@pytest.mark.slow
def test_one_slow_contribution_does_not_demote_a_worker() -> None:
    """A returning worker may have to compile its first step."""
    run = SlowLink()
    run.fast_workers = run.workers
    run.run_for(20)
    run.cut(run.slow_worker)
    run.connect(run.slow_worker)
    run.fast_workers = run.workers[:-1]
    run.last_slow_turn_s = run.now + 20  # The worker receives nothing until then.
    run.run_for(21)
    run.fast_workers = run.workers
    run.last_slow_turn_s = run.now + 1e9
    run.run_for(60)
    assert run.member(run.slow_worker).state is MemberState.ACTIVE


@pytest.mark.parametrize("disconnects", [False, True])
@pytest.mark.slow
def test_link_that_becomes_very_slow_delays_at_most_two_rounds(disconnects: bool) -> None:
    """No contribution arrives within the deadline anymore, and the connection may break as well."""
    run = SlowLink()
    run.fast_workers = run.workers
    run.run_for(5)
    if disconnects:
        run.cut(run.slow_worker)
        run.connect(run.slow_worker)
    run.fast_workers, run.slow_s = run.workers[:-1], 8.0
    run.run_for(60)
    assert run.member(run.slow_worker).state is MemberState.STRAGGLER
    missed, included = run.member(run.slow_worker).stats.rounds_missed, run.slow_worker.engine.contribution_log.included
    assert missed <= 2
    run.run_for(60)
    assert run.slow_worker.engine.contribution_log.included > included
    assert run.member(run.slow_worker).stats.rounds_missed == missed


@pytest.mark.slow
def test_straggler_replica_is_freed_when_its_slot_expires_or_it_leaves() -> None:
    run = SlowLink()
    run.run_until_straggler()
    stragglers, worker = run.machine.handler.stragglers, run.slow_worker.engine.membership.incarnation  # type: ignore[attr-defined]
    run.cut(run.slow_worker)
    run.run_for(run.limits.slot_ttl_s / 2)
    assert worker in stragglers
    run.run_for(run.limits.slot_ttl_s / 2)
    assert worker not in stragglers
    run.connect(run.slow_worker)
    run.run_for(5)
    run.run_until_straggler()
    run.slow_worker.send([Leave(LeaveReason.LEFT)])
    while run.slow_worker.stream is not None and run.slow_worker.stream.up:
        run.deliver_up(run.slow_worker)
    assert worker not in stragglers


@pytest.mark.slow
def test_straggler_is_not_promoted_if_the_other_workers_return_in_time() -> None:
    run = SlowLink()
    run.run_until_straggler()
    for worker in run.fast_workers:
        run.cut(worker)
    run.run_for(LEASE_S / 2)
    for worker in run.fast_workers:
        run.connect(worker)
    for _ in range(20):  # During this long round the workers only send heartbeats.
        run.pass_time(LEASE_S / 20)
        for worker in run.workers:
            worker.send([worker.engine.make_heartbeat(0, WorkerReport())])
        run.drain()
    due = run.machine.next_wakeup()
    assert due is None or due > run.now  # No expired deadline remains.
    run.run_for(LEASE_S)
    assert run.member(run.slow_worker).state is MemberState.STRAGGLER


def test_straggler_is_promoted_when_all_other_workers_are_gone() -> None:
    run = SlowLink()
    run.run_until_straggler()
    for worker in run.fast_workers:
        run.crash(worker)
    rounds = run.replica.position.round
    run.run_for(LEASE_S - 5)
    assert run.member(run.slow_worker).state is MemberState.STRAGGLER  # The other workers may still return.
    run.run_for(20)
    assert run.member(run.slow_worker).state is MemberState.ACTIVE, run.describe()
    assert run.replica.position.round > rounds
    run.stop()
    run.run_for(20)
    assert run.slow_worker.live.tobytes() == run.replica.vector.tobytes()


@pytest.mark.extended
@pytest.mark.parametrize(
    "config",
    [
        {"density": 0.25},
        {"density": 0.25, "wire_dtype": WireDtype.INT8, "sync_interval_s": 0.01},
        {"selection": SelectionKind.ALL},
    ],
    ids=str,
)
def test_a_slow_link_does_not_stall_rounds_of_a_fixed_size(config: dict[str, object]) -> None:
    run = SlowLink(**config)
    run.run_until_straggler()
    before = run.replica.position.round
    run.run_for(5 * SLOW_S)
    assert run.replica.position.round - before > 20
    run.finish_and_check_models()


def test_straggler_replica_is_file_backed_if_the_model_is_too_large(tmp_path: Path) -> None:
    run = SlowLink(
        sizes=TransferSizes(memory=MemoryLimits(straggler_memory_size=39)),
        limits={"file_allocator": lambda size: allocate_file_backed(size, tmp_path)},
    )
    run.run_until_straggler()
    aggregator = run.member(run.slow_worker).straggler_aggregator
    assert aggregator is not None
    assert isinstance(aggregator.replica.vector.base, np.memmap)
    run.finish_and_check_models()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"method": "paper"}, "--method paper"),
        ({"overlap_steps": 1}, "fixed local or overlap steps"),
        ({"sizes": TransferSizes(memory=MemoryLimits(straggler_memory_size=39))}, "no disk space"),
    ],
)
def test_log_explains_once_why_a_slow_worker_cannot_be_demoted(settings: dict[str, Any], reason: str) -> None:
    run = SlowLink(**settings)
    run.run_for(30 * SLOW_S)
    assert run.member(run.slow_worker).state is MemberState.ACTIVE
    [line] = [e.text for e in run.events if isinstance(e, LogLine) and "delays every round" in e.text]
    assert line.startswith("worker w2 ")
    assert reason in line


@pytest.mark.extended
def test_joining_worker_that_cannot_follow_the_rounds_gets_the_model_as_a_straggler() -> None:
    """The aggregates of the synchronous rounds alone would saturate its link."""
    run = SlowLink(num_parameters=10_000, sizes=TransferSizes(snapshot_chunk_size=1000, min_snapshot_chunk_size=1000))
    run.run_until_straggler()
    late = run.add_worker("late")
    run.connect(late)
    for _ in range(200):
        run.run_for(SLOW_S / 2)
        run.deliver_up(late)
        run.deliver_down(late)
        if late.engine.run.initialized:
            break
    assert run.member(late).state is MemberState.STRAGGLER, run.describe()
    assert late.engine.run.initialized


def test_open_round_includes_an_async_update() -> None:
    """This also holds if the update creates the run's first residual."""
    run = SlowLink(wire_dtype=WireDtype.FLOAT32)
    while run.machine.residual is None:
        run.run_for(FAST_S)
    current, residual = run.machine.current_round, run.machine.residual
    assert current is not None
    assert residual.any()
    while run.machine.current_round is current:
        run.run_for(FAST_S)
    assert not residual[current.indexer].any()


@pytest.mark.slow
def test_straggler_is_promoted_when_its_link_recovers() -> None:
    run = SlowLink(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    initial = run.workers[0].live.copy()
    run.run_until_straggler()
    run.slow_s = 2 * FAST_S
    run.run_for(10)
    assert run.member(run.slow_worker).state is MemberState.ACTIVE
    missed = run.member(run.slow_worker).stats.rounds_missed
    run.run_for(5)
    assert run.member(run.slow_worker).stats.rounds_missed == missed
    np.testing.assert_allclose(run.model_plus_residual, initial + run.contributed_mean, atol=1e-3)


@pytest.mark.extended
def test_second_demotion_may_reuse_async_round_numbers() -> None:
    """While the other workers are stalled, the straggler's round numbers overtake those of the run."""
    run = SlowLink()
    while run.member(run.slow_worker).state is not MemberState.STRAGGLER:
        run.run_for(FAST_S)
    others, run.fast_workers, run.slow_s = run.fast_workers, [], FAST_S
    run.run_for(5)
    straggler_round = max(event.plan.round for event in run.events if isinstance(event, AsyncUpdateApplied))
    assert straggler_round > run.replica.position.round + 10
    run.fast_workers = others
    run.run_for(3 * FAST_S)
    assert run.member(run.slow_worker).state is MemberState.ACTIVE
    run.slow_s = SLOW_S
    while run.member(run.slow_worker).state is not MemberState.STRAGGLER:
        run.run_for(FAST_S)
    assert run.replica.position.round < straggler_round
    included = run.slow_worker.engine.contribution_log.included
    run.run_for(20)
    assert run.slow_worker.engine.contribution_log.included > included + 3


def test_final_round_waits_for_the_stragglers_last_progress() -> None:
    run = SlowLink(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    initial = run.workers[0].live.copy()
    run.run_until_straggler()
    run.run_for(5)
    run.finish_and_check_models()
    learned = initial + sum(w.progress for w in run.workers) / 3
    np.testing.assert_allclose(run.replica.vector, learned, atol=1e-3)


def test_final_round_waits_for_a_straggler_that_missed_a_round() -> None:
    run = SlowLink()
    run.run_until_straggler()
    run.member(run.slow_worker).is_contributing = False  # This is the state after a missed round.
    run.finish_and_check_models()
    assert AuditRecords.from_cluster(run).run_audit().failures == []


@pytest.mark.extended
@pytest.mark.parametrize(("message_s", "waits"), [(25.0, True), (35.0, False)])
def test_final_round_waits_for_a_straggler_as_long_as_its_data_arrives(message_s: float, waits: bool) -> None:
    run = SlowLink()
    run.run_until_straggler()
    run.machine.limits = run.machine.handler.limits = run.machine.handler.aggregator.limits = replace(
        run.limits, round_timeout_s=30.0
    )  # type: ignore[union-attr]
    run.run_for(5)
    run.slow_s = message_s  # Its last progress now takes minutes.
    run.stop()
    run.run_for(40)
    assert all(w.finished for w in run.fast_workers) != waits
    run.run_until_finished()
    assert run.slow_worker.live.tobytes() == run.replica.vector.tobytes()


def test_straggler_ends_with_the_global_model_after_several_final_rounds() -> None:
    """Its last progress is applied before the first final round, so it takes no part in the others."""
    run = SlowLink(sizes=SMALL)
    run.run_until_straggler()
    run.finish_and_check_models()
    assert [entry.plan.kind for entry in run.replica.history.last(2)] == [RoundKind.FINAL] * 2


def test_worker_with_slow_first_steps_is_not_demoted() -> None:
    """A worker stages no values until it knows its step time. Its empty contributions are no evidence either."""
    automatic = {"selection": None, "local_steps": None}
    server = ScriptedServer(
        num_parameters=64,
        config=automatic,
        limits={"min_workers": 2, "min_sync_workers": 1},
        sizes=TransferSizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1, 2)
    for late_s in (3.0, 3.0, None, None, None, None, None, None, None, None, 0.0, 0.0, 0.0):
        server.now += 0.4
        server.contribute(1)
        server.now += late_s or 0.0
        server.send(2, server.contribution(values=b"") if late_s is None else server.contribution())
        server.drained(1)
        server.drained(2)
        assert server.member(2).state is MemberState.ACTIVE


@pytest.mark.parametrize(("slow_rounds", "state"), [(3, MemberState.ACTIVE), (20, MemberState.STRAGGLER)])
def test_very_large_model_needs_many_slow_rounds_for_a_demotion(slow_rounds: int, state: MemberState) -> None:
    automatic = {"selection": None, "local_steps": None}
    server = ScriptedServer(
        num_parameters=64,
        config=automatic,
        limits={"min_workers": 2, "min_sync_workers": 1},
        sizes=TransferSizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1, 2)
    for late_s in [0.0] * 16 + [5.0] * slow_rounds:
        if server.member(2).state is MemberState.ACTIVE:
            server.now += 0.4
            server.contribute(1)
            server.now += late_s
            server.contribute(2)
            server.drained(1)
            server.drained(2)
    assert server.member(2).state is state
