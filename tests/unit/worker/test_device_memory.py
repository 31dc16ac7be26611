"""Tests of the device memory that a worker needs in addition to its model.

The tensors are on the meta device, so their sizes can be counted without an accelerator.
"""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from loscar._sync.thread_mailbox import PreparedUpdate
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS
from loscar_core.worker.effects import ContributionsResolved

NUM_PARAMETERS, MAX_OVERHEAD = 124_000_000, 0.05


class Allocations(TorchDispatchMode):
    """Counts the memory of new tensors on the meta device.

    Attributes:
        peak_bytes: Largest number of bytes that were allocated at the same time.
    """

    def __init__(self) -> None:
        super().__init__()
        self.peak_bytes = self._now = 0
        self._known: set[int] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        known = {t.untyped_storage()._cdata for t in tree_leaves((args, kwargs)) if isinstance(t, Tensor)}
        out = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(out):
            if isinstance(tensor, Tensor) and tensor.device.type == "meta":
                storage = tensor.untyped_storage()
                if storage._cdata not in known | self._known:
                    self._known.add(storage._cdata)
                    self._now += storage.nbytes()
                    self.peak_bytes = max(self.peak_bytes, self._now)
                    weakref.finalize(storage, self._freed, storage._cdata, storage.nbytes())
        return out

    def _freed(self, key: int, size: int) -> None:
        self._known.remove(key)
        self._now -= size


class DiscardingCopy(HostCopy):
    """A `HostCopy` that discards its values, since meta tensors have none."""

    def add(self, values: Tensor, positions: Any) -> None:
        assert values.dtype is torch.float32


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_merging_copying_and_loading_need_little_device_memory(dtype: torch.dtype) -> None:
    model = nn.ParameterList([nn.Parameter(torch.empty(NUM_PARAMETERS, device="meta", dtype=dtype))])
    view = FlatModel(model)
    selection = view.select(slice(0, NUM_PARAMETERS // MAX_FINAL_ROUNDS))
    values = np.zeros(selection.size, np.float32)
    for keep in (0.0, 0.5, 1.0):
        with Allocations() as merging:
            view.update_values(
                selection,
                PreparedUpdate(
                    ContributionsResolved(0), 0.0, selection, view.split_by_segment(selection, values), keep
                ).apply_to,
            )
        assert bool(keep) <= merging.peak_bytes <= MAX_OVERHEAD * model[0].nbytes
    with Allocations() as copying:
        for _ in view.gather_incrementally(view.select(None), DiscardingCopy(0, ArrayPool())):
            pass
    with Allocations() as loading:
        view.load_parameters(np.zeros(NUM_PARAMETERS, np.float32))
    assert max(copying.peak_bytes, loading.peak_bytes) <= MAX_OVERHEAD * model[0].nbytes


def test_allocation_counter_measures_the_peak() -> None:
    tensor = torch.empty(1000, device="meta")
    with Allocations() as allocations:
        for _ in range(3):
            (tensor + 1).view(10, 100)[3:5]
        kept = [tensor * 2, tensor[:500].clone()]
    assert allocations.peak_bytes == 6000
    assert len(kept) == 2
