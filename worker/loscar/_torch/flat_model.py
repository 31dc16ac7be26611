"""Reads and writes a torch module as one logical vector.

The trainable parameters get their places in one flat tensor per (device, dtype), so that a selection is gathered with
one indexed read and scattered with one indexed write instead of one per tensor. The logical order of the
coordinates is the registration order, whatever device or dtype a tensor has; δ and the merge are computed in
float32 and rounded once, on store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from loscar._torch.buffers import BufferSync, classify_tensors, make_tensor_spec
from loscar._torch.change_detection import ModelChangeDetector
from loscar._torch.constraints import WeightConstraints
from loscar._torch.frozen import fingerprint_tensors
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import (
    GPU_DEVICE_TYPES,
    PreparedSelection,
    SweepIndex,
    copy_to_device,
    index_for_chunk,
    iter_chunks,
    read_at,
    write_at,
)
from loscar._torch.shadow_weights import ShadowWeights
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.protocol.layout import Layout, Shard, TensorSpec
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices, SelectionKind, sweep_length
from loscar_proto.system.memory import release_freed_memory

FLOAT_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)

ALIGNMENT_BYTES = 16
"""Bytes: each parameter begins at a multiple of them. Compiled code for GPUs takes that for granted and does not look
again after joining."""

MALLOC_TRIM_INTERVAL_BYTES = 1 << 25
"""A model's former memory is returned to the system in pieces of this size."""

FLAT_STORAGE_DEVICE_TYPES = ("cpu", *GPU_DEVICE_TYPES)
"""Types of devices on which several storages may lie in one piece of memory."""


@dataclass(frozen=True, slots=True)
class StorageMap:
    """Where parameters lie.

    A *stretch* is a range of coordinates that lie in one storage in the model's order, without gaps.

    Attributes:
        storages: flat tensors.
        storage_offsets: for each parameter the number of its storage, and where it begins there.
        pointers: each parameter's address and number of values.
        span_starts: the first coordinate of each stretch, and the number of coordinates.
        span_storage: the number of each stretch's storage.
        span_shift: what to add to its coordinates for their places there.
    """

    storages: tuple[Tensor, ...]
    storage_offsets: tuple[tuple[int, int], ...]
    pointers: tuple[tuple[int, int], ...]
    span_starts: NDArray[np.int64]
    span_storage: NDArray[np.int64]
    span_shift: NDArray[np.int64]


class FlatModel:
    """Reads and writes a module's state as the protocol sees it: as one vector of parameters and one of statistics.

    Args:
        module: its trainable parameters move to flat storage at once; their values do not change.
        read_buffers: names of untrained tensors that travel in any case.
        sizes: of what is merged and copied at a time, and of the untrained tensors that travel.
        sync_frozen: If False, other untrained tensors stay as they are here, and may differ between workers.
        metadata: see `Layout`.

    Attributes:
        layout: names, shapes and dtypes.
        total_parameters: coordinates of the whole module, also in a view that `part` has made.
        change_detector: notices what would be trained and not averaged.
        shadow_weights: those that optimizers keep.
        constraints: what the training loop enforces on the weights.

    Raises:
        ConfigError: nothing is trainable, or a name or dtype does not fit.
    """

    def __init__(
        self,
        module: nn.Module,
        extra_buffers: Iterable[str] = (),
        sizes: Sizes = Sizes(),
        *,
        sync_frozen: bool = True,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self._sizes = sizes
        *_, module = iter_wrapped_modules(module)
        _require_whole(module)
        named: list[tuple[str, Tensor]] = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        for name, parameter in named:
            if parameter.dtype not in FLOAT_DTYPES:
                raise ConfigError(f"parameter {name} has dtype {parameter.dtype}, which cannot be averaged").with_hint(
                    "freeze it, or keep complex numbers as pairs, of which `torch.view_as_complex` makes them"
                )
        self.total_parameters = sum(p.numel() for _, p in named)
        self._names, self._parameters = [n for n, _ in named], [p for _, p in named]
        kept, self._frozen = classify_tensors(module, set(extra_buffers), sizes, sync_frozen=sync_frozen)
        self._statistics = BufferSync(kept)
        self.layout = Layout(
            tuple(make_tensor_spec(n, p) for n, p in named),
            tuple(k.spec for k in kept),
            fingerprint_tensors(self._frozen),
            metadata,
        )
        self._first = 0
        self._memory = _placed(self._parameters)
        self.shadow_weights = ShadowWeights(self._parameters, self.storage_offsets)
        self.constraints = WeightConstraints(self._parameters, self.shadow_weights.is_tracking)
        self._parts: list[FlatModel] = []
        self.change_detector = ModelChangeDetector(module, dict(named))

    @property
    def storages(self) -> tuple[Tensor, ...]:
        """The parameters' memory: a flat tensor per device and dtype, or per parameter after `release`."""
        return self._memory.storages

    @property
    def storage_offsets(self) -> tuple[tuple[int, int], ...]:
        """For each parameter the number of its storage, and where it begins there."""
        return self._memory.storage_offsets

    @property
    def versions(self) -> list[int]:
        """Counters that grow when this view writes to the parameters; optimizers do not change them."""
        return [storage._version for storage in self.storages]

    def unflatten(self) -> None:
        """Give each parameter memory of its own again, so that it can be freed and saved by itself.

        All stay where they are if there is no room for a second model, or if one was moved by others.
        """
        self.shadow_weights.close()
        with suppress(ModelChangedError, RuntimeError):
            self.reattach_parameters()
            memory = _placed(self._parameters, apart=True)
            for view in (self, *self._parts):
                view._memory = memory

    def shard_view(self, shard: Shard) -> FlatModel:
        """A view of the coordinates of one shard, numbered from 0; shard 0 has the statistics.

        Raises:
            ConfigError: there are fewer coordinates than shards.
        """
        part = copy(self)  # shares the storages
        self._parts.append(part)
        part.layout = shard.slice_layout(self.layout)
        part._first, _ = shard.coordinate_range(self.layout.num_parameters)
        part._statistics = self._statistics if shard.index == 0 else BufferSync()
        return part

    def reattach_parameters(self) -> None:
        """Take parameters back that were given other memory, as by `p.data = …`, with the values that they have there.

        Raises:
            ModelChangedError: one has another size, dtype or device (`.to()`, `.half()` after joining).
        """
        for number, (p, (pointer, size)) in enumerate(zip(self._parameters, self._memory.pointers, strict=True)):
            if (p.data_ptr() != pointer or p.numel() != size) and size:
                place, start = self.storage_offsets[number]
                storage = self.storages[place]
                if (p.numel(), p.dtype, p.device) != (size, storage.dtype, storage.device):
                    raise ModelChangedError(
                        f"parameter {self._names[number]} was moved or cast after joining: the run would train another "
                        "copy"
                    )
                p.data = _own_tensor(storage, start, p.shape).copy_(p.data)

    # --- selections -----------------------------------------------------------------------------------------

    def select(self, indices: Indices | slice | None) -> PreparedSelection:
        """Prepare a selection (all coordinates, a range, or explicit ones) for gathers and scatters: split it by
        storage."""
        all_ = slice(0, self.layout.num_parameters) if indices is None else indices
        span = range(all_.start, all_.stop) if isinstance(all_, slice) else all_
        if self._first:
            first = self._first
            span = range(first + span.start, first + span.stop) if isinstance(span, range) else first + span
        if self.is_contiguous:
            if isinstance(span, range):
                return PreparedSelection(len(span), ((0, slice(span.start, span.stop), None),))
            return PreparedSelection(span.size, ((0, torch.from_numpy(span), None),))
        if isinstance(span, range):
            return self._select_range(span)
        logical = span
        stretch = np.searchsorted(self._memory.span_starts, logical, side="right") - 1
        storage_of = self._memory.span_storage[stretch]
        local = logical + self._memory.span_shift[stretch]
        pieces = []
        for number in range(len(self.storages)):
            among = np.flatnonzero(storage_of == number)
            if among.size:
                where = torch.from_numpy(local[among])
                pieces.append((number, where, None if among.size == logical.size else torch.from_numpy(among)))
        return PreparedSelection(logical.size, tuple(pieces))

    def select_round(self, plan: RoundPlan, indices: Indices | slice, seed: int) -> PreparedSelection:
        """As `select`, for the coordinates `where` of a round. A sweep's are computed on the model's GPU if there is
        one, so that they do not travel."""
        on_gpu = self.is_contiguous and self.storages[0].device.type in GPU_DEVICE_TYPES
        if isinstance(indices, slice) or plan.selection is not SelectionKind.SWEEP or not on_gpu:
            return self.select(indices)
        length = sweep_length(self.layout.num_parameters, plan.count)
        swept = SweepIndex(range(indices.size), length, seed, plan.round, self._first)
        return PreparedSelection(indices.size, ((0, swept, None),))

    def _select_range(self, span: range) -> PreparedSelection:
        """Split a range into ranges of the storages, which have their coordinates in the model's order."""
        pieces: list[tuple[int, slice, slice]] = []
        first = int(np.searchsorted(self._memory.span_starts, span.start, side="right")) - 1
        for stretch in range(first, len(self._memory.span_storage)):
            start, stop = (
                min(max(int(at), span.start), span.stop) for at in self._memory.span_starts[stretch : stretch + 2]
            )
            if start >= span.stop:
                break
            if start < stop:
                number, shift = int(self._memory.span_storage[stretch]), int(self._memory.span_shift[stretch])
                pieces.append(
                    (number, slice(start + shift, stop + shift), slice(start - span.start, stop - span.start))
                )
        return PreparedSelection(len(span), tuple(pieces))

    @property
    def is_contiguous(self) -> bool:
        """Whether there is one storage, which has the model's coordinates in its order and nothing else."""
        return len(self._memory.span_storage) == 1

    def gather(
        self,
        selection: PreparedSelection,
        pool: ArrayPool | None = None,
        anchor: Callable[[slice], Floats] | None = None,
    ) -> HostCopy:
        """Copy the selected values out; on a GPU this only queues the copy, `HostCopy.values` waits for it.

        Args:
            pool: provide the memory.
            anchor: see `HostCopy`.
        """
        copy = HostCopy(selection.size, pool or ArrayPool(), anchor)
        for _ in self.gather_incrementally(selection, copy, lambda: False):
            pass
        return copy

    def gather_incrementally(
        self, selection: PreparedSelection, out: HostCopy, should_pause: Callable[[], bool] = lambda: True
    ) -> Iterator[None]:
        """As `gather`, with pauses in which the model may be trained.

        Args:
            should_pause: whether to pause; asked after every `Sizes.gather_block_size` coordinates.
        """
        self.reattach_parameters()
        for piece, (number, where, among) in enumerate(selection.storage_indexers):
            storage = self.storages[number]
            for here in iter_chunks(storage, where, self._sizes.gather_block_size):
                if (piece or here.start) and should_pause():
                    yield
                    self.reattach_parameters()
                values = read_at(storage, index_for_chunk(where, here, storage.device)).float()
                out.add(values, here if among is None else index_for_chunk(among, here))

    @staticmethod
    def split_by_storage(selection: PreparedSelection, values: Floats) -> list[Tensor]:
        """K float32 values as tensors, one per piece, for a merge.

        They stay in the host's memory: many may have to wait for the end of a step, and a GPU has no room for that.
        """
        source = torch.from_numpy(np.require(values, requirements="W"))  # a method may return what it was lent
        return [
            source if among is None else source[among] if isinstance(among, slice) else source.index_select(0, among)
            for _, _, among in selection.storage_indexers
        ]

    @property
    def has_float64(self) -> bool:
        """Whether the model has float64 parameters."""
        return any(storage.dtype is torch.float64 for storage in self.storages)

    def read_chunks(self, selection: PreparedSelection) -> Iterator[tuple[Tensor, int, slice]]:
        """The selected values, `Sizes.merge_block_size` at a time: float32 on their device, with the number of their piece, and
        their positions in that piece."""
        self.reattach_parameters()
        for piece, (number, where, _) in enumerate(selection.storage_indexers):
            storage = self.storages[number]
            for here in iter_chunks(storage, where, self._sizes.merge_block_size):
                yield read_at(storage, index_for_chunk(where, here, storage.device)).float(), piece, here

    def update_values(self, selection: PreparedSelection, update_fn: Callable[[Tensor, int, slice], Tensor]) -> None:
        """Replace the selected values by a function of them, `Sizes.merge_block_size` coordinates at a time.

        Args:
            update_fn: called with what `read` provides; returns the new values, on any device.
        """
        for _ in self.update_incrementally(selection, update_fn, lambda: False):
            pass

    def update_incrementally(
        self,
        selection: PreparedSelection,
        update_fn: Callable[[Tensor, int, slice], Tensor],
        should_pause: Callable[[], bool],
    ) -> Iterator[None]:
        """As `change`, with pauses in which the model may be trained.

        Args:
            should_pause: whether to pause; asked after every `Sizes.merge_block_size` coordinates. After a pause all parameters are looked
                at, which takes longer than these coordinates if there are hundreds.
        """
        self.reattach_parameters()
        self.shadow_weights.scan(self.storages)
        for piece, (number, where, _) in enumerate(selection.storage_indexers):
            storage = self.storages[number]
            for here in iter_chunks(storage, where, self._sizes.merge_block_size):
                if (piece or here.start) and should_pause():
                    yield
                    self.reattach_parameters()
                    self.shadow_weights.scan(self.storages)
                part = index_for_chunk(where, here, storage.device)
                with torch.no_grad():
                    before = read_at(storage, part).float()
                    after = update_fn(before, piece, here)
                    for copy_ in self.shadow_weights.for_storage(number):
                        write_at(copy_, part, read_at(copy_, part).float() + (after.to(before) - before))
                    write_at(storage, part, after)

    # --- whole states ---------------------------------------------------------------------------------------

    def synchronize_devices(self) -> None:
        """Wait until the devices have done what they were told so far, copies included."""
        for storage in self.storages:
            storage[:1].cpu()

    def read_parameters(self) -> Floats:
        """All parameters in logical order, a new d float32 array."""
        selected = self.select(None)
        copy = HostCopy(selected.size, ArrayPool())
        for _ in self.gather_incrementally(selected, copy):
            copy.values()  # frees pinned memory for the rest: PyTorch never gives it back
        return copy.values()

    def round_to_float32(self) -> None:
        """Round wider values to float32, which the run has."""
        self.update_values(self.select(None), lambda live, *_: live)

    def load_parameters(self, values: Floats) -> None:
        """Give all parameters these values, d float32 in logical order."""
        selected = self.select(None)
        pieces = self.split_by_storage(selected, values)
        self.update_values(selected, lambda live, piece, here: copy_to_device(pieces[piece][here], live.device))
        self.shadow_weights.reset_to_model(self.storages)

    def restore(self, vector: Floats | None, buffers: Floats) -> bool:
        """Give parameters and statistics these values again, wherever they are by now; None keeps the parameters.

        Returns:
            Whether any had others.
        """
        before, start = self.read_buffers(), 0
        self.load_buffers(buffers)
        changed = not np.array_equal(before, self.read_buffers(), equal_nan=True)
        if vector is None:
            return changed
        for tensor in self._parameters:
            values = torch.from_numpy(vector[start : start + tensor.numel()]).view(tensor.shape)
            start += tensor.numel()
            # In pieces, since a narrower dtype takes a copy; on a GPU each piece would take a wait.
            pieces = 1 + tensor.numel() // self._sizes.gather_block_size if tensor.is_cpu else 1
            both = (each.view(each.shape or 1).chunk(pieces) for each in (tensor.detach(), values))
            for live, piece in zip(*both, strict=True):
                if not torch.equal(live, own := piece.to(live)):
                    changed = True
                    live.copy_(own)
        self.constraints.apply()
        return changed

    @contextmanager
    def swap_values(self, vector: Floats, buffers: Floats) -> Iterator[None]:
        """Within the block the model has these values; after it, its own again, bit for bit."""
        self.reattach_parameters()
        self.shadow_weights.scan(self.storages)
        tensors = [*self.storages, *self.shadow_weights.tensors]
        own = [tensor.to("cpu", copy=True) for tensor in tensors]  # a GPU may have no room for a second model
        put_back = self._statistics.back_up()
        try:
            self.load_parameters(vector)
            self.load_buffers(buffers)
            self.constraints.apply()
            self.reattach_parameters()  # A projection may have given parameters other memory.
            yield
        finally:
            with torch.no_grad():
                for tensor, values in zip(tensors, own, strict=True):
                    tensor.copy_(values)
            put_back()

    def read_buffers(self) -> Floats:
        """All statistics in order, a new float32 array."""
        return self.copy_buffers().values()

    def copy_buffers(self) -> HostCopy:
        """The same on their way to the host, as `gather`."""
        copy = HostCopy(self._statistics.size, ArrayPool())
        self._statistics.copy_to(copy.add)
        return copy

    def load_buffers(self, values: Floats, *, global_values: Floats | None = None, only_changed: bool = False) -> None:
        """Give the model these statistics; see `BufferSync.load`."""
        self._statistics.load(values, global_values=global_values, only_changed=only_changed)

    def broadcast_buffers(self, broadcast: Callable[[Tensor], None]) -> None:
        """Let `share` replace all statistics: vectors on their devices."""
        self._statistics.broadcast(broadcast)

    def fingerprint_frozen(self) -> tuple[TensorSpec, ...]:
        """The layout's frozen tensors, with new sketches of those that training has changed since."""
        return fingerprint_tensors(self._frozen, self.layout.frozen)


def _placed(parameters: Sequence[Tensor], *, apart: bool = False) -> StorageMap:
    """Move parameters to flat storages; from a GPU through the host, since it may have no room for a second model.

    Args:
        apart: each to one of its own. Then all stay where they are if there is no room for a second model.
    """
    keys: dict[tuple[torch.device, torch.dtype, int | None], int] = {}
    sizes: list[int] = []
    places: list[tuple[int, int]] = []
    for number, p in enumerate(parameters):
        own = number if apart or p.device.type not in FLAT_STORAGE_DEVICE_TYPES else None
        storage = keys.setdefault((p.device, p.dtype, own), len(keys))
        if storage == len(sizes):
            sizes.append(0)
        start = sizes[storage] + -sizes[storage] % (ALIGNMENT_BYTES // p.itemsize)
        places.append((storage, start))
        sizes[storage] = start + p.numel()
    with torch.no_grad():
        lifted: dict[Tensor, Tensor] = {}
        for p in parameters:
            if not apart and p.device.type not in ("cpu", "meta"):
                lifted[p] = p.detach().cpu()
                p.data = p.new_empty(0)  # not on the host: DDP would no longer see its gradients
        try:
            storages = tuple(  # zeros, since the gaps are copied and compared with the rest
                torch.zeros(size, device=device, dtype=dtype)
                for (device, dtype, _), size in zip(keys, sizes, strict=True)
            )
        except RuntimeError:
            for p, values in lifted.items():
                p.data = values.to(p.device)
            raise
        freed = 0
        for p, (storage, start) in zip(parameters, places, strict=True):
            values = lifted.pop(p, p.data)
            p.data = _own_tensor(storages[storage], start, values.shape).copy_(values)
            freed += values.nbytes
            del values
            if (
                freed >= MALLOC_TRIM_INTERVAL_BYTES
            ):  # otherwise the C library may keep a whole model until the run's start
                release_freed_memory()
                freed = 0
    starts = [0, *accumulate(p.numel() for p in parameters)]
    shifts = [(storage, start - first) for (storage, start), first in zip(places, starts, strict=False)]
    # Where the storage's order differs from the model's: one stretch, unless there are gaps or several storages.
    new = [i for i, shift in enumerate(shifts) if i == 0 or shift != shifts[i - 1]]
    return StorageMap(
        storages,
        tuple(places),
        tuple((p.data_ptr(), p.numel()) for p in parameters),
        np.array([*(starts[i] for i in new), starts[-1]], np.int64),
        np.array([shifts[i][0] for i in new], np.int64),
        np.array([shifts[i][1] for i in new], np.int64),
    )


def _own_tensor(storage: Tensor, start: int, shape: torch.Size) -> Tensor:
    """A part of a flat tensor, as one that has no others beside it.

    Several libraries take parameters that are views of one storage for tied weights, and save only one of them.
    """
    if storage.device.type not in FLAT_STORAGE_DEVICE_TYPES:
        return storage.view(shape)
    first, last = (at * storage.itemsize for at in (start, start + shape.numel()))
    own = torch.empty(0, device=storage.device, dtype=storage.dtype)
    return own.set_(storage.untyped_storage()[first:last]).view(shape)


def iter_wrapped_modules(module: nn.Module) -> Iterator[nn.Module]:
    """The module, and what is in it if it is a wrapper: `torch.compile` and DDP name the tensors differently."""
    inner: nn.Module | None = module
    while inner is not None:
        yield inner
        inner = inner.module if isinstance(inner, DistributedDataParallel) else getattr(inner, "_orig_mod", None)


def _require_whole(module: nn.Module) -> None:
    """Raises ConfigError if parts of the model are elsewhere: in other processes, or not in memory."""
    tensors = [*module.named_parameters(), *module.named_buffers()]
    for name, tensor in tensors:
        if is_lazy(tensor):
            raise ConfigError(f"{name} has no shape yet").with_hint("run the model once before joining")
        if tensor.is_meta and not all(other.is_meta for _, other in tensors):
            raise ConfigError(f"{name} has no values here: it is on the meta device").with_hint(
                "offloaded layers are not supported: load the whole model into the memory of the machine or its GPUs, "
                "without `cpu` or `disk` in accelerate's device_map"
            )
    of_fsdp = any("_fsdp_wrapped_module" in name for name, _ in module.named_modules())
    for name, parameter in module.named_parameters():
        if of_fsdp or hasattr(parameter, "device_mesh"):  # the second is what a DTensor has
            raise ConfigError(f"this process has only a part of parameter {name}: the model is sharded").with_hint(
                "FSDP and DTensors are not supported; each process needs the whole model, as with "
                "DistributedDataParallel"
            )
