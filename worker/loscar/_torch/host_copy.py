"""Copies values between the host and a device without blocking the training thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from loscar._torch.indexing import GPU_DEVICE_TYPES, StorageIndex, write_at
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.replica import Floats
from loscar_core.worker.effects import BFloat16Bits


class HostCopy:
    """Values on their way to the host.

    Args:
        size: their number K.
        pool: provides the memory.
        anchor: returns what to subtract at these positions, float32. Then the difference is kept as bfloat16.

    Attributes:
        pending_copies: values that a GPU still copies to pinned memory, with their positions.
    """

    def __init__(self, size: int, pool: ArrayPool, anchor: Callable[[slice], Floats] | None = None) -> None:
        self.pending_copies: list[tuple[Tensor, Any, StorageIndex]] = []
        self._anchor = anchor
        self._values = torch.from_numpy(pool.allocate(size)) if anchor is None else empty_bfloat16(size, pool)

    def add(self, values: Tensor, positions: StorageIndex) -> None:
        """Copy some values, float32, to these positions; on a GPU this only queues the copy."""
        if values.device.type in GPU_DEVICE_TYPES:
            host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
            host.copy_(values, non_blocking=True)
            gpu = torch.get_device_module(values.device)
            event = gpu.Event()
            event.record(gpu.current_stream(values.device))
            self.pending_copies.append((host, event, positions))
        else:
            self._write(positions, values)

    def _write(self, among: StorageIndex, values: Tensor) -> None:
        if self._anchor is None:
            write_at(self._values, among, values)
        else:
            assert isinstance(among, slice)
            self._values[among] = values.cpu() - torch.from_numpy(self._anchor(among))

    @property
    def is_ready(self) -> bool:
        """Whether `values` does not wait."""
        return all(event.query() for _, event, _ in self.pending_copies)

    def values(self) -> Floats:
        """K float32 in the selection's order. Waits for the device: do not call it on the training thread."""
        self._arrive()
        return (self._values if self._anchor is None else self._values.float()).numpy()

    def raw_values(self) -> Floats | BFloat16Bits:
        """The same as it is kept."""
        if self._anchor is None:
            return self.values()
        self._arrive()
        return self._values.view(torch.int16).numpy().view(np.uint16)

    def _arrive(self) -> None:
        while self.pending_copies:
            host, event, among = self.pending_copies.pop()
            event.synchronize()
            self._write(among, host)


def empty_bfloat16(size: int, pool: ArrayPool) -> Tensor:
    """A bfloat16 vector with arbitrary values."""
    return torch.from_numpy(pool.allocate(-(-size // 2))).view(torch.bfloat16)[:size]


def round_to_dtype(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Float32 values as a tensor of that dtype would hold them, as `LowPrecisionRounder` rounds."""
    if dtype.itemsize >= values.itemsize:
        return values
    return values.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max).to(dtype).float()


def copy_to_host(values: Tensor) -> HostCopy:
    """A float32 vector on its way to the host."""
    copy = HostCopy(values.numel(), ArrayPool())
    copy.add(values, slice(0, values.numel()))
    return copy
