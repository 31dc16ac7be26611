"""A batch that is loaded only if the script needs its values, or a size that is not certain.

The operations with which scripts prepare a batch, such as moving and normalizing it, are deferred too. They run on an
earlier batch instead, which shows the type of their result. The training thread owns these objects.
"""

from __future__ import annotations

from contextlib import suppress
from enum import IntEnum
from functools import lru_cache
from itertools import filterfalse
from typing import Any

import torch
from torch import Tensor

from loscar._attach.deferred.safe_types import Structure, flatten, unflatten, unflatten_arguments
from loscar._attach.deferred.stand_in import Call, Recorder, Slot, StandIn, load_stand_ins, peek
from loscar._hooks.tensors import iter_tensors

WRITERS = {"setitem", "add", "sub", "mul", "div", "iadd", "isub", "imul", "idiv", "itruediv"}
TRANSFERS = {"to", "cuda", "cpu"}
CASTS = TRANSFERS | {"type", "float", "half", "bfloat16", "long"}
CONVERSIONS = CASTS | {"contiguous", "clone", "detach", "data"}
SAME_SIZE = WRITERS | CONVERSIONS | {"eq", "ne", "flip", "roll", "rsub", "truediv"}
DEFERRED = SAME_SIZE | {"getitem", "view", "reshape", "flatten", "squeeze", "unsqueeze", "permute", "transpose", "t"}
DEFERRED |= {"cat", "interpolate", "repeat", "expand", "stack"}
FACTORIES = {"ones_like", "rand_like", "randn_like", "zeros_like"}


class KnownSizes(IntEnum):
    """The sizes that a tensor certainly shares with its template."""

    NONE = 0
    LENGTH = 1
    ALL = 2

    def __call__(self, dimension: int) -> bool:
        """Return whether they include the size of a dimension."""
        return self is KnownSizes.ALL or (self is KnownSizes.LENGTH and dimension == 0)


class DeferredBatch(Recorder):
    """Records the loading of one batch, and the operations on its tensors.

    Attributes:
        has_usual_length: Whether the first tensor of the loader's full batches has had only one length so far.
    """

    def __init__(self, *, has_usual_length: bool) -> None:
        super().__init__()
        self.has_usual_length = has_usual_length

    def record(self, call: Call, template: object, known: KnownSizes) -> Any:
        """Defer a call, and return a copy of `template` with stand-ins for the tensors of its result."""
        leaves, structure = flatten(template)
        stand_ins = [self.make_stand_in(leaf, Slot(known)) for leaf in leaves]
        self.defer(call, [stand_in.slot for stand_in in stand_ins], structure)
        return unflatten(iter(stand_ins), structure)

    def copy(self, stand_in: StandIn) -> object:
        return self.defer_copy(stand_in)

    def apply(self, call: Call) -> Any:
        # On a CPU, the usual `to(device)` changes nothing.
        if call.name in CASTS and len(call.leaves) == 1 + len(call.constants) and self.owns(batch := call.leaves[0]):
            template, arguments = batch.template, (call.structure, *call.constants)
            if template.is_cpu and _leaves_cpu_tensor_alone(call.function, template.dtype, *arguments):
                return batch

        own = list(filter(self.owns, call.tensors))
        others = filterfalse(self.owns, call.tensors)
        if own and not call.unsafe_leaves and all(type(x) is Tensor and not x.requires_grad for x in others):
            with suppress(RuntimeError, IndexError):  # The arguments may not fit the earlier batch.
                if (result := self._try_defer(call, own)) is not None:
                    return result
        load_stand_ins(call.leaves)
        return call.run(StandIn.load)

    def _try_defer(self, call: Call, own: list[Any]) -> Any:
        """Return the result of an operation on the stand-ins `own`, or None if it needs their batch."""
        known = min(stand_in.slot.knows_size for stand_in in own)

        # An in-place change is recorded, and applied only if the batch is loaded after all.
        if call.name in WRITERS and self.owns(call.target):
            self.defer(call, [])
            return call.target
        if call.name in FACTORIES and known is KnownSizes.ALL:
            return call.run(StandIn.peek)

        # The values of a mask, or of a scalar that serves as a size, decide the shape of the result.
        needs_values = any(self.owns(x) and (call.name == "getitem" or not x.dim()) for x in call.leaves[1:])
        needs_sizes = call.name == "squeeze" and known is not KnownSizes.ALL
        if call.name not in DEFERRED or call.target is not None or needs_values or needs_sizes:
            return None

        # Run the operation on the templates to learn its result's dtype and shape.
        if not isinstance(template := _run_on_templates(call, own[0].template), Tensor):
            return None
        # A batch that already has the dtype and the device is returned as it is, unless its strides matter.
        if template is own[0].template and call.name in CASTS and "memory_format" not in call.kwargs:
            return own[0]
        keeps_length = call.name in SAME_SIZE and all(stand_in.template.dim() == template.dim() for stand_in in own)
        keeps_length |= call.name in ("view", "reshape") and call.leaves[1:2] == list(template.shape[:1])
        return self.record(call, template, known if known is KnownSizes.ALL or keeps_length else KnownSizes.NONE)


@lru_cache(maxsize=256, typed=True)
def _leaves_cpu_tensor_alone(cast: Any, dtype: torch.dtype, structure: Structure, *constants: object) -> bool:
    """Return whether a cast with these further arguments returns a tensor as it is, whatever its strides."""
    empty = torch.empty(0, dtype=dtype, device="cpu")
    args, kwargs = unflatten_arguments([empty, *constants], structure)
    with suppress(RuntimeError):
        return "memory_format" not in kwargs and cast(*args, **kwargs) is empty
    return False


def _run_on_templates(call: Call, first: Tensor) -> Any:
    """Return a tensor with the type and shape of a call's result, without a transfer between the host and a device."""
    if call.name in TRANSFERS and len(call.tensors) == 1:
        moved = call.run(lambda _: first.new_empty([0] * max(1, first.dim())))
        if moved.device != first.device:
            memory_format = call.kwargs.get("memory_format") or torch.preserve_format
            return torch.empty_like(first, dtype=moved.dtype, device=moved.device, memory_format=memory_format)
    return call.run(StandIn.peek)


def count_samples(data: object) -> int:
    """Return the usual length of a batch's first tensor, or 0 if it is unknown. This never loads the batch."""
    for tensor in iter_tensors(data):
        known = peek(tensor)
        if known.dim():
            is_usual = known is tensor or getattr(tensor.recorder, "has_usual_length", False)  # type: ignore[attr-defined]
            return known.shape[0] if is_usual else 0
    return 0
