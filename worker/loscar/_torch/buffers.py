"""The tensors of a model that no optimizer moves: which of them travel, and how the others are compared.

Processors, devices and versions of torch round differently. So a table that each worker computes for itself is not
quite the same everywhere. Therefore buffers travel with the model, and those that training changes are averaged. They
are the layout's *statistics*.

Frozen weights may be too large for that, and each worker has them already. They are compared by sketches: a tensor's
length, its projection on a fixed direction, and a few of its values. What hardly differs has sketches that hardly
differ, while a checksum of rounded values would differ wherever two of them lie on either side of a border.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import groupby, pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from loscar._torch.indexing import uploaded
from loscar_core.compression.integers import DIGITS, digits_of, numbers_of
from loscar_core.errors import ConfigError
from loscar_core.protocol.layout import SAMPLES, Segment, offsets
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.sizes import Sizes

log = logging.getLogger("loscar.worker")

ROW, ROWS = 1 << 12, 1 << 8
"""Values that a sketch multiplies by the same directions, and how many such rows it takes at a time: so it needs no
copy of a large model."""

MOST = 1e15
"""Stands for NaN, infinity and larger values in sketches."""


@dataclass(frozen=True, slots=True)
class Kept:
    """A tensor by its module and name, since a module may assign a new one at any time."""

    owner: nn.Module
    key: str
    segment: Segment

    @property
    def tensor(self) -> Tensor | None:
        """The tensor; None if the module has none of this shape any more, as where a cache has grown."""
        found = getattr(self.owner, self.key, None)
        found = _real(found.detach()) if isinstance(found, Tensor) else None
        return found if found is not None and found.shape == self.segment.shape else None

    def set(self, tensor: Tensor, values: Tensor) -> None:
        """Give its `tensor` other values, of the same shape and device."""
        if any(stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape, strict=True)):
            setattr(self.owner, self.key, values.to(tensor))  # expanded: several of its values share their memory
        else:
            tensor.copy_(values)


class Statistics:
    """The tensors that travel beside the parameters, as one float32 vector.

    Args:
        kept: in the vector's order.

    Attributes:
        size: of the vector.
    """

    def __init__(self, kept: Sequence[Kept] = ()) -> None:
        starts = offsets(kept.segment for kept in kept)
        self.size = starts[-1]
        self._kept = [(each, slice(*place)) for each, place in zip(kept, pairwise(starts), strict=True)]
        self._run = np.zeros(self.size, np.float32)  # what the tensors were last given
        self._warned = False

    def copy(self, add: Callable[[Tensor, slice], None]) -> None:
        """Hand over all values: float32 vectors on their devices, with their places."""
        start = 0
        for alike, digits in self._groups(self._kept):
            flat = _flat(alike, digits)
            if digits > 1:
                flat = torch.stack(digits_of(flat, digits), -1).reshape(-1).float()
            add(flat, slice(start, start + flat.numel()))
            start += flat.numel()

    def load(self, values: Floats, *, run: Floats | None = None, only_changed: bool = False) -> None:
        """Give the tensors these values.

        Args:
            run: what the run has, if these values are this worker's own.
            only_changed: those that the run has not changed since the last call keep what training has made of them.
        """
        before, self._run = self._run, values if run is None else run

        def same(place: slice) -> bool:
            return np.array_equal(values[place].view(np.int32), before[place].view(np.int32))

        places = {id(kept): place for kept, place in self._kept if not (only_changed and same(place))}
        for alike, digits in self._groups([each for each in self._kept if id(each[0]) in places]):
            new = np.concatenate([values[places[id(kept)]] for kept, _ in alike])
            host = torch.from_numpy(new if digits == 1 else numbers_of(new, digits))
            _write(alike, uploaded(host, alike[0][1].device))

    def share(self, share: Callable[[Tensor], None]) -> None:
        """Let `share` replace all values: vectors on their devices."""
        for alike, digits in self._groups(self._kept):
            flat = _flat(alike, digits)
            share(flat)
            _write(alike, flat)

    def _groups(self, some: Sequence[tuple[Kept, slice]]) -> Iterator[tuple[list[tuple[Kept, Tensor]], int]]:
        """Some of the tensors in their order, in groups of the same device and number of digits. Where a module has
        none of its tensor's shape any more, the run's values stand for it."""
        now = []
        for kept, place in some:
            tensor, digits = kept.tensor, DIGITS.get(kept.segment.dtype, 1)
            if tensor is None:
                self._miss(kept)
                tensor, digits = torch.from_numpy(self._run[place].copy()), 1
            now.append((kept, tensor, digits))
        for (_, digits), group in groupby(now, lambda each: (each[1].device, each[2])):
            yield [(kept, tensor) for kept, tensor, _ in group], digits

    def _miss(self, kept: Kept) -> None:
        """A tensor has another shape now: that is usual for caches, but not for what belongs to the saved model."""
        if kept.segment.saved and not self._warned and isinstance(getattr(kept.owner, kept.key, None), Tensor):
            self._warned = True
            log.warning(
                "the buffer %s has another shape than when this worker joined, and is not averaged. If buffers get "
                "their shapes in the first step, run the model once before joining",
                kept.segment.name,
            )

    def keep(self) -> Callable[[], None]:
        """Copy the tensors; returns what puts the copies back."""
        run, own = self._run, [kept.tensor for kept, _ in self._kept]
        copies = [(tensor, tensor.to("cpu", copy=True)) for tensor in own if tensor is not None]

        def put_back() -> None:
            self._run = run
            with torch.no_grad():
                for tensor, copy in copies:
                    tensor.copy_(copy)

        return put_back


def _flat(alike: Sequence[tuple[Kept, Tensor]], digits: int) -> Tensor:
    return torch.cat([tensor.reshape(-1).to(torch.int64 if digits > 1 else torch.float32) for _, tensor in alike])


def _write(alike: Sequence[tuple[Kept, Tensor]], values: Tensor) -> None:
    start = 0
    with torch.no_grad():
        for kept, tensor in alike:
            kept.set(tensor, values[start : start + tensor.numel()].view(tensor.shape))
            start += tensor.numel()


def sort_out(
    module: nn.Module, named: set[str], sizes: Sizes, *, own_base: bool = False
) -> tuple[list[Kept], list[Kept]]:
    """The untrained tensors that travel, in their order, and those that are compared.

    Those that change come first: running means and variances, and those in `named`. The others follow by their size, so
    that a change of small ones does not touch the parts of large ones. All workers come to the same order. With
    `own_base` the others stay here and are not compared.

    Raises:
        ConfigError: a name in `named` is that of no untrained tensor.
    """
    trained = sum(p.numel() for p in module.parameters() if p.requires_grad)
    first: list[Kept] = []
    state: list[tuple[Kept, Tensor]] = []
    frozen: list[tuple[Kept, Tensor]] = []
    for owner, key, name, tensor, is_state in _untrained(module):
        saved = is_state and key not in owner._non_persistent_buffers_set and not tensor.is_complex()
        real = _real(tensor)
        kept = Kept(owner, key, describe(name, real, saved=saved))
        if name in named or (isinstance(owner, _NormBase) and key in ("running_mean", "running_var")):
            named = named - {name}
            first.append(kept)
        else:
            (state if is_state else frozen).append((kept, real))
    if named:
        raise ConfigError(f"the model has no buffer {min(named)!r} to average")
    if own_base:
        return first, []
    compared = list(frozen)
    travel = []
    for group, room in ((state, max(sizes.buffers, trained)), (frozen, trained)):
        for kept, tensor in sorted(group, key=lambda each: each[0].segment.size):
            room -= kept.segment.size
            plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            if room >= 0 and plain and (tensor.is_floating_point() or tensor.numel() <= sizes.whole_buffer):
                travel.append(kept)
            elif group is state:
                compared.append((kept, tensor))
    travel.sort(key=lambda kept: kept.segment.size)
    return first + travel, [kept for kept, _ in compared]


def _untrained(module: nn.Module) -> Iterator[tuple[nn.Module, str, str, Tensor, bool]]:
    """Each tensor once, with its module, its name there and in the model, and whether it is state and no weight."""
    seen: set[int] = set()
    # Keras keeps running means as parameters without gradient, and its layers are no modules of the model.
    layers: Iterable[Any] = getattr(module, "_flatten_layers", tuple)()
    variables = {id(v.value) for layer in layers for v in getattr(layer, "_non_trainable_variables", ())}
    for prefix, owner in module.named_modules():
        for key, tensor in (*owner._parameters.items(), *owner._buffers.items()):
            if tensor is None or id(tensor) in seen or (key in owner._parameters and tensor.requires_grad):
                continue
            seen.add(id(tensor))
            counter = tensor.dim() < 2 and DIGITS.get(_dtype(tensor), 0) > 1  # quantised weights have narrow types
            is_state = key in owner._buffers or id(tensor) in variables or counter
            yield owner, key, f"{prefix}.{key}".lstrip("."), tensor, is_state


def _real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _dtype(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def describe(name: str, tensor: Tensor, *, saved: bool = True, sketch: Sequence[float] = ()) -> Segment:
    """A tensor as layouts describe it."""
    return Segment(name, tuple(tensor.shape), _dtype(tensor), saved, tuple(sketch))


# --- sketches -----------------------------------------------------------------------------------------------


def sketched(frozen: Sequence[Kept], known: Sequence[Segment] = ()) -> tuple[Segment, ...]:
    """The tensors' descriptions with their sketches. Tensors that consist of others, as quantised ones, give those.

    Args:
        known: earlier results; they stand for tensors whose samples are still the same.
    """
    plain = list(_plain([(kept.segment.name, kept.tensor) for kept in frozen]))
    with torch.no_grad():
        if known:
            now = [_samples(tensor) for _, tensor in plain]
            return tuple(
                before if before.sketch[2:] == tuple(samples.tolist()) else _described(name, tensor, _sketch(tensor))
                for before, (name, tensor), samples in zip(known, plain, now, strict=True)
            )
        found = [_sketch(tensor) for _, tensor in plain]  # first all, since each result waits for a GPU
        return tuple(_described(name, tensor, each) for (name, tensor), each in zip(plain, found, strict=True))


def _described(name: str, tensor: Tensor, sketch: Tensor) -> Segment:
    values = sketch.tolist()
    if not np.isfinite(values[:2]).all():
        values = _sketch(tensor, clean=True).tolist()
    return describe(name, tensor, sketch=values)


def _plain(tensors: Sequence[tuple[str, Tensor | None]]) -> Iterator[tuple[str, Tensor]]:
    for name, tensor in tensors:
        if tensor is None:
            yield name, torch.empty(0, dtype=torch.float32, device="cpu")
        elif hasattr(tensor, "__tensor_flatten__"):
            inner, _ = tensor.__tensor_flatten__()
            yield from _plain([(f"{name}.{each}", getattr(tensor, each)) for each in inner])
        elif tensor.layout is not torch.strided:
            sparse = tensor.detach().to_sparse(layout=torch.sparse_coo).coalesce()
            yield from ((f"{name}.indices", sparse.indices()), (f"{name}.values", sparse.values()))
        else:
            yield name, tensor.detach()


def _sketch(tensor: Tensor, *, clean: bool = False) -> Tensor:
    """Length, projection and samples, float32 on the tensor's device.

    Args:
        clean: replace what is no number.
    """
    flat, signs = tensor.reshape(-1), _signs(tensor.device)
    here: dict[str, Any] = {"device": tensor.device, "dtype": torch.float32}
    memory = torch.empty(min(ROW * ROWS, flat.numel()), **here)  # new pages would cost more than the sums
    squares, projection = torch.zeros(2, **here)
    for number, start in enumerate(range(0, flat.numel(), ROW * ROWS)):
        values = flat[start : start + ROW * ROWS]
        if clean or values.dtype is not torch.float32:
            values = memory[: values.numel()].copy_(values)
        if clean:
            values = values.nan_to_num_(MOST, MOST, -MOST).clamp_(-MOST, MOST)
        whole = values.numel() // ROW
        rows, rest = values[: whole * ROW].view(whole, ROW), values[whole * ROW :]
        squares = squares + torch.linalg.vector_norm(values).square()
        part = (rows.mv(signs) * signs[:whole]).sum() + (rest * signs[: rest.numel()]).sum()
        projection = projection + part * signs[number % ROW]
    return torch.cat((torch.stack((squares.sqrt(), projection)), _samples(tensor)))


def _samples(tensor: Tensor) -> Tensor:
    """Evenly spaced values of a tensor, float32; all if there are few."""
    last, count = tensor.numel() - 1, min(SAMPLES, tensor.numel())
    at = torch.arange(count, device=tensor.device) * last // max(1, count - 1)
    return tensor.reshape(-1)[at].float().nan_to_num(MOST, MOST, -MOST).clamp(-MOST, MOST)


@cache
def _signs(device: torch.device) -> Tensor:
    """The fixed direction: a pseudo-random sign for each place."""
    mixed: NDArray[Any] = np.arange(ROW, dtype=np.uint64) * 0x9E3779B1 % 2**32
    mixed = (mixed ^ mixed >> 15) * 0x85EBCA77 % 2**32
    return torch.from_numpy(np.where(mixed >> 31, -1, 1).astype(np.float32)).to(device)
