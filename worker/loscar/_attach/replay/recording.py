"""What computed passes have shown about the result of a call: its structure, and which of its sizes are certain.

Only the values of single numbers are kept, so a recording holds no activations. The training thread owns these objects.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from loscar._attach.deferred.deferred_batch import DeferredBatch
from loscar._attach.deferred.safe_types import Structure
from loscar._attach.deferred.stand_in import Call, StandIn, as_plain, is_pending, peek
from loscar._hooks.tensors import DisableTorchFunctionSubclass

SELECTIONS = {"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "bincount", "nms", "tolist"}
SELECTIONS |= {"numpy", "pack_padded_sequence", "pad_packed_sequence"}
SIZE_TAKERS = {"item", "int", "index", "getitem", "narrow", "view", "reshape", "expand", "repeat", "arange", "topk"}
SIZE_TAKERS |= {"zeros", "ones", "empty", "full", "new_zeros", "new_ones", "new_empty", "new_full"}


def sizes_depend_on_values(call: Call) -> bool:
    """Return whether the values of an operation's tensors can decide the shape of its result, or of later ones."""
    tensors = call.tensors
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


class Arguments(NamedTuple):
    """The arguments of a computed call, without the values of their tensors."""

    layout: object
    shapes: list[torch.Size]
    constants: list[object]

    @classmethod
    def of(cls, call: Call) -> Arguments:
        tensors = [tensor.load() if isinstance(tensor, StandIn) else tensor for tensor in call.tensors]
        with DisableTorchFunctionSubclass():
            return cls(call.layout, list(map(attrgetter("shape"), tensors)), call.constants)


def _defer_sizes(tensor: Any) -> Callable[[int], int | None]:
    """Return a function that gives the size of a dimension, or None if that needs the model. It may load a batch."""
    if not is_pending(tensor):
        return list(tensor.shape).__getitem__
    if isinstance(tensor.recorder, DeferredBatch):
        return lambda dimension: int(tensor.size(dimension))
    shape, slot = tensor.template.shape, tensor.slot  # A reference to the stand-in would count as the script's.
    return lambda dimension: shape[dimension] if slot.knows_size(dimension % len(shape)) else None


class Recording:
    """The latest result of the calls from one place in a script.

    Attributes:
        pass_number: The pass that has computed this result, or -1 if the later operations were not recorded.
        leaves: The flattened result, with a `TensorRecord` for each tensor and the type of any other value.
        is_dynamic: Whether anything but the sizes and constants of the arguments can decide the result's sizes.
    """

    def __init__(self) -> None:
        self.pass_number = -1
        self.arguments = Arguments(None, [], [])
        self.leaves: list[Any] = []
        self.structure: Structure | None = None
        self.is_dynamic = False
        self._varying: set[int] = set()  # The leaves whose last dimension has changed.
        self._detached: set[tuple[int, int]] = set()  # The leaves and ends that have differed from the first argument.

    def record(self, arguments: Arguments, leaves: list[Any], structure: Structure | None, pass_number: int) -> None:
        """Replace the result by the flattened result of a call with these arguments."""
        leaves = [TensorRecord.of(as_plain(x)) if isinstance(x, Tensor) else type(x) for x in leaves]
        self.structure = structure
        first = next(iter(arguments.shapes), ())
        for index, leaf in enumerate(leaves):
            shape = getattr(leaf, "shape", ())
            earlier = getattr(self.leaves[index], "shape", ()) if index < len(self.leaves) else shape
            self.is_dynamic |= shape != earlier and arguments == self.arguments
            for end in (0, -1):
                if not (shape and first and shape[end] == first[end]):
                    self._detached.add((index, end))
            if shape[-1:] != earlier[-1:]:
                self._varying.add(index)
        self.pass_number, self.arguments, self.leaves = pass_number, arguments, leaves

    def judge_sizes(self, call: Call, feature_sizes: set[int]) -> Callable[[int, int], bool]:
        """Return a function that decides whether a leaf and dimension of the result of `call` has its recorded size.

        That holds for a number of features, for an outer dimension that follows an unchanged one of the first argument,
        and for any dimension if no size of the arguments has changed.
        """
        shapes, leaves = self.arguments.shapes, self.leaves
        readers = list(map(_defer_sizes, call.tensors))
        is_static = not self.is_dynamic and call.constants == self.arguments.constants
        answers: dict[tuple[int, int], bool] = {}  # `functools.cache` would take longer to create than all the rest.

        def is_recorded_size(index: int, dimension: int) -> bool:
            if (index, dimension) not in answers:
                answers[index, dimension] = judge(index, dimension)
            return answers[index, dimension]

        def judge(index: int, dimension: int) -> bool:
            shape: torch.Size = leaves[index].shape
            end = -1 if 0 < dimension == len(shape) - 1 else dimension

            # A last dimension that no input has, such as the number of classes, comes from the model itself.
            is_own_size = end == -1 and index not in self._varying and all(shape[-1] not in other for other in shapes)
            if is_own_size and shape[-1] in feature_sizes:
                return True

            # Otherwise the size follows from those of the inputs, which must be the same as in the recording.
            if is_static and end <= 0 and (index, end) not in self._detached:
                return readers[0](end) == shape[end]
            pairs = zip(readers, shapes, strict=True)
            return is_static and all(read(d) == size for read, sizes in pairs for d, size in enumerate(sizes))

        return is_recorded_size


def first_length(leaves: list[Any]) -> int | None:
    """Return the length of the first tensor or template that has one."""
    for leaf in leaves:
        tensor = peek(leaf)
        if isinstance(tensor, Tensor) and tensor.dim():
            return tensor.shape[0]
    return None
