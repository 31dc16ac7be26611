"""Stand-ins for tensors that have not been computed, and the recorder that computes them once their values matter.

A stand-in passes each operation to its recorder. The recorder defers the operation if it knows that to be safe, and
returns further stand-ins. Otherwise it runs all deferred calls, and the operation receives true values. A wrong
expectation therefore only costs time. `DeferredBatch` records a batch, and `ModelPass` a model's outputs.

The training thread owns these objects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import cache, lru_cache
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Parameter

from loscar._attach.deferred.safe_types import (
    CONSTANTS,
    Structure,
    flatten,
    flatten_arguments,
    flatten_like,
    is_dense_tensor,
    unflatten,
    unflatten_arguments,
)
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import DisableTorchFunctionSubclass, disable_dynamo, iter_tensors, make_subclass
from loscar._sync.splitting.work_splitting import cannot_split_error

TYPE_PROPERTIES = "device", "dtype", "grad_fn", "is_cuda", "is_nested", "is_sparse", "layout", "ndim", "requires_grad"
TYPE_READERS = {getattr(Tensor, name).__get__ for name in TYPE_PROPERTIES}
TYPE_READERS |= {Tensor.dim, Tensor.is_complex, Tensor.is_floating_point, Tensor.is_inference, Tensor.record_stream}
TYPE_READERS |= {Tensor.ndimension, torch.is_complex, torch.is_floating_point}
SHAPE_READERS = {"len", "numel", "nelement", "shape", "size"}
IN_PLACE_OPERATORS = {"setitem", "set", "iadd", "isub", "imul", "idiv", "itruediv", "ipow", "iand", "ior", "ixor"}

ONE_ARGUMENT = flatten(((None,), {}))[1]

_is_autocast_available = cache(torch.amp.is_autocast_available)

MAX_COPIED_BYTES = 1 << 20
"""A deferred call copies its operands up to this size, and only refers to larger ones."""


@lru_cache(maxsize=1024)
def _describe_name(name: str) -> tuple[str, bool]:
    """Return a function's name without surrounding underscores, and whether it changes its first argument."""
    return name.strip("_"), name.strip("_") in IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))


class Call:
    """A call of a PyTorch function or a module.

    Attributes:
        name: The name of the function or property, without surrounding underscores.
        leaves: The flattened arguments.
        tensors: The tensors among the leaves.
        constants: The immutable values among the leaves.
        unsafe_leaves: The leaves with which the call cannot be deferred.
        layout: A value that is equal for two calls if their arguments differ only in sizes and values.
        target: The argument that the call changes in place, or None.
    """

    def __init__(self, function: Any, args: Any = (), kwargs: Any = None) -> None:
        self.function, self.args, self.kwargs = function, args, kwargs or {}
        self.leaves, self.structure = flatten_arguments(args, self.kwargs)
        name = getattr(function, "__name__", "")
        self.name, is_in_place = _describe_name(
            getattr(function.__self__, "__name__", "") if name == "__get__" else name
        )
        self.target = args[0] if is_in_place and args else self.kwargs.get("out")

        # Each operation of a skipped pass needs all of these, so one loop collects them.
        self.tensors: list[Any] = []
        self.constants: list[object] = []
        self.unsafe_leaves: list[Any] = []
        types: list[object] = []
        with DisableTorchFunctionSubclass():
            for leaf in self.leaves:
                if isinstance(leaf, Tensor):
                    self.tensors.append(leaf)
                    known = leaf.peek() if isinstance(leaf, StandIn) else leaf
                    types.append((known.dtype, known.dim()))
                    is_safe = isinstance(leaf, TrackedTensor) or is_dense_tensor(leaf) or isinstance(leaf, Parameter)
                else:
                    types.append(type(leaf))
                    if is_safe := isinstance(leaf, CONSTANTS):
                        self.constants.append(leaf)
                if not is_safe:
                    self.unsafe_leaves.append(leaf)
        self.layout = self.structure, types

    def run(self, convert: Callable[[StandIn], Any]) -> Any:
        """Call the function, with the results of `convert` in place of the stand-ins."""
        args, kwargs = self.args, self.kwargs
        needs_dispatch = any(map(hasattr, self.unsafe_leaves, repeat("__torch_function__")))
        if needs_dispatch or any(map(isinstance, self.tensors, repeat(StandIn))):
            leaves = [convert(leaf) if isinstance(leaf, StandIn) else leaf for leaf in self.leaves]
            args, kwargs = unflatten_arguments(
                list(map(as_plain, leaves)) if needs_dispatch else leaves, self.structure
            )
        with nullcontext() if needs_dispatch else DisableTorchFunctionSubclass(), script_clock.running:
            return self.function(*args, **kwargs)


class Slot:
    """Holds a result of a deferred call, without keeping the memory of its stand-in alive.

    Args:
        knows_size: Returns whether the stand-in has the true size in the dimension with the given index.
    """

    def __init__(self, knows_size: Callable[[int], bool]) -> None:
        self.knows_size = knows_size
        self.value: Any = None

    def release_batch(self) -> None:
        """Take all sizes for known, because the function that judges them refers to the batch."""
        self.knows_size = lambda _: True


class TrackedTensor(Tensor):
    """A tensor whose operations pass through a recorder."""

    recorder: Recorder

    @classmethod
    @disable_dynamo
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in TYPE_READERS and not kwargs:
            with DisableTorchFunctionSubclass():
                return function(args[0].peek() if isinstance(args[0], StandIn) else args[0], *args[1:])
        return _dispatch(function, args, kwargs or {})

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


def _dispatch(function: Any, args: Any, kwargs: Any) -> Any:
    """Pass an operation on tracked tensors to the recorder that applies it, unless it only reads what is known."""
    call = Call(function, args, kwargs)
    if call.name in SHAPE_READERS and _reads_known_sizes(call):
        return call.run(StandIn.peek)
    # Other code can create instances too, for example with `type(tensor)(values)`. Those have no recorder.
    recorders = [x.recorder for x in call.tensors if isinstance(x, TrackedTensor) and hasattr(x, "recorder")]
    if not recorders or function in torch.overrides.get_default_nowrap_functions():  # Such as `grad`.
        return call.run(StandIn.load)
    with script_clock.paused:
        return max(recorders, key=attrgetter("priority")).apply(call)


def _reads_known_sizes(call: Call) -> bool:
    arguments: Sequence[Any] = [*call.leaves, 0] if call.name == "len" else call.leaves
    tensor, *dimensions = arguments
    if not is_pending(tensor):
        return True
    indices = range(tensor.dim())
    return all(tensor.slot.knows_size(indices[dimension]) for dimension in dimensions or indices)


def identify(leaves: list[Any]) -> list[tuple[int, int]]:
    """Return a value that changes if a leaf is replaced, or a tensor is written to."""
    return [(id(x), x._version if isinstance(x, Tensor) and not x.is_inference() else 0) for x in leaves]


class _BorrowedTensor:
    """A large operand of a deferred call, such as a graph's features, whose copies could exhaust the GPU's memory."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor.detach()
        self._identity = identify([self._tensor])
        self._sample = self._read_sample().clone()

    def _read_sample(self) -> Tensor:
        """Return a few values of each dimension. The version counter misses a write through NumPy or `.data`."""
        return self._tensor[tuple(slice(None, None, 1 + size // 8) for size in self._tensor.shape)]

    @property
    def value(self) -> Tensor:
        """The operand. Raises ConfigError if the script has overwritten it."""
        has_same_sample = torch.allclose(self._sample, self._read_sample(), rtol=0, atol=0, equal_nan=True)
        if self._identity != identify([self._tensor]) or not has_same_sample:
            raise cannot_split_error(
                f"it overwrites a tensor of shape {tuple(self._tensor.shape)}, and then uses a result that a skipped "
                "micro-batch would have computed from the old values",
                "give the model and the loss a `clone()` of that tensor",
            )
        return self._tensor


class _CopiedResult(NamedTuple):
    """A result that another recorder computes once a deferred call needs it."""

    recorder: Recorder
    slot: Slot

    @property
    def value(self) -> Any:
        if self.slot.value is None:
            self.recorder.compute()
        return self.slot.value


class DeferredCall(NamedTuple):
    """A call whose `leaves` have slots in place of their stand-ins, with a slot for each leaf of its result."""

    function: Any
    leaves: list[Any]
    structure: Structure | None
    slots: list[Slot]
    result_structure: Structure | None
    is_grad_enabled: bool
    autocast: tuple[str, torch.dtype, bool] | None  # The arguments of `torch.autocast`.


class Recorder:
    """Defers calls, and runs them in their order when the value of one of their results is needed.

    Attributes:
        priority: Of the recorders of an operation's arguments, the one with the highest priority applies it.
    """

    priority = 0

    def __init__(self) -> None:
        self._calls: deque[DeferredCall] = deque()

    def apply(self, call: Call) -> Any:
        """Defer or run an operation on this recorder's tensors, and return its result."""
        raise NotImplementedError

    def owns(self, value: object) -> bool:
        return isinstance(value, StandIn) and value.recorder is self and value.slot.value is None

    def make_stand_in(self, template: Tensor, slot: Slot, cls: type[StandIn] = StandIn) -> StandIn:
        stand_in = make_subclass(cls, template)
        vars(stand_in).update(recorder=self, slot=slot, template=template)
        return stand_in

    def copy(self, stand_in: StandIn) -> object:
        """Return an operand that keeps the values of one of this recorder's stand-ins if the script overwrites it."""
        return stand_in if stand_in.requires_grad else stand_in.clone()

    def defer(self, call: Call, slots: list[Slot], structure: Structure | None = None, function: Any = None) -> None:
        """Remember a call, whose result has a `structure` and a leaf for each slot. `function` may replace its own."""
        leaves = [self._keep(leaf) if isinstance(leaf, Tensor) else leaf for leaf in call.leaves]
        with DisableTorchFunctionSubclass():
            autocast = _read_autocast(call.tensors[0] if call.tensors else None)
        has_grad = torch.is_grad_enabled()
        function = function or call.function
        self._calls.append(DeferredCall(function, leaves, call.structure, slots, structure, has_grad, autocast))

    def _keep(self, tensor: Any) -> object:
        """Return the operand with which a deferred call will see the values that `tensor` has now."""
        if isinstance(tensor, StandIn) and tensor.slot.value is None:
            return tensor.slot if tensor.recorder is self else tensor.recorder.copy(tensor)

        # The script may overwrite an operand before the call runs. A copy would be useless to `autograd.grad`.
        plain = as_plain(tensor)
        if plain.requires_grad or isinstance(plain, Parameter):
            return plain
        return plain.clone() if plain.nbytes <= MAX_COPIED_BYTES else _BorrowedTensor(plain)

    def defer_copy(self, stand_in: StandIn) -> object:
        """Return an operand with a clone of a result without a gradient. `defer` is too slow for each skipped pass."""
        slot = Slot(stand_in.slot.knows_size)
        self._calls.append(DeferredCall(Tensor.clone, [stand_in.slot], ONE_ARGUMENT, [slot], None, False, None))
        return _CopiedResult(self, slot)

    def compute(self) -> None:
        """Run the deferred calls. Raises ConfigError if an operand or the structure of a result has changed."""
        while self._calls:
            call = self._calls[0]
            leaves = (
                x.value if isinstance(x, Slot | _BorrowedTensor | _CopiedResult) else as_plain(x) for x in call.leaves
            )
            args, kwargs = unflatten(leaves, call.structure)
            with (
                torch.inference_mode(mode=False),
                torch.set_grad_enabled(call.is_grad_enabled),
                nullcontext() if call.autocast is None else torch.autocast(*call.autocast, cache_enabled=False),
                script_clock.running,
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


def _read_autocast(tensor: Tensor | None) -> tuple[str, torch.dtype, bool] | None:
    """Return the current arguments of `torch.autocast` for the device of `tensor` or for the CPU, if it has any."""
    device = "cpu" if tensor is None or tensor.is_cpu else tensor.device.type
    if not _is_autocast_available(device):
        return None
    return device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)


def is_pending(value: object) -> bool:
    return isinstance(value, StandIn) and value.slot.value is None


def peek(value: Any) -> Any:
    """Return a stand-in's true tensor or its template without computing anything, and any other value as it is."""
    return value.peek() if isinstance(value, StandIn) else value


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
