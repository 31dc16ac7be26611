"""Tests that `ArrayPool` reuses an array only when no view of it is alive."""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker import state_machine as worker_engine
from tests.harness.protocol.random_schedules import RandomSchedule

VIEW_FACTORIES: dict[str, Callable[[np.ndarray], Any]] = {
    "slice": lambda a: a[5:9],
    "slice of a slice": lambda a: a[1:][2:][:3],
    "other dtype": lambda a: a.view(np.uint32),
    "reshaped": lambda a: a.reshape(2, -1)[1],
    "iterator": lambda a: a.flat,
    "broadcast": lambda a: np.broadcast_to(a, (2, a.size)),
    "transposed": lambda a: a.reshape(2, -1).T,
    "memoryview": lambda a: memoryview(a)[8:16],
    "payload": lambda a: encode(a[3:7], WireDtype.FLOAT32),
    "array of a payload": lambda a: np.frombuffer(encode(a[3:7], WireDtype.FLOAT32), "<f4"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VIEW_FACTORIES)
def test_array_is_reused_only_after_its_last_view_is_deleted(name: str) -> None:
    pool = ArrayPool()
    array = pool.allocate(ArrayPool.min_pooled_size)
    array[:] = 1.0
    address = array.ctypes.data
    view = VIEW_FACTORIES[name](array)
    del array
    gc.collect()
    other = pool.allocate(ArrayPool.min_pooled_size)
    assert other.ctypes.data != address, "the array was reused while a view of it was alive"
    other[:] = 2.0
    assert 2.0 not in np.asarray(view).reshape(-1)
    del view
    gc.collect()
    assert pool.allocate(ArrayPool.min_pooled_size).ctypes.data == address


def test_allocating_another_size_releases_free_arrays() -> None:
    pool = ArrayPool()
    pool.allocate(ArrayPool.min_pooled_size)
    assert len(pool._free_arrays) == 1
    larger = pool.allocate(2 * ArrayPool.min_pooled_size)
    assert not pool._free_arrays
    del larger
    pool.clear()
    assert not pool._free_arrays
    assert pool.allocate(7).size == 7
    assert pool.allocate(0).size == 0


def test_array_of_an_earlier_size_is_not_kept() -> None:
    pool = ArrayPool()
    earlier = pool.allocate(2 * ArrayPool.min_pooled_size)
    current = pool.allocate(ArrayPool.min_pooled_size)
    del earlier, current
    assert len(pool._free_arrays) == 1


class NanFilledPool(ArrayPool):
    """A pool that fills released and newly allocated arrays with NaN, to expose reads of stale memory."""

    min_pooled_size = 1
    allocated = 0
    reused = 0

    def allocate(self, size: int) -> np.ndarray:
        for spare in self._free_arrays:
            spare.fill(np.nan)
        before = len(self._free_arrays)
        array = super().allocate(size)
        NanFilledPool.allocated += 1
        NanFilledPool.reused += before > len(self._free_arrays)
        array.fill(np.nan)
        return array


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", WireDtype)
def test_worker_never_reads_released_or_uninitialized_arrays(
    wire_dtype: WireDtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The invariants hold in random schedules with crashes and reconnections, although unused memory is NaN."""
    monkeypatch.setattr(worker_engine, "ArrayPool", NanFilledPool)
    NanFilledPool.allocated = NanFilledPool.reused = 0
    dense = (SelectionKind.ALL, SelectionKind.SWEEP)
    for seed in range(6):
        RandomSchedule(cut=0.004, crash=0.002, joiners=1, wire_dtype=wire_dtype, selections=dense).run(seed)
    assert NanFilledPool.reused > NanFilledPool.allocated // 4 > 50
