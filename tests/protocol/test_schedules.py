"""Random schedules without a server's death: everything adds up whatever happens."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from cluster import cluster_of
from random_schedules import DEFAULTS, Chaos
from small_sizes import SMALL

from loscar._sync import communicator
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import SelectionMismatchError
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits

SCHEDULES = {
    "default settings": DEFAULTS,
    "quiet": Chaos(),
    "cuts": Chaos(cut=0.006),
    "crashes": Chaos(cut=0.003, crash=0.003),
    "deadlines": Chaos(cut=0.004, deadlines=True, slow=True, backlog=2),
    "joiners": Chaos(cut=0.003, crash=0.001, joiners=3),
    "refreshes": Chaos(cut=0.002, garbled=0.05, slow=True, events=120_000),
    "one is never ready": Chaos(cut=0.003, deadlines=True, unready=True),
    "bfloat16": Chaos(cut=0.004, deadlines=True, wire_dtype=WireDtype.BFLOAT16),
    "int8": Chaos(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT8),
    "int4": Chaos(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT4),
    "int2": Chaos(cut=0.004, crash=0.001, wire_dtype=WireDtype.INT2),
    "topk": Chaos(cut=0.004, crash=0.001, deadlines=True, slow=True, joiners=1, selections=(SelectionKind.TOPK,)),
    "newcomers to a large model": Chaos(
        cut=0.004,
        joiners=3,
        density=(0.2,),
        dimension=24,
        selections=(SelectionKind.RANGE,),
        limits={"full_sync_fraction": 0.3},
        sizes=SMALL,
    ),
    "topk and int8": Chaos(cut=0.004, backlog=2, selections=(SelectionKind.TOPK,), wire_dtype=WireDtype.INT8),
}


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 12), marks=pytest.mark.slow)], ids=str)
@pytest.mark.parametrize("name", SCHEDULES)
def test_everything_adds_up_whatever_happens(name: str, seeds: range) -> None:
    for seed in seeds:
        SCHEDULES[name].run(seed)


# A byte has four int2 values, and a message has two here.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SCHEDULES if name != "int2"])
def test_everything_adds_up_in_many_parts(name: str) -> None:
    for seed in range(100, 106):
        replace(SCHEDULES[name], sizes=SMALL).run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SCHEDULES if name != "int2"])
def test_everything_adds_up_with_a_very_large_model(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """But for the rounding of averages that wait, which the book does not follow."""
    monkeypatch.setattr(communicator, "empty_bfloat16", lambda size, _: torch.empty(size))
    for seed in range(3):
        replace(SCHEDULES[name], sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=1))).run(seed)


def test_some_parts_in_and_others_not() -> None:
    desk_parts = 3
    run = cluster_of(2, sizes=SMALL, density=0.2, selection=SelectionKind.RANDOM, local_steps=3)
    run.limits = ServerLimits(min_workers=2, worker_timeout_s=1e6, round_timeout_s=50.0, sizes=SMALL)
    run.machine.limits = run.limits
    run.drain()
    first, second = run.workers
    for w in run.workers:
        for _ in range(3):
            w.step()
        w.gather()
        run.hand_over(w)
    assert run.machine.open_round is not None
    assert len(run.machine.open_round.buckets) == desk_parts  # 8 positions, 3 to a part
    while first.stream is not None and first.stream.up:
        run.deliver_up(first)
    while run.machine.open_round.contributors(1) == {0}:
        run.deliver_up(second)  # the second worker's parts 0 and 1, but not its last
    run.tick(51.0)
    run.cut(second)
    run.drain(first)
    state = run.machine.replica
    assert state is not None
    assert state.position.round == 1
    assert state.inclusion.entry_for(first.engine.incarnation).buckets == 0b111
    assert state.inclusion.entry_for(second.engine.incarnation).buckets == 0b011
    run.connect(second)
    run.drain()
    record = second.engine.contribution_log.records[1]
    assert record.subtracted_mask == 0b011
    assert (second.engine.contribution_log.included, second.engine.contribution_log.deferred) == (1, 0)
    run.check()
    # What was left out goes out later, like any other progress.
    run.run()
    run.check_end()


def test_a_worker_that_cuts_rounds_in_another_way_is_refused() -> None:
    run = cluster_of(2)
    run.workers[1].engine.sizes = SMALL
    with pytest.raises(SelectionMismatchError):
        run.run()
