"""Skips a model's forward pass by returning the output of the last pass that was computed.

A script goes on to compute its loss and metrics from that output and from the labels of the new batch, which do not
belong together. The results of these operations are therefore replayed too, so that the script logs the values of the
last computed micro-batch. If the script does something with an output for which there is no recording, such as an
occasional metric or a conversion to NumPy, the forward pass is computed after all, without gradients.

Calls and operations are identified by their call stack. A call is replayed only if its output has reached a training
loss before, so evaluations always run. The training thread owns these objects.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.utils import _pytree as pytree
from torch.utils import checkpoint

from loscar._attach.model_discovery import live_instances

log = logging.getLogger("loscar.worker")

VALUE_EXPORTS = frozenset({"numpy", "tolist", "__array__", "__dlpack__"})
"""Tensor methods that hand values to code whose results cannot be replayed."""

MULTIPLICATIONS = frozenset({"mul", "mul_", "__mul__", "__rmul__", "__imul__"})

IGNORED_LABEL = -100
"""The label of tokens that the losses of PyTorch and Transformers leave out."""

CallSite = tuple[tuple[str, int], ...]


def call_site() -> CallSite:
    """Return a key that is equal for two calls if they come from the same line through the same chain of calls."""
    frames = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_filename != __file__:  # `_Output.backward` must not change the key.
            frames.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return tuple(frames)


class _Output(Tensor):
    """A tensor that derives from a model's output. A scalar has this type only while the script builds its loss."""

    replay: OutputReplay
    is_replayed: bool
    pass_number: int

    @classmethod
    @_disable_dynamo
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunctionSubclass():
            # Other code can create instances too, for example by unpickling. Those have no attributes.
            sources = [x for x in pytree.tree_leaves((args, kwargs)) if isinstance(x, cls) and "replay" in vars(x)]
            if not sources or function in torch.overrides.get_default_nowrap_functions():  # Such as `_base`.
                return function(*args, **kwargs)
            return sources[0].replay.run_operation(function, args, kwargs, sources)

    def backward(self, *args: Any, **kwargs: Any) -> None:
        _as_plain(self).backward(*args, **kwargs)  # type: ignore[no-untyped-call]

    def __format__(self, format_spec: str) -> str:
        return format(_as_plain(self), format_spec)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _as_plain(self).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: Any) -> Tensor:
        return _as_plain(self).detach().clone()


def _as_plain(tensor: Tensor) -> Tensor:
    with torch._C.DisableTorchFunctionSubclass():
        return tensor.as_subclass(Tensor) if isinstance(tensor, _Output) else tensor


class _Recording:
    """A tensor or a nested container of tensors, without its autograd graph."""

    def __init__(self, value: Any) -> None:
        leaves, self._structure = pytree.tree_flatten(value)
        self._requires_grad = [isinstance(leaf, Tensor) and leaf.requires_grad for leaf in leaves]
        self._leaves = [self._detach(leaf) for leaf in leaves]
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

    def scale_loss(self, factor: Tensor) -> None:
        """Multiply the scalars that required gradients by `factor`."""
        self._leaves = [
            leaf * factor.to(leaf) if has_grad and leaf.dim() == 0 else leaf
            for has_grad, leaf in zip(self._requires_grad, self._leaves, strict=True)
        ]

    def rebuild(self, like: _Recording | None = None) -> Any:
        """Return the value. Its tensors require gradients if they did, or if those of the recording `like` did."""
        flags = self._requires_grad
        if like is not None and len(like._requires_grad) == len(flags):
            flags = like._requires_grad
        self._requires_grad = flags
        leaves = []
        for leaf, requires_grad in zip(self._leaves, flags, strict=True):
            tensor = leaf.detach().requires_grad_() if requires_grad else leaf
            leaves.append(tensor.clone() if isinstance(tensor, Tensor) and tensor.dim() == 0 else tensor)
        return pytree.tree_unflatten(leaves, self._structure)


@dataclass(slots=True)
class _ModelCall:
    """The last computed call of a module from one call site."""

    output: _Recording
    input_shapes: list[torch.Size]
    token_fraction: Tensor | None

    def reweight_loss(self, token_fraction: Tensor | None) -> None:
        """Give the loss the weight of a new batch, so that the losses of a step add up to a mean over tokens."""
        if token_fraction is not None and self.token_fraction is not None:
            self.output.scale_loss(token_fraction / self.token_fraction)
            self.token_fraction = token_fraction


def _token_fraction(kwargs: dict[str, Any]) -> Tensor | None:
    """Return a batch's fraction of the labels in its step, if a Transformers model weights its loss with that."""
    labels, total = kwargs.get("shift_labels", kwargs.get("labels")), kwargs.get("num_items_in_batch")
    if not isinstance(labels, Tensor) or total is None:
        return None
    count = labels.ne(IGNORED_LABEL).sum().clamp(min=1)
    return count / torch.as_tensor(total).to(count.device).sum().clamp(min=1)


@dataclass(slots=True)
class _ReplayedCall:
    """A call of a module or an operation whose result came from a recording."""

    function: Callable[..., Any]
    args: Any
    kwargs: Any
    result: list[Any]  # The leaves.
    autocast_dtype: torch.dtype | None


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
    submodules directly, so those are intercepted from then on.

    Args:
        parameters: The trained parameters.
        should_skip: Returns whether the current pass is skipped. It must give one answer until `end_pass`.
        is_training: Returns whether the run still trains. Afterward, the script's training metrics have no meaning.
        on_carried_state: Called if the model receives an output of an earlier pass, such as an RNN's hidden state.
        seed: Seed of the CPU's random numbers within the model. It should differ between workers.

    Attributes:
        was_called: Whether the current pass has made a call that has been part of training before.
        was_skipped: Whether the current pass has an output without an autograd graph.
        has_outputs: Whether the current pass has called an intercepted module at all.
        num_computed_calls: Number of intercepted calls that were not replayed.
        num_calls_for_logging: How many of them belonged to skipped passes.
        is_suspended: Whether a module or a backward pass is running, in which nothing is intercepted.
    """

    def __init__(
        self,
        parameters: list[Tensor],
        should_skip: Callable[[], bool],
        is_training: Callable[[], bool],
        on_carried_state: Callable[[], None],
        seed: int,
    ) -> None:
        self.was_called = False
        self.was_skipped = False
        self.has_outputs = False
        self.num_computed_calls = 0
        self.num_calls_for_logging = 0
        self._should_skip = should_skip
        self._on_carried_state = on_carried_state
        self._is_training = is_training
        self._trained_ids = set(map(id, parameters))
        self._device_type = parameters[0].device.type
        self._original_calls: dict[nn.Module, Callable[..., Any] | None] = {}
        self._unconfirmed: set[nn.Module] = set()  # Intercepted modules that no training pass has called yet.
        self._calls: dict[Hashable, _ModelCall] = {}
        self._training_sites: set[Hashable] = set()
        self._reached_sites: set[Hashable] = set()  # Sites whose output the current backward pass has reached.
        self._operations: dict[Hashable, list[_Recording | None]] = {}  # None if the result cannot be replayed.
        self._replayed: list[_ReplayedCall] = []  # Of the latest pass, in their order.
        self._repetitions: Counter[Hashable] = Counter()  # Of each operation in the current pass.
        self._pass_number = 0
        self._random_state = torch.Generator().manual_seed(seed).get_state()
        self._has_other_shapes = False  # Whether a replayed output was computed for inputs of another shape.
        self._has_outdated_shapes = False  # Whether such an output had to be computed after the end of the run.
        self._has_warned = False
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
        return bool(self._training_sites or self._unconfirmed)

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
            self._original_calls[module] = vars(module).get("_compiled_call_impl")  # Set by `module.compile()`.
            self._unconfirmed.add(module)
            # Unlike a hook or a replaced `forward`, this attribute is left out of pickles and deep copies.
            # `setattr` would not do: wrappers, such as Lightning Fabric's, pass it on to the module that they call.
            vars(module)["_compiled_call_impl"] = self._make_interceptor(module)

    def _make_interceptor(self, module: nn.Module) -> Callable[..., Any]:
        call = self._original_calls[module] or module._call_impl

        def intercepted(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():  # A graph break would silently slow down the compiled caller.
                return call(*args, **kwargs)
            if not torch.is_grad_enabled():
                return call(*args, **kwargs)
            self._unconfirmed.discard(module)
            return call(*args, **kwargs) if self.is_suspended else self._call_or_replay(module, call, args, kwargs)

        return intercepted

    def _call_or_replay(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        site = call_site(), id(module), module.training
        tensors = [leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        inherited = [tensor for tensor in tensors if isinstance(tensor, _Output)]
        if site in self._training_sites and any(tensor.pass_number < self._pass_number for tensor in inherited):
            self._on_carried_state()
        shapes = [_as_plain(tensor).shape for tensor in tensors]
        previous = self._calls.get(site)
        is_training = previous is not None and site in self._training_sites
        self.has_outputs = True
        if previous is not None and is_training:
            is_skipped = self._should_skip()
            if not self.was_called:
                self._begin_pass(is_skipped=is_skipped)
            # After the run, loaders repeat one batch. A recording with its shapes then serves all remaining passes.
            is_outdated = self._has_outdated_shapes and shapes != previous.input_shapes
            self._has_outdated_shapes = False
            if is_skipped and self._fits(previous, shapes) and not is_outdated:
                self._has_other_shapes |= shapes != previous.input_shapes
                previous.reweight_loss(_token_fraction(kwargs))
                return self._replay(previous.output, partial(self._compute_for_logging, module, call), args, kwargs)
            if is_skipped:
                self._compute_replayed()
                output = _Recording(self._compute_for_logging(module, call, *args, **kwargs))
                self._calls[site] = _ModelCall(output, shapes, _token_fraction(kwargs))
                return self._mark(output.rebuild(like=previous.output), is_replayed=False)

        if any(tensor.is_replayed for tensor in inherited):
            self._compute_replayed()
        if previous is not None and not is_training:
            self._repetitions.clear()  # An evaluation with gradients must not make the recordings grow.
        del previous
        self._calls.pop(site, None)  # Free the old output before the model allocates a new one.
        value = self._compute(call, args, kwargs)
        self._calls[site] = _ModelCall(_Recording(value), shapes, _token_fraction(kwargs))
        if not is_training:
            for leaf in pytree.tree_leaves(value):
                if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                    leaf.register_hook(lambda _: self._reached_sites.add(site))  # type: ignore[no-untyped-call]
        return self._mark(value, is_replayed=False)

    def _begin_pass(self, *, is_skipped: bool) -> None:
        self.was_called = True
        self.was_skipped = is_skipped
        self._replayed.clear()
        self._has_other_shapes = False
        if not is_skipped:
            self._operations.clear()  # An occasional metric must not repeat its value from an old pass.

    def _compute(self, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        self.num_computed_calls += 1
        if any(isinstance(leaf, _Output) for leaf in pytree.tree_leaves((args, kwargs))):
            args, kwargs = pytree.tree_map_only(_Output, _as_plain, (args, kwargs))
        with self.suspend(), self._own_random_numbers(call_site()):
            return call(*args, **kwargs)

    def _compute_for_logging(self, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the module without gradients, and leave the statistics of its normalization layers unchanged."""
        self.num_calls_for_logging += 1
        layers = (layer for layer in module.modules() if getattr(layer, "track_running_stats", False))
        statistics = [(buffer, buffer.clone()) for layer in layers for buffer in layer.buffers()]
        with torch.no_grad():
            output = self._compute(call, args, kwargs)
        for buffer, saved in statistics:
            buffer.data.copy_(saved)
        return output

    @contextmanager
    def _own_random_numbers(self, site: CallSite) -> Iterator[None]:
        """Use a separate state of the CPU's generator for code that only some machines run.

        Otherwise dropout would advance the script's generator by a different amount on each machine, and the machines
        would shuffle the next epoch differently.
        """
        if any(filename == checkpoint.__file__ for filename, _ in site):
            yield  # The backward pass repeats this code with the script's state, and must get equal numbers.
            return
        script_state = torch.get_rng_state()
        torch.set_rng_state(self._random_state)
        try:
            yield
        finally:
            self._random_state = torch.get_rng_state()
            torch.set_rng_state(script_state)

    @staticmethod
    def _fits(call: _ModelCall, shapes: list[torch.Size]) -> bool:
        """Return whether the script can combine the output of `call` with a batch that has these input shapes."""
        return call.output.has_loss or [shape[:1] for shape in shapes] == [shape[:1] for shape in call.input_shapes]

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
            marked.is_replayed = is_replayed
            marked.pass_number = self._pass_number if pass_number is None else pass_number
            return marked

        return pytree.tree_map_only(Tensor, mark, value)

    def _replay(
        self, recording: _Recording, function: Any, args: Any, kwargs: Any, pass_number: int | None = None
    ) -> Any:
        """Return the recorded result of `function`, and keep its arguments for `_compute_replayed`."""
        result = self._mark(recording.rebuild(), is_replayed=True, pass_number=pass_number)
        device = self._device_type
        uses_autocast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
        dtype = torch.get_autocast_dtype(device) if uses_autocast else None
        self._replayed.append(_ReplayedCall(function, args, kwargs, pytree.tree_leaves(result), dtype))
        return result

    def _compute_replayed(self) -> None:
        """Give the replayed tensors of the latest pass their true values, in place."""
        calls, self._replayed = self._replayed, []
        self._has_outdated_shapes = self._has_other_shapes and not self._is_training()
        self._has_other_shapes = False
        for call in calls:
            dtype = call.autocast_dtype
            autocast = nullcontext() if dtype is None else torch.autocast(self._device_type, dtype, cache_enabled=False)
            with self.suspend(), torch.no_grad(), autocast:
                values = pytree.tree_leaves(call.function(*call.args, **call.kwargs))
                for tensor, value in zip(call.result, values, strict=False):
                    if isinstance(tensor, _Output):
                        tensor.data = _as_plain(value).to(tensor.dtype)
                        tensor.is_replayed = False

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
        site = call_site()
        recordings = self._operations.setdefault((site, function), [])
        repetition = self._repetitions[site, function]
        self._repetitions[site, function] += 1
        if is_one_pass and any(source.is_replayed for source in sources):
            is_known = repetition < len(recordings)
            if is_known and (recording := recordings[repetition]) is not None:
                return self._replay(recording, function, args, kwargs, pass_number)
            exports_values = name in VALUE_EXPORTS and (self._has_other_shapes or self._is_training())
            exports_shape = self._has_other_shapes and _reads_sequence_length(name, args, function)
            if (not is_known or exports_values or exports_shape) and any(source.dim() for source in sources):
                self._compute_replayed()

        is_replayed = any(source.is_replayed for source in sources)
        if is_replayed and not is_one_pass and not self._has_warned and self._is_training():
            self._has_warned = True
            log.warning(
                "the script combines outputs of several training batches. Those of other workers' batches are "
                "placeholders, so a training metric that is computed from them is wrong. Evaluations are not affected"
            )
        with self._own_random_numbers(site):
            result = function(*args, **kwargs)
        values = result if isinstance(result, (tuple, list)) and not isinstance(result, torch.Size) else [result]
        is_tensor_result = bool(values) and all(isinstance(value, Tensor) for value in values)
        updates_own_tensor = any(result is arg and not isinstance(arg, _Output) for arg in args[:1])
        can_replay = is_tensor_result and not updates_own_tensor
        if not is_replayed and is_one_pass:
            recordings[repetition:] = [_Recording(result) if can_replay else None]
        return self._mark(result, is_replayed=is_replayed, pass_number=pass_number) if can_replay else result
