"""Stand-ins for tensors that have not been computed, and the recorder that computes them once their values matter.

A stand-in passes each operation to its recorder. The recorder defers the operation if it knows that to be safe, and
returns further stand-ins. Otherwise it runs all deferred calls, and the operation receives true values. A wrong
expectation therefore only costs time. `DeferredBatch` records a batch, and `ModelPass` a model's outputs.

The training thread owns these objects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from loscar._attach.deferred.safe_types import (
    CONSTANTS,
    Structure,
    describe_layout,
    flatten,
    flatten_arguments,
    flatten_like,
    is_dense_tensor,
    unflatten,
)
from loscar._attach.splitting.work_splitting import cannot_split_error
from loscar._torch.module_calls import iter_tensors
from loscar._torch.private_api import DisableTorchFunctionSubclass, disable_dynamo
from loscar._torch.script_clock import script_clock

TYPE_PROPERTIES = "device", "dtype", "grad_fn", "is_cuda", "is_nested", "is_sparse", "layout", "ndim", "requires_grad"
TYPE_READERS = {getattr(Tensor, name).__get__ for name in TYPE_PROPERTIES}
TYPE_READERS |= {Tensor.dim, Tensor.is_complex, Tensor.is_floating_point, Tensor.is_inference, Tensor.record_stream}
TYPE_READERS |= {Tensor.ndimension, torch.is_complex, torch.is_floating_point}
SHAPE_READERS = {"len", "numel", "nelement", "shape", "size"}
IN_PLACE_OPERATORS = {"setitem", "set", "iadd", "isub", "imul", "idiv", "itruediv", "ipow", "iand", "ior", "ixor"}

ONE_ARGUMENT = flatten(((None,), {}))[1]

MAX_COPIED_BYTES = 1 << 20
"""A deferred call copies its operands up to this size, and only refers to larger ones."""


class Call:
    """A call of a PyTorch function or a module.

    Attributes:
        name: The name of the function or property, without surrounding underscores.
        leaves: The flattened arguments.
        target: The argument that the call changes in place, or None.
    """

    def __init__(self, function: Any, args: Any = (), kwargs: Any = None) -> None:
        self.function, self.args, self.kwargs = function, args, kwargs or {}
        self.leaves, self.structure = flatten_arguments(args, self.kwargs)
        name = getattr(function, "__name__", "")
        self.name = (getattr(function.__self__, "__name__", "") if name == "__get__" else name).strip("_")
        is_in_place = self.name in IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))
        self.target = args[0] if is_in_place and args else self.kwargs.get("out")

    @cached_property
    def layout(self) -> object:
        with DisableTorchFunctionSubclass():
            return describe_layout([x.peek() if isinstance(x, StandIn) else x for x in self.leaves], self.structure)

    @property
    def constants(self) -> list[object]:
        return [leaf for leaf in self.leaves if isinstance(leaf, CONSTANTS)]

    @cached_property
    def unsafe_leaves(self) -> list[Any]:
        """The arguments with which the call cannot be deferred."""
        safe_classes = TrackedTensor, torch.nn.Parameter, *CONSTANTS
        return [leaf for leaf in self.leaves if not (isinstance(leaf, safe_classes) or is_dense_tensor(leaf))]

    def run(self, convert: Callable[[StandIn], Any]) -> Any:
        """Call the function, with the results of `convert` in place of the stand-ins."""
        leaves = [convert(leaf) if isinstance(leaf, StandIn) else leaf for leaf in self.leaves]
        if needs_dispatch := any(hasattr(leaf, "__torch_function__") for leaf in self.unsafe_leaves):
            leaves = list(map(as_plain, leaves))
        args, kwargs = unflatten(iter(leaves), self.structure)
        with nullcontext() if needs_dispatch else DisableTorchFunctionSubclass(), script_clock.running():
            return self.function(*args, **kwargs)


class Slot:
    """Holds a result of a deferred call, without keeping the memory of its stand-in alive.

    Args:
        knows_size: Returns whether the stand-in has the true size in the dimension with the given index.
    """

    def __init__(self, knows_size: Callable[[int], bool]) -> None:
        self.knows_size = knows_size
        self.value: Any = None


class TrackedTensor(Tensor):
    """A tensor whose operations pass through a recorder."""

    recorder: Recorder

    @classmethod
    @disable_dynamo
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in TYPE_READERS and not kwargs:
            with DisableTorchFunctionSubclass():
                return function(args[0].peek() if isinstance(args[0], StandIn) else args[0], *args[1:])
        call = Call(function, args, kwargs)
        if call.name in SHAPE_READERS and _reads_known_sizes(call):
            return call.run(StandIn.peek)
        # Other code can create instances too, for example with `type(tensor)(values)`. Those have no recorder.
        recorders = [x.recorder for x in call.leaves if isinstance(x, TrackedTensor) and hasattr(x, "recorder")]
        if not recorders or function in torch.overrides.get_default_nowrap_functions():  # Such as `grad`.
            return call.run(StandIn.load)
        with script_clock.paused():
            return max(recorders, key=lambda recorder: recorder.priority).apply(call)

    def backward(self, *args: Any, **kwargs: Any) -> None:
        """Call `backward` from the same frames as an ordinary tensor does, because they identify a training pass."""
        (self.peek() if isinstance(self, StandIn) else as_plain(self)).backward(*args, **kwargs)

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(as_plain(self))

    def __format__(self, format_spec: str) -> str:
        return format(as_plain(self), format_spec)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return as_plain(self).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Any:
        return as_plain(self).detach().clone()


class StandIn(TrackedTensor):
    """A result of a deferred call. Its `template` has the dtype and device of the true tensor, and an earlier shape."""

    slot: Slot
    template: Tensor

    @classmethod
    @disable_dynamo
    def __torch_dispatch__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Use the true values. `torch.as_tensor`, `Variable` and TorchScript bypass `__torch_function__`."""
        return Call(function, args, kwargs).run(StandIn.load)

    def __float__(self) -> float:  # `torch.tensor` bypasses both handlers for the elements of a list.
        return float(self.load().detach())

    def __index__(self) -> int:
        return int(self.load().__index__())

    def as_subclass(self, cls: Any) -> Any:
        return self.load().as_subclass(cls)

    def peek(self) -> Any:
        """Return the true tensor if it has been computed, and otherwise the template."""
        return self.template if self.slot.value is None else self.slot.value

    def load(self) -> Any:
        """Return the true tensor."""
        if self.slot.value is None:
            self.recorder.compute()
        return self.slot.value


def _reads_known_sizes(call: Call) -> bool:
    tensor, *dimensions = [*call.leaves, 0] if call.name == "len" else call.leaves
    if not is_pending(tensor):
        return True
    indices = range(tensor.dim())
    return all(tensor.slot.knows_size(indices[dimension]) for dimension in dimensions or indices)


class _BorrowedTensor:
    """A large operand of a deferred call, such as a graph's features, whose copies could exhaust the GPU's memory."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor.detach()
        self._version = self._read_version()
        self._sample = self._read_sample().clone()

    def _read_version(self) -> int:
        return 0 if self._tensor.is_inference() else self._tensor._version

    def _read_sample(self) -> Tensor:
        """Return a few values of each dimension. The version counter misses a write through NumPy or `.data`."""
        return self._tensor[tuple(slice(None, None, 1 + size // 8) for size in self._tensor.shape)]

    @property
    def value(self) -> Tensor:
        """The operand. Raises ConfigError if the script has overwritten it."""
        has_same_sample = torch.allclose(self._sample, self._read_sample(), rtol=0, atol=0, equal_nan=True)
        if self._version != self._read_version() or not has_same_sample:
            raise cannot_split_error(
                f"it overwrites a tensor of shape {tuple(self._tensor.shape)}, and then uses a result that a skipped "
                "micro-batch would have computed from the old values",
                "give the model and the loss a `clone()` of that tensor",
            )
        return self._tensor


class _DeferredCall(NamedTuple):
    """A call whose `leaves` have slots in place of their stand-ins, with a slot for each leaf of its result."""

    function: Callable[..., Any]
    leaves: list[Any]
    structure: Structure | None
    slots: list[Slot]
    result_structure: Structure | None
    is_grad_enabled: bool
    autocast: Callable[[], AbstractContextManager[Any]]


class Recorder:
    """Defers calls, and runs them in their order when the value of one of their results is needed.

    Attributes:
        priority: Of the recorders of an operation's arguments, the one with the highest priority applies it.
    """

    priority = 0

    def __init__(self) -> None:
        self._calls: deque[_DeferredCall] = deque()

    def apply(self, call: Call) -> Any:
        """Defer or run an operation on this recorder's tensors, and return its result."""
        raise NotImplementedError

    def owns(self, value: object) -> bool:
        return isinstance(value, StandIn) and value.recorder is self and value.slot.value is None

    def make_stand_in(self, template: Tensor, slot: Slot, cls: type[StandIn] = StandIn) -> StandIn:
        stand_in = Tensor._make_subclass(cls, template, template.requires_grad)
        vars(stand_in).update(recorder=self, slot=slot, template=template)
        return stand_in

    def copy(self, stand_in: StandIn) -> Tensor:
        """Return a tensor that keeps the values of one of this recorder's stand-ins if the script overwrites it."""
        return stand_in if stand_in.requires_grad else stand_in.clone()

    def defer(self, call: Call, slots: list[Slot], structure: Structure | None = None) -> None:
        """Remember a call, whose result has the given `structure` and a leaf for each slot."""

        def keep(leaf: Any) -> Any:
            if self.owns(leaf):
                return leaf.slot
            if is_pending(leaf):
                return leaf.recorder.copy(leaf)
            leaf = as_plain(leaf)
            # The script may overwrite an operand before the call runs. A copy would be useless to `autograd.grad`.
            is_data = isinstance(leaf, Tensor) and not (leaf.requires_grad or isinstance(leaf, torch.nn.Parameter))
            if not is_data:
                return leaf
            return leaf.clone() if leaf.nbytes <= MAX_COPIED_BYTES else _BorrowedTensor(leaf)

        with DisableTorchFunctionSubclass():
            device = next((leaf.device.type for leaf in call.leaves if isinstance(leaf, Tensor)), "cpu")
        autocast: Callable[[], AbstractContextManager[Any]] = nullcontext
        if torch.amp.is_autocast_available(device):
            settings = torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)
            autocast = partial(torch.autocast, device, *settings, cache_enabled=False)
        leaves, has_grad = list(map(keep, call.leaves)), torch.is_grad_enabled()
        self._calls.append(_DeferredCall(call.function, leaves, call.structure, slots, structure, has_grad, autocast))

    def defer_copy(self, source: Slot, target: Slot) -> None:
        """Remember to clone a result that has no gradient. Every skipped pass does so, and `defer` is too slow."""
        self._calls.append(
            _DeferredCall(
                Tensor.clone,
                [source],
                ONE_ARGUMENT,
                [target],
                result_structure=None,
                is_grad_enabled=False,
                autocast=nullcontext,
            )
        )

    def compute(self) -> None:
        """Run the deferred calls. Raises ConfigError if an operand or the structure of a result has changed."""
        while self._calls:
            call = self._calls[0]
            leaves = (x.value if isinstance(x, Slot | _BorrowedTensor) else as_plain(x) for x in call.leaves)
            args, kwargs = unflatten(leaves, call.structure)
            with (
                torch.inference_mode(mode=False),
                torch.set_grad_enabled(call.is_grad_enabled),
                call.autocast(),
                script_clock.running(),
            ):
                result = call.function(*args, **kwargs)
            try:
                values = flatten_like(result, call.result_structure)
            except ValueError:
                raise cannot_split_error(
                    "a skipped batch or output has other items than all earlier ones",
                    "give all of them the same keys",
                ) from None
            for slot, value in zip(call.slots, values, strict=False):
                slot.value = value
            self._calls.popleft()


def is_pending(value: object) -> bool:
    return isinstance(value, StandIn) and value.slot.value is None


def as_plain(value: Any) -> Any:
    """Return an ordinary tensor for a tracked one, and any other value as it is."""
    if not isinstance(value, TrackedTensor):
        return value
    if isinstance(value, StandIn):
        return value.load()
    with DisableTorchFunctionSubclass():
        return value.as_subclass(Tensor)


def has_stand_ins(value: object) -> bool:
    return any(map(is_pending, iter_tensors(value)))


def load_stand_ins(value: object) -> None:
    """Compute the stand-ins in `value`, and turn those without an autograd graph into ordinary tensors in place."""
    for tensor in iter_tensors(value):
        if isinstance(tensor, StandIn) and not (true_tensor := tensor.load()).requires_grad:
            plain = as_plain(true_tensor).detach()
            vars(plain).update({k: v for k, v in vars(tensor).items() if k not in ("recorder", "slot", "template")})
            with suppress(RuntimeError), DisableTorchFunctionSubclass():  # Others may refer to its implementation.
                torch.utils.swap_tensors(tensor, plain)  # type: ignore[no-untyped-call]
