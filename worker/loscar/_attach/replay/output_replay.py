"""Skips a model's forward pass by returning stand-ins for its outputs, where that is known to be safe.

A call is replayed only if its output has reached a training loss before, so evaluations always run. Its arguments and
its output must have the types in `safe_types`, and it must change neither the model nor its arguments. Any other call
is computed on every machine. The training thread owns these objects.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from contextlib import ExitStack
from functools import partial
from types import NoneType
from typing import Any

import torch
from torch import Tensor, nn

from loscar._attach.deferred.safe_types import (
    LIBRARY_CACHES,
    derives_from,
    describe_type,
    flatten,
    flatten_arguments,
    is_dense_tensor,
    iter_sequences,
    unflatten,
)
from loscar._attach.deferred.stand_in import Call, StandIn, TrackedTensor, as_plain, load_stand_ins
from loscar._attach.loops.interception import CallSite, call_site, module_depth
from loscar._attach.loops.side_effects import ModuleState
from loscar._attach.random_numbers import unless_checkpointed
from loscar._attach.replay.model_pass import DeferredObject, Metric, ModelPass, PassPhase, Prediction, ReplayContext
from loscar._attach.replay.recording import Arguments, Recording, ValueProbe, first_length
from loscar._torch.backward_pass import iter_graph
from loscar._torch.buffers import keep_statistics
from loscar._torch.module_wrappers import iter_wrapped_modules
from loscar._torch.script_clock import script_clock

FIRST_STATE_CHECKS, STATE_CHECK_INTERVAL = 4, 16
"""A call's side effects are checked in its first computations, and then at this interval."""

FREE_STATE_CHECK_S, MAX_STATE_CHECK_FRACTION = 0.05, 0.001
"""The checks visit every submodule, so they may take only these seconds plus this fraction of the elapsed time."""

MAX_FIXED_ITEMS = 4
"""A longer tuple in an output counts as a list, and a shorter one as the model's fixed results."""

NO_MODULE_CALL = (
    "the script does not reach the trained weights by calling their module, but through another method, a compiled "
    "function, or an adapter that patches `forward`"
)


class _ModelCall:
    """What is known about the calls of a module from one call site.

    Attributes:
        is_training: Whether the output has reached a training loss.
        obstacle: Why the call is never replayed, or an empty string.
        changed_attribute: An attribute that the last checked computation has changed, or None.
    """

    def __init__(self, module: nn.Module, function: Callable[..., Any]) -> None:
        self.module = module
        self.function = function
        self.modes = {submodule: submodule.training for submodule in module.modules()}
        self.recording = Recording()
        self.is_training = False
        self.obstacle = ""
        self.changed_attribute: str | None = None
        self.num_computed = 0
        self._input_sizes: defaultdict[int, set[int]] = defaultdict(set)  # Of the first tensor, by dimension.
        self._num_rows: int | None = None  # If the output has a row for each row of the input.

    def find_reason_to_compute(self, call: Call) -> str:
        """Return why the recording cannot stand for `call`, or an empty string."""
        if self.obstacle or self.changed_attribute:
            return self.obstacle or f"the model's forward pass changes `{self.changed_attribute}`"
        if self.recording.pass_number < 0:
            return "the previous pass was not recorded"
        if not self._has_arguments(call):
            return "the model's arguments differ between batches in other things than the values of their tensors"

        # A list may have an item for each row, token or chunk. Its length is known between sizes that have given it.
        if any(s.cls is list or len(s.items) > MAX_FIXED_ITEMS for s in iter_sequences(self.recording.structure)):
            sizes = zip(_first_shape(call), self._input_sizes.values(), strict=False)
            if not all(min(seen) <= size <= max(seen) for size, seen in sizes):
                return "the model returns a list, whose length may depend on the size of its input"
        return ""

    def _has_arguments(self, call: Call) -> bool:
        return (self.recording.arguments.layout, self.recording.arguments.constants) == (call.layout, call.constants)

    def classify(self, call: Call, template: Tensor) -> type[StandIn]:
        """Return the class of the stand-in for an output. Masks and counts must be true."""
        if not template.dim():
            is_metric = template.requires_grad or (template.is_floating_point() and template.frac())
            return Metric if is_metric else StandIn
        has_same_rows = self._num_rows in (None, first_length(call.leaves))  # Scripts divide their metrics by them.
        return Prediction if template.requires_grad and has_same_rows else StandIn

    def record(self, call: Call, output: object, pass_number: int) -> None:
        """Record a computed call, or the reason why it cannot be replayed."""
        leaves, structure = flatten(output)
        unsafe = [x for x in leaves if not (is_dense_tensor(x) or type(x) in (NoneType, nn.Parameter))]
        unsafe = [leaf for leaf in unsafe if not derives_from(leaf, LIBRARY_CACHES)]
        if call.unsafe_leaves:
            self.obstacle = f"the model receives {describe_type(call.unsafe_leaves[0])}"
        elif unsafe:
            self.obstacle = f"the model returns {describe_type(unsafe[0])}"
        elif self._has_arguments(call) and structure != self.recording.structure:
            self.obstacle = "the structure of the model's output differs between batches"
        else:
            self.recording.record(Arguments.of(call), output, pass_number)
            for dimension, size in enumerate(_first_shape(call)):
                self._input_sizes[dimension].add(size)
            num_rows = first_length(leaves)
            self._num_rows = num_rows if num_rows == first_length(call.leaves) else None


def _first_shape(call: Call) -> tuple[int, ...]:
    return next((leaf.shape for leaf in call.leaves if isinstance(leaf, Tensor)), ())


def _identify(leaves: list[Any]) -> list[tuple[int, int]]:
    """Return a value that changes if a leaf is replaced, or a tensor is written to."""
    return [(id(x), x._version if isinstance(x, Tensor) and not x.is_inference() else 0) for x in leaves]


class OutputReplay:
    """Computes and records the calls of the trained modules in this worker's passes, and replays them in the others.

    Args:
        should_skip: Returns whether the pass with these inputs is skipped. It must give one answer until `end_pass`.
        needs_recording: Returns whether a skipped pass may follow the current one. Recording takes time.

    Attributes:
        passes: The latest two passes. The loop's variables hold their tensors, whereas older ones are kept on purpose.
        has_called_model: Whether the script has called a trained module with gradients since the last backward call.
        num_computed_calls: Number of such calls that were not replayed.
        obstacle: Why training passes may come without a call that can be replayed.
    """

    def __init__(
        self,
        model: nn.Module,
        context: ReplayContext,
        *,
        should_skip: Callable[[object], bool],
        needs_recording: Callable[[], bool],
    ) -> None:
        self.passes: deque[ModelPass] = deque()
        self.has_called_model = False
        self.num_computed_calls = 0
        self.obstacle = NO_MODULE_CALL
        self._model = model
        self._context = context
        self._should_skip = should_skip
        self._needs_recording = needs_recording
        self._calls: dict[Hashable, _ModelCall] = {}
        self._has_unconfirmed_calls = False
        self._loop_depth = module_depth(call_site())  # A script may run its whole loop inside a module.
        self._check_due_s = time.perf_counter() - FREE_STATE_CHECK_S / MAX_STATE_CHECK_FRACTION

    @property
    def open_pass(self) -> ModelPass | None:
        """The training pass that has called the model, and has not reached its backward call."""
        return self.passes[-1] if self.passes and self.passes[-1].phase is PassPhase.FORWARD else None

    def end_pass(self, losses: object) -> None:
        """End the forward phase before a backward call from `losses`, which is None if that does not train."""
        if self._has_unconfirmed_calls:
            for node in iter_graph(losses):
                if (known := self._calls.get(node.metadata.get(__name__))) is not None:
                    known.is_training = True
        if self.open_pass is not None:
            self.open_pass.phase = PassPhase.AFTER_BACKWARD
        self.has_called_model = self._has_unconfirmed_calls = False

    def close_passes(self, num_remaining: int = 0) -> None:
        while len(self.passes) > num_remaining:
            self.passes.popleft().close()

    def close(self) -> None:
        """Stop recording, and release the modules and the recordings."""
        self._context.is_suspended = True
        for collection in (self.passes, self._calls, self._context.operations):
            collection.clear()

    def call_module(self, module: nn.Module, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Compute or replay a call of a trained module."""
        if self._context.is_suspended or not torch.is_grad_enabled():
            with script_clock.running():
                return function(*args, **kwargs)
        site = call_site()
        if module_depth(site) > self._loop_depth + 1 and self._model not in iter_wrapped_modules(module):
            with script_clock.running():
                return function(*args, **kwargs)  # An adapter inside of a frozen model.
        self.has_called_model = True
        key = site, id(module), module.training
        known = self._calls.get(key) or self._calls.setdefault(key, _ModelCall(module, function))
        if not known.is_training:
            return self._compute_unconfirmed(known, key, args, kwargs)

        is_skipped = self._should_skip((args, kwargs))
        current = self.open_pass or self._begin_pass()
        call = Call(partial(self._compute_late, known, current.priority), args, kwargs)
        if is_skipped and not (reason := known.find_reason_to_compute(call)):
            current.recorded_since = min(current.recorded_since, known.recording.pass_number)
            return current.replay(call, known.recording, partial(known.classify, call))
        is_tracked = (
            is_skipped or current.priority == 1 or self._context.draws_random_numbers or self._needs_recording()
        )
        with ExitStack() as undo:
            if is_skipped:
                current.reason_to_compute = current.reason_to_compute or reason
                keep_statistics(known.modes, undo)
            output = self._compute(known, site, current.priority if is_tracked else -1, args, kwargs)
        return current.track(output, call) if is_tracked and not known.obstacle else output

    def _compute_unconfirmed(self, known: _ModelCall, key: tuple[CallSite, int, bool], args: Any, kwargs: Any) -> Any:
        """Compute a call that may not be training, and mark its outputs, so that a backward pass can confirm it."""
        output = self._compute(known, key[0], -1, args, kwargs)
        self._has_unconfirmed_calls = True
        self.obstacle = known.obstacle or self.obstacle
        for leaf in flatten(output)[0]:
            if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                leaf.grad_fn.metadata[__name__] = key  # type: ignore[index]
        return output

    def _begin_pass(self) -> ModelPass:
        number = 1 + (self.passes[-1].priority if self.passes else 0)
        for earlier in self.passes:
            earlier.phase = PassPhase.SUPERSEDED
        self.close_passes(num_remaining=1)
        self.passes.append(ModelPass(self._context, number))
        return self.passes[-1]

    def _compute_late(self, known: _ModelCall, pass_number: int, /, *args: Any, **kwargs: Any) -> Any:
        """Compute a replayed call. The script may have switched its model to evaluation by now."""
        with ExitStack() as undo:
            keep_statistics(known.modes, undo)
            if known.module.training != known.modes[known.module]:
                for module, mode in known.modes.items():
                    undo.callback(setattr, module, "training", module.training)
                    module.training = mode
            return self._compute(known, (), max(pass_number, known.recording.pass_number), args, kwargs)

    def _compute(self, known: _ModelCall, site: CallSite, pass_number: int, args: Any, kwargs: Any) -> Any:
        """Call the module with true arguments, record its output, and check for side effects."""
        self.num_computed_calls += 1
        load_stand_ins((args, kwargs))
        call = Call(known.function, args, kwargs)
        if not known.obstacle and any(isinstance(leaf, TrackedTensor | DeferredObject) for leaf in call.leaves):
            leaves = (x.load_object() if isinstance(x, DeferredObject) else as_plain(x) for x in call.leaves)
            call = Call(known.function, *unflatten(leaves, call.structure))

        # Comparing the module's attributes before and after a call is slow, so only some calls are checked.
        started_s, identities = time.perf_counter(), _identify(call.leaves)
        is_due = known.num_computed < FIRST_STATE_CHECKS or known.num_computed % STATE_CHECK_INTERVAL == 0
        is_due &= started_s >= self._check_due_s or known.num_computed < FIRST_STATE_CHECKS

        generators = unless_checkpointed(self._context.random_numbers, site)
        with self._context.suspend(), generators, ExitStack() as probing:
            before = ModuleState(known.module, with_buffers=True) if is_due or known.changed_attribute else None
            if is_due:
                self._check_due_s += 2 * (time.perf_counter() - started_s) / MAX_STATE_CHECK_FRACTION
            if not known.num_computed and not _is_compiled(known):  # The probe would cause another compilation.
                probing.enter_context(ValueProbe(known.recording))
            known.num_computed += 1
            with script_clock.running():
                output = known.function(*call.args, **call.kwargs)
            probing.close()
            if before is not None:
                changes = ModuleState(known.module, with_buffers=True).changed_since(before)
                known.changed_attribute = next(iter(changes), None)
            known.record(call, output, pass_number)

        # The script may read what the model has stored in its arguments, so such a call cannot be skipped.
        if identities != _identify(flatten_arguments(call.args, call.kwargs)[0]):
            known.obstacle = known.obstacle or "the model's forward pass changes its arguments"
        return output


def _is_compiled(known: _ModelCall) -> bool:
    functions = (f for module in known.modes for f in (module.forward, module._compiled_call_impl))
    return any(hasattr(function, "_torchdynamo_orig_callable") for function in (known.function, *functions))
