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

from loscar._torch.buffers import Statistics, describe, sketched, sort_out
from loscar._torch.change_detection import ModelWatch
from loscar._torch.constraints import WeightConstraints
from loscar._torch.indexing import GPUS, HostCopy, Selected, Swept, part_on, passes, read_at, uploaded, write_at
from loscar._torch.shadow_weights import OptimizerCopies
from loscar_core.array_pool import Buffers
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.protocol.layout import Layout, Segment, Shard
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices, SelectionKind, sweep_length
from loscar_proto.system.memory import return_freed_memory

FLOATING = (torch.float32, torch.bfloat16, torch.float16, torch.float64)

ALIGNMENT = 16
"""Bytes: each parameter begins at a multiple of them. Compiled code for GPUs takes that for granted and does not look
again after joining."""

FREED_BYTES = 1 << 25
"""A model's former memory is returned to the system in pieces of this size."""

SHARED_MEMORY = ("cpu", *GPUS)
"""Types of devices on which several storages may lie in one piece of memory."""


@dataclass(frozen=True, slots=True)
class Memory:
    """Where parameters lie.

    A *stretch* is a range of coordinates that lie in one storage in the model's order, without gaps.

    Attributes:
        storages: flat tensors.
        places: for each parameter the number of its storage, and where it begins there.
        pointers: each parameter's address and number of values.
        starts: the first coordinate of each stretch, and the number of coordinates.
        stretch_storage: the number of each stretch's storage.
        stretch_shift: what to add to its coordinates for their places there.
    """

    storages: tuple[Tensor, ...]
    places: tuple[tuple[int, int], ...]
    pointers: tuple[tuple[int, int], ...]
    starts: NDArray[np.int64]
    stretch_storage: NDArray[np.int64]
    stretch_shift: NDArray[np.int64]


class ModelView:
    """Reads and writes a module's state as the protocol sees it: as one vector of parameters and one of statistics.

    Args:
        module: its trainable parameters move to flat storage at once; their values do not change.
        statistics: names of untrained tensors that travel in any case.
        sizes: of what is merged and copied at a time, and of the untrained tensors that travel.
        own_base: whether other untrained tensors stay as they are here, and may differ between workers.
        metadata: see `Layout`.

    Attributes:
        layout: names, shapes and dtypes.
        whole_dimension: coordinates of the whole module, also in a view that `part` has made.
        watch: notices what would be trained and not averaged.
        copies: those that optimizers keep.
        constraints: what the training loop enforces on the weights.

    Raises:
        ConfigError: nothing is trainable, or a name or dtype does not fit.
    """

    def __init__(
        self,
        module: nn.Module,
        statistics: Iterable[str] = (),
        sizes: Sizes = Sizes(),
        *,
        own_base: bool = False,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self._sizes = sizes
        *_, module = unwrapped(module)
        _require_whole(module)
        named: list[tuple[str, Tensor]] = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        for name, parameter in named:
            if parameter.dtype not in FLOATING:
                raise ConfigError(f"parameter {name} has dtype {parameter.dtype}, which cannot be averaged").with_hint(
                    "freeze it, or keep complex numbers as pairs, of which `torch.view_as_complex` makes them"
                )
        self.whole_dimension = sum(p.numel() for _, p in named)
        self._names, self._parameters = [n for n, _ in named], [p for _, p in named]
        kept, self._frozen = sort_out(module, set(statistics), sizes, own_base=own_base)
        self._statistics = Statistics(kept)
        self.layout = Layout(
            tuple(describe(n, p) for n, p in named), tuple(k.segment for k in kept), sketched(self._frozen), metadata
        )
        self._first = 0
        self._memory = _placed(self._parameters)
        self.copies = OptimizerCopies(self._parameters, self.places)
        self.constraints = WeightConstraints(self._parameters, self.copies.follows)
        self._parts: list[ModelView] = []
        self.watch = ModelWatch(module, dict(named))

    @property
    def storages(self) -> tuple[Tensor, ...]:
        """The parameters' memory: a flat tensor per device and dtype, or per parameter after `release`."""
        return self._memory.storages

    @property
    def places(self) -> tuple[tuple[int, int], ...]:
        """For each parameter the number of its storage, and where it begins there."""
        return self._memory.places

    @property
    def versions(self) -> list[int]:
        """Counters that grow when this view writes to the parameters; optimizers do not change them."""
        return [storage._version for storage in self.storages]

    def release(self) -> None:
        """Give each parameter memory of its own again, so that it can be freed and saved by itself.

        All stay where they are if there is no room for a second model, or if one was moved by others.
        """
        self.copies.close()
        with suppress(ModelChangedError, RuntimeError):
            self.reclaim()
            memory = _placed(self._parameters, apart=True)
            for view in (self, *self._parts):
                view._memory = memory

    def part(self, shard: Shard) -> ModelView:
        """A view of the coordinates of one shard, numbered from 0; shard 0 has the statistics.

        Raises:
            ConfigError: there are fewer coordinates than shards.
        """
        part = copy(self)  # shares the storages
        self._parts.append(part)
        part.layout = shard.layout(self.layout)
        part._first, _ = shard.span(self.layout.dimension)
        part._statistics = self._statistics if shard.index == 0 else Statistics()
        return part

    def reclaim(self) -> None:
        """Take parameters back that were given other memory, as by `p.data = …`, with the values that they have there.

        Raises:
            ModelChangedError: one has another size, dtype or device (`.to()`, `.half()` after joining).
        """
        for number, (p, (pointer, size)) in enumerate(zip(self._parameters, self._memory.pointers, strict=True)):
            if (p.data_ptr() != pointer or p.numel() != size) and size:
                place, start = self.places[number]
                storage = self.storages[place]
                if (p.numel(), p.dtype, p.device) != (size, storage.dtype, storage.device):
                    raise ModelChangedError(
                        f"parameter {self._names[number]} was moved or cast after joining: the run would train another "
                        "copy"
                    )
                p.data = _own_tensor(storage, start, p.shape).copy_(p.data)

    # --- selections -----------------------------------------------------------------------------------------

    def select(self, indices: Indices | slice | None) -> Selected:
        """Prepare a selection (all coordinates, a range, or explicit ones) for gathers and scatters: split it by
        storage."""
        all_ = slice(0, self.layout.dimension) if indices is None else indices
        span = range(all_.start, all_.stop) if isinstance(all_, slice) else all_
        if self._first:
            first = self._first
            span = range(first + span.start, first + span.stop) if isinstance(span, range) else first + span
        if self.in_order:
            if isinstance(span, range):
                return Selected(len(span), ((0, slice(span.start, span.stop), None),))
            return Selected(span.size, ((0, torch.from_numpy(span), None),))
        if isinstance(span, range):
            return self._select_range(span)
        logical = span
        stretch = np.searchsorted(self._memory.starts, logical, side="right") - 1
        storage_of = self._memory.stretch_storage[stretch]
        local = logical + self._memory.stretch_shift[stretch]
        pieces = []
        for number in range(len(self.storages)):
            among = np.flatnonzero(storage_of == number)
            if among.size:
                where = torch.from_numpy(local[among])
                pieces.append((number, where, None if among.size == logical.size else torch.from_numpy(among)))
        return Selected(logical.size, tuple(pieces))

    def select_round(self, plan: RoundPlan, where: Indices | slice, seed: int) -> Selected:
        """As `select`, for the coordinates `where` of a round. A sweep's are computed on the model's GPU if there is
        one, so that they do not travel."""
        on_gpu = self.in_order and self.storages[0].device.type in GPUS
        if isinstance(where, slice) or plan.selection is not SelectionKind.SWEEP or not on_gpu:
            return self.select(where)
        length = sweep_length(self.layout.dimension, plan.count)
        swept = Swept(range(where.size), length, seed, plan.round, self._first)
        return Selected(where.size, ((0, swept, None),))

    def _select_range(self, span: range) -> Selected:
        """Split a range into ranges of the storages, which have their coordinates in the model's order."""
        pieces: list[tuple[int, slice, slice]] = []
        first = int(np.searchsorted(self._memory.starts, span.start, side="right")) - 1
        for stretch in range(first, len(self._memory.stretch_storage)):
            start, stop = (
                min(max(int(at), span.start), span.stop) for at in self._memory.starts[stretch : stretch + 2]
            )
            if start >= span.stop:
                break
            if start < stop:
                number, shift = int(self._memory.stretch_storage[stretch]), int(self._memory.stretch_shift[stretch])
                pieces.append(
                    (number, slice(start + shift, stop + shift), slice(start - span.start, stop - span.start))
                )
        return Selected(len(span), tuple(pieces))

    @property
    def in_order(self) -> bool:
        """Whether there is one storage, which has the model's coordinates in its order and nothing else."""
        return len(self._memory.stretch_storage) == 1

    def gather(
        self, selected: Selected, buffers: Buffers | None = None, anchor: Callable[[slice], Floats] | None = None
    ) -> HostCopy:
        """Copy the selected values out; on a GPU this only queues the copy, `HostCopy.values` waits for it.

        Args:
            buffers: provide the memory.
            anchor: see `HostCopy`.
        """
        copy = HostCopy(selected.size, buffers or Buffers(), anchor)
        for _ in self.gathering(selected, copy, lambda: False):
            pass
        return copy

    def gathering(self, selected: Selected, into: HostCopy, due: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """As `gather`, with pauses in which the model may be trained.

        Args:
            due: whether to pause; asked after every `Sizes.gathered` coordinates.
        """
        self.reclaim()
        for piece, (number, where, among) in enumerate(selected.pieces):
            storage = self.storages[number]
            for here in passes(storage, where, self._sizes.gathered):
                if (piece or here.start) and due():
                    yield
                    self.reclaim()
                values = read_at(storage, part_on(where, here, storage.device)).float()
                into.add(values, here if among is None else part_on(among, here))

    @staticmethod
    def prepare(selected: Selected, values: Floats) -> list[Tensor]:
        """K float32 values as tensors, one per piece, for a merge.

        They stay in the host's memory: many may have to wait for the end of a step, and a GPU has no room for that.
        """
        source = torch.from_numpy(np.require(values, requirements="W"))  # a method may return what it was lent
        return [
            source if among is None else source[among] if isinstance(among, slice) else source.index_select(0, among)
            for _, _, among in selected.pieces
        ]

    @property
    def wider(self) -> bool:
        """Whether the model has float64 parameters."""
        return any(storage.dtype is torch.float64 for storage in self.storages)

    def read(self, selected: Selected) -> Iterator[tuple[Tensor, int, slice]]:
        """The selected values, `Sizes.merged` at a time: float32 on their device, with the number of their piece, and
        their positions in that piece."""
        self.reclaim()
        for piece, (number, where, _) in enumerate(selected.pieces):
            storage = self.storages[number]
            for here in passes(storage, where, self._sizes.merged):
                yield read_at(storage, part_on(where, here, storage.device)).float(), piece, here

    def change(self, selected: Selected, new: Callable[[Tensor, int, slice], Tensor]) -> None:
        """Replace the selected values by a function of them, `Sizes.merged` coordinates at a time.

        Args:
            new: called with what `read` provides; returns the new values, on any device.
        """
        for _ in self.changing(selected, new, lambda: False):
            pass

    def changing(
        self, selected: Selected, new: Callable[[Tensor, int, slice], Tensor], due: Callable[[], bool]
    ) -> Iterator[None]:
        """As `change`, with pauses in which the model may be trained.

        Args:
            due: whether to pause; asked after every `Sizes.merged` coordinates. After a pause all parameters are looked
                at, which takes longer than these coordinates if there are hundreds.
        """
        self.reclaim()
        self.copies.look(self.storages)
        for piece, (number, where, _) in enumerate(selected.pieces):
            storage = self.storages[number]
            for here in passes(storage, where, self._sizes.merged):
                if (piece or here.start) and due():
                    yield
                    self.reclaim()
                    self.copies.look(self.storages)
                part = part_on(where, here, storage.device)
                with torch.no_grad():
                    before = read_at(storage, part).float()
                    after = new(before, piece, here)
                    for copy_ in self.copies.of(number):
                        write_at(copy_, part, read_at(copy_, part).float() + (after.to(before) - before))
                    write_at(storage, part, after)

    # --- whole states ---------------------------------------------------------------------------------------

    def wait(self) -> None:
        """Wait until the devices have done what they were told so far, copies included."""
        for storage in self.storages:
            storage[:1].cpu()

    def vector(self) -> Floats:
        """All parameters in logical order, a new d float32 array."""
        selected = self.select(None)
        copy = HostCopy(selected.size, Buffers())
        for _ in self.gathering(selected, copy):
            copy.values()  # frees pinned memory for the rest: PyTorch never gives it back
        return copy.values()

    def round(self) -> None:
        """Round wider values to float32, which the run has."""
        self.change(self.select(None), lambda live, *_: live)

    def load_vector(self, values: Floats) -> None:
        """Give all parameters these values, d float32 in logical order."""
        selected = self.select(None)
        pieces = self.prepare(selected, values)
        self.change(selected, lambda live, piece, here: uploaded(pieces[piece][here], live.device))
        self.copies.level(self.storages)

    def put_back(self, vector: Floats | None, statistics: Floats) -> bool:
        """Give parameters and statistics these values again, wherever they are by now; None keeps the parameters.

        Returns:
            Whether any had others.
        """
        before, start = self.statistics(), 0
        self.load_statistics(statistics)
        changed = not np.array_equal(before, self.statistics(), equal_nan=True)
        if vector is None:
            return changed
        for tensor in self._parameters:
            values = torch.from_numpy(vector[start : start + tensor.numel()]).view(tensor.shape)
            start += tensor.numel()
            # In pieces, since a narrower dtype takes a copy; on a GPU each piece would take a wait.
            pieces = 1 + tensor.numel() // self._sizes.gathered if tensor.is_cpu else 1
            both = (each.view(each.shape or 1).chunk(pieces) for each in (tensor.detach(), values))
            for live, piece in zip(*both, strict=True):
                if not torch.equal(live, own := piece.to(live)):
                    changed = True
                    live.copy_(own)
        self.constraints.apply()
        return changed

    @contextmanager
    def replaced(self, vector: Floats, statistics: Floats) -> Iterator[None]:
        """Within the block the model has these values; after it, its own again, bit for bit."""
        self.reclaim()
        self.copies.look(self.storages)
        tensors = [*self.storages, *self.copies.tensors]
        own = [tensor.to("cpu", copy=True) for tensor in tensors]  # a GPU may have no room for a second model
        put_back = self._statistics.keep()
        try:
            self.load_vector(vector)
            self.load_statistics(statistics)
            self.constraints.apply()
            self.reclaim()  # A projection may have given parameters other memory.
            yield
        finally:
            with torch.no_grad():
                for tensor, values in zip(tensors, own, strict=True):
                    tensor.copy_(values)
            put_back()

    def statistics(self) -> Floats:
        """All statistics in order, a new float32 array."""
        return self.copy_statistics().values()

    def copy_statistics(self) -> HostCopy:
        """The same on their way to the host, as `gather`."""
        copy = HostCopy(self._statistics.size, Buffers())
        self._statistics.copy(copy.add)
        return copy

    def load_statistics(self, values: Floats, *, run: Floats | None = None, only_changed: bool = False) -> None:
        """Give the model these statistics; see `Statistics.load`."""
        self._statistics.load(values, run=run, only_changed=only_changed)

    def share_statistics(self, share: Callable[[Tensor], None]) -> None:
        """Let `share` replace all statistics: vectors on their devices."""
        self._statistics.share(share)

    def frozen(self) -> tuple[Segment, ...]:
        """The layout's frozen tensors, with new sketches of those that training has changed since."""
        return sketched(self._frozen, self.layout.frozen)


def _placed(parameters: Sequence[Tensor], *, apart: bool = False) -> Memory:
    """Move parameters to flat storages; from a GPU through the host, since it may have no room for a second model.

    Args:
        apart: each to one of its own. Then all stay where they are if there is no room for a second model.
    """
    keys: dict[tuple[torch.device, torch.dtype, int | None], int] = {}
    sizes: list[int] = []
    places: list[tuple[int, int]] = []
    for number, p in enumerate(parameters):
        own = number if apart or p.device.type not in SHARED_MEMORY else None
        storage = keys.setdefault((p.device, p.dtype, own), len(keys))
        if storage == len(sizes):
            sizes.append(0)
        start = sizes[storage] + -sizes[storage] % (ALIGNMENT // p.itemsize)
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
            if freed >= FREED_BYTES:  # otherwise the C library may keep a whole model until the run's start
                return_freed_memory()
                freed = 0
    starts = [0, *accumulate(p.numel() for p in parameters)]
    shifts = [(storage, start - first) for (storage, start), first in zip(places, starts, strict=False)]
    # Where the storage's order differs from the model's: one stretch, unless there are gaps or several storages.
    new = [i for i, shift in enumerate(shifts) if i == 0 or shift != shifts[i - 1]]
    return Memory(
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
    if storage.device.type not in SHARED_MEMORY:
        return storage.view(shape)
    first, last = (at * storage.itemsize for at in (start, start + shape.numel()))
    own = torch.empty(0, device=storage.device, dtype=storage.dtype)
    return own.set_(storage.untyped_storage()[first:last]).view(shape)


def unwrapped(module: nn.Module) -> Iterator[nn.Module]:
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
