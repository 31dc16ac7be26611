"""Tensors that no optimizer moves: what changes is averaged, all else stays to the last bit and costs nothing."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from cluster import Cluster
from scripted_server import Desk

from loscar_core.errors import NonFiniteError
from loscar_core.protocol.buckets import make_buckets
from loscar_core.protocol.buffers import average_buffers, diff_buffers
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import AggregateChunk, CatchUp
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind

ODD = np.array([np.inf, -np.inf, np.nan, -0.0, 3.4e38, 1e-45, 0.1], np.float32)


FIRST = Sizes().min_buffer_bucket_size
"""Size of the first part."""


def floats(*values: float) -> np.ndarray:
    return np.array(values, np.float32)


def test_who_has_changed_nothing_says_nothing() -> None:
    assert diff_buffers(ODD.copy(), ODD) is None
    changed = ODD.copy()
    changed[6] = 0.2
    news = diff_buffers(changed, ODD)
    assert news is not None
    assert np.isnan(news[:6]).all()
    assert news[6] == np.float32(0.2)
    # The smallest value that a quantiser has seen so far is infinite at first.
    assert diff_buffers(floats(4), floats(np.inf)) == 4
    assert diff_buffers(floats(np.inf), floats(4)) is None, "infinity cannot be averaged"
    with pytest.raises(NonFiniteError, match="1 of 2 are NaN, the first at 1"):
        diff_buffers(floats(1, np.nan), floats(1, 2))


@pytest.mark.parametrize("workers", [2, 3, 7])
def test_a_mean_leaves_what_nobody_has_changed(workers: int) -> None:
    known = np.concatenate([ODD, floats(1, 1)])
    told = np.full(known.size, np.nan, np.float32)
    told[7] = 4
    assert average_buffers([told] * workers, [1.0] * workers, workers, known)[:7].tobytes() == ODD.tobytes()
    new = average_buffers([told], [1.0], workers, known)
    assert new[7] == pytest.approx((4 + workers - 1) / workers)
    assert average_buffers([floats(5), floats(7)], [1.0, 1.0], 5, floats(np.inf)) == 6, (
        "only those who have a number count"
    )


def test_parts_of_statistics_grow() -> None:
    most = Sizes().max_bucket_size
    parts = make_buckets(10, 5 * most)[1:]
    assert [p.start for p in parts] == [0, *(p.stop for p in parts[:-1])]
    assert parts[0].size == parts[1].size == FIRST
    assert max(p.size for p in parts) == most
    assert parts[-1].stop == 5 * most
    assert all(p.size <= max(FIRST, p.start) for p in parts), "a change sends at most as much as lies before"


def test_what_does_not_change_travels_with_whole_states_only() -> None:
    """A worker that missed some rounds is sent the first statistics, which change, and keeps the others."""
    run = Cluster(2, RunConfig(seed=3, density=0.1, selection=SelectionKind.RANDOM, local_steps=1), statistics=5000)
    run.connect_all()
    run.drain()
    state = run.machine.replica
    assert state is not None
    told: list[object] = []
    for worker in run.workers:
        received = worker.engine.on_message
        worker.engine.on_message = lambda m, r=received: told.append(m) or r(m)  # type: ignore[method-assign, misc]

    def rounds(count: int) -> None:
        goal = state.position.round + count
        while state.position.round < goal:
            for worker in run.workers:
                if worker.stream is None:
                    continue
                before = worker.statistics.copy()
                worker.step()
                before[:3] = worker.statistics[:3]
                worker.statistics = before
                worker.gather()
                run.hand_over(worker)
            run.drain()

    rounds(3)
    assert state.mutable_buffer_size == FIRST
    assert {len(m.values) for m in told if isinstance(m, AggregateChunk) and m.bucket == 2} == {0}
    kept = state.buffers[FIRST:].tobytes()
    run.cut(run.workers[1])
    rounds(2)
    told.clear()
    run.connect(run.workers[1])
    run.drain()
    (caught_up,) = (m for m in told if isinstance(m, CatchUp))
    assert not caught_up.full
    assert caught_up.buffers == FIRST
    rounds(1)
    for worker in run.workers:
        assert worker.engine.anchor.buffers.tobytes() == state.buffers.tobytes()
    assert state.buffers[FIRST:].tobytes() == kept


def test_an_unchanged_part_needs_no_values() -> None:
    desk = Desk(statistics=2).start(1, 2)
    for peer in (1, 2):
        desk.send(peer, desk.contribution())
        desk.send(peer, replace(desk.contribution(part=1), values=b""))
    assert desk.round == 1
    assert desk.machine.replica is not None
    assert desk.machine.replica.buffers.tolist() == [0, 0]
