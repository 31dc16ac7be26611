"""What a model on an accelerator takes there beside itself. Its tensors are on the meta device, where they take no
memory, so that no accelerator is needed to count them."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from loscar._sync.mailbox import PreparedUpdate
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import PreparedSelection, SweepIndex
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.memory_policy import MAX_FULL_SYNC_ROUNDS
from loscar_core.worker.effects import RoundResolved

DIMENSION, MOST = 124_000_000, 0.05


class Allocations(TorchDispatchMode):
    """Counts the memory of new tensors on the meta device.

    Attributes:
        most: bytes that they had at the same time.
    """

    def __init__(self) -> None:
        super().__init__()
        self.most = self._now = 0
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
                    self.most = max(self.most, self._now)
                    weakref.finalize(storage, self._freed, storage._cdata, storage.nbytes())
        return out

    def _freed(self, key: int, size: int) -> None:
        self._known.remove(key)
        self._now -= size


class Counted(HostCopy):
    """A copy of values that are nowhere."""

    def add(self, values: Tensor, positions: Any) -> None:
        assert values.dtype is torch.float32


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_little_memory_is_taken_beside_the_model(dtype: torch.dtype) -> None:
    model = nn.ParameterList([nn.Parameter(torch.empty(DIMENSION, device="meta", dtype=dtype))])
    view = FlatModel(model)
    part = view.select(slice(0, DIMENSION // MAX_FULL_SYNC_ROUNDS))
    values = np.zeros(part.size, np.float32)
    for keep in (0.0, 0.5, 1.0):
        with Allocations() as merging:
            view.update_values(
                part, PreparedUpdate(RoundResolved(0), 0.0, part, view.split_by_storage(part, values), keep).apply_to
            )
        assert bool(keep) <= merging.most <= MOST * model[0].nbytes
    with Allocations() as copying:
        for _ in view.gather_incrementally(view.select(None), Counted(0, ArrayPool())):
            pass
    with Allocations() as loading:
        view.load_parameters(np.zeros(DIMENSION, np.float32))
    assert max(copying.most, loading.most) <= MOST * model[0].nbytes


def test_the_coordinates_of_a_sweep_take_little() -> None:
    view = FlatModel(nn.ParameterList([nn.Parameter(torch.empty(DIMENSION, device="meta"))]))
    size = DIMENSION // 4
    swept = PreparedSelection(size, ((0, SweepIndex(range(size), length=4, seed=0, round=1, offset=0), None),))
    with Allocations() as found:
        view.update_values(swept, lambda live, *_: live + 1)
    assert 0 < found.most <= MOST * view.storages[0].nbytes


def test_a_copy_of_the_model_would_be_counted() -> None:
    tensor = torch.empty(1000, device="meta")
    with Allocations() as found:
        for _ in range(3):
            (tensor + 1).view(10, 100)[3:5]
        kept = [tensor * 2, tensor[:500].clone()]
    assert found.most == 6000
    assert len(kept) == 2
