"""Skips a model's forward pass by returning stand-ins for its outputs, where that is known to be safe.

A call is replayed only if its output has reached a training loss before, so evaluations always run. Its arguments and
its output must have the types in `safe_types`, and it must change neither the model nor its arguments. Any other call
is computed on every machine. The training thread owns these objects.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import filterfalse, repeat
from types import NoneType
from typing import Any

from torch import Tensor, nn

from loscar._attach.answers import Answer, Question, decide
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
from loscar._attach.deferred.stand_in import Call, StandIn, TrackedTensor, as_plain, identify, load_stand_ins, peek
from loscar._attach.loops.call_record import CallRecord
from loscar._attach.loops.side_effects import ModuleState, find_counter
from loscar._attach.random_numbers import unless_checkpointed
from loscar._attach.replay.model_pass import DeferredObject, Metric, ModelPass, PassPhase, Prediction, ReplayContext
from loscar._attach.replay.recording import Arguments, Recording, ValueProbe, first_length
from loscar._hooks.autograd import iter_graph
from loscar._hooks.frames import CallSite, call_site, module_depth
from loscar._hooks.modules import is_compiled
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import STAND_INS, iter_tensors
from loscar._torch.buffers import keep_statistics
from loscar._torch.module_wrappers import iter_wrapped_modules

FIRST_STATE_CHECKS = 4
"""A call's side effects are checked in this many first computations, and later in audits."""

FREE_STATE_CHECK_S, MAX_STATE_CHECK_FRACTION = 0.05, 0.001
"""The checks visit every submodule, so audits spend only these seconds on them, and this fraction of the time."""

MAX_FIXED_ITEMS = 4
"""A longer tuple in an output counts as a list, and a shorter one as the model's fixed results."""

OTHER_ARGUMENTS = "the model's arguments differ between batches in other things than the values of their tensors"

NO_MODULE_CALL = (
    "the script does not reach the trained weights by calling their module, but through another method, a compiled "
    "function, or an adapter that patches `forward`"
)


class ModelCall:
    """What is known about the calls of a module from one call site.

    Attributes:
        is_training: Whether the output has reached a training loss.
        output_shapes: The shapes of the floating-point tensors in its latest output.
        obstacle: Why the call is never replayed, or an empty string.
        changed_attribute: An attribute that the last checked computation has changed, or else `counter`.
        counter: A number that any checked computation after the first has changed, or None.
    """

    def __init__(self, module: nn.Module, function: Callable[..., Any]) -> None:
        self.module = module
        self.function = function
        self.modes = {submodule: submodule.training for submodule in module.modules()}
        self.recording = Recording()
        self.is_training = False
        self.output_shapes: set[tuple[int, ...]] = set()
        self.obstacle = STAND_INS.obstacle
        self.changed_attribute: str | None = None
        self.counter: str | None = None
        self.num_checks = 0
        self.num_changing_calls = 0  # Since `changed_attribute` was last None.
        self._input_sizes: defaultdict[int, set[int]] = defaultdict(set)  # Of the first tensor, by dimension.
        self._num_rows: int | None = None  # If the output has a row for each row of the input.

    @property
    def is_compiled(self) -> bool:
        return any(is_compiled(module, self.function) for module in self.modes)

    def compute(self, args: Any, kwargs: Any) -> Any:
        """Call the module, and count the time as the script's own work."""
        with script_clock.running:
            return self.function(*args, **kwargs)

    def can_replay(self, call: Call) -> tuple[Answer, str]:
        """Return whether the recording can stand for `call`, and the reason unless it can."""
        if self.obstacle:
            return Answer.NO, self.obstacle
        if self.changed_attribute:
            return Answer.NO, f"the model's forward pass changes `{self.changed_attribute}`"
        if self.recording.pass_number < 0:
            return Answer.UNKNOWN, "the previous pass was not recorded"
        if not self._has_arguments(call):
            return Answer.UNKNOWN, OTHER_ARGUMENTS

        # A list may have an item for each row, token or chunk. Its length is known between sizes that have given it.
        structure = self.recording.structure
        if structure and any(s.cls is list or len(s.items) > MAX_FIXED_ITEMS for s in iter_sequences(structure)):
            sizes = zip(_first_shape(call), self._input_sizes.values(), strict=False)
            if not all(min(seen) <= size <= max(seen) for size, seen in sizes):
                return Answer.UNKNOWN, "the model returns a list, whose length may depend on the size of its input"
        return Answer.YES, ""

    def _has_arguments(self, call: Call) -> bool:
        return (self.recording.arguments.layout, self.recording.arguments.constants) == (call.layout, call.constants)

    def classify(self, call: Call, template: Tensor) -> type[StandIn]:
        """Return the class of the stand-in for an output. Masks and counts must be true."""
        if not template.dim():
            is_metric = template.requires_grad or (template.is_floating_point() and template.frac())
            return Metric if is_metric else StandIn
        has_same_rows = self._num_rows in (None, first_length(call.leaves))  # Scripts divide their metrics by them.
        return Prediction if template.requires_grad and has_same_rows else StandIn

    def check_arguments(self, identities: object, leaves: list[Any]) -> None:
        """Rule out replay if a computed call has changed its arguments, in which the script may read its results."""
        if identities != identify(leaves):
            self.obstacle = self.obstacle or "the model's forward pass changes its arguments"

    def record(self, call: Call, output: object, pass_number: int) -> None:
        """Record a computed call, or the reason why it cannot be replayed."""
        leaves, structure = flatten(output)
        self.output_shapes = {tensor.shape for tensor in iter_tensors(output) if tensor.is_floating_point()}
        unsafe = list(filterfalse(_is_safe_output, leaves))
        if call.unsafe_leaves:
            self.obstacle = f"the model receives {describe_type(call.unsafe_leaves[0])}"
        elif unsafe:
            self.obstacle = f"the model returns {describe_type(unsafe[0])}"
        elif self._has_arguments(call) and structure != self.recording.structure:
            self.obstacle = "the structure of the model's output differs between batches"
        else:
            self.recording.record(Arguments.of(call), leaves, structure, pass_number)
            for dimension, size in enumerate(_first_shape(call)):
                self._input_sizes[dimension].add(size)
            num_rows = first_length(leaves)
            self._num_rows = num_rows if num_rows == first_length(call.leaves) else None


def _first_shape(call: Call) -> tuple[int, ...]:
    return call.tensors[0].shape if call.tensors else ()


def _is_safe_output(leaf: object) -> bool:
    return is_dense_tensor(leaf) or type(leaf) in (NoneType, nn.Parameter) or derives_from(leaf, LIBRARY_CACHES)


class OutputReplay:
    """Computes and records the calls of the trained modules in this worker's passes, and replays them in the others.

    Args:
        should_skip: Returns whether the pass with this call and these inputs is skipped, alike until `end_pass`.
        needs_recording: Returns whether a skipped pass may follow the current one. Recording takes time.

    Attributes:
        passes: The latest two passes. The loop's variables hold their tensors, whereas older ones are kept on purpose.
        repeated_sites: The sites from which several calls have reached one loss.
        has_called_model: Whether the script has called a trained module with gradients since the last backward call.
        num_computed_calls: Number of such calls that were not replayed.
        obstacle: Why training passes may come without a call that can be replayed.
    """

    def __init__(
        self,
        model: nn.Module,
        context: ReplayContext,
        call_record: CallRecord,
        *,
        should_skip: Callable[[CallSite, object], bool],
        needs_recording: Callable[[], bool],
    ) -> None:
        self.passes: deque[ModelPass] = deque()
        self.repeated_sites: set[CallSite] = set()
        self.has_called_model = False
        self.num_computed_calls = 0
        self.obstacle = NO_MODULE_CALL
        self._model = model
        self._context = context
        self._call_record = call_record
        self._should_skip = should_skip
        self._needs_recording = needs_recording
        self._calls: dict[Hashable, ModelCall] = {}  # By their site, the ID of their module, and its mode.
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
            reached = {mark for node in iter_graph(losses) if (mark := node.metadata.get(__name__)) is not None}
            for key, count in Counter(key for key, _ in reached if key in self._calls).items():
                self._calls[key].is_training = True
                self.repeated_sites.update([key[0]] if count > 1 else ())
        if self.open_pass is not None:
            self.open_pass.phase = PassPhase.AFTER_BACKWARD
        self.has_called_model = self._has_unconfirmed_calls = False

    def abandon_pass(self, site: CallSite) -> None:
        """End the open pass, because the script calls the model from `site` again without a backward call."""
        if (current := self.open_pass) is not None:
            current.phase = PassPhase.AFTER_BACKWARD
            # The script may only be adding up the losses of a varying number of batches.
            current.watch_gradients(lambda _: self.repeated_sites.add(site))

    def select_data(self, inputs: object) -> list[Tensor]:
        """Return the tensors among a pass's inputs, except those that may be a state which the model has returned."""
        shapes = set().union(*(call.output_shapes for call in self._calls.values() if call.is_training))
        tensors = list(iter_tensors(inputs))
        return tensors[:1] + [t for t in tensors[1:] if not (t.is_floating_point() and peek(t).shape in shapes)]

    def close_passes(self, num_remaining: int = 0) -> None:
        while len(self.passes) > num_remaining:
            self.passes.popleft().close()

    def close(self) -> None:
        """Stop recording, and release the modules and the recordings."""
        self._context.is_suspended = True
        for collection in (self.passes, self._calls, self._context.operations):
            collection.clear()

    def is_training_call(self, module: nn.Module, site: CallSite | None) -> bool:
        known = self._calls.get((site, id(module), module.training))
        return known is not None and known.is_training

    def call_module(
        self, module: nn.Module, function: Callable[..., Any], site: CallSite | None, args: Any, kwargs: Any
    ) -> Any:
        """Compute or replay a call of a trained module. The `site` is None if the call cannot be a training pass."""
        # The end of the run may have closed this object just now, which suspends the context.
        if site is None or self._context.is_suspended or not self._is_own_call(module, site):
            with script_clock.running:
                return function(*args, **kwargs)
        self.has_called_model = True
        key = site, id(module), module.training
        known = self._calls.get(key) or self._calls.setdefault(key, ModelCall(module, function))
        if not known.is_training:
            return self._compute_unconfirmed(known, key, args, kwargs)

        is_skipped = self._should_skip(site, (args, kwargs))
        current = self.open_pass or self._begin_pass(is_skipped=is_skipped)
        call = Call(partial(self._compute_late, known, current.priority), args, kwargs)
        if is_skipped:
            answer, reason = known.can_replay(call)
            if decide(Question.CAN_REPLAY, answer):
                current.recorded_since = min(current.recorded_since, known.recording.pass_number)
                return current.replay(call, known.recording, partial(known.classify, call))
            is_tracked = True
            current.reason_to_compute = current.reason_to_compute or reason
            with ExitStack() as undo:
                keep_statistics(known.modes, undo)
                output = self._compute(known, site, current.priority, call)
        else:
            is_tracked = self._should_track(current)
            output = self._compute(known, site, current.priority if is_tracked else -1, call)
        return current.track(output, call) if is_tracked and not known.obstacle else output

    def _is_own_call(self, module: nn.Module, site: CallSite) -> bool:
        """Return whether the script itself calls a module, which is not so for an adapter in a frozen model."""
        if (site, id(module), module.training) in self._calls:
            return True
        return module_depth(site) <= self._loop_depth + 1 or self._model in iter_wrapped_modules(module)

    def _should_track(self, computed: ModelPass) -> bool:
        """Return whether the operations on the outputs of a computed pass have to be recorded."""
        return computed.priority == 1 or self._context.draws_random_numbers or self._needs_recording()

    def _compute_unconfirmed(self, known: ModelCall, key: tuple[CallSite, int, bool], args: Any, kwargs: Any) -> Any:
        """Compute a call that may not be training, and mark its outputs, so that a backward pass can confirm it."""
        output = self._compute(known, key[0], -1, Call(known.function, args, kwargs))
        self._has_unconfirmed_calls = True
        self.obstacle = known.obstacle or self.obstacle
        for leaf in flatten(output)[0]:
            if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                leaf.grad_fn.metadata[__name__] = key, self.num_computed_calls  # type: ignore[index]
        return output

    def _begin_pass(self, *, is_skipped: bool) -> ModelPass:
        """Begin the pass of a training call, and close the pass before the previous one."""
        number = 1 + (self.passes[-1].priority if self.passes else 0)
        for earlier in self.passes:
            earlier.phase = PassPhase.SUPERSEDED
        self.close_passes(num_remaining=1)
        self.passes.append(ModelPass(self._context, number, is_skipped=is_skipped))
        return self.passes[-1]

    def _compute_late(self, known: ModelCall, pass_number: int, /, *args: Any, **kwargs: Any) -> Any:
        """Compute a replayed call. The script may have switched its model to evaluation by now."""
        with ExitStack() as undo:
            keep_statistics(known.modes, undo)
            if known.module.training != known.modes[known.module]:
                for module, mode in known.modes.items():
                    undo.callback(setattr, module, "training", module.training)
                    module.training = mode
            call = Call(known.function, args, kwargs)
            return self._compute(known, (), max(pass_number, known.recording.pass_number), call)

    def _compute(self, known: ModelCall, site: CallSite, pass_number: int, call: Call) -> Any:
        """Call the module with the true values of its arguments, record its output, and check for side effects."""
        self.num_computed_calls += 1
        if call.unsafe_leaves or any(map(isinstance, call.tensors, repeat(TrackedTensor))):
            call = _load_arguments(call, keeps_types=bool(known.obstacle))
        identities = identify(call.leaves)

        with self._context.suspend(), unless_checkpointed(self._context.random_numbers, site):
            is_new = known.num_checks < FIRST_STATE_CHECKS
            is_due = is_new or (self._call_record.is_audited and time.perf_counter() >= self._check_due_s)
            known.num_changing_calls = known.num_changing_calls + 1 if known.changed_attribute else 0
            if is_due or known.num_changing_calls.bit_count() == 1:  # A cache may have stopped growing.
                output = self._compute_and_check(known, call, is_due=is_due)
            else:
                output = known.compute(call.args, call.kwargs)
            known.record(call, output, pass_number)

        known.check_arguments(identities, flatten_arguments(call.args, call.kwargs)[0])
        return output

    def _compute_and_check(self, known: ModelCall, call: Call, *, is_due: bool) -> Any:
        """Call the module, and compare its attributes before and afterward, which is too slow for each pass."""
        started_s = time.perf_counter()
        before = ModuleState(known.module, with_buffers=True)
        if is_due and known.num_checks >= FIRST_STATE_CHECKS:
            self._check_due_s += 2 * (time.perf_counter() - started_s) / MAX_STATE_CHECK_FRACTION

        needs_probe = not known.num_checks and not known.is_compiled  # The probe would cause another compilation.
        known.num_checks += 1
        with ValueProbe(known.recording) if needs_probe else nullcontext():
            output = known.compute(call.args, call.kwargs)
        changes = ModuleState(known.module, with_buffers=True).changed_since(before)
        if known.num_checks > 1:  # The first pass may initialize the module.
            known.counter = known.counter or find_counter(changes)
        known.changed_attribute = next(iter(changes), known.counter)
        return output


def _load_arguments(call: Call, *, keeps_types: bool) -> Call:
    """Return the call with ordinary tensors. With `keeps_types`, its containers stay the script's own objects."""
    load_stand_ins((call.args, call.kwargs))
    call = Call(call.function, call.args, call.kwargs)
    if keeps_types or not any(isinstance(leaf, TrackedTensor | DeferredObject) for leaf in call.leaves):
        return call
    leaves = (leaf.load_object() if isinstance(leaf, DeferredObject) else as_plain(leaf) for leaf in call.leaves)
    return Call(call.function, *unflatten(leaves, call.structure))
