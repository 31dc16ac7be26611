"""Locates selected coordinates in a model's flat parameter tensors, and reads and writes their values in chunks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from loscar.devices import copy_to_device
from loscar_core.units import ceil_div

CPU_DEVICE = torch.device("cpu")


MAX_DEVICE_CHUNK_SIZE = 1 << 19
"""Number of coordinates that a GPU processes at a time, unless the caller allows more. It bounds temporary memory."""

IN_PLACE_CHUNK_FACTOR = 4
"""Enlargement of chunks that take no temporary memory. Each chunk evicts the interpreter from the CPU's cache, so the
Python code around a chunk of 2^18 values costs as much as its arithmetic.
"""


@dataclass(frozen=True, slots=True)
class ChannelsLastRange:
    """The values [start, stop), in row-major order, of a convolution's weight that is stored as `channels_last`.

    Attributes:
        offset: Index of the weight's first value in its storage.
        channels: Number of input channels.
        elements: Number of values in the kernel of one input channel.
    """

    start: int
    stop: int
    offset: int
    channels: int
    elements: int

    def view_rows(self, storage: Tensor) -> tuple[Tensor, slice]:
        """Return a view of the output channels that hold the range, and the range's positions in its flattened copy."""
        width = self.channels * self.elements
        low, high = self.start // width * width, ceil_div(self.stop, width) * width
        rows = storage[self.offset + low : self.offset + high].view(-1, self.elements, self.channels)
        return rows.transpose(1, 2), slice(self.start - low, self.stop - low)


StorageIndex = Tensor | slice | ChannelsLastRange


class Segment(NamedTuple):
    """The part of a selection that lies in one storage (flat parameter tensor).

    Attributes:
        storage: Number of the storage.
        indices: The selected elements of the storage. A tensor stays in host memory, because many selections can be
            pending.
        positions: Positions of these elements in the selection, or None if they are the entire selection.
    """

    storage: int
    indices: StorageIndex
    positions: StorageIndex | None = None

    @property
    def size(self) -> int:
        return index_size(self.indices)


@dataclass(frozen=True, slots=True)
class PreparedSelection:
    """`size` coordinates of the model, converted in advance into indices of the storages that hold its parameters."""

    size: int
    segments: tuple[Segment, ...]


def index_size(index: StorageIndex) -> int:
    return index.numel() if isinstance(index, Tensor) else int(index.stop - index.start)


def index_on(index: StorageIndex, device: torch.device) -> StorageIndex:
    """Return `index` in a form that is valid for tensors on `device`."""
    return copy_to_device(index, device) if isinstance(index, Tensor) else index


def read_at(storage: Tensor, index: StorageIndex) -> Tensor:
    """Return the values of the flat tensor `storage` at `index`. The result is a view if `index` is a slice."""
    if isinstance(index, ChannelsLastRange):
        rows, positions = index.view_rows(storage)
        return rows.flatten()[positions]
    return storage[index] if isinstance(index, slice) else storage.index_select(0, index)


def write_at(storage: Tensor, index: StorageIndex, values: Tensor) -> None:
    if isinstance(index, slice):
        storage[index].copy_(values)
        return
    if isinstance(index, ChannelsLastRange):
        rows, positions = index.view_rows(storage)
        ordered = rows.contiguous()
        ordered.view(-1)[positions].copy_(values)
        rows.copy_(ordered)
        return
    if values.dtype is not storage.dtype or values.device != storage.device:
        values = values.to(storage)
    storage.index_copy_(0, index, values)


def iter_index_chunks(
    storage: Tensor, segment: Segment, max_chunk_size: int, *, in_place: bool = False
) -> Iterator[slice]:
    """Yield slices that split the indices of `segment` into chunks of `max_chunk_size` (possibly larger on a GPU).

    Pass `in_place` if the caller makes no temporary copies of a chunk. Chunks that are float32 views of host memory
    are then `IN_PLACE_CHUNK_FACTOR` times as large.
    """
    size = segment.size
    if in_place and isinstance(segment.indices, slice) and storage.is_cpu and storage.dtype is torch.float32:
        max_chunk_size *= IN_PLACE_CHUNK_FACTOR
    step = max_chunk_size if storage.device.type == "cpu" else max(max_chunk_size, MAX_DEVICE_CHUNK_SIZE)
    return (slice(start, min(start + step, size)) for start in range(0, size, step))


def index_for_chunk(index: StorageIndex, chunk: slice, device: torch.device = CPU_DEVICE) -> StorageIndex:
    """Return the part `chunk` of `index`, as a range or a tensor on `device`."""
    if isinstance(index, slice):
        return slice(index.start + chunk.start, index.start + chunk.stop)
    if isinstance(index, ChannelsLastRange):
        return replace(index, start=index.start + chunk.start, stop=index.start + chunk.stop)
    covers_all = chunk.start == 0 and chunk.stop >= index.numel()
    return copy_to_device(index if covers_all else index[chunk], device)


def find_stride(size: int, max_count: int) -> int:
    """Return a stride that selects at most `max_count` of `size` values, from all columns of any matrix of them."""
    stride = max(1, ceil_div(size, max_count))
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride
