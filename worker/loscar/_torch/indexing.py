"""Where coordinates lie in a flat storage, and their values on the way between host and device."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from loscar._torch.device_sweep import one_of_each_on
from loscar_core.array_pool import Buffers
from loscar_core.protocol.replica import Floats
from loscar_core.worker.effects import Halves

HOST = torch.device("cpu")

GPUS = ("cuda", "xpu", torch._C._get_privateuse1_backend_name())
"""Types of devices that work through streams, beside the host; the last is the one that another package may have added
to PyTorch, such as `npu`. Not `mps`: its copies that do not wait may deliver wrong values
(https://github.com/pytorch/pytorch/issues/189690)."""

MOST_ON_DEVICE = 1 << 19
"""Coordinates that take memory beside the model at a time if it is on a GPU."""


@dataclass(frozen=True, slots=True)
class Swept:
    """A sweep's coordinates on a GPU, which computes them whenever it needs some: they take no memory.

    Attributes:
        runs: each has one of them.
        length, seed, round: as for `one_of_each`.
        first: the storage's coordinate at which the sweep begins.
    """

    runs: range
    length: int
    seed: int
    round: int
    first: int


Places = Tensor | slice
Where = Places | Swept


@dataclass(frozen=True, slots=True)
class Selected:
    """A selection prepared for gathers and scatters; made off the training thread.

    Attributes:
        size: number of coordinates.
        pieces: per storage: its number, the indices in it, and the positions of these coordinates in the selection
            (None if the selection has no others). Tensors are in the host's memory, since many selections may wait.
    """

    size: int
    pieces: tuple[tuple[int, Where, Tensor | slice | None], ...]


class HostCopy:
    """Values on their way to the host.

    Args:
        size: their number K.
        buffers: provides the memory.
        anchor: returns what to subtract at these positions, float32. Then the difference is kept as bfloat16.

    Attributes:
        arriving: values that a GPU still copies to pinned memory, with their positions.
    """

    def __init__(self, size: int, buffers: Buffers, anchor: Callable[[slice], Floats] | None = None) -> None:
        self.arriving: list[tuple[Tensor, Any, Places]] = []
        self._anchor = anchor
        self._values = torch.from_numpy(buffers.take(size)) if anchor is None else halves(size, buffers)

    def add(self, values: Tensor, among: Places) -> None:
        """Copy some values, float32, to these positions; on a GPU this only queues the copy."""
        if values.device.type in GPUS:
            host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
            host.copy_(values, non_blocking=True)
            gpu = torch.get_device_module(values.device)
            event = gpu.Event()
            event.record(gpu.current_stream(values.device))
            self.arriving.append((host, event, among))
        else:
            self._write(among, values)

    def _write(self, among: Places, values: Tensor) -> None:
        if self._anchor is None:
            write_at(self._values, among, values)
        else:
            assert isinstance(among, slice)
            self._values[among] = values.cpu() - torch.from_numpy(self._anchor(among))

    @property
    def arrived(self) -> bool:
        """Whether `values` does not wait."""
        return all(event.query() for _, event, _ in self.arriving)

    def values(self) -> Floats:
        """K float32 in the selection's order. Waits for the device: do not call it on the training thread."""
        self._arrive()
        return (self._values if self._anchor is None else self._values.float()).numpy()

    def taken(self) -> Floats | Halves:
        """The same as it is kept."""
        if self._anchor is None:
            return self.values()
        self._arrive()
        return self._values.view(torch.int16).numpy().view(np.uint16)

    def _arrive(self) -> None:
        while self.arriving:
            host, event, among = self.arriving.pop()
            event.synchronize()
            self._write(among, host)


def halves(size: int, buffers: Buffers) -> Tensor:
    """A bfloat16 vector with arbitrary values."""
    return torch.from_numpy(buffers.take(-(-size // 2))).view(torch.bfloat16)[:size]


def held(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Float32 values as a tensor of that dtype would hold them, as `Narrow` rounds."""
    if dtype.itemsize >= values.itemsize:
        return values
    return values.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max).to(dtype).float()


def fetched(values: Tensor) -> HostCopy:
    """A float32 vector on its way to the host."""
    copy = HostCopy(values.numel(), Buffers())
    copy.add(values, slice(0, values.numel()))
    return copy


def uploaded(values: Tensor, device: torch.device) -> Tensor:
    """Values on a device; the training thread does not wait until a GPU has them."""
    if values.device == device:
        return values  # many times as quick as `to`, at which another thread may take over
    return values.pin_memory().to(device, non_blocking=True) if device.type in GPUS else values.to(device)


def read_at(storage: Tensor, where: Places) -> Tensor:
    """The values in the storage's dtype; a view if `where` is a range."""
    return storage[where] if isinstance(where, slice) else storage.index_select(0, where)


def write_at(storage: Tensor, where: Places, values: Tensor) -> None:
    if isinstance(where, slice):
        storage[where].copy_(values)
        return
    if values.dtype is not storage.dtype or values.device != storage.device:
        values = values.to(storage)
    storage.index_copy_(0, where, values)


def _size(where: Where) -> int:
    match where:
        case Swept(runs):
            return len(runs)
        case slice():
            return int(where.stop - where.start)
        case _:
            return where.numel()


def passes(storage: Tensor, where: Where, most: int) -> Iterator[slice]:
    """A piece's positions in parts of at most so many; of larger ones on a GPU."""
    size = _size(where)
    step = most if storage.device.type == "cpu" else max(most, MOST_ON_DEVICE)
    return (slice(start, min(start + step, size)) for start in range(0, size, step))


def part_on(where: Where, here: slice, device: torch.device = HOST) -> Places:
    """The part `here` of a piece's coordinates, on a device."""
    match where:
        case Swept(runs, length, seed, round_, first):
            return one_of_each_on(device, runs[here], length, seed, round_).add_(first)
        case slice():
            return slice(where.start + here.start, where.start + here.stop)
        case _:
            whole = here.start == 0 and here.stop >= where.numel()
            return uploaded(where if whole else where[here], device)
