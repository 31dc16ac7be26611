"""Tests that changed buffer values are averaged, and that unchanged values stay bit-identical and are not sent."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.errors import NonFiniteError
from loscar_core.protocol.buckets import make_buckets
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import AggregateChunk, CatchUp
from loscar_core.protocol.model_buffers import average_buffers, diff_buffers
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.scripted_server import ScriptedServer

SPECIAL_VALUES = np.array([np.inf, -np.inf, np.nan, -0.0, 3.4e38, 1e-45, 0.1], np.float32)


FIRST_BUCKET_SIZE = TransferSizes().min_buffer_bucket_size


def floats(*values: float) -> np.ndarray:
    return np.array(values, np.float32)


def test_diff_contains_only_changed_values() -> None:
    assert diff_buffers(SPECIAL_VALUES.copy(), SPECIAL_VALUES) is None
    changed = SPECIAL_VALUES.copy()
    changed[6] = 0.2
    diff = diff_buffers(changed, SPECIAL_VALUES)
    assert diff is not None
    assert np.isnan(diff[:6]).all()
    assert diff[6] == np.float32(0.2)
    # The running minimum of a quantization observer starts at infinity.
    assert diff_buffers(floats(4), floats(np.inf)) == 4
    assert diff_buffers(floats(np.inf), floats(4)) is None, "infinity cannot be averaged"
    with pytest.raises(NonFiniteError, match="1 of 2 are NaN, the first at 1"):
        diff_buffers(floats(1, np.nan), floats(1, 2))


@pytest.mark.parametrize("workers", [2, 3, 7])
def test_average_preserves_unchanged_values(workers: int) -> None:
    previous = np.concatenate([SPECIAL_VALUES, floats(1, 1)])
    diff = np.full(previous.size, np.nan, np.float32)
    diff[7] = 4
    assert (
        average_buffers([diff] * workers, [1.0] * workers, workers, previous)[:7].tobytes() == SPECIAL_VALUES.tobytes()
    )
    new = average_buffers([diff], [1.0], workers, previous)
    assert new[7] == pytest.approx((4 + workers - 1) / workers)
    assert average_buffers([floats(5), floats(7)], [1.0, 1.0], 5, floats(np.inf)) == 6, (
        "workers whose value is still infinite must not count"
    )


def test_buffer_buckets_grow_geometrically() -> None:
    max_size = TransferSizes().max_bucket_size
    buckets = make_buckets(10, 5 * max_size)[1:]
    assert [p.start for p in buckets] == [0, *(p.stop for p in buckets[:-1])]
    assert buckets[0].size == buckets[1].size == FIRST_BUCKET_SIZE
    assert max(p.size for p in buckets) == max_size
    assert buckets[-1].stop == 5 * max_size
    assert all(p.size <= max(FIRST_BUCKET_SIZE, p.start) for p in buckets), (
        "a bucket must not exceed the size of all earlier buckets"
    )


def test_unchanged_buffers_are_sent_only_in_full_snapshots() -> None:
    """A worker that missed some rounds receives the first buffer bucket, which changes, and keeps the others."""
    run = Cluster(2, RunConfig(seed=3, density=0.1, selection=SelectionKind.RANDOM, local_steps=1), buffer_size=5000)
    run.connect_all()
    run.drain()
    state = run.machine.replica
    assert state is not None
    messages: list[object] = []
    for worker in run.workers:
        on_message = worker.engine.on_message
        worker.engine.on_message = lambda m, r=on_message: messages.append(m) or r(m)  # type: ignore[method-assign, misc]

    def run_rounds(count: int) -> None:
        goal = state.position.round + count
        while state.position.round < goal:
            for worker in run.workers:
                if worker.stream is None:
                    continue
                before = worker.buffers.copy()
                worker.step()
                before[:3] = worker.buffers[:3]
                worker.buffers = before
                worker.capture()
                run.run_io_callbacks(worker)
            run.drain()

    run_rounds(3)
    assert state.mutable_buffer_size == FIRST_BUCKET_SIZE
    assert {len(m.values) for m in messages if isinstance(m, AggregateChunk) and m.bucket == 2} == {0}
    unchanged = state.buffers[FIRST_BUCKET_SIZE:].tobytes()
    run.cut(run.workers[1])
    run_rounds(2)
    messages.clear()
    run.connect(run.workers[1])
    run.drain()
    (catch_up,) = (m for m in messages if isinstance(m, CatchUp))
    assert catch_up.stale[-1].stop == state.vector.size + FIRST_BUCKET_SIZE
    run_rounds(1)
    for worker in run.workers:
        assert worker.engine.replica.buffers.tobytes() == state.buffers.tobytes()
    assert state.buffers[FIRST_BUCKET_SIZE:].tobytes() == unchanged


def test_unchanged_buffer_bucket_needs_no_values() -> None:
    server = ScriptedServer(buffer_size=2).start(1, 2)
    for peer in (1, 2):
        server.send(peer, server.contribution())
        server.send(peer, replace(server.contribution(bucket=1), values=b""))
    assert server.round == 1
    assert server.machine.replica is not None
    assert server.machine.replica.buffers.tolist() == [0, 0]
