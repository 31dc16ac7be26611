"""Copies values between the host and a device without blocking the training thread."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from loscar._torch.indexing import StorageIndex, write_at
from loscar.devices import GPU_DEVICE_TYPES
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.global_model_replica import Floats


class PendingCopy(NamedTuple):
    """A copy from a GPU into the pinned tensor `host`, which is complete once `event` has occurred."""

    host: Tensor
    event: Any
    positions: StorageIndex


class HostCopy:
    """A float32 vector in host memory that is filled by possibly asynchronous copies from a device."""

    def __init__(self, size: int, pool: ArrayPool, *, on_disk: bool = False) -> None:
        self.pending_copies: list[PendingCopy] = []
        self._values = torch.from_numpy(pool.allocate_on_disk(size) if on_disk else pool.allocate(size))

    def add(self, values: Tensor, positions: StorageIndex) -> None:
        """Copy `values` to `positions` of the vector. On a GPU this only queues the copy."""
        if values.device.type in GPU_DEVICE_TYPES:
            host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
            host.copy_(values, non_blocking=True)
            gpu = torch.get_device_module(values.device)
            event = gpu.Event()
            event.record(gpu.current_stream(values.device))
            self.pending_copies.append(PendingCopy(host, event, positions))
        else:
            write_at(self._values, positions, values)

    @property
    def is_ready(self) -> bool:
        """Whether all copies have finished, so that `values` returns without blocking."""
        return all(copy.event.query() for copy in self.pending_copies)

    def values(self) -> Floats:
        """Return the vector. This waits for the device, so the training thread should avoid it."""
        while self.pending_copies:
            host, event, positions = self.pending_copies.pop()
            event.synchronize()
            write_at(self._values, positions, host)
        return self._values.numpy()


def round_to_dtype(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Round float32 values to the precision and range of `dtype`, and return them as float32."""
    if dtype.itemsize >= values.itemsize:
        return values
    return values.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max).to(dtype).float()


def copy_to_host(values: Tensor) -> HostCopy:
    """Start copying a float32 vector to the host."""
    copy = HostCopy(values.numel(), ArrayPool())
    copy.add(values, slice(0, values.numel()))
    return copy
