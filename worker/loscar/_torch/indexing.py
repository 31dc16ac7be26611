"""Where coordinates lie in a flat storage, and their values on the way between host and device."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from loscar._torch.device_sweep import sweep_indices_on_device

CPU_DEVICE = torch.device("cpu")

GPU_DEVICE_TYPES = ("cuda", "xpu", torch._C._get_privateuse1_backend_name())
"""Types of devices that work through streams, beside the host; the last is the one that another package may have added
to PyTorch, such as `npu`. Not `mps`: its copies that do not wait may deliver wrong values
(https://github.com/pytorch/pytorch/issues/189690)."""

MAX_DEVICE_CHUNK_SIZE = 1 << 19
"""Coordinates that take memory beside the model at a time if it is on a GPU."""


@dataclass(frozen=True, slots=True)
class SweepIndex:
    """A sweep's coordinates on a GPU, which computes them whenever it needs some: they take no memory.

    Attributes:
        groups: each has one of them.
        length, seed, round: as for `sweep_indices`.
        offset: the storage's coordinate at which the sweep begins.
    """

    groups: range
    length: int
    seed: int
    round: int
    offset: int


StorageIndex = Tensor | slice
StorageIndexer = StorageIndex | SweepIndex


@dataclass(frozen=True, slots=True)
class PreparedSelection:
    """A selection prepared for gathers and scatters; made off the training thread.

    Attributes:
        size: number of coordinates.
        storage_indexers: per storage: its number, the indices in it, and the positions of these coordinates in the selection
            (None if the selection has no others). Tensors are in the host's memory, since many selections may wait.
    """

    size: int
    storage_indexers: tuple[tuple[int, StorageIndexer, Tensor | slice | None], ...]


def copy_to_device(values: Tensor, device: torch.device) -> Tensor:
    """Values on a device; the training thread does not wait until a GPU has them."""
    if values.device == device:
        return values  # many times as quick as `to`, at which another thread may take over
    return values.pin_memory().to(device, non_blocking=True) if device.type in GPU_DEVICE_TYPES else values.to(device)


def read_at(storage: Tensor, index: StorageIndex) -> Tensor:
    """The values in the storage's dtype; a view if `where` is a range."""
    return storage[index] if isinstance(index, slice) else storage.index_select(0, index)


def write_at(storage: Tensor, index: StorageIndex, values: Tensor) -> None:
    if isinstance(index, slice):
        storage[index].copy_(values)
        return
    if values.dtype is not storage.dtype or values.device != storage.device:
        values = values.to(storage)
    storage.index_copy_(0, index, values)


def _size(where: StorageIndexer) -> int:
    match where:
        case SweepIndex(runs):
            return len(runs)
        case slice():
            return int(where.stop - where.start)
        case _:
            return where.numel()


def iter_chunks(storage: Tensor, indexer: StorageIndexer, max_chunk_size: int) -> Iterator[slice]:
    """A piece's positions in parts of at most so many; of larger ones on a GPU."""
    size = _size(indexer)
    step = max_chunk_size if storage.device.type == "cpu" else max(max_chunk_size, MAX_DEVICE_CHUNK_SIZE)
    return (slice(start, min(start + step, size)) for start in range(0, size, step))


def index_for_chunk(indexer: StorageIndexer, chunk: slice, device: torch.device = CPU_DEVICE) -> StorageIndex:
    """The part `here` of a piece's coordinates, on a device."""
    match indexer:
        case SweepIndex(runs, length, seed, round_, first):
            return sweep_indices_on_device(device, runs[chunk], length, seed, round_).add_(first)
        case slice():
            return slice(indexer.start + chunk.start, indexer.start + chunk.stop)
        case _:
            whole = chunk.start == 0 and chunk.stop >= indexer.numel()
            return copy_to_device(indexer if whole else indexer[chunk], device)
