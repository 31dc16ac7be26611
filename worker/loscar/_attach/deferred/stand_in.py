"""Stand-ins for the batches that a worker expects to skip. A stand-in loads its true batch as soon as values matter.

A stand-in begins with the values of an earlier batch. The operations with which scripts prepare a batch, such as moving
and normalizing it, are only recorded. Any other operation first loads the batch, repeats the recorded operations, and
turns its arguments into ordinary tensors in place. A wrong expectation therefore only costs time.

The training thread owns these objects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from loscar._attach.splitting.work_splitting import cannot_split_error
from loscar._torch.module_calls import MAX_INPUT_DEPTH, iter_tensors
from loscar._torch.private_api import DisableTorchFunctionSubclass, disable_dynamo, pytree

# The names of operations, without their underscores.
TYPE_READERS = {"device", "dim", "dtype", "hash", "is_cuda", "is_floating_point", "is_nested", "layout", "ndim"}
TYPE_READERS |= {"grad_fn", "is_inference", "is_sparse", "ndimension", "requires_grad"}
SHAPE_READERS = {"len", "numel", "record_stream", "shape", "size", "ones_like", "rand_like", "randn_like", "zeros_like"}
WRITERS = {"setitem", "add", "sub", "mul", "div", "iadd", "isub", "imul", "idiv", "itruediv"}
RECORDED = WRITERS | {"to", "cuda", "cpu", "type", "float", "half", "bfloat16", "long", "contiguous", "clone", "detach"}
RECORDED |= {"data", "getitem", "view", "reshape", "flatten", "squeeze", "unsqueeze", "permute", "transpose", "t"}
RECORDED |= {"cat", "eq", "ne", "flip", "roll", "rsub", "truediv", "interpolate", "repeat", "expand", "stack"}


class _Slot:
    """Stands for a stand-in in the recorded operations, without keeping its memory alive."""

    true_value: Tensor


class StandIn(Tensor):
    """A tensor that derives from a batch which has not been loaded. `template` derives from an earlier batch."""

    batch: DeferredBatch
    slot: _Slot
    template: Tensor

    @classmethod
    @disable_dynamo
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(getattr(other, "handles_stand_ins", False) for other in types):
            return NotImplemented
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        is_in_place = name.startswith(("__i", "__set")) or (name.endswith("_") and not name.endswith("__"))
        name = (getattr(function.__self__, "__name__", "") if name == "__get__" else name).strip("_")
        if name in TYPE_READERS:
            with DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        tensors = [leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        batch, *other_batches = {tensor.batch for tensor in tensors if isinstance(tensor, cls)}
        if not (batch.is_loaded or other_batches or "out" in kwargs):
            old_args, old_kwargs = _use_templates((args, kwargs))
            if name in SHAPE_READERS:
                is_batch_size = (name == "len" or args[1:] == (0,)) and len(old_args[0]) == batch.size
                if batch.has_known_shapes or (batch.has_known_length and is_batch_size):
                    return function(*old_args, **old_kwargs)
            elif name in RECORDED and _can_record(name, tensors, batch):
                if not is_in_place:
                    return batch.record(function, args, kwargs, function(*old_args, **old_kwargs))
                if name in WRITERS and isinstance(args[0], cls):  # The memory belongs to an earlier batch.
                    batch.record(function, args, kwargs, None)
                    return args[0]
        load_stand_ins(tensors)
        return cls.__torch_dispatch__(function, types, args, kwargs)

    @classmethod
    @disable_dynamo
    def __torch_dispatch__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Use the true values. `torch.as_tensor`, `Variable` and TorchScript bypass `__torch_function__`."""
        args, kwargs = pytree.tree_map_only(StandIn, StandIn.load, (args, kwargs or {}))
        return function(*args, **kwargs)

    def __float__(self) -> float:  # `torch.tensor` bypasses both handlers for the elements of a list.
        return float(self.load())

    def as_subclass(self, cls: Any) -> Any:
        return self.load().as_subclass(cls)

    @property
    def num_samples(self) -> int:
        """Number of the batch's indices if the first dimension seems to count them, or else 0. It loads nothing."""
        return self.batch.size if len(self.template) == self.batch.size else 0

    def load(self) -> Tensor:
        self.batch.load()
        return self.slot.true_value


def _use_templates(value: Any) -> Any:
    """Return `value` with the values of an earlier batch in place of its stand-ins."""
    return pytree.tree_map_only(StandIn, lambda tensor: tensor.template, value)


def _can_record(name: str, tensors: list[Tensor], batch: DeferredBatch) -> bool:
    """Return whether an operation needs no graph, and works without the true values and shapes."""
    if name == "getitem" and has_stand_ins(tensors[1:]):
        return False
    others = [tensor for tensor in tensors if not isinstance(tensor, StandIn)]
    return all(type(t) is Tensor and not t.requires_grad and (batch.has_known_shapes or not t.dim()) for t in others)


class DeferredBatch:
    """A batch that is loaded when it is needed. Its first recorded call loads it, and has a template as its result.

    Attributes:
        size: Number of its indices.
        has_known_length: Whether its tensors have one row for each index. A `collate_fn` may drop or join samples.
        has_known_shapes: Whether its tensors have the template's shapes.
    """

    def __init__(self, size: int, *, has_known_length: bool, has_known_shapes: bool) -> None:
        self.size = size
        self.has_known_length = has_known_length
        self.has_known_shapes = has_known_shapes
        self.is_loaded = False
        self._operations: list[tuple[Callable[..., Any], Any, list[_Slot]]] = []

    def record(self, function: Callable[..., Any], args: Any, kwargs: Any, result: Any) -> Any:
        """Remember a call, and return a copy of its `result` with stand-ins in place of the tensors."""
        stand_ins = {id(tensor): self._wrap(tensor) for tensor in iter_tensors(result)}
        # The script may overwrite the other operands before the batch is loaded.
        arguments = pytree.tree_map_only(Tensor, lambda t: t.slot if type(t) is StandIn else t.clone(), (args, kwargs))
        self._operations.append((function, arguments, [stand_ins[id(tensor)].slot for tensor in iter_tensors(result)]))
        return deepcopy(result, stand_ins)

    def _wrap(self, template: Tensor) -> StandIn:
        stand_in = Tensor._make_subclass(StandIn, template)
        vars(stand_in).update(batch=self, slot=_Slot(), template=template)
        return stand_in

    def load(self) -> None:
        """Compute the true values of all stand-ins of this batch, unless that has been done."""
        for function, arguments, slots in self._operations:
            args, kwargs = pytree.tree_map_only(_Slot, lambda slot: slot.true_value, arguments)
            with torch.inference_mode(mode=False):
                values = list(iter_tensors(function(*args, **kwargs)))
            if slots and len(values) != len(slots):
                raise cannot_split_error("its batches differ in their number of tensors", "pad them to one structure")
            for slot, value in zip(slots, values, strict=False):
                slot.true_value = value
        self._operations.clear()
        self.is_loaded = True


def has_stand_ins(value: object) -> bool:
    return any(isinstance(tensor, StandIn) for tensor in iter_tensors(value))


def has_unknown_shapes(value: object) -> bool:
    return any(isinstance(tensor, StandIn) and not tensor.batch.has_known_shapes for tensor in iter_tensors(value))


def load_stand_ins(value: object) -> None:
    """Turn the stand-ins in `value` into ordinary tensors with their true values, in place."""
    for tensor in iter_tensors(value):
        if isinstance(tensor, StandIn):
            true_value = tensor.load()
            with suppress(RuntimeError), DisableTorchFunctionSubclass():  # Others may refer to its implementation.
                torch.utils.swap_tensors(tensor, true_value.detach())  # type: ignore[no-untyped-call]


def has_only_tensors(batch: object, depth: int = 0) -> bool:
    """Return whether a batch can have a stand-in. A string or a number could not receive its true value later."""
    if isinstance(batch, Mapping | list | tuple) and depth < MAX_INPUT_DEPTH:
        items: Iterable[object] = batch.values() if isinstance(batch, Mapping) else batch
        return all(has_only_tensors(item, depth + 1) for item in items)
    return type(batch) is Tensor and batch.layout is torch.strided and not (batch.is_nested or batch.requires_grad)


def alias_batch(batch: object) -> Any:
    """Return a copy of a batch whose new tensors share their memory with the old ones."""
    return deepcopy(batch, {id(tensor): tensor.detach() for tensor in iter_tensors(batch)})
