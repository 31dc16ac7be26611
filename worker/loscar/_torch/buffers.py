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
from itertools import groupby, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from loscar._torch.indexing import copy_to_device
from loscar_core.compression.integers import DIGITS_PER_DTYPE, join_digits, split_digits
from loscar_core.errors import ConfigError
from loscar_core.protocol.layout import TensorSpec, tensor_offsets
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.sizes import Sizes

log = logging.getLogger("loscar.worker")


@dataclass(frozen=True, slots=True)
class TensorRef:
    """A tensor by its module and name, since a module may assign a new one at any time."""

    owner: nn.Module
    key: str
    spec: TensorSpec

    @property
    def tensor(self) -> Tensor | None:
        """The tensor; None if the module has none of this shape any more, as where a cache has grown."""
        found = getattr(self.owner, self.key, None)
        found = _real(found.detach()) if isinstance(found, Tensor) else None
        return found if found is not None and found.shape == self.spec.shape else None

    def assign(self, tensor: Tensor, values: Tensor) -> None:
        """Give its `tensor` other values, of the same shape and device."""
        if any(stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape, strict=True)):
            setattr(self.owner, self.key, values.to(tensor))  # expanded: several of its values share their memory
        else:
            tensor.copy_(values)


class BufferSync:
    """The tensors that travel beside the parameters, as one float32 vector.

    Args:
        refs: in the vector's order.

    Attributes:
        size: of the vector.
    """

    def __init__(self, refs: Sequence[TensorRef] = ()) -> None:
        starts = tensor_offsets(kept.spec for kept in refs)
        self.size = starts[-1]
        self._kept = [(each, slice(*place)) for each, place in zip(refs, pairwise(starts), strict=True)]
        self._run = np.zeros(self.size, np.float32)  # what the tensors were last given
        self._warned = False

    def copy_to(self, add: Callable[[Tensor, slice], None]) -> None:
        """Hand over all values: float32 vectors on their devices, with their places."""
        start = 0
        for alike, digits in self._groups(self._kept):
            flat = _flat(alike, digits)
            if digits > 1:
                flat = torch.stack(split_digits(flat, digits), -1).reshape(-1).float()
            add(flat, slice(start, start + flat.numel()))
            start += flat.numel()

    def load(self, values: Floats, *, global_values: Floats | None = None, only_changed: bool = False) -> None:
        """Give the tensors these values.

        Args:
            global_values: what the run has, if these values are this worker's own.
            only_changed: those that the run has not changed since the last call keep what training has made of them.
        """
        before, self._run = self._run, values if global_values is None else global_values

        def same(place: slice) -> bool:
            return np.array_equal(values[place].view(np.int32), before[place].view(np.int32))

        places = {id(kept): place for kept, place in self._kept if not (only_changed and same(place))}
        for alike, digits in self._groups([each for each in self._kept if id(each[0]) in places]):
            new = np.concatenate([values[places[id(kept)]] for kept, _ in alike])
            host = torch.from_numpy(new if digits == 1 else join_digits(new, digits))
            _write(alike, copy_to_device(host, alike[0][1].device))

    def broadcast(self, broadcast: Callable[[Tensor], None]) -> None:
        """Let `share` replace all values: vectors on their devices."""
        for alike, digits in self._groups(self._kept):
            flat = _flat(alike, digits)
            broadcast(flat)
            _write(alike, flat)

    def _groups(self, some: Sequence[tuple[TensorRef, slice]]) -> Iterator[tuple[list[tuple[TensorRef, Tensor]], int]]:
        """Some of the tensors in their order, in groups of the same device and number of digits. Where a module has
        none of its tensor's shape any more, the run's values stand for it."""
        now = []
        for kept, place in some:
            tensor, digits = kept.tensor, DIGITS_PER_DTYPE.get(kept.spec.dtype, 1)
            if tensor is None:
                self._miss(kept)
                tensor, digits = torch.from_numpy(self._run[place].copy()), 1
            now.append((kept, tensor, digits))
        for (_, digits), group in groupby(now, lambda each: (each[1].device, each[2])):
            yield [(kept, tensor) for kept, tensor, _ in group], digits

    def _miss(self, kept: TensorRef) -> None:
        """A tensor has another shape now: that is usual for caches, but not for what belongs to the saved model."""
        if kept.spec.persistent and not self._warned and isinstance(getattr(kept.owner, kept.key, None), Tensor):
            self._warned = True
            log.warning(
                "the buffer %s has another shape than when this worker joined, and is not averaged. If buffers get "
                "their shapes in the first step, run the model once before joining",
                kept.spec.name,
            )

    def back_up(self) -> Callable[[], None]:
        """Copy the tensors; returns what puts the copies back."""
        run, own = self._run, [kept.tensor for kept, _ in self._kept]
        copies = [(tensor, tensor.to("cpu", copy=True)) for tensor in own if tensor is not None]

        def put_back() -> None:
            self._run = run
            with torch.no_grad():
                for tensor, copy in copies:
                    tensor.copy_(copy)

        return put_back


def _flat(alike: Sequence[tuple[TensorRef, Tensor]], digits: int) -> Tensor:
    return torch.cat([tensor.reshape(-1).to(torch.int64 if digits > 1 else torch.float32) for _, tensor in alike])


def _write(alike: Sequence[tuple[TensorRef, Tensor]], values: Tensor) -> None:
    start = 0
    with torch.no_grad():
        for kept, tensor in alike:
            kept.assign(tensor, values[start : start + tensor.numel()].view(tensor.shape))
            start += tensor.numel()


def classify_tensors(
    module: nn.Module, extra_buffers: set[str], sizes: Sizes, *, sync_frozen: bool = True
) -> tuple[list[TensorRef], list[TensorRef]]:
    """The untrained tensors that travel, in their order, and those that are compared.

    Those that change come first: running means and variances, and those in `named`. The others follow by their size, so
    that a change of small ones does not touch the parts of large ones. All workers come to the same order. With
    `sync_frozen=False` the others stay here and are not compared.

    Raises:
        ConfigError: a name in `named` is that of no untrained tensor.
    """
    trained = sum(p.numel() for p in module.parameters() if p.requires_grad)
    first: list[TensorRef] = []
    state: list[tuple[TensorRef, Tensor]] = []
    frozen: list[tuple[TensorRef, Tensor]] = []
    for owner, key, name, tensor, is_state in _untrained(module):
        saved = is_state and key not in owner._non_persistent_buffers_set and not tensor.is_complex()
        real = _real(tensor)
        kept = TensorRef(owner, key, make_tensor_spec(name, real, saved=saved))
        if name in extra_buffers or (isinstance(owner, _NormBase) and key in ("running_mean", "running_var")):
            extra_buffers = extra_buffers - {name}
            first.append(kept)
        else:
            (state if is_state else frozen).append((kept, real))
    if extra_buffers:
        raise ConfigError(f"the model has no buffer {min(extra_buffers)!r} to average")
    if not sync_frozen:
        return first, []
    compared = list(frozen)
    travel = []
    for group, room in ((state, max(sizes.memory.synced_buffer_budget, trained)), (frozen, trained)):
        for kept, tensor in sorted(group, key=lambda each: each[0].spec.size):
            room -= kept.spec.size
            plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            if (
                room >= 0
                and plain
                and (tensor.is_floating_point() or tensor.numel() <= sizes.memory.max_integer_buffer_size)
            ):
                travel.append(kept)
            elif group is state:
                compared.append((kept, tensor))
    travel.sort(key=lambda kept: kept.spec.size)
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
            counter = (
                tensor.dim() < 2 and DIGITS_PER_DTYPE.get(_dtype(tensor), 0) > 1
            )  # quantised weights have narrow types
            is_state = key in owner._buffers or id(tensor) in variables or counter
            yield owner, key, f"{prefix}.{key}".lstrip("."), tensor, is_state


def _real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _dtype(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def make_tensor_spec(name: str, tensor: Tensor, *, saved: bool = True, fingerprint: Sequence[float] = ()) -> TensorSpec:
    """A tensor as layouts describe it."""
    return TensorSpec(name, tuple(tensor.shape), _dtype(tensor), saved, tuple(fingerprint))
