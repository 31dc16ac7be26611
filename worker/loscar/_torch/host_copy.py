"""Copies values between the host and a device without blocking the training thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from loscar._torch.indexing import GPU_DEVICE_TYPES, StorageIndex, write_at
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.bfloat16 import subtract_to_bfloat16
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.worker.effects import BFloat16Bits


class PendingCopy(NamedTuple):
    """A copy from a GPU into the pinned tensor `host`, which is complete once `event` has occurred."""

    host: Tensor
    event: Any
    positions: StorageIndex


class HostCopy:
    """A vector in host memory that is filled by possibly asynchronous copies from a device.

    Args:
        replica: Returns the float32 values to subtract at the given positions. If it is given, only the differences are
            stored, in bfloat16, which halves the memory.
    """

    def __init__(self, size: int, pool: ArrayPool, replica: Callable[[slice], Floats] | None = None) -> None:
        self.pending_copies: list[PendingCopy] = []
        self._replica = replica
        self._values = torch.from_numpy(pool.allocate(size)) if replica is None else empty_bfloat16(size, pool)

    @property
    def subtracts_replica(self) -> bool:
        """Whether the vector holds bfloat16 differences from the global model."""
        return self._replica is not None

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
            self._write(positions, values)

    def _write(self, positions: StorageIndex, values: Tensor) -> None:
        if self._replica is None:
            write_at(self._values, positions, values)
        else:
            assert isinstance(positions, slice)
            subtract_to_bfloat16(values.cpu().numpy(), self._replica(positions), self._bits[positions])

    @property
    def is_ready(self) -> bool:
        """Whether all copies have finished, so that `values` returns without blocking."""
        return all(copy.event.query() for copy in self.pending_copies)

    def values(self) -> Floats:
        """Return the vector as float32. This waits for the device, so the training thread should avoid it."""
        self._finish_copies()
        return (self._values if self._replica is None else self._values.float()).numpy()

    def raw_values(self) -> Floats | BFloat16Bits:
        """Return the vector as stored: float32 values, or the bits of bfloat16 differences from the global model."""
        if self._replica is None:
            return self.values()
        self._finish_copies()
        return self._bits

    @cached_property
    def _bits(self) -> BFloat16Bits:
        return self._values.view(torch.int16).numpy().view(np.uint16)

    def _finish_copies(self) -> None:
        while self.pending_copies:
            host, event, positions = self.pending_copies.pop()
            event.synchronize()
            self._write(positions, host)


def empty_bfloat16(size: int, pool: ArrayPool) -> Tensor:
    """Allocate an uninitialized bfloat16 vector from `pool`."""
    return torch.from_numpy(pool.allocate_bfloat16(size).view(np.int16)).view(torch.bfloat16)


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
