"""What computed passes have shown about the result of a call: its structure, and which of its sizes are certain.

Only the values of single numbers are kept, so a recording holds no activations. The training thread owns these objects.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from loscar._attach.deferred.deferred_batch import DeferredBatch
from loscar._attach.deferred.safe_types import Structure, flatten
from loscar._attach.deferred.stand_in import Call, StandIn, as_plain, is_pending

SELECTIONS = {"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "bincount", "nms", "tolist"}
SELECTIONS |= {"numpy", "pack_padded_sequence", "pad_packed_sequence"}
SIZE_TAKERS = {"item", "int", "index", "getitem", "narrow", "view", "reshape", "expand", "repeat", "arange", "topk"}

MIN_SIZE_CHANGES = 3
"""A size is independent of an argument's size once that has changed this often without ever affecting it."""


def sizes_depend_on_values(call: Call) -> bool:
    """Return whether the values of an operation's tensors can decide the shape of its result, or of later ones."""
    tensors = [leaf for leaf in call.leaves if isinstance(leaf, Tensor)]
    if call.name in ("where", "one_hot"):
        return len(call.leaves) == 1
    if call.name in ("repeat_interleave", "tensor_split"):
        return len(tensors) > 1
    if call.name == "getitem" and any(index.dtype == torch.bool for index in tensors[1:]):
        return True
    if call.name in SIZE_TAKERS:
        return any(tensor.dtype in (torch.int32, torch.int64) and not tensor.dim() for tensor in tensors)
    return call.name in SELECTIONS


class ValueProbe(TorchFunctionMode):
    """A context that marks `recording` as dynamic if values decide the sizes of any operation inside of it."""

    def __init__(self, recording: Recording) -> None:
        super().__init__()
        self._recording = recording

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not torch.compiler.is_compiling():
            self._recording.is_dynamic |= sizes_depend_on_values(Call(function, args, kwargs))
        return function(*args, **kwargs or {})


class TensorRecord(NamedTuple):
    """A tensor without its values, unless it has only one."""

    shape: torch.Size
    options: dict[str, Any]
    number: Tensor | None

    @classmethod
    def of(cls, tensor: Tensor) -> TensorRecord:
        options = {"dtype": tensor.dtype, "device": tensor.device, "requires_grad": tensor.requires_grad}
        return cls(tensor.shape, options, tensor.detach().clone() if tensor.numel() == 1 else None)

    def make_template(self) -> Tensor:
        if self.number is not None:  # Scripts scale their loss in place, which a leaf does not allow.
            return self.number.detach().requires_grad_(self.options["requires_grad"]).clone()
        return (torch.empty if self.options["dtype"].is_floating_point else torch.zeros)(self.shape, **self.options)


def _defer_sizes(leaf: Any) -> Callable[[], list[object]]:
    """Return a function that lists an argument's sizes, with NaN for an uncertain one. It may load a batch."""
    if not is_pending(leaf):
        sizes: list[object] = [*as_plain(leaf).shape] if isinstance(leaf, Tensor) else [leaf]
        return lambda: sizes
    if isinstance(leaf.recorder, DeferredBatch):
        return lambda: list(leaf.shape)
    shape, slot = leaf.template.shape, leaf.slot  # A reference to the stand-in would count as the script's.
    return lambda: [size if slot.knows_size(index) else math.nan for index, size in enumerate(shape)]


class Recording:
    """The latest result of the calls from one place in a script.

    Attributes:
        pass_number: The pass that has computed this result.
        argument_layout: The `layout` of that call.
        argument_sizes: The sizes of its tensors, and its constants.
        leaves: The flattened result, with a `TensorRecord` for each tensor and the type of any other value.
        is_dynamic: Whether the values of the arguments can decide the result's sizes.
    """

    def __init__(self) -> None:
        self.pass_number = -1
        self.argument_layout: object = None
        self.argument_sizes: list[object] = []
        self.leaves: list[Any] = []
        self.structure: Structure | None = None
        self.is_dynamic = False
        self._sizes: dict[tuple[int, int], int] = {}  # By the indices of the leaf and the dimension.
        self._harmless_changes: dict[tuple[int, int], Counter[int]] = {}  # Without the sizes that nothing explains.

    def record(self, call: Call, result: object, pass_number: int) -> None:
        """Replace the result, and learn which changes of the arguments leave each of its sizes alone."""
        leaves, self.structure = flatten(result)
        self.leaves = [TensorRecord.of(as_plain(x)) if isinstance(x, Tensor) else type(x) for x in leaves]
        sizes = {
            (i, d): n for i, leaf in enumerate(leaves) if isinstance(leaf, Tensor) for d, n in enumerate(leaf.shape)
        }
        types = call.layout
        argument_sizes = [size for leaf in call.leaves for size in _defer_sizes(leaf)()]
        if types != self.argument_layout or sizes.keys() != self._sizes.keys():
            self._harmless_changes = {key: Counter() for key in sizes}
        else:
            changed = _find_changes(self.argument_sizes, argument_sizes)
            for key, harmless in list(self._harmless_changes.items()):
                if sizes[key] == self._sizes[key]:
                    harmless.update(changed)
                elif changed <= harmless.keys():
                    del self._harmless_changes[key]
        self.pass_number = pass_number
        self.argument_layout, self.argument_sizes, self._sizes = types, argument_sizes, sizes

    def compare(self, call: Call) -> Callable[[], set[int]]:
        """Return a function that finds the indices of the `argument_sizes` which may differ in `call`."""
        recorded, getters = self.argument_sizes, list(map(_defer_sizes, call.leaves))
        return cache(lambda: _find_changes(recorded, [size for get_sizes in getters for size in get_sizes()]))

    def is_size_unaffected(self, leaf: int, dimension: int, changed: set[int]) -> bool:
        harmless = self._harmless_changes.get((leaf, dimension))
        return harmless is not None and all(harmless[index] >= MIN_SIZE_CHANGES for index in changed)


def _find_changes(old: list[object], new: list[object]) -> set[int]:
    return {index for index, (first, second) in enumerate(zip(old, new, strict=True)) if first != second}


def first_length(leaves: list[Any]) -> int | None:
    """Return the length of the first tensor or template that has one."""
    tensors = (leaf.peek() if isinstance(leaf, StandIn) else leaf for leaf in leaves if isinstance(leaf, Tensor))
    return next((len(tensor) for tensor in tensors if tensor.dim()), None)
