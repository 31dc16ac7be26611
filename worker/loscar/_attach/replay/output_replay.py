"""Skips a model's forward pass by returning the output of the last pass that was computed.

A script goes on to compute its loss and metrics from that output and from the labels of the new batch, which do not
belong together. The results of these operations are therefore replayed too, so that the script logs the values of the
last computed micro-batch.

That is right only if the forward pass has no side effects, and if its result reaches only the loss and the log. The
forward pass is computed after all if it changes an attribute, or if a replayed tensor is written into another tensor,
outlives the next pass, leaves PyTorch, or meets an operation for which there is no recording. Replayed tensors then
receive their true values in place.

Calls and operations are identified by their call stack. A call is replayed only if its output has reached a training
loss before, so evaluations always run. The training thread owns these objects.
"""

from __future__ import annotations

import math
import sys
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, ItemsView, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils import checkpoint

from loscar._attach.deferred.stand_in import has_unknown_shapes, load_stand_ins
from loscar._attach.loops.side_effects import ModuleState, OwnRandomNumbers
from loscar._attach.model_discovery import live_instances
from loscar._attach.splitting.work_splitting import cannot_split_error
from loscar._torch.private_api import DisableTorchFunctionSubclass, disable_dynamo, pytree

VALUE_EXPORTS = frozenset({"numpy", "tolist", "__array__", "__dlpack__"})
"""Tensor methods that hand values to code whose results cannot be replayed."""

MULTIPLICATIONS = frozenset({"mul", "mul_", "__mul__", "__rmul__", "__imul__"})

IN_PLACE_OPERATORS = frozenset({"__setitem__", "__set__", "__iadd__", "__isub__", "__imul__", "__itruediv__"})

STATE_CHECK_INTERVAL = 16
"""A call's side effects are checked in each of its first few computations, and then in one of this many."""

FIRST_STATE_CHECKS = 4

FREE_STATE_CHECK_S, MAX_STATE_CHECK_FRACTION = 0.25, 0.005
"""The checks visit every submodule, so they may take only these seconds plus this fraction of the elapsed time."""

MAX_RECORDED_BYTES = 1 << 20
"""A larger tensor is replayed as zeros, because keeping the logits through the backward pass could exhaust a GPU."""

READS_VALUES = "the script needs the model's true outputs, for example for a metric in NumPy"
KEEPS_VALUES = "the script keeps the model's outputs beyond their batch"

CallSite = tuple[tuple[str, int], ...]


def call_site() -> CallSite:
    """Return a key that is equal for two calls if they come from the same line through the same chain of calls."""
    frames = traceback.walk_stack(sys._getframe(1))
    # `_Output.backward` must not change the key.
    return tuple((frame.f_code.co_filename, line) for frame, line in frames if frame.f_code.co_filename != __file__)


class _Output(Tensor):
    """A tensor that derives from a model's output. A scalar has this type only while the script builds its loss."""

    replay: OutputReplay
    placeholder: _Placeholder | None = None  # None if the values are true.
    pass_number = 0
    handles_stand_ins = True

    @property
    def is_replayed(self) -> bool:
        return self.placeholder is not None

    @classmethod
    @disable_dynamo
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with DisableTorchFunctionSubclass():
            # Other code can create instances too, for example by unpickling. Those have no attributes.
            sources = [x for x in pytree.tree_leaves((args, kwargs)) if isinstance(x, cls) and "replay" in vars(x)]
            if not any(source.is_replayed for source in sources):
                load_stand_ins((args, kwargs))
            if not sources or function in torch.overrides.get_default_nowrap_functions():  # Such as `_base`.
                return function(*args, **kwargs)
            return sources[0].replay.run_operation(function, args, kwargs, sources)

    def backward(self, *args: Any, **kwargs: Any) -> None:
        _as_plain(self).backward(*args, **kwargs)  # type: ignore[no-untyped-call]

    def __format__(self, format_spec: str) -> str:
        return format(_as_plain(self), format_spec)

    def __reduce_ex__(self, protocol: Any) -> Any:
        self.make_true()
        return _as_plain(self).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: Any) -> Tensor:
        self.make_true()
        return _as_plain(self).detach().clone()

    def make_true(self) -> None:
        if self.is_replayed and _as_plain(self).dim():
            self.replay.compute_replayed(self.pass_number, KEEPS_VALUES)


class _Placeholder:
    """Stands for a replayed tensor in the record of a pass, without keeping that tensor alive."""

    def __init__(self, tensor: _Output) -> None:
        self.tensor = weakref.ref(tensor)
        self.is_scalar = _as_plain(tensor).dim() == 0
        self.true_value: Tensor | None = None


def _as_plain(tensor: Tensor) -> Tensor:
    with DisableTorchFunctionSubclass():
        return tensor.as_subclass(Tensor) if isinstance(tensor, _Output) else tensor


def _shapes(leaves: Iterable[Any]) -> list[torch.Size]:
    with DisableTorchFunctionSubclass():
        return [leaf.shape for leaf in leaves if isinstance(leaf, Tensor) and not leaf.is_nested]


class _Recording:
    """A tensor or a nested container of tensors, without its autograd graph."""

    def __init__(self, value: Any, max_bytes: float = MAX_RECORDED_BYTES) -> None:
        leaves, self._structure = pytree.tree_flatten(value)
        self._requires_grad = [isinstance(leaf, Tensor) and leaf.requires_grad for leaf in leaves]
        self._leaves = [self._detach(leaf) for leaf in leaves]
        self.shapes = _shapes(self._leaves)
        self._devices: dict[int, torch.device] = {}  # Of the leaves whose values are not kept.
        for index, leaf in enumerate(self._leaves):
            if type(leaf) is Tensor and leaf.layout is torch.strided and not leaf.is_nested and leaf.nbytes > max_bytes:
                self._devices[index] = leaf.device
                self._leaves[index] = torch.empty(leaf.shape, dtype=leaf.dtype, device="meta")
        self.has_loss = any(
            has_grad and leaf.dim() == 0 for has_grad, leaf in zip(self._requires_grad, leaves, strict=True)
        )

    @staticmethod
    def _detach(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        # Scripts scale a loss in place, and CUDA graphs reuse its memory.
        plain = _as_plain(leaf).detach()
        return plain if plain.dim() else plain.clone()

    def rebuild(self, like: _Recording | None = None) -> Any:
        """Return the value. Its tensors require gradients if they did, or if those of the recording `like` did."""
        flags = self._requires_grad
        if like is not None and len(like._requires_grad) == len(flags):
            flags = like._requires_grad
        leaves = []
        for index, (leaf, requires_grad) in enumerate(zip(self._leaves, flags, strict=True)):
            device = self._devices.get(index)
            tensor = leaf if device is None else torch.zeros(leaf.shape, dtype=leaf.dtype, device=device)
            tensor = tensor.detach().requires_grad_() if requires_grad else tensor
            leaves.append(tensor.clone() if isinstance(tensor, Tensor) and tensor.dim() == 0 else tensor)
        return pytree.tree_unflatten(leaves, self._structure)


@dataclass(slots=True)
class _ModelCall:
    """What is known about the calls of a module from one call site.

    Attributes:
        output: The output of the last computed call, or None if it was not recorded or the next one is being computed.
        free_inputs: Positions of the input tensors whose first dimension has changed without changing the output's.
        changed_attribute: An attribute that the last checked computation has changed, or None.
    """

    output: _Recording | None = None
    input_shapes: list[torch.Size] = field(default_factory=list)
    output_shapes: list[torch.Size] = field(default_factory=list)
    free_inputs: set[int] = field(default_factory=set)
    changed_attribute: str | None = None
    num_computed: int = 0

    def record(self, output: _Recording, input_shapes: list[torch.Size]) -> None:
        if output.shapes == self.output_shapes and len(input_shapes) == len(self.input_shapes):
            self.free_inputs.update(i for i, shape in enumerate(input_shapes) if shape[:1] != self.input_shapes[i][:1])
        self.output, self.output_shapes, self.input_shapes = output, output.shapes, input_shapes

    def has_shapes(self, input_shapes: list[torch.Size], dimensions: slice = slice(None)) -> bool:
        """Return whether inputs agree with the recorded ones in these dimensions, except for the free inputs."""
        pairs = enumerate(zip(input_shapes, self.input_shapes, strict=False))
        is_equal = all(new[dimensions] == old[dimensions] or i in self.free_inputs for i, (new, old) in pairs)
        return is_equal and len(input_shapes) == len(self.input_shapes)


@dataclass(slots=True)
class _ReplayedCall:
    """A call of a module or an operation whose result is not true, with `_Placeholder`s for the replayed tensors."""

    function: Callable[..., Any]
    arguments: Any
    result: list[_Placeholder | None]  # For each leaf.
    autocast_dtype: torch.dtype | None
    input_versions: ItemsView[int, int] | None  # Only for a module.


class _Operation(NamedTuple):
    """The result of an operation in a computed pass, or None if it cannot be replayed, and its operands' shapes."""

    result: _Recording | None
    operand_shapes: list[torch.Size]


def _written_value(name: str, args: Any, kwargs: Any) -> Any:
    """Return the argument that an operation changes in place, or None."""
    is_in_place = name in IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))
    return args[0] if is_in_place and args else kwargs.get("out")


def _unless_checkpointed(site: CallSite, random_numbers: AbstractContextManager[None]) -> AbstractContextManager[None]:
    """Return `random_numbers`, except in checkpointed code, which is repeated later with the script's generators."""
    return nullcontext() if any(filename == checkpoint.__file__ for filename, _ in site) else random_numbers


def _versions(value: Any) -> ItemsView[int, int]:
    """Return the IDs and version counters of the ordinary tensors. Loading a stand-in adds a pair."""
    return {id(x): x._version for x in pytree.tree_leaves(value) if type(x) is Tensor and not x.is_inference()}.items()


def _enclosing_modules() -> list[nn.Module]:
    """Return the modules whose calls are running, innermost first."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return [frame.f_locals["self"] for frame in frames if frame.f_code is nn.Module._call_impl.__code__]


def _weights_loss(name: str, args: Any) -> bool:
    """Return whether an operation multiplies a scalar loss by a scalar tensor that does not come from the model."""
    return (
        name in MULTIPLICATIONS
        and all(isinstance(arg, Tensor) and arg.dim() == 0 for arg in args)
        and any(not isinstance(arg, _Output) and not arg.requires_grad for arg in args)
    )


def _reads_sequence_length(name: str, args: Any, function: Any) -> bool:
    """Return whether an operation reads a tensor's size in another dimension than the first or the last."""
    if name == "size":
        return args[1:] not in ((0,), (-1,))
    return name == "numel" or getattr(function, "__self__", None) is Tensor.shape


class OutputReplay:
    """Intercepts the calls of the modules that hold trained parameters, and replays them in skipped passes.

    It begins with the outermost modules. If a training pass does not call one of them, the script presumably calls its
    submodules directly, so those are intercepted from then on. If a frozen module calls one of them, as it does with
    adapters that are kept outside of it, the frozen module is intercepted.

    Args:
        parameters: The trained parameters.
        should_skip: Returns whether the pass with these inputs is skipped. It must give one answer until `end_pass`.
        needs_recording: Returns whether a skipped pass may follow the current one. Recording takes time.
        is_training: Returns whether the run still trains. Afterward, the script's training metrics have no meaning.
        random_numbers: The generators for code that only some machines run.
        on_call: Called before each call of an intercepted module, including evaluations.

    Attributes:
        was_called: Whether the current pass has made a call that has been part of training before.
        was_skipped: Whether the current pass has an output without an autograd graph.
        has_outputs: Whether the current pass has called an intercepted module at all.
        num_computed_calls: Number of intercepted calls that were not replayed.
        reasons_to_compute: How often each reason has made a skipped pass compute its forward pass.
        is_suspended: Whether a module or a backward pass is running, in which nothing is intercepted.
    """

    def __init__(
        self,
        parameters: list[Tensor],
        *,
        should_skip: Callable[[object], bool],
        needs_recording: Callable[[], bool],
        is_training: Callable[[], bool],
        random_numbers: OwnRandomNumbers,
        on_call: Callable[[], None],
    ) -> None:
        self.was_called = False
        self.was_skipped = False
        self.has_outputs = False
        self.num_computed_calls = 0
        self.reasons_to_compute: Counter[str] = Counter()
        self._should_skip = should_skip
        self._needs_recording = needs_recording
        self._random_numbers = random_numbers
        self._is_training = is_training
        self._on_call = on_call
        self._trained_ids = set(map(id, parameters))
        self._device_type = parameters[0].device.type
        self._original_calls: dict[nn.Module, Callable[..., Any] | None] = {}
        self._unconfirmed: set[nn.Module] = set()  # Intercepted modules that no training pass has called yet.
        self._calls: dict[Hashable, _ModelCall] = {}
        self._training_sites: set[Hashable] = set()
        self._reached_sites: set[Hashable] = set()  # Sites whose output the current backward pass has reached.
        self._operations: dict[Hashable, list[_Operation]] = {}
        self._replayed: dict[int, list[_ReplayedCall]] = {}  # Of the latest two passes, by their number.
        self._repetitions: Counter[Hashable] = Counter()  # Of each operation in the current pass.
        self._pass_number = 0
        self._check_due_s = time.perf_counter() - FREE_STATE_CHECK_S / MAX_STATE_CHECK_FRACTION
        self._has_new_interceptor = False  # Whether a frozen module was found to call the intercepted ones.
        self._latest_pass = 0  # The last one that has called the model.
        self._last_training_pass = -1  # The outputs of later passes have no meaning, because the run has finished.
        self._loop_owners = _enclosing_modules()  # A script may run its whole loop inside a module.
        self._has_other_shapes = False  # Whether a replayed output was computed for inputs of another shape.
        self._has_outdated_shapes = False  # Whether such an output had to be computed after the end of the run.
        self.is_suspended = False
        owners = [module for module in live_instances(nn.Module) if self._is_trained(module)]
        inner_ids = {id(child) for module in owners for child in module.children()}
        self._intercept(module for module in owners if id(module) not in inner_ids)

    @property
    def has_training_calls(self) -> bool:
        """Whether a call that is part of training has been found."""
        return bool(self._training_sites)

    @property
    def can_replay(self) -> bool:
        """Whether a call that is part of training has been found, or may still be found among the submodules."""
        return bool(self._training_sites or self._unconfirmed) or self._has_new_interceptor

    def close(self) -> None:
        """Restore the modules, and release the recorded tensors."""
        for module, call in self._original_calls.items():
            if call is None:
                vars(module).pop("_compiled_call_impl", None)
            else:
                vars(module)["_compiled_call_impl"] = call
        self.is_suspended = True
        for collection in (self._original_calls, self._calls, self._operations, self._replayed):
            collection.clear()

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Neither record nor replay anything within this block."""
        previous, self.is_suspended = self.is_suspended, True
        try:
            yield
        finally:
            self.is_suspended = previous

    def end_pass(self, *, was_training: bool) -> None:
        """Prepare for the next pass. Call this after every backward pass, whether it was computed or not."""
        if was_training:
            self._training_sites |= self._reached_sites
            uncalled, self._unconfirmed = self._unconfirmed, set()
            self._intercept(child for module in uncalled for child in module.children())
        self._reached_sites.clear()
        self._repetitions.clear()
        self._pass_number += 1
        self.was_called = self.was_skipped = self.has_outputs = False

    # --- Calls of modules -----------------------------------------------------------------------------------

    def _is_trained(self, module: nn.Module) -> bool:
        return hasattr(module, "_parameters") and any(id(p) in self._trained_ids for p in module.parameters())

    def _intercept(self, modules: Iterable[nn.Module]) -> None:
        for module in modules:
            if module in self._original_calls or not self._is_trained(module):
                continue
            if getattr(module.forward, "__func__", None) is nn.Module.forward:  # A container, such as ModuleList.
                self._intercept(module.children())
                continue
            self._unconfirmed.add(module)
            self._install_interceptor(module)

    def _install_interceptor(self, module: nn.Module) -> None:
        self._original_calls[module] = vars(module).get("_compiled_call_impl")  # Set by `module.compile()`.
        call = self._original_calls[module] or module._call_impl

        def intercepted(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():  # A graph break would silently slow down the compiled caller.
                return call(*args, **kwargs)
            self._on_call()
            if not torch.is_grad_enabled():
                return call(*args, **kwargs)
            self._unconfirmed.discard(module)
            return call(*args, **kwargs) if self.is_suspended else self._call_or_replay(module, call, args, kwargs)

        # Unlike a hook or a replaced `forward`, this attribute is left out of pickles and deep copies.
        # `setattr` would not do: wrappers, such as Lightning Fabric's, pass it on to the module that they call.
        vars(module)["_compiled_call_impl"] = intercepted

    def _call_or_replay(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        site = call_site(), id(module), module.training
        self.has_outputs = True
        if site not in self._calls:
            callers = [caller for caller in _enclosing_modules() if caller not in self._loop_owners]
            if callers:
                if callers[-1] not in self._original_calls:
                    self._install_interceptor(callers[-1])
                self._has_new_interceptor = True
                return call(*args, **kwargs)
        leaves = pytree.tree_leaves((args, kwargs))
        shapes = _shapes(leaves)
        replayed = [leaf for leaf in leaves if isinstance(leaf, _Output) and leaf.is_replayed]
        for tensor in replayed:
            if tensor.pass_number < self._pass_number and tensor.pass_number <= self._last_training_pass:
                self.compute_replayed(tensor.pass_number, KEEPS_VALUES)  # Such as the hidden state of an RNN.
        known = self._calls.setdefault(site, _ModelCall())
        is_training = site in self._training_sites
        if is_training and (known.output is not None or not self._should_skip((args, kwargs))):
            is_skipped = self._should_skip((args, kwargs))
            if not self.was_called:
                self._begin_pass(is_skipped=is_skipped)
            if is_skipped:
                return self._skip_call(known, partial(self._compute_in_skipped_pass, known, module, call), args, kwargs)

        if replayed:
            self.compute_replayed(self._pass_number, READS_VALUES)
        if known.output is not None and not is_training:
            self._repetitions.clear()  # An evaluation with gradients must not make the recordings grow.
        known.output = None  # Free the old output before the model allocates a new one.
        value = self._compute(known, module, call, args, kwargs)
        if is_training and not self._needs_recording():
            return value
        known.record(_Recording(value), shapes)
        if not is_training:
            for leaf in pytree.tree_leaves(value):
                if isinstance(leaf, Tensor) and leaf.requires_grad and not isinstance(leaf, nn.Parameter):
                    leaf.register_hook(lambda _: self._reached_sites.add(site))  # type: ignore[no-untyped-call]
        return self._mark(value, is_replayed=False)

    def _skip_call(self, known: _ModelCall, compute: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Return the recorded output of a call in a skipped pass, or the true one if the recording will not do."""
        previous = known.output
        assert previous is not None
        shapes = _shapes(pytree.tree_leaves((args, kwargs)))
        # After the run, a recording with the current shapes serves all further passes that have them.
        is_outdated = self._has_outdated_shapes and shapes != known.input_shapes
        self._has_outdated_shapes = False
        if known.changed_attribute is not None and self._is_training():
            reason = f"the model's forward pass changes `{known.changed_attribute}`"
        elif is_outdated or not (previous.has_loss or known.has_shapes(shapes, slice(1))):
            reason = "the first dimension of the model's output differs between batches"
        else:
            self._has_other_shapes |= not known.has_shapes(shapes) or has_unknown_shapes((args, kwargs))
            return self._mark_replayed(previous.rebuild(), compute, args, kwargs)
        self.reasons_to_compute[reason] += self._pass_number not in self._replayed
        self.compute_replayed(self._pass_number, reason)
        output = _Recording(compute(*args, **kwargs), max_bytes=math.inf).rebuild(like=previous)
        known.record(_Recording(output), shapes)
        return self._mark(output, is_replayed=False)

    def _begin_pass(self, *, is_skipped: bool) -> None:
        self.was_called = True
        self.was_skipped = is_skipped
        self._latest_pass = self._pass_number
        if self._is_training():
            self._last_training_pass = self._pass_number
        # The loop's variables still hold the previous pass's tensors. Any older ones are kept on purpose.
        self.compute_kept(before_pass=self._pass_number - 1)
        self._has_other_shapes = False
        if not is_skipped:
            self._operations.clear()  # An occasional metric must not repeat its value from an old pass.

    def _compute(self, known: _ModelCall, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Call the module, and occasionally check whether that changes an attribute."""
        self.num_computed_calls += 1
        load_stand_ins((args, kwargs))
        if any(isinstance(leaf, _Output) for leaf in pytree.tree_leaves((args, kwargs))):
            args, kwargs = pytree.tree_map_only(_Output, _as_plain, (args, kwargs))
        is_due = known.num_computed < FIRST_STATE_CHECKS or known.num_computed % STATE_CHECK_INTERVAL == 0
        started_s = time.perf_counter()
        is_due &= started_s >= self._check_due_s or not known.num_computed
        known.num_computed += 1
        with self.suspend():
            before = ModuleState(module, with_buffers=True) if is_due or known.changed_attribute else None
            if is_due:
                self._check_due_s += 2 * (time.perf_counter() - started_s) / MAX_STATE_CHECK_FRACTION
            with _unless_checkpointed(call_site(), self._random_numbers):
                value = call(*args, **kwargs)
            if before is not None:
                known.changed_attribute = next(iter(ModuleState(module, with_buffers=True).changed_since(before)), None)
        return value

    def _compute_in_skipped_pass(
        self, known: _ModelCall, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call the module, and leave the statistics of its normalization layers unchanged."""
        layers = (layer for layer in module.modules() if getattr(layer, "track_running_stats", False))
        statistics = [(buffer, buffer.clone()) for layer in layers for buffer in layer.buffers()]
        with torch.enable_grad():  # A model may differentiate inside its forward pass.
            output = self._compute(known, module, call, args, kwargs)
        for buffer, saved in statistics:
            buffer.data.copy_(saved)
        return output

    # --- Operations on their outputs ------------------------------------------------------------------------

    def _mark(self, value: Any, *, is_replayed: bool, pass_number: int | None = None) -> Any:
        """Return `value` with its tensors converted to `_Output`.

        Args:
            value: The output of a module, or the result of an operation.
            is_replayed: Whether the value belongs to another batch.
            pass_number: For an operation, the pass of its oldest argument.
        """
        # The script may still divide such a scalar by a number from the new batch, such as the number of tokens.
        is_part_of_loss = pass_number == self._pass_number

        def mark(tensor: Tensor) -> Tensor:
            if type(tensor) is not Tensor or tensor.layout is not torch.strided:
                return tensor
            if tensor.dim() == 0 and not (is_part_of_loss and tensor.requires_grad):
                return tensor
            marked = tensor.as_subclass(_Output)
            marked.replay = self
            marked.placeholder = _Placeholder(marked) if is_replayed else None
            marked.pass_number = self._pass_number if pass_number is None else pass_number
            return marked

        return pytree.tree_map_only(Tensor, mark, value)

    def _mark_replayed(self, value: Any, function: Any, args: Any, kwargs: Any, pass_number: int | None = None) -> Any:
        """Mark `value` as a false result of `function`, and keep what `compute_replayed` needs for the true one."""
        result = self._mark(value, is_replayed=True, pass_number=pass_number)
        device = self._device_type
        uses_autocast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
        dtype = torch.get_autocast_dtype(device) if uses_autocast else None
        number = self._pass_number if pass_number is None else pass_number

        def to_argument(tensor: _Output) -> Any:
            is_pending = tensor.is_replayed and tensor.pass_number == number
            return tensor.placeholder if is_pending else _as_plain(tensor)

        arguments = pytree.tree_map_only(_Output, to_argument, (args, kwargs))
        placeholders = [leaf.placeholder if isinstance(leaf, _Output) else None for leaf in pytree.tree_leaves(result)]
        versions = _versions(arguments) if isinstance(function, partial) else None
        self._replayed.setdefault(number, []).append(_ReplayedCall(function, arguments, placeholders, dtype, versions))
        return result

    def compute_kept(self, before_pass: float = math.inf) -> None:
        """Forget the replayed passes before this one, after computing those whose tensors the script still holds."""
        for number in [number for number in self._replayed if number < before_pass]:
            results = (placeholder for call in self._replayed[number] for placeholder in call.result if placeholder)
            if number <= self._last_training_pass and any(not p.is_scalar and p.tensor() is not None for p in results):
                self.compute_replayed(number, KEEPS_VALUES)
            self._replayed.pop(number, None)

    def compute_replayed(self, pass_number: int, reason: str) -> None:
        """Give the replayed tensors of a pass their true values, in place."""
        calls = self._replayed.pop(pass_number, [])
        self.reasons_to_compute[reason] += bool(calls)
        for call in calls:
            self._compute_call(call)
        if pass_number == self._latest_pass:
            self._has_outdated_shapes = self._has_other_shapes and not self._is_training()
            self._has_other_shapes = False

    def _compute_call(self, call: _ReplayedCall) -> None:
        dtype = call.autocast_dtype
        autocast = nullcontext() if dtype is None else torch.autocast(self._device_type, dtype, cache_enabled=False)
        # A running average of the loss may derive from a pass that has been forgotten.
        if any(isinstance(x, _Placeholder) and x.true_value is None for x in pytree.tree_leaves(call.arguments)):
            return
        args, kwargs = pytree.tree_map_only(_Placeholder, lambda placeholder: placeholder.true_value, call.arguments)
        is_module = call.input_versions is not None
        if call.input_versions and not call.input_versions <= _versions(call.arguments) and self._is_training():
            raise cannot_split_error("it needs the output of a skipped pass after overwriting that pass's input")
        load_stand_ins((args, kwargs))
        with self.suspend(), torch.no_grad(), autocast, nullcontext() if is_module else self._random_numbers:
            values = pytree.tree_leaves(call.function(*args, **kwargs))
            for placeholder, value in zip(call.result, values, strict=False):
                if placeholder is None:
                    continue
                placeholder.true_value = _as_plain(value).detach()
                if (tensor := placeholder.tensor()) is not None:
                    tensor.data = placeholder.true_value.to(tensor.dtype)
                    tensor.placeholder = None

    def run_operation(self, function: Any, args: Any, kwargs: Any, sources: list[_Output]) -> Any:
        """Compute and record a PyTorch function whose arguments include `sources`, or replay its recorded result."""
        # A finished loss enters running averages, which no recording describes.
        sources = [source for source in sources if source.dim() or source.pass_number == self._pass_number]
        if self.is_suspended or not sources:
            return function(*args, **kwargs)
        name = getattr(function, "__name__", "")
        if _weights_loss(name, args):  # The script later divides by the sum of such weights, so it must be the new one.
            return _as_plain(function(*args, **kwargs))
        pass_number = min(source.pass_number for source in sources)
        is_one_pass = all(source.pass_number == pass_number for source in sources)
        written = _written_value(name, args, kwargs)
        writes_state = written is not None and not any(written is source for source in sources)
        is_lasting = writes_state or not is_one_pass or pass_number < self._latest_pass
        for source in sources:
            if is_lasting and source.is_replayed and source.dim() and source.pass_number <= self._last_training_pass:
                self.compute_replayed(source.pass_number, KEEPS_VALUES)

        site = call_site()
        operations = self._operations.setdefault((site, function), [])
        repetition = self._repetitions[site, function]
        self._repetitions[site, function] += 1
        shapes = _shapes(pytree.tree_leaves((args, kwargs)))
        if is_one_pass and any(source.is_replayed for source in sources):
            if name == "__setitem__" and not writes_state:  # It would change the recording.
                return self._mark_replayed(None, function, args, kwargs, pass_number)
            known = operations[repetition] if repetition < len(operations) else None
            recording = None if known is None else known.result
            # If the model's output has its true shape, an operand of another shape needs no true values either.
            fits = known is not None and (known.operand_shapes == shapes or self._has_other_shapes)
            if recording is not None and (fits or not any(recording.shapes)):
                return self._mark_replayed(recording.rebuild(), function, args, kwargs, pass_number)
            exports_values = name in VALUE_EXPORTS and (
                self._has_other_shapes or pass_number <= self._last_training_pass
            )
            exports_shape = self._has_other_shapes and _reads_sequence_length(name, args, function)
            if (known is None or exports_values or exports_shape) and any(source.dim() for source in sources):
                self.compute_replayed(pass_number, READS_VALUES)

        is_replayed = any(source.is_replayed for source in sources)
        load_stand_ins((args, kwargs))
        with _unless_checkpointed(site, self._random_numbers):
            result = function(*args, **kwargs)
        values = result if isinstance(result, (tuple, list)) and not isinstance(result, torch.Size) else [result]
        can_replay = bool(values) and all(isinstance(value, Tensor) for value in values) and not writes_state
        if not is_replayed and is_one_pass:
            operations[repetition:] = [_Operation(_Recording(result) if can_replay else None, shapes)]
        if not can_replay:
            return result
        if is_replayed:
            return self._mark_replayed(result, function, args, kwargs, pass_number)
        return self._mark(result, is_replayed=False, pass_number=pass_number)
