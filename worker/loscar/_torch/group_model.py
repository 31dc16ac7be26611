"""A model whose values several ranks hold together, as replicas or as the shards of FSDP2.

Each rank has a `GroupModel`, and the first one's methods reach the values on all of them. Indices refer to a whole
parameter, of which each rank may hold one range.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, TypeVar
from zlib import crc32

import torch
from torch import Tensor

from loscar._torch.flat_model import Chunk, FlatModel
from loscar._torch.indexing import (
    CPU_DEVICE,
    PreparedSelection,
    Segment,
    StorageIndex,
    index_for_chunk,
    index_on,
    index_size,
    read_at,
    write_at,
)
from loscar._torch.sharding import find_held_range, is_sharded
from loscar_core.protocol.global_model_replica import Floats

T = TypeVar("T")

EXCHANGE_SIZE = 1 << 21
"""Number of values that the ranks of a worker exchange at a time. It bounds the temporary memory of each rank."""

NUM_CHECKSUM_SAMPLES = 4096
"""Approximate number of values per flat parameter tensor compared to check that all ranks have the same model."""


class Channel(Protocol):
    """The connection between the ranks. `RankChannel` documents the members."""

    global_ranks: list[int]
    is_leader: bool

    def run(self, function: Callable[..., T], model: GroupModel, *arguments: Any, **own_arguments: Any) -> T: ...

    def broadcast(self, values: Tensor) -> None: ...

    def add_up(self, values: Tensor) -> None: ...


class GroupModel(FlatModel):
    """A `FlatModel` across the ranks of `channel`, all of which create theirs now with the arguments of that class."""

    _waits_for_copies = True  # All ranks must find the same copies at the same merge.

    def __init__(self, channel: Channel, *arguments: Any, **options: Any) -> None:
        self._channel = channel
        self._global_ranks = channel.global_ranks
        super().__init__(*arguments, **options)
        self._held_ranges = {  # By the number of the storage, for the sharded parameters.
            storage: find_held_range(p)
            for p, (storage, _) in zip(self.parameters, self._storage_map.storage_offsets, strict=True)
            if is_sharded(p)
        }

    def checksum_replicated(self) -> int:
        """Return the CRC-32 of a sample of the parameters that all ranks hold. This waits for the GPU."""
        checksum = 0
        for number, storage in enumerate(self.storages):
            if number not in self._held_ranges:
                stride = 1 + storage.numel() // NUM_CHECKSUM_SAMPLES
                checksum = crc32(storage[::stride].float().cpu().numpy().tobytes(), checksum)
        return checksum

    # --- The first rank's operations ------------------------------------------------------------------------

    def _on_all_ranks(self, function: Callable[..., None], *arguments: Any) -> None:
        self._channel.run(function, self, *arguments)

    def _group_chunks(self, selection: PreparedSelection, size: int, *, in_place: bool) -> Iterator[list[Chunk]]:
        return self._iter_groups(selection, size, EXCHANGE_SIZE, in_place=False)

    def _index_part(self, segment: Segment, part: slice) -> StorageIndex:
        index = index_for_chunk(segment.indices, part, CPU_DEVICE)
        return index.clone() if isinstance(index, Tensor) else index  # Pickling a view would send the whole segment.

    def _read(self, chunks: list[Chunk]) -> Sequence[Tensor]:
        if self._held_ranges:
            return self._channel.run(GroupModel._collect, self, chunks)
        storages = (self.storages[chunk.storage] for chunk in chunks)
        return [read_at(s, index_on(c.indices, s.device)).float() for s, c in zip(storages, chunks, strict=True)]

    def _write_chunks(self, chunks: list[Chunk], values: list[Tensor]) -> None:
        self._channel.run(GroupModel._distribute, self, chunks, own_values=values)

    def _restore_parameters(self, vector: Floats) -> bool:
        selected = self.select(None)
        expected = self.split_by_segment(selected, vector)
        for live, number, part in self.read_chunks(selected):
            dtype = self.storages[selected.segments[number].storage].dtype
            if not torch.equal(live, expected[number][part].to(dtype).to(live)):
                self.load_parameters(vector)
                return True
        return False

    # --- Exchanges, which all ranks call at the same time ---------------------------------------------------

    def _collect(self, chunks: list[Chunk]) -> Sequence[Tensor]:
        """Return the float32 values of each chunk. Only the first rank's result is complete."""
        self.reattach_parameters()
        values, parts = self._allocate_exchange(chunks)
        for chunk, part in zip(chunks, parts, strict=True):
            storage, held = self.storages[chunk.storage], self._held_ranges.get(chunk.storage)
            if held.is_source if held else self._channel.is_leader:
                positions, index = self._locate(chunk, values.device)
                write_at(part, positions, read_at(storage, index))
        # All ranks but one contribute a zero, and a sum of integers then preserves every bit.
        self._channel.add_up(values.view(torch.int32))
        return parts

    @torch.no_grad()
    def _distribute(self, chunks: list[Chunk], own_values: Sequence[Tensor] = ()) -> None:
        """Write the first rank's `own_values` to the chunks, on each rank that holds a part of them."""
        values, parts = self._allocate_exchange(chunks)
        for part, source in zip(parts, own_values, strict=False):
            part.copy_(source, non_blocking=source.is_cpu)
        self._channel.broadcast(values)
        for chunk, part in zip(chunks, parts, strict=True):
            positions, index = self._locate(chunk, values.device)
            self._write(chunk.storage, index, read_at(part, positions))
        torch.autograd.graph.increment_version(self.storages[0])  # This rank may hold none of the values.

    def _allocate_exchange(self, chunks: list[Chunk]) -> tuple[Tensor, Sequence[Tensor]]:
        """Return float32 zeros for all chunks on the model's device, and a view of them for each chunk."""
        sizes = [index_size(chunk.indices) for chunk in chunks]
        values = torch.zeros(sum(sizes), dtype=torch.float32, device=self.storages[0].device)
        return values, values.split_with_sizes(sizes)

    def _locate(self, chunk: Chunk, device: torch.device) -> tuple[StorageIndex, StorageIndex]:
        """Return the positions of this rank's values in a chunk on `device`, and their indices in its storage."""
        held = self._held_ranges.get(chunk.storage)
        positions, index = held.intersect(chunk.indices) if held else (slice(None), chunk.indices)
        return index_on(positions, device), index_on(index, self.storages[chunk.storage].device)
