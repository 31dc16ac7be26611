"""Repeats a plain loop's model calls and tensor operations from what the general path has decided about them before.

For each call of the model, and each operation on its outputs, the general path flattens and classifies the arguments,
decides whether the call can be replayed, and works out which sizes of its result are certain. In a step that
`CallRecord` has put on the fast path, these hooks come first. A *guard* describes the call's arguments in a few
values. If the same call has had the same guard before, the general path would decide in the same way, so its `_Plan`
is repeated. Otherwise the general path takes the call, and its result becomes the next plan if it is simple enough.

A plan creates the same objects as the general path. So a script that reads or keeps a stand-in gets the same values,
and either path can take the next call. The training thread owns these objects.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial
from operator import attrgetter
from types import NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from loscar._attach.deferred.deferred_batch import DeferredBatch, KnownSizes
from loscar._attach.deferred.stand_in import (
    Call,
    DeferredCall,
    Slot,
    StandIn,
    TrackedTensor,
    dispatch,
    identify,
    read_autocast,
)
from loscar._attach.loops.call_record import CallRecord
from loscar._attach.loops.interception import CallSite, call_site
from loscar._attach.random_numbers import unless_checkpointed
from loscar._attach.replay.model_pass import ModelPass, PassPhase, ReplayContext
from loscar._attach.replay.output_replay import ModelCall, OutputReplay
from loscar._attach.replay.recording import Arguments, Recording
from loscar._torch.private_api import DisableTorchFunctionSubclass
from loscar._torch.script_clock import script_clock

_CONSTANT_TYPES = frozenset({NoneType, bool, int, float, str, torch.dtype, torch.device})

_describe_tensor = attrgetter("shape", "dtype", "device", "layout", "requires_grad")


# --- The hooks ----------------------------------------------------------------------------------------------


class FastPath:
    """The hook for the calls of a plain loop's trained modules.

    Args:
        sites_before_step: The call sites that an optimizer's step always follows, which the general path collects.
        general_call: The general path's hook.
        pass_weight: Begins the pass with the given inputs if necessary, and returns 0 if that pass is skipped.
    """

    def __init__(
        self,
        record: CallRecord,
        replay: OutputReplay,
        context: ReplayContext,
        sites_before_step: Container[CallSite],
        general_call: Callable[[nn.Module, Any, Any, Any], Any],
        pass_weight: Callable[[object], float],
    ) -> None:
        self._record = record
        self._replay = replay
        self._context = context
        self._sites_before_step = sites_before_step
        self._general_call = general_call
        self._pass_weight = pass_weight

    def call_module(self, module: nn.Module, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Compute or replay a call of a trained module."""
        replay, record = self._replay, self._record
        if not record.is_fast or self._context.is_suspended or not torch.is_grad_enabled():
            return self._general_call(module, function, args, kwargs)

        with script_clock.paused:
            # A call behind the loop's step may be the first use of the final model, which the general path awaits.
            site = call_site()
            known = replay.calls.get((site, id(module), module.training))
            is_before_step = site in self._sites_before_step
            if known is None or not (known.is_training and is_before_step) or not record.try_follow(site):
                return self._general_call(module, function, args, kwargs)

            # Find out whose pass this is. That may begin a step, and with it an audit.
            replay.has_called_model = True
            is_skipped = not self._pass_weight((args, kwargs))
            run_general = partial(replay.call_module, module, function, site, args, kwargs)
            if not record.is_fast or known.obstacle or known.changed_attribute:
                return run_general()
            current = replay.open_pass or replay.begin_pass(is_skipped=is_skipped)
            current.dispatch = _apply_operation

            # Repeat the plan. A computed call needs ordinary tensors, and a skipped one the outputs of a recorded pass.
            leaves, recording = [*args, *kwargs.values()], known.recording
            guard, plan = _make_guard(current, leaves, kwargs), recording.plans.get(is_skipped)
            is_ready = recording.pass_number >= 0 if is_skipped else TrackedTensor not in map(type, leaves)
            if plan is None or plan.guard != guard or not is_ready:
                return _make_plan(current, recording, guard, run_general)
            if not is_skipped:
                return self._compute_module(known, site, current, args, kwargs)
            current.recorded_since = min(current.recorded_since, recording.pass_number)
            return _defer(current, recording, partial(replay.compute_late, known, current.priority), leaves)

    def _compute_module(self, known: ModelCall, site: CallSite, current: ModelPass, args: Any, kwargs: Any) -> Any:
        replay, context = self._replay, self._context
        replay.num_computed_calls += 1
        is_tracked = replay.should_track(current)
        leaves = [*args, *kwargs.values()]
        identities = identify(leaves)
        with context.suspend(), unless_checkpointed(context.random_numbers, site), script_clock.running:
            output = known.function(*args, **kwargs)
        known.check_arguments(identities, leaves)

        pass_number = current.priority if is_tracked else -1
        if known.recording.try_refresh(output, pass_number):
            return current.track_tensor(output) if is_tracked and not known.obstacle else output
        call = Call(known.function, args, kwargs)
        known.record(call, output, pass_number)
        return current.track(output, call) if is_tracked and not known.obstacle else output


def _apply_operation(function: Any, args: Any, kwargs: Any) -> Any:
    """Run or defer an operation whose first argument belongs to a pass of the fast path."""
    current: ModelPass = args[0].recorder
    context = current.context
    is_unusual = context.is_suspended or context.draws_random_numbers or current.phase is PassPhase.SUPERSEDED
    if is_unusual or function not in context.plannable_functions or "out" in kwargs:
        return dispatch(function, args, kwargs)

    with script_clock.paused:
        site = call_site()
        key = site, function
        repetition = current.repetitions.get(key, 0) + 1
        if (recording := context.operations.get((key, repetition))) is None:
            return dispatch(function, args, kwargs)

        # Repeat the plan. A skipped pass needs a recording that belongs to the outputs which it has replayed.
        leaves = [*args, *kwargs.values()]
        guard, plan = _make_guard(current, leaves, kwargs), recording.plans.get(current.is_skipped)
        is_outdated = current.is_skipped and recording.pass_number < current.recorded_since
        if plan is None or plan.guard != guard or is_outdated:
            return _make_plan(current, recording, guard, partial(dispatch, function, args, kwargs))
        current.repetitions[key] = repetition
        if current.is_skipped:
            return _defer(current, recording, partial(current.run_late, function, recording), leaves)

        generators = unless_checkpointed(context.random_numbers.torch_only, site)
        with generators, DisableTorchFunctionSubclass(), script_clock.running:
            result = function(*args, **kwargs)
        if recording.try_refresh(result, current.priority):
            return current.track_tensor(result)
        call = Call(function, args, kwargs)
        current.record(call, recording, Arguments.of(call), result)
        return current.track(result, call)


# --- Guards and plans ---------------------------------------------------------------------------------------


class _Plan(NamedTuple):
    """How the general path has handled a call that returns one tensor.

    Attributes:
        guard: The result of `_make_guard` for that call.
        cls: The class of the stand-in for its result, if its pass was skipped.
        deferred: The deferred call without its function and operands, if its pass was skipped.
    """

    guard: list[object]
    cls: type[StandIn] | None = None
    deferred: DeferredCall | None = None


def _make_guard(current: ModelPass, leaves: list[Any], keywords: Iterable[str]) -> list[object] | None:
    """Return what decides the handling of a call with these arguments, or None if a few values cannot describe that."""
    guard: list[object] = [current.phase, torch.is_grad_enabled(), *keywords]
    first_tensor = None
    with DisableTorchFunctionSubclass():
        for leaf in leaves:
            cls = type(leaf)
            if cls in _CONSTANT_TYPES:
                guard.append((cls, leaf))
                continue

            # A plan is for ordinary tensors, this pass's own results, and stand-ins whose sizes are all certain.
            recorder = leaf.recorder if isinstance(leaf, TrackedTensor) and "recorder" in vars(leaf) else None
            if isinstance(leaf, StandIn):
                is_known = leaf.slot.value is None and leaf.slot.knows_size is KnownSizes.ALL
                is_usual = current.is_skipped and is_known and (recorder is current or type(recorder) is DeferredBatch)
            else:
                is_usual = recorder is current or (cls is Tensor and not vars(leaf))
            if not is_usual or (tensor := leaf.template if isinstance(leaf, StandIn) else leaf).is_nested:
                return None
            first_tensor = tensor if first_tensor is None else first_tensor
            guard.append((cls, recorder is current, _describe_tensor(tensor)))
        guard.append(read_autocast(first_tensor))
    return guard


def _make_plan(
    current: ModelPass, recording: Recording, guard: list[object] | None, run_general: Callable[[], Any]
) -> Any:
    """Let the general path handle a call, and keep a plan if it has recorded or replayed one tensor of known size."""
    earlier_arguments, current.last_replayed = recording.arguments, None
    result = run_general()
    if guard is None or recording.is_dynamic or recording.structure is not None or result is None:
        return result

    is_replayed = current.last_replayed is recording
    if not current.is_skipped and recording.arguments is not earlier_arguments:
        recording.plans[False] = _Plan(guard)
    elif is_replayed and all(map(result.slot.knows_size, range(result.template.dim()))):
        result.slot.knows_size = KnownSizes.ALL
        deferred = current.last_deferred._replace(function=None, leaves=[], slots=[])
        recording.plans[True] = _Plan(guard, type(result), deferred)
    return result


def _defer(current: ModelPass, recording: Recording, function: Callable[..., Any], leaves: list[Any]) -> StandIn:
    """Defer a call as its plan says, and return the stand-in for its result."""
    plan, slot = recording.plans[True], Slot(KnownSizes.ALL)
    current.defer_like(plan.deferred, function, leaves, slot)
    return current.make_stand_in(recording.leaves[0].make_template(), slot, plan.cls)
