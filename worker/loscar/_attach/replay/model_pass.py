"""Records a script's operations on the model's outputs in computed passes, and defers them in skipped ones.

A deferred result is computed as soon as the script needs its values or an uncertain size, or keeps it beyond the next
pass. The one exception is a `Metric`: a loss, or another single number to which the script reduces its predictions. It
has the value of the last computed pass, in which the predictions and the labels belonged together.

Operations are identified by their call stack. The training thread owns these objects.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from types import NoneType
from typing import Any
from weakref import ref

import torch
from torch import Tensor
from typing_extensions import Self

from loscar._attach.deferred.safe_types import describe_type, flatten, is_dense_tensor, unflatten
from loscar._attach.deferred.stand_in import (
    Call,
    Recorder,
    Slot,
    StandIn,
    TrackedTensor,
    as_plain,
    is_pending,
    load_stand_ins,
    peek,
)
from loscar._attach.random_numbers import OwnRandomNumbers, unless_checkpointed
from loscar._attach.replay.recording import Arguments, Recording, TensorRecord, sizes_depend_on_values
from loscar._hooks.autograd import release_saved_tensors
from loscar._hooks.frames import CallSite, call_site
from loscar._hooks.tensors import DisableTorchFunctionSubclass, change_class

REDUCTIONS = re.compile(r"(nan)?(sum|mean)|.*norm|std|var|all|any|is_all_true|.*(loss|entropy).*|kl_div|dot")
DIVISIONS = {"div", "idiv", "truediv", "itruediv"}
SPLITS = {"unbind", "split", "split_with_sizes", "tensor_split", "chunk"}
"""The operations whose number of results depends on sizes."""

DIFFERENTIATES = "the script calls torch.autograd.grad"


class Prediction(StandIn):
    """A stand-in that derives from a model's differentiable output. A mask or a count that it returns does not."""


class Metric(Prediction):
    """A loss or a metric. Reading it does not compute the pass."""

    def load(self) -> Any:
        return self.peek()


class DeferredObject:
    """Stands in for one of the `LIBRARY_CACHES`, and computes the pass if the script uses it."""

    def __init__(self, recorder: Recorder, slot: Slot) -> None:
        self._recorder, self._slot = recorder, slot

    def load_object(self) -> Any:
        self._recorder.compute()
        return self._slot.value

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # Copying and PyTorch's dispatch search for optional methods.
            raise AttributeError(name)
        return getattr(self.load_object(), name)

    def __len__(self) -> int:
        return len(self.load_object())

    def __iter__(self) -> Any:
        return iter(self.load_object())

    def __getitem__(self, key: object) -> Any:
        return self.load_object()[key]


@dataclass
class ReplayContext:
    """What all passes of a loop share.

    Attributes:
        feature_sizes: The lengths of the model's parameters.
        draws_random_numbers: Whether an operation on the model's outputs is random, so that every pass must track them.
        is_suspended: Whether a module, a deferred call or a backward pass is running, in which nothing is recorded.
    """

    random_numbers: OwnRandomNumbers
    feature_sizes: set[int]
    operations: defaultdict[Hashable, Recording] = field(default_factory=lambda: defaultdict(Recording))
    draws_random_numbers: bool = False
    is_suspended: bool = False

    def __post_init__(self) -> None:
        self._were_suspended: list[bool] = []

    def __enter__(self) -> None:
        self._were_suspended.append(self.is_suspended)
        self.is_suspended = True

    def __exit__(self, *_: object) -> None:
        self.is_suspended = self._were_suspended.pop()

    def suspend(self) -> Self:
        """Return a context in which nothing is recorded. Each pass enters it, and a generator would be slow."""
        return self


class PassPhase(Enum):
    FORWARD = auto()
    AFTER_BACKWARD = auto()  # The script may still compute its metrics.
    SUPERSEDED = auto()  # The next pass has begun.


class ModelPass(Recorder):
    """The outputs of one training pass, and everything that the script derives from them.

    Attributes:
        priority: The number of the pass, from 1.
        is_skipped: Whether another worker trains the pass.
        recorded_since: The pass whose outputs this one replays. Older recordings do not belong to them.
        reason_to_compute: Why a skipped pass has called the model, or an empty string.
    """

    def __init__(self, context: ReplayContext, number: int, *, is_skipped: bool) -> None:
        super().__init__()
        self.priority = self.recorded_since = number
        self.is_skipped = is_skipped
        self.phase = PassPhase.FORWARD
        self.reason_to_compute = ""
        self._context = context
        self._repetitions: dict[Hashable, int] = {}  # Of each function at each call site.
        self._stand_ins: list[ref[StandIn]] = []

    def make_stand_in(self, template: Tensor, slot: Slot, cls: type[StandIn] = StandIn) -> StandIn:
        stand_in = super().make_stand_in(template, slot, cls)
        self._stand_ins.append(ref(stand_in))
        return stand_in

    def apply(self, call: Call) -> Any:
        operands = [tensor for tensor in call.tensors if tensor is not call.target or self.owns(tensor)]
        has_only_numbers = all(map(_is_number, operands))
        # Numbers enter running totals, which no recording describes. But an old sum needs the divisor of its own batch.
        needs_recording = not has_only_numbers or call.name in DIVISIONS
        is_log = self.phase is PassPhase.AFTER_BACKWARD and not needs_recording and call.target is None

        if call.function is torch.autograd.grad:
            self.compute(DIFFERENTIATES)
        elif self._context.is_suspended or self.phase is PassPhase.SUPERSEDED or is_log:
            return call.run(as_plain)

        # Find what the same operation has returned in a computed pass, and reuse that if possible.
        site = call_site()
        key = site, call.function
        repetition = self._repetitions[key] = self._repetitions.get(key, 0) + 1
        recording = self._context.operations[key, repetition]
        own = list(filter(self.owns, call.tensors))
        has_only_metrics = has_only_numbers and all(isinstance(tensor, Metric) for tensor in own)
        if own:
            if (needs_recording or not has_only_metrics) and self._can_replay(call, recording):
                return self.replay(call, recording, partial(_classify, call))
            if has_only_metrics:
                return self._apply_to_metrics(call)
            self.compute(_explain_need_for_outputs(call))

        # Run the operation on true values.
        for tensor in call.tensors:
            if isinstance(tensor, StandIn) and not tensor.recorder.priority:
                load_stand_ins(tensor)
        return self.track(self._run_and_record(call, recording, site), call)

    def _can_replay(self, call: Call, recording: Recording) -> bool:
        is_current = recording.pass_number >= self.recorded_since and recording.arguments.layout == call.layout
        if not is_current or call.unsafe_leaves or not (call.target is None or self.owns(call.target)):
            return False

        # The number of pieces of a split depends on the sizes, so these must be known and equal the recorded ones.
        if call.name not in SPLITS:
            return True
        is_known = all(leaf.slot.knows_size(d) for leaf in filter(self.owns, call.leaves) for d in range(leaf.dim()))
        shapes = is_known and [leaf.shape for leaf in call.leaves if isinstance(leaf, Tensor)]
        return recording.arguments == (call.layout, shapes, call.constants)

    def _apply_to_metrics(self, call: Call) -> Any:
        """Run an operation on the old values of metrics. It is deferred too, in case the pass is computed later."""
        result = call.run(as_plain)
        if not is_dense_tensor(result) or not (call.target is None or self.owns(call.target)):
            return result
        slot = Slot(lambda _: True)
        self.defer(call, [slot])
        return self.make_stand_in(result, slot, Metric) if call.target is None else call.target

    def _run_and_record(self, call: Call, recording: Recording, site: CallSite = ()) -> Any:
        """Return the result of an operation, or the tensor that it has changed."""
        context = self._context
        generators = context.random_numbers.torch_only
        states = generators.states
        arguments = Arguments.of(call)  # An operation in place may change them.
        with unless_checkpointed(generators, site):
            result = call.run(as_plain)
        context.draws_random_numbers |= not all(map(torch.equal, states, generators.states))
        if recording.pass_number < 0:
            recording.is_dynamic = sizes_depend_on_values(call)
        result = call.target if result is None else result
        self._record(call, recording, arguments, result)
        return result

    def _run_late(self, function: Any, recording: Recording, /, *args: Any, **kwargs: Any) -> Any:
        """Run and record a deferred operation."""
        return self._run_and_record(Call(function, args, kwargs), recording)

    def _record(self, call: Call, recording: Recording, arguments: Arguments, result: object) -> None:
        """Record the result of an operation, if a later pass can replay it."""
        leaves, structure = flatten([] if call.name == "tolist" else result)
        if leaves and not call.unsafe_leaves and all(map(is_dense_tensor, map(as_plain, leaves))):
            recording.record(arguments, leaves, structure, max(self.priority, recording.pass_number))

    def track(self, result: Any, call: Call) -> Any:
        """Return the true result of a call, with tensors whose operations are recorded."""
        if call.target is not None or call.name == "tolist":
            return result
        leaves, structure = flatten(result)
        return unflatten((self._track_tensor(leaf) if is_dense_tensor(leaf) else leaf for leaf in leaves), structure)

    def _track_tensor(self, tensor: Any) -> Any:
        """Return a dense result as a tensor whose operations are recorded, unless it is a leaf of the graph."""
        if tensor.is_leaf and tensor.requires_grad and torch.is_grad_enabled():
            return tensor
        # Hooks need the tensor that is in the graph. Any other may be a buffer, which must keep its class.
        tracked = change_class(tensor if tensor.requires_grad else tensor.detach(), TrackedTensor)
        tracked.recorder = self
        return tracked

    def replay(self, call: Call, recording: Recording, classify: Callable[[Tensor], type[StandIn]]) -> Any:
        """Defer a call, and return stand-ins for its result. `classify` chooses the class for each template."""
        knows_size = recording.judge_sizes(call, self._context.feature_sizes)
        slots, results = [], list[Any]()
        for index, leaf in enumerate(recording.leaves):
            slots.append(slot := Slot(partial(knows_size, index)))
            if isinstance(leaf, TensorRecord):
                template = leaf.make_template()
                results.append(self.make_stand_in(template, slot, classify(template)))
            else:
                results.append(None if leaf is NoneType else DeferredObject(self, slot))
        # The call of a module records its result by itself.
        function = partial(self._run_late, call.function, recording) if call.name else call.function
        self.defer(call, slots, recording.structure, function)
        if call.target is None:
            return unflatten(iter(results), recording.structure)
        change_class(call.target, type(results[0]))
        vars(call.target).update(vars(results[0]))
        return call.target

    def compute(self, reason: str = "the script uses the model's true outputs outside of its loss") -> None:
        if not self._calls:
            return
        self.reason_to_compute = self.reason_to_compute or reason
        slots = [slot for call in self._calls for slot in call.slots]
        with self._context.suspend():
            super().compute()
        if self.phase is not PassPhase.FORWARD and reason != DIFFERENTIATES:
            release_saved_tensors([slot.value for slot in slots])

    def watch_gradients(self, hook: Callable[[Tensor], None]) -> None:
        """Call `hook` if a backward pass reaches one of this pass's stand-ins that the script still holds."""
        for reference in self._stand_ins:
            if (tensor := reference()) is not None and tensor.template.requires_grad:
                tensor.template.register_hook(hook)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        """Compute the outputs that the script still holds, and release the batch."""
        self.phase = PassPhase.SUPERSEDED
        held = [tensor for reference in self._stand_ins if (tensor := reference()) is not None]
        self._stand_ins.clear()
        if held and not all(isinstance(tensor, Metric) for tensor in filter(is_pending, held)):
            self.compute("the script keeps the model's outputs beyond their batch")
        for tensor in held:
            tensor.slot.release_batch()
            load_stand_ins(tensor)
        self._calls.clear()
        self._repetitions.clear()


def _is_number(tensor: Tensor) -> bool:
    if not isinstance(tensor, TrackedTensor):
        return tensor.numel() == 1
    with DisableTorchFunctionSubclass():
        return isinstance(tensor, Metric) or not peek(tensor).dim()


def _classify(call: Call, template: Tensor) -> type[StandIn]:
    """Return the class for a result of an operation, by the arguments from which its values derive."""
    # Conversions and factories use only the dtype, device or shape of their other arguments.
    sources = call.leaves[:1] if call.name == "to" or call.name.endswith("_as") else call.tensors
    predictions = [leaf for leaf in sources if isinstance(leaf, Prediction)]
    if not predictions or call.name.endswith("_like") or call.name.startswith("new_"):
        return StandIn
    if call.name == "broadcast_tensors" and not template.requires_grad:
        return StandIn

    # A single number that summarizes predictions is a metric, such as a loss or an accuracy.
    is_extreme = call.name in ("max", "min") and len(call.leaves) == 1  # With a dimension, they select predictions.
    is_reduced = is_extreme or REDUCTIONS.fullmatch(call.name) or all(isinstance(leaf, Metric) for leaf in predictions)
    return Metric if is_reduced and template.numel() == 1 else Prediction


def _explain_need_for_outputs(call: Call) -> str:
    operand = f" with {describe_type(call.unsafe_leaves[0])}" if call.unsafe_leaves else ""
    return f"the script needs the model's true outputs for `{call.name}`{operand}"
