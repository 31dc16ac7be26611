"""Reads and writes a PyTorch module as one flat vector.

The trainable parameters are moved into one flat tensor per device and dtype (a *storage*), so that a selection takes
one indexed read or write instead of one per parameter. The vector's elements (*coordinates*) follow the order in which
the parameters were registered. Updates and merges are computed in float32 and rounded once, when they are stored.

A sharded parameter stays in FSDP's memory, and is a storage of its own. `GroupModel` reaches the values of other ranks.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from loscar._torch.buffers import BufferSync, classify_tensors, make_tensor_spec, require_plain_tensor
from loscar._torch.frozen_fingerprints import FrozenTensorCheck, fingerprint_tensors
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import (
    CPU_DEVICE,
    MAX_DEVICE_CHUNK_SIZE,
    ChannelsLastRange,
    PreparedSelection,
    Segment,
    StorageIndex,
    index_for_chunk,
    iter_index_chunks,
    read_at,
    write_at,
)
from loscar._torch.model_metadata import encode_metadata
from loscar._torch.module_wrappers import iter_wrapped_modules, unwrapped_name
from loscar._torch.replaced_parameter_check import ModelChangeDetector
from loscar._torch.shadow_weights import ShadowWeights
from loscar._torch.sharding import (
    find_fsdp_modules,
    is_sharded,
    local_values,
    require_supported_parallelism,
    reshard,
)
from loscar._torch.unshared_state import UnsharedState
from loscar.devices import GPU_DEVICE_TYPES, copy_to_device
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.checksum import crc32
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.protocol.global_model_replica import Floats, as_bytes
from loscar_core.protocol.model_layout import Layout, TensorSpec, metadata_key
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indices
from loscar_core.system.memory import release_freed_memory

FLOAT_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)

ALIGNMENT_BYTES = 16
"""Alignment of each parameter in its storage. Compiled GPU kernels assume it and do not check again after joining."""

MALLOC_TRIM_INTERVAL_BYTES = 1 << 25
"""Bytes of parameters to move between two requests to return freed memory to the operating system."""

FLAT_STORAGE_DEVICE_TYPES = ("cpu", *GPU_DEVICE_TYPES)
"""Device types on which several parameters can share one allocation."""


@dataclass(frozen=True, slots=True)
class StorageMap:
    """The mapping from a model's parameters and coordinates to the flat tensors (storages) that hold them.

    A *span* is a range of consecutive coordinates that are also consecutive in one storage.

    Attributes:
        storages: The flat tensors. That of a sharded parameter has only the values of this rank.
        storage_offsets: For each parameter, the index of its storage and its offset in that storage.
        pointers: Each parameter's address and number of elements.
        strides: Each parameter's strides, which are contiguous or those of `channels_last`.
        span_starts: The first coordinate of each span, followed by the total number of coordinates.
        span_storage: The index of each span's storage.
        span_shift: For each span, the number to add to a coordinate to get its index in the storage.
        span_kernels: For each span, the input channels and kernel elements of a `channels_last` weight, or else ones.
    """

    storages: list[Tensor]
    storage_offsets: tuple[tuple[int, int], ...]
    pointers: list[tuple[int, int]]
    strides: tuple[tuple[int, ...], ...]
    span_starts: NDArray[np.int64]
    span_storage: NDArray[np.int64]
    span_shift: NDArray[np.int64]
    span_kernels: NDArray[np.int64]

    def locate(self, coordinates: Indices, span: Indices) -> Indices:
        """Return the indices of coordinates in their storage. Coordinates are in row-major order on all workers."""
        indices: Indices = coordinates + self.span_shift[span]
        if self.span_kernels.max() > 1:
            channels, elements = self.span_kernels[span].T
            offsets = (coordinates - self.span_starts[span]) % (channels * elements)
            indices += offsets % elements * channels + offsets // elements - offsets
        return indices

    def view(self, index: int, shape: Sequence[int]) -> Tensor:
        """Return the memory of parameter number `index`."""
        storage, start = self.storage_offsets[index]
        return _independent_view(self.storages[storage], start, torch.Size(shape), self.strides[index])


class Chunk(NamedTuple):
    """The slice `part` of a selection's segment, and where its values are."""

    storage: int
    indices: StorageIndex
    segment_number: int
    part: slice


def _move_together(vectors: list[Tensor], device: torch.device) -> Sequence[Tensor]:
    """Move several vectors to `device` with one copy. A single vector stays where it is."""
    return vectors if len(vectors) == 1 else torch.cat(vectors).to(device).split_with_sizes(list(map(len, vectors)))


class FlatModel:
    """Presents a module as two float32 vectors: its trainable parameters and its synchronized buffers.

    Args:
        module: The model. Its trainable parameters move to flat storages immediately and keep their values.
        extra_buffers: Names of untrained tensors that are always synchronized.
        sizes: Chunk sizes for copies and merges, and size limits for synchronized buffers.
        sync_frozen: If False, frozen and constant tensors are left alone and may differ between workers.
        metadata: Settings that must be equal on all workers. None excludes a setting or a non-persistent buffer.

    Attributes:
        module: The model, without wrappers such as DDP.
        layout: Names, shapes and dtypes of the tensors.
        total_parameters: Number of coordinates of the entire module, even in a view from `range_view`.
        parameters: The trainable parameters.
        fsdp_modules: The submodules that FSDP2 has sharded.
        is_sharded: Whether there are any. Their parameters may all be frozen.
        buffers: The synchronized buffers.
        change_detector: Detects parameters that are trained but not averaged.
        frozen_check: Detects changes of frozen tensors that are not averaged.
        unshared_state: The changes that these checks and `buffers` have found, and that no round shares.
        shadow_weights: The optimizers' copies of the parameters.

    Raises:
        ConfigError: If nothing is trainable, a dtype or a tensor subclass is unsupported, an extra buffer does not
            exist, or the model is lazy, offloaded, or divided among processes by other means than FSDP2.
    """

    _global_ranks: Sequence[int] = ()  # Among which FSDP2 may divide the model.
    _waits_for_copies = False  # Whether a write waits for the device to compare the optimizers' copies.

    def __init__(
        self,
        module: nn.Module,
        extra_buffers: Iterable[str] = (),
        sizes: TransferSizes = TransferSizes(),
        *,
        sync_frozen: bool = True,
        metadata: Mapping[str, Any] | None = None,
    ) -> None:
        self._sizes = sizes
        *_, module = iter_wrapped_modules(module)
        self.module = module
        self.fsdp_modules = find_fsdp_modules(module.modules())
        self.is_sharded = bool(self.fsdp_modules)
        reshard(self.fsdp_modules)
        _require_initialized(module)
        require_supported_parallelism(module, self._global_ranks)

        named: dict[str, Tensor] = {name: p for name, p in module.named_parameters() if p.requires_grad}
        for name, parameter in named.items():
            require_plain_tensor(name, local_values(parameter))
            if parameter.dtype not in FLOAT_DTYPES:
                raise ConfigError(f"parameter {name} has dtype {parameter.dtype}, which cannot be averaged").with_hint(
                    "freeze it, or store complex numbers as real pairs and use `torch.view_as_complex`"
                )
        self._names = list(named)
        self.parameters = list(named.values())

        # Describe the model, so that the server can check that all workers have the same one.
        metadata = metadata or {}
        excluded = self.excluded_keys = {key for key, value in metadata.items() if value is None}
        buffers, frozen, non_persistent = classify_tensors(module, set(extra_buffers), sizes, sync_frozen=sync_frozen)
        names = StateDictNames(module)
        trained_specs = tuple(
            names.describe_trained(make_tensor_spec(unwrapped_name(module, n), p)) for n, p in named.items()
        )
        buffer_specs = tuple(names.describe(ref.spec) for ref in buffers)
        self.layout = Layout(
            trained_specs,
            buffer_specs,
            fingerprint_tensors(frozen),
            encode_metadata(metadata),
            tuple(spec for spec in fingerprint_tensors(non_persistent) if metadata_key(spec) not in excluded),
            has_unsaved_state=not names.are_covered_by(trained_specs + buffer_specs),
        )
        self.total_parameters = self.layout.num_parameters

        # Make the parameters views of flat storages, in which a range of coordinates is cheap to copy and merge.
        self._first_coordinate = 0
        self._storage_map = _move_to_storages(self.parameters)
        self._has_sharded_parameters = any(map(is_sharded, self.parameters))
        self._backup = ExitStack()
        self.shadow_weights = ShadowWeights(self.parameters, self._storage_map.storage_offsets)
        self._projections: list[Callable[[], object]] = []  # At most one. The views share this list.
        self._views: list[FlatModel] = []

        # Watch for later changes that would make the workers' models differ unnoticed.
        self.unshared_state = UnsharedState()
        self.change_detector = ModelChangeDetector(module, named, self.unshared_state)
        self.buffers = BufferSync(self.unshared_state, buffers, self.layout.parameters)
        synced = {spec.name for spec in self.layout.buffers}
        unsynced = [ref for ref in frozen if ref.held is not None or ref.spec.name not in synced]
        self.frozen_check = FrozenTensorCheck(unsynced + non_persistent, self.layout, self.unshared_state)

    @property
    def storages(self) -> Sequence[Tensor]:
        """The flat parameter tensors: one per device and dtype, or one per parameter after `unflatten`."""
        return self._storage_map.storages

    @property
    def versions(self) -> list[int]:
        """The flat parameter tensors' version counters. Writes by this class increase them; optimizer steps do not."""
        return [storage._version for storage in self.storages]

    def _on_all_ranks(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call `function(model, *arguments)` with each rank's model. It must not call this method again."""
        function(self, *arguments)

    @property
    def has_projection(self) -> bool:
        return bool(self._projections)

    def set_projection(self, project: Callable[[], object] | None) -> None:
        """Set the function with which `apply_constraints` restores the constraints on the weights in place."""
        self._projections[:] = [] if project is None else [project]

    def apply_constraints(self) -> None:
        if self._projections:
            self._on_all_ranks(FlatModel._project)

    @torch.no_grad()
    def _project(self) -> None:
        for project in self._projections:
            project()

    def unflatten(self) -> None:
        """Give each parameter its own allocation again, so that it can be freed and saved separately.

        Nothing moves if there is not enough memory for a second copy, or if a parameter was moved or cast after
        joining.
        """
        self.shadow_weights.release()
        with suppress(ModelChangedError, RuntimeError):
            self.reattach_parameters()
            storage_map = _move_to_storages(self.parameters, separate=True)
            for view in (self, *self._views):
                view._storage_map = storage_map

    def release(self) -> None:
        """Refer to an empty module from now on, so that the owner can free the model. Only the layout stays valid."""
        self.parameters.clear()
        self.fsdp_modules.clear()
        self.shadow_weights.release()
        self.frozen_check.disable()
        for view in (self, *self._views):
            view.module = nn.Module()
            view.buffers = BufferSync(self.unshared_state)
            view.change_detector = ModelChangeDetector(view.module, {}, self.unshared_state)
            view._storage_map = _move_to_storages([])

    def range_view(self, start: int, layout: Layout) -> FlatModel:
        """Return a view of the coordinates from `start` on that `layout` describes, renumbered from 0.

        The view has the model's buffers if `layout` lists any.
        """
        view = copy(self)  # The shallow copy shares the storages.
        self._views.append(view)
        view.layout = layout
        view._first_coordinate = start
        view.buffers = self.buffers if layout.buffers else BufferSync(self.unshared_state)
        return view

    def reattach_parameters(self) -> None:
        """Move reallocated parameters, as after `p.data = ...`, back into the flat tensors, keeping their new values.

        Raises:
            ModelChangedError: If a parameter has changed its size, dtype or device, as by `.to()` or `.half()`.
        """
        tensors = list(map(local_values, self.parameters)) if self._has_sharded_parameters else self.parameters
        storage_map = self._storage_map
        places = zip(map(Tensor.data_ptr, tensors), map(Tensor.numel, tensors), strict=True)
        if all(map(operator.eq, places, storage_map.pointers)):
            return
        for index, (p, (pointer, size)) in enumerate(zip(tensors, storage_map.pointers, strict=True)):
            if (p.data_ptr() != pointer or p.numel() != size) and size:
                number, _ = storage_map.storage_offsets[index]
                storage = self.storages[number]
                if (p.numel(), p.dtype, p.device) != (size, storage.dtype, storage.device):
                    raise ModelChangedError(
                        f"parameter {self._names[index]} was moved or cast after joining, so the run cannot average it"
                    )
                if is_sharded(self.parameters[index]):  # FSDP2 may pad a loaded shard in its first pass.
                    storage_map.storages[number] = p.data.view(-1)
                    storage_map.pointers[index] = p.data_ptr(), size
                else:
                    p.data = storage_map.view(index, p.shape).copy_(p.data)

    def stop_checks(self) -> None:
        """Accept changes of the module's structure and of its frozen tensors from now on."""
        self.change_detector.is_enabled = False
        self.frozen_check.disable()

    def reclaim_parameters(self) -> None:
        """Undo casts and moves of the parameters, and accept any structure, because the module's owner is done with it.

        The flat tensors still hold the values from before such a change.
        """
        self.stop_checks()  # The owner may have merged an adapter to export it.
        for index, (p, spec) in enumerate(zip(self.parameters, self.layout.parameters, strict=True)):
            if is_sharded(p):
                continue
            view = self._storage_map.view(index, spec.shape)
            if (p.shape, p.dtype, p.device) != (view.shape, view.dtype, view.device):
                p.data = view

    # --- selections -----------------------------------------------------------------------------------------

    def select(self, indices: Indices | slice | None) -> PreparedSelection:
        """Convert an array or a slice of coordinates, or all of them for None, into indices of the storages."""
        selected = slice(0, self.layout.num_parameters) if indices is None else indices
        offset = self._first_coordinate
        is_in_order = len(self._storage_map.span_storage) == self._storage_map.span_kernels.max() == 1
        if isinstance(selected, slice | range):
            shifted = range(offset + selected.start, offset + selected.stop)
            if is_in_order:
                return PreparedSelection(len(shifted), (Segment(0, slice(shifted.start, shifted.stop)),))
            return self._select_range(shifted)
        coordinates = selected + offset if offset else selected
        if is_in_order:
            return PreparedSelection(coordinates.size, (Segment(0, torch.from_numpy(coordinates)),))
        span_index = np.searchsorted(self._storage_map.span_starts, coordinates, side="right") - 1
        storage_of = self._storage_map.span_storage[span_index]
        local = self._storage_map.locate(coordinates, span_index)
        segments = []
        for storage_index in range(len(self.storages)):
            positions = np.flatnonzero(storage_of == storage_index)
            if positions.size:
                own_positions = None if positions.size == coordinates.size else torch.from_numpy(positions)
                segments.append(Segment(storage_index, torch.from_numpy(local[positions]), own_positions))
        return PreparedSelection(coordinates.size, tuple(segments))

    def _select_range(self, coordinates: range) -> PreparedSelection:
        """Convert a range of the model's coordinates into slices of its flat tensors, skipping their padding."""
        spans = self._storage_map
        segments = []
        first_span = int(np.searchsorted(spans.span_starts, coordinates.start, side="right")) - 1
        end_span = int(np.searchsorted(spans.span_starts[:-1], coordinates.stop))
        for span in range(first_span, end_span):
            start = max(int(spans.span_starts[span]), coordinates.start)
            stop = min(int(spans.span_starts[span + 1]), coordinates.stop)
            if start < stop:
                shift = int(spans.span_shift[span])
                positions = slice(start - coordinates.start, stop - coordinates.start)
                indices: StorageIndex = slice(start + shift, stop + shift)
                channels, elements = spans.span_kernels[span].tolist()
                if channels > 1:
                    first = int(spans.span_starts[span])
                    indices = ChannelsLastRange(start - first, stop - first, first + shift, channels, elements)
                segments.append(Segment(int(spans.span_storage[span]), indices, positions))
        return PreparedSelection(len(coordinates), tuple(segments))

    def gather(self, selection: PreparedSelection, pool: ArrayPool | None = None, *, on_disk: bool = False) -> HostCopy:
        """Copy the selected values to the host. On a GPU this only queues the copy; `HostCopy.values` waits for it."""
        copy = HostCopy(selection.size, pool or ArrayPool(), on_disk=on_disk)
        self.reattach_parameters()
        for _ in self.gather_incrementally(selection, copy, lambda: False):
            pass
        return copy

    def gather_incrementally(
        self, selection: PreparedSelection, out: HostCopy, should_pause: Callable[[], bool] = lambda: True
    ) -> Iterator[None]:
        """Copy the selected values into `out`. Yield between two chunks if `should_pause`, so the caller can train.

        Call `reattach_parameters` first, once for any number of selections.
        """
        for count, chunks in enumerate(self._group_chunks(selection, self._sizes.gather_block_size, in_place=True)):
            if count and should_pause():
                yield
                self.reattach_parameters()
            for chunk, values in zip(chunks, self._read(chunks), strict=True):
                positions = selection.segments[chunk.segment_number].positions
                out.add(values, chunk.part if positions is None else index_for_chunk(positions, chunk.part))

    def _group_chunks(self, selection: PreparedSelection, size: int, *, in_place: bool) -> Iterator[list[Chunk]]:
        """Yield the selection's chunks one by one, or several at once where each would wait for the device."""
        min_group_size = MAX_DEVICE_CHUNK_SIZE if all(storage.is_mps for storage in self.storages) else 0
        return self._iter_groups(selection, size, min_group_size, in_place=in_place)

    def _iter_groups(
        self, selection: PreparedSelection, size: int, min_group_size: int, *, in_place: bool
    ) -> Iterator[list[Chunk]]:
        group, group_size = [], 0
        for number, segment in enumerate(selection.segments):
            storage = self.storages[segment.storage]
            for part in iter_index_chunks(storage, segment, size, in_place=in_place):
                group.append(Chunk(segment.storage, self._index_part(segment, part), number, part))
                group_size += part.stop - part.start
                if group_size >= min_group_size:
                    yield group
                    group, group_size = [], 0
        if group:
            yield group

    def _index_part(self, segment: Segment, part: slice) -> StorageIndex:
        return index_for_chunk(segment.indices, part, self.storages[segment.storage].device)

    def _read(self, chunks: list[Chunk]) -> Sequence[Tensor]:
        """Return the float32 values of each chunk, on any device."""
        return _move_together([read_at(self.storages[c.storage], c.indices).float() for c in chunks], CPU_DEVICE)

    @staticmethod
    def split_by_segment(selection: PreparedSelection, values: Floats) -> list[Tensor]:
        """Split the float32 values of the selected coordinates into one tensor per segment of `selection`.

        The tensors stay in host memory, because many merges can be pending and GPU memory is scarce.
        """
        source = torch.from_numpy(np.require(values, requirements="W"))  # A method may return a read-only view.
        return [source if part.positions is None else read_at(source, part.positions) for part in selection.segments]

    @property
    def has_float64(self) -> bool:
        return any(storage.dtype is torch.float64 for storage in self.storages)

    def read_chunks(self, selection: PreparedSelection) -> Iterator[tuple[Tensor, int, slice]]:
        """Yield the model's values at the selected coordinates, in chunks of bounded size.

        Yields:
            The float32 values on any device, the number of their segment in `selection`, and their slice
                of that segment.
        """
        self.reattach_parameters()
        for chunks in self._group_chunks(selection, self._sizes.merge_block_size, in_place=False):
            for chunk, values in zip(chunks, self._read(chunks), strict=True):
                yield values, chunk.segment_number, chunk.part

    def update_values(self, selection: PreparedSelection, update_fn: Callable[[Tensor, int, slice], Tensor]) -> None:
        """Run `update_incrementally` without pausing."""
        for _ in self.update_incrementally(selection, update_fn, lambda: False):
            pass

    def update_incrementally(
        self,
        selection: PreparedSelection,
        update_fn: Callable[[Tensor, int, slice], Tensor],
        should_pause: Callable[[], bool],
        *,
        in_place: bool = False,
    ) -> Iterator[None]:
        """Replace the selected values by a function of them, yielding between chunks so that the caller can train.

        The same change is added to optimizers' copies of the values.

        Args:
            update_fn: Takes a chunk's float32 values, the number of their segment in `selection`, and their
                slice of that segment. Returns the new values on any device, and may compute them in place.
            should_pause: Returns whether to yield. It is called between two chunks. Resuming checks all parameters,
                which costs more than a chunk if there are hundreds.
            in_place: Whether `update_fn` makes no temporary copies, which allows larger chunks.
        """
        self._on_all_ranks(FlatModel._prepare_writes)
        for count, chunks in enumerate(self._group_chunks(selection, self._sizes.merge_block_size, in_place=in_place)):
            if count and should_pause():
                yield
                self._on_all_ranks(FlatModel._prepare_writes)
            self._update_chunks(chunks, update_fn)

    def _prepare_writes(self) -> None:
        self.reattach_parameters()
        self.shadow_weights.find_shadow_weights(self.storages, wait=self._waits_for_copies)

    @torch.no_grad()
    def _update_chunks(self, chunks: list[Chunk], update_fn: Callable[[Tensor, int, slice], Tensor]) -> None:
        # `update_fn` may work in place, but the shadows need the difference to the old values.
        old = map(torch.clone, self._read(chunks)) if self.shadow_weights.tensors else self._read(chunks)
        new = [update_fn(values, chunk.segment_number, chunk.part) for chunk, values in zip(chunks, old, strict=True)]
        self._write_chunks(chunks, new)

    def _write_chunks(self, chunks: list[Chunk], values: list[Tensor]) -> None:
        for chunk, after in zip(chunks, _move_together(values, self.storages[0].device), strict=True):
            self._write(chunk.storage, chunk.indices, after)

    def _write(self, number: int, index: StorageIndex, after: Tensor) -> None:
        """Write to storage `number` of this process, and add the same change to optimizers' copies of it."""
        storage = self.storages[number]
        for shadow in self.shadow_weights.for_storage(number):
            before = read_at(storage, index).float()
            write_at(shadow, index, read_at(shadow, index).float() + (after.to(before) - before))
        write_at(storage, index, after)

    def add_to_parameter(self, index: int, stride: int, change: Tensor) -> None:
        """Add `change` to every `stride`-th local value of parameter number `index`, and of optimizers' copies."""
        self.reattach_parameters()
        storage, start = self._storage_map.storage_offsets[index]
        for tensor in (self.storages[storage], *self.shadow_weights.for_storage(storage)):
            tensor[start : start + local_values(self.parameters[index]).numel() : stride] += change

    # --- complete states ------------------------------------------------------------------------------------

    def has_finite_weights(self) -> bool:
        """Return whether this process's parameters contain neither NaN nor infinity. This waits for a GPU."""
        return all(values.sum(dtype=torch.float32).isfinite() for values in self.storages)

    def synchronize_devices(self) -> None:
        """Wait until the model's devices have finished all queued work, including copies."""
        for storage in {storage.device: storage for storage in self.storages}.values():
            storage[:1].cpu()

    def read_parameters(self) -> Floats:
        """Return all parameters as a new float32 array of shape (num_parameters,)."""
        selected = self.select(None)
        copy = HostCopy(selected.size, ArrayPool())
        self.reattach_parameters()
        for _ in self.gather_incrementally(selected, copy):
            copy.values()  # Lets the next chunk reuse the pinned memory, which PyTorch never releases.
        return copy.values()

    def read_values(self) -> Floats:
        """Return the parameters followed by the buffers, as a new float32 array."""
        return np.concatenate([self.read_parameters(), self.read_buffers()])

    @property
    def is_thread_safe(self) -> bool:
        """Whether other threads may use the model's devices. PyTorch's backend for Apple's GPUs does not allow that."""
        return all(storage.device.type != "mps" for storage in self.storages)

    def checksum_parameters(self) -> int:
        """Return the CRC-32 of the result of `read_parameters`, without a copy of the model."""
        size, block_size = self.layout.num_parameters, self._sizes.gather_block_size
        pool = ArrayPool()
        checksum = 0
        for start in range(0, size, block_size):
            block = self.gather(self.select(slice(start, min(start + block_size, size))), pool)
            checksum = crc32(as_bytes(block.values()), checksum)
        return checksum

    def round_to_float32(self) -> None:
        """Round float64 parameters to float32, the precision of the global model."""
        self.update_values(self.select(None), lambda live, *_: live)

    def load_parameters(self, values: Floats) -> None:
        """Overwrite all parameters, and optimizers' copies of them, with the flat float32 vector `values`."""
        selected = self.select(None)
        tensors = self.split_by_segment(selected, values)
        self.update_values(selected, lambda live, index, chunk: copy_to_device(tensors[index][chunk], live.device))
        self.reset_shadow_weights()

    def reset_shadow_weights(self) -> None:
        """Overwrite the optimizers' copies of the weights with the model's values."""
        self._on_all_ranks(FlatModel._reset_shadow_weights)

    def _reset_shadow_weights(self) -> None:
        self.shadow_weights.reset_to_model(self.storages)

    def load_buffers(self, values: Floats, *, only_changed: bool = False) -> None:
        """Call `BufferSync.load` on all ranks."""
        if self.buffers.size:  # Only one of the model's views has the buffers.
            self._on_all_ranks(FlatModel._load_buffers, values, only_changed, self.buffers.keeps_moving_averages)

    def _load_buffers(self, values: Floats, only_changed: bool, keeps_moving_averages: bool) -> None:
        self.buffers.keeps_moving_averages = keeps_moving_averages
        self.buffers.load(values, only_changed=only_changed)

    def restore(self, vector: Floats | None, buffers: Floats) -> bool:
        """Overwrite the buffers, and the parameters unless `vector` is None. Return whether any value changed."""
        before = self.read_buffers()
        self.load_buffers(buffers)
        changed = not np.array_equal(before, self.read_buffers(), equal_nan=True)
        if vector is None:
            return changed
        changed |= self._restore_parameters(vector)
        self.apply_constraints()
        return changed

    def _restore_parameters(self, vector: Floats) -> bool:
        """Write to the parameters themselves, because they may have been moved out of the storages."""
        changed, start = False, 0
        for tensor in map(local_values, self.parameters):
            values = torch.from_numpy(vector[start : start + tensor.numel()]).view(tensor.shape)
            start += tensor.numel()
            # Use chunks to limit the memory for dtype conversion. On a GPU, each chunk would synchronize.
            num_chunks = 1 + tensor.numel() // self._sizes.gather_block_size if tensor.is_cpu else 1
            chunks = (source.view(source.shape or 1).chunk(num_chunks) for source in (tensor.detach(), values))
            for live, chunk in zip(*chunks, strict=True):
                if not torch.equal(live, expected := chunk.to(live)):
                    changed = True
                    live.copy_(expected)
        return changed

    @contextmanager
    def swap_values(self, vector: Floats, buffers: Floats) -> Iterator[None]:
        """Load the given parameters and buffers for the duration of the block, then restore the old values exactly."""
        self._on_all_ranks(FlatModel._back_up)
        try:
            self.load_parameters(vector)
            self.load_buffers(buffers)
            self.apply_constraints()
            self._on_all_ranks(FlatModel.reattach_parameters)  # A projection may have given parameters other memory.
            yield
        finally:
            self._on_all_ranks(FlatModel._restore_backup)

    def _back_up(self) -> None:
        self._prepare_writes()
        for tensor in (*self.storages, *self.shadow_weights.tensors):
            self._backup.callback(tensor.copy_, tensor.to("cpu", copy=True))  # A second model may not fit on the GPU.
        self.buffers.back_up(self._backup)
        # This runs first. An evaluation may move weights out of the storages, as cuDNN's `flatten_parameters` does.
        self._backup.callback(self.reattach_parameters)

    @torch.no_grad()
    def _restore_backup(self) -> None:
        self._backup.close()

    def read_buffers(self) -> Floats:
        """Return all synchronized buffers as a new float32 array."""
        return self.copy_buffers().values()

    def copy_buffers(self) -> HostCopy:
        """Start copying all synchronized buffers to the host, without waiting for a GPU."""
        copy = HostCopy(self.buffers.size, ArrayPool())
        self.buffers.copy_to(copy.add)
        return copy


def _move_to_storages(parameters: Sequence[Tensor], *, separate: bool = False) -> StorageMap:
    """Move parameters into one flat tensor per device and dtype, or with `separate` each into its own.

    Raises:
        RuntimeError: If the tensors cannot be allocated. The parameters then keep their values.
    """
    kernels = [(p.shape[1], p.shape[2:].numel()) if _is_channels_last(p) else (1, 1) for p in parameters]
    strides = tuple((p if _is_channels_last(p) else torch.empty(p.shape, device="meta")).stride() for p in parameters)

    # Give each parameter an aligned place in the storage of its device and dtype.
    keys: dict[tuple[torch.device, torch.dtype, int | None], int] = {}
    sizes: list[int] = []
    offsets: list[tuple[int, int]] = []
    for index, p in enumerate(parameters):
        is_private = separate or is_sharded(p) or p.device.type not in FLAT_STORAGE_DEVICE_TYPES
        private_key = index if is_private else None
        storage = keys.setdefault((p.device, p.dtype, private_key), len(keys))
        if storage == len(sizes):
            sizes.append(0)
        start = sizes[storage] + -sizes[storage] % (ALIGNMENT_BYTES // p.itemsize)
        offsets.append((storage, start))
        sizes[storage] = 0 if is_sharded(p) else start + p.numel()
    with torch.no_grad():
        specs = [(device, dtype, size) for (device, dtype, _), size in zip(keys, sizes, strict=True)]
        storages = _fill_storages(parameters, specs, offsets, strides, via_host=not separate)

    # Describe where each range of the flat vector is stored.
    starts = np.array([0, *accumulate(p.numel() for p in parameters)], np.int64)
    storage_numbers, storage_starts = np.array(offsets, np.int64).reshape(-1, 2).T
    shifts = storage_starts - starts[:-1]
    # A new span starts at the first parameter, at each padding gap, and at each change of storage or memory order.
    placements = np.column_stack([storage_numbers, shifts, kernels])
    heads = np.flatnonzero(np.diff(placements, axis=0, prepend=-1).any(axis=1))
    return StorageMap(
        storages,
        tuple(offsets),
        [(p.data_ptr(), p.numel()) for p in map(local_values, parameters)],
        strides,
        span_starts=np.append(starts[heads], starts[-1]),
        span_storage=storage_numbers[heads],
        span_shift=shifts[heads],
        span_kernels=np.array(kernels, np.int64)[heads],
    )


def _fill_storages(
    parameters: Sequence[Tensor],
    specs: Sequence[tuple[torch.device, torch.dtype, int]],
    offsets: Sequence[tuple[int, int]],
    strides: Sequence[tuple[int, ...]],
    *,
    via_host: bool,
) -> list[Tensor]:
    """Allocate a tensor for each of `specs`, and make each parameter a view at its storage index and offset."""
    host_copies: dict[Tensor, Tensor] = {}  # A GPU may lack the memory for a second copy of the model.
    for p in parameters:
        if via_host and p.device.type not in ("cpu", "meta") and not is_sharded(p):
            host_copies[p] = p.detach().cpu()
            p.data = p.new_empty(0)  # Stay on the device, or DDP would lose the gradients.

    try:
        # Zeros, because the padding is copied and compared too.
        storages = [torch.zeros(size, device=device, dtype=dtype) for device, dtype, size in specs]
    except RuntimeError:
        for p, values in host_copies.items():
            p.data = values.to(p.device)
        raise

    freed = 0
    for p, (storage, start), stride in zip(parameters, offsets, strides, strict=True):
        if is_sharded(p):  # FSDP2 refers to the memory of its shards. `data` has a version counter of its own.
            storages[storage] = local_values(p).data.view(-1)
            continue
        values = host_copies.pop(p, p.data)
        p.data = _independent_view(storages[storage], start, values.shape, stride).copy_(values)
        freed += values.nbytes
        del values
        # Otherwise the C library may hold on to the memory of an entire model.
        if freed >= MALLOC_TRIM_INTERVAL_BYTES:
            release_freed_memory()
            freed = 0
    return storages


def _is_channels_last(parameter: Tensor) -> bool:
    return not parameter.is_contiguous() and parameter.dim() > 3 and parameter.movedim(1, -1).is_contiguous()


def _independent_view(storage: Tensor, start: int, shape: torch.Size, strides: Sequence[int]) -> Tensor:
    """Return a view of `storage` at `start` that appears to have a PyTorch storage of its own.

    Several libraries treat parameters that share a storage as tied weights, and save only one of them.
    """
    if storage.device.type not in FLAT_STORAGE_DEVICE_TYPES:
        return storage.as_strided(shape, strides)
    first, last = (index * storage.itemsize for index in (start, start + shape.numel()))
    view = torch.empty(0, device=storage.device, dtype=storage.dtype)
    return view.set_(storage.untyped_storage()[first:last]).as_strided(shape, strides)


def _require_initialized(module: nn.Module) -> None:
    """Raise ConfigError if the model has uninitialized or offloaded tensors."""
    tensors = [*module.named_parameters(), *module.named_buffers()]
    for name, tensor in tensors:
        if is_lazy(tensor):
            raise ConfigError(f"{name} has no shape yet").with_hint("run the model once before joining")
        if tensor.is_meta and not all(other.is_meta for _, other in tensors):
            raise ConfigError(f"{name} has no values here: it is on the meta device").with_hint(
                "offloaded layers are not supported: load the whole model into the memory of the machine or its GPUs, "
                "without `cpu` or `disk` in accelerate's device_map"
            )


class StateDictNames:
    """The keys of a module's `state_dict`, without the components that wrappers add.

    Model files use these keys, so that `load_state_dict` accepts them. They can differ from the registered names,
    because a module may omit or rename entries.
    """

    def __init__(self, module: nn.Module) -> None:
        named = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
        self._tensors = {unwrapped_name(module, name): tensor for name, tensor in named}
        self._registered: dict[int, set[str]] = {}  # By the tensor's id.
        for name, tensor in self._tensors.items():
            self._registered.setdefault(id(tensor), set()).add(name)
        self._keys: set[str] = set()
        self._renamed: dict[object, set[str]] = {}  # By the tensor's memory, because the entries are detached.
        for key, value in module.state_dict().items():
            name = unwrapped_name(module, key)
            self._keys.add(name)
            if name not in self._tensors and (memory := _memory_of(value)) is not None:
                self._renamed.setdefault(memory, set()).add(name)

    def describe(self, spec: TensorSpec) -> TensorSpec:
        """Return the spec of a registered tensor, with `persistent` and `aliases` as `state_dict` has them."""
        tensor = self._tensors[spec.name]
        if tensor.is_complex():  # The run stores it as real pairs, which the module could not load.
            return replace(spec, persistent=False)
        names = (self._registered[id(tensor)] & self._keys) | self._renamed.pop(_memory_of(tensor), set())
        return replace(spec, persistent=spec.name in names, aliases=tuple(sorted(names - {spec.name})))

    def describe_trained(self, spec: TensorSpec) -> TensorSpec:
        """Return `describe(spec)`, but never omit the tensor. A module may save it only once it has been trained."""
        described = self.describe(spec)
        return described if described.saved_names else replace(described, persistent=True)

    def are_covered_by(self, specs: Iterable[TensorSpec]) -> bool:
        """Return whether a model file with these tensors has every key."""
        return self._keys <= {name for spec in specs for name in spec.saved_names}


def _memory_of(value: object) -> tuple[object, ...] | None:
    """Return a key that is equal for a dense tensor and its detached version, or None for any other value."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter) or value.layout is not torch.strided:
        return None
    return (value.device, value.data_ptr(), value.dtype, value.shape, value.stride()) if value.data_ptr() else None
