"""Tests the invariants in random schedules without server crashes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import SelectionMismatchError
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from tests.harness.protocol.cluster import make_cluster
from tests.harness.protocol.random_schedules import DEFAULTS, RandomSchedule
from tests.harness.protocol.small_sizes import SMALL

SCHEDULES = {
    "default settings": DEFAULTS,
    "split work": replace(DEFAULTS, script_steps=60, cut=0.0, joiners=1),
    "split work with cuts and crashes": replace(DEFAULTS, script_steps=60, crash=0.001, joiners=1),
    "top-k joiners": replace(DEFAULTS, script_steps=60, workers=(1, 2), crash=0.0005, joiners=2, top_k_joiners=True),
    "quiet": RandomSchedule(),
    "cuts": RandomSchedule(cut=0.006),
    "crashes": RandomSchedule(cut=0.003, crash=0.003),
    "deadlines": RandomSchedule(cut=0.004, deadlines=True, slow=True, backlog=2),
    "joiners": RandomSchedule(cut=0.003, crash=0.001, joiners=3),
    "refreshes": RandomSchedule(cut=0.002, corrupt_commit=0.05, slow=True, events=120_000),
    "one is never ready": RandomSchedule(cut=0.003, deadlines=True, unready=True),
    "bfloat16": RandomSchedule(cut=0.004, deadlines=True, wire_dtype=WireDtype.BFLOAT16),
    "int8": RandomSchedule(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT8),
    "int4": RandomSchedule(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT4),
    "int2": RandomSchedule(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT2),
    "topk": RandomSchedule(
        cut=0.004, crash=0.001, deadlines=True, slow=True, joiners=1, selections=(SelectionKind.TOPK,)
    ),
    "newcomers to a large model": RandomSchedule(
        cut=0.004,
        joiners=3,
        density=(0.2,),
        num_parameters=24,
        selections=(SelectionKind.RANGE,),
        sizes=SMALL,
    ),
    "topk and int8": RandomSchedule(cut=0.004, backlog=2, selections=(SelectionKind.TOPK,), wire_dtype=WireDtype.INT8),
}


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 6), marks=pytest.mark.slow)], ids=str)
@pytest.mark.parametrize("name", SCHEDULES)
def test_invariants_hold_in_random_schedules(name: str, seeds: range) -> None:
    for seed in seeds:
        SCHEDULES[name].run(seed)


@pytest.mark.extended
def test_straggler_that_is_recalled_during_its_catch_up_is_not_rejected() -> None:
    cluster = SCHEDULES["top-k joiners"].run(10_014)
    assert any(event.get("detail") == "returning to the synchronous rounds" for event in cluster.log)


@pytest.mark.extended
def test_final_round_awaits_a_finished_straggler_that_reconnects() -> None:
    """The straggler's hello arrives before the heartbeat that says again that its loop has ended."""
    SCHEDULES["top-k joiners"].run(10_004)


# The int2 schedules are skipped: a byte holds four values, but a message holds only two values here.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SCHEDULES if name != "int2"])
def test_invariants_hold_with_many_buckets(name: str) -> None:
    # Each round has more messages, and the end has six rounds, so the same run takes more events.
    schedule = replace(SCHEDULES[name], sizes=SMALL, events=2 * SCHEDULES[name].events)
    for seed in range(100, 102):
        schedule.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SCHEDULES if name != "int2"])
def test_invariants_hold_with_a_very_large_model(name: str) -> None:
    for seed in range(3):
        replace(SCHEDULES[name], sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=1))).run(seed)


def test_partly_included_contribution_subtracts_only_the_included_buckets() -> None:
    num_buckets = 3
    run = make_cluster(2, sizes=SMALL, density=0.2, selection=SelectionKind.RANDOM, local_steps=3)
    run.limits = ServerLimits(min_workers=2, worker_timeout_s=1e6, round_timeout_s=50.0, sizes=SMALL)
    run.machine.limits = run.machine.handler.limits = run.limits
    run.drain()
    first, second = run.workers
    for w in run.workers:
        for _ in range(3):
            w.step()
        w.capture()
        run.run_io_callbacks(w)
    assert run.machine.current_round is not None
    assert len(run.machine.current_round.buckets) == num_buckets  # 8 coordinates, 3 per bucket.
    while first.stream is not None and first.stream.up:
        run.deliver_up(first)
    while run.machine.current_round.contributors(1) == {0}:
        run.deliver_up(second)  # Deliver buckets 0 and 1 of the second worker, but not its last.
    run.tick(51.0)
    run.cut(second)
    run.drain(first)
    state = run.machine.replica
    assert state is not None
    assert state.position.round == 1
    record = second.engine.contribution_log.record
    assert record is not None
    run.connect(second)
    run.drain()
    assert record.included_mask == 0b011
    assert (second.engine.contribution_log.included, second.engine.contribution_log.deferred) == (1, 0)
    run.check()
    # The excluded bucket is sent later, like any other progress.
    run.run()
    run.check_end()


def test_worker_with_different_bucket_sizes_is_rejected() -> None:
    run = make_cluster(2)
    run.workers[1].engine.sizes = SMALL
    with pytest.raises(SelectionMismatchError):
        run.run()
