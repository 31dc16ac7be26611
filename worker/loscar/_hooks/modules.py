"""The hooks into modules: their calls, and the methods and attributes through which a script uses its model.

Calls are intercepted through `Module._compiled_call_impl`. A global forward hook would miss keyword arguments, and
`torch.compile` would trace it. The attribute is reset for the duration of each call, so the compiler does not see it.
Calls from compiled code are not observed. Setting it for all modules is slow, so observers watch only a few steps.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial, wraps
from itertools import islice
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from loscar._hooks.declarations import Patch
from loscar._hooks.frames import iter_frames
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import disable_dynamo
from loscar_core.system.processes import call_in_forked_children

CALL = Patch("torch.nn:Module._compiled_call_impl", "Observes or replays a forward pass.")

MODEL_METHODS = (
    Patch("torch.nn:Module.state_dict", "Ends the run before a plain loop saves its weights."),
    Patch("torch.nn:Module.__getstate__", "Ends the run before a plain loop pickles or copies its model."),
    Patch("torch.nn:Module.load_state_dict", "Ends the run before a plain loop loads its best weights."),
    Patch("torch.nn:Module.eval", "Ends the run before a model's own `train` method reads its weights."),
    Patch("torch.nn:Module.named_modules", "Ends the run before a plain loop reads its parameters."),
    Patch("torch.nn:Module.named_children", "Ends the run before a plain loop evaluates or casts its model."),
    Patch("torch.nn.modules.batchnorm:_NormBase.reset_running_stats", "Keeps the final model from undoing a reset."),
)

PARAMETER_DATA = Patch("torch.nn:Parameter.data", "Ends the run before a plain loop uses a parameter directly.")
DIRECT_USES = (
    Patch("torch.nn:Parameter.detach", "Does the same."),
    Patch("torch:set_grad_enabled.__init__", "Ends the run before `no_grad` lets a plain loop write to parameters."),
    Patch("torch:inference_mode.__enter__", "Does the same."),
)

NUM_RECURSIVE_ARGUMENTS = 4

CallObserver = Callable[[nn.Module, object], AbstractContextManager[None] | None]
"""Receives a module that is about to be called with gradients enabled, and its arguments as (args, kwargs).

It may return a context in which the call runs.
"""

_thread_ids: dict[CallObserver, int] = {}


def set_observing(observer: CallObserver, *, observing: bool) -> None:
    """Start or stop passing the calls of the current thread to `observer`."""
    if observing:
        _thread_ids[observer] = threading.get_ident()
    elif _thread_ids.pop(observer, None) is None:
        return
    _update_interception()


def _update_interception() -> None:
    setattr(nn.Module, CALL.name, _observe_call if _thread_ids else None)


def _forget_observers() -> None:
    _thread_ids.clear()
    _update_interception()


call_in_forked_children(_forget_observers)  # A loader's process takes no steps, so nothing else would end them there.


def _observe_call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Call `module`, and report its inputs unless it is being evaluated. The calls inside it are not intercepted."""
    call: Callable[..., Any] = module._call_impl
    if not torch.compiler.is_compiling() and torch.utils.data.get_worker_info() is not None:
        _forget_observers()  # A loader's spawned process has attached like a script, but never joins.
    if torch.compiler.is_compiling() or not (module._parameters or module._modules):  # A transform has neither.
        return call(*args, **kwargs)

    with ExitStack() as contexts:
        if torch.is_grad_enabled() and not torch._C._is_tracing():
            for observer, thread_id in _thread_ids.copy().items():
                if thread_id == threading.get_ident():
                    contexts.enter_context(observer(module, (args, kwargs)) or nullcontext())
        setattr(nn.Module, CALL.name, None)
        contexts.callback(_update_interception)
        return call(*args, **kwargs)


def intercept_calls(module: nn.Module, handler: Callable[[nn.Module, Any, Any, Any], Any], patches: Patches) -> None:
    """Pass one module's calls to `handler(module, call, args, kwargs)`, unless they come from compiled code."""
    attributes, name = vars(module), CALL.name
    compiled_call = attributes.get(name)  # Set by `module.compile()`.
    call = compiled_call or module._call_impl

    def intercepted(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return call(*args, **kwargs)
        return handler(module, call, args, kwargs)

    # Unlike a hook or a replaced `forward`, this attribute is left out of pickles and deep copies.
    # `setattr` would not do: wrappers, such as Lightning Fabric's, pass it on to the module that they call.
    attributes[name] = intercepted
    patches.callback(
        partial(attributes.__setitem__, name, compiled_call) if compiled_call else partial(attributes.pop, name, None)
    )


def is_compiled(module: nn.Module, *calls: object) -> bool:
    """Return whether `torch.compile` has wrapped the module's own forward pass, or one of `calls`."""
    functions = module.forward, module._compiled_call_impl, *calls
    return any(hasattr(function, "_torchdynamo_orig_callable") for function in functions)


def watch_methods(is_watching: Callable[[], bool], on_method: Callable[[str], None], patches: Patches) -> None:
    """Pass the name of each of the `MODEL_METHODS` to `on_method` before a script calls it, while `is_watching`."""

    def watch(method: Callable[..., Any], name: str) -> Callable[..., Any]:
        @wraps(method)
        def read(*args: Any, **kwargs: Any) -> Any:
            # `named_modules` calls itself for each submodule, and only these calls have so many arguments.
            if len(args) < NUM_RECURSIVE_ARGUMENTS and not torch.compiler.is_compiling() and is_watching():
                caller = sys._getframe(1)
                if not (caller.f_code is method.__code__ or _is_in_recursive_conversion(caller)):
                    on_method(name)
            return method(*args, **kwargs)

        return read

    for patch in MODEL_METHODS:
        patches.assign(patch, watch(getattr(patch.owner, patch.name), patch.name))


def _is_in_recursive_conversion(frame: FrameType) -> bool:
    """Return whether `frame` belongs to a submodule's part of a call such as `model.train()` or `model.to()`."""
    # A model that overrides `train` calls `super().train()`, so equal names would not prove a recursion.
    callers = [caller.f_code for caller in islice(iter_frames(frame), 1, 3)]
    return callers in ([nn.Module.train.__code__] * 2, [nn.Module._apply.__code__] * 2)


def watch_direct_uses(handler: Callable[..., Any], patches: Patches) -> None:
    """Call `handler(original, ...)` for the operations through which autograd lets a script use its parameters."""
    for patch in DIRECT_USES:
        patches.wrap(patch, handler)
    data: Any = Tensor.data
    read, write = (disable_dynamo(partial(handler, use)) for use in (data.__get__, data.__set__))
    patches.assign(PARAMETER_DATA, property(read, write))


def find_traversed_module(parameters: Any) -> object:
    """Return `module` for `module.parameters()`, or else None. The traversal would take a quarter of a skipped step."""
    is_traversal = getattr(parameters, "gi_code", None) is getattr(nn.Module.parameters, "__code__", ())
    if not is_traversal or inspect.getgeneratorstate(parameters) != inspect.GEN_CREATED:
        return None
    arguments = inspect.getgeneratorlocals(parameters)
    return arguments["self"] if arguments["recurse"] else None
