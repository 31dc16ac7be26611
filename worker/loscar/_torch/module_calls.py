"""Observes the inputs of the outermost modules, which is where every data pipeline ends.

Calls are intercepted through `Module._compiled_call_impl`. A global forward hook would miss keyword arguments, and
`torch.compile` would trace it. The attribute is reset for the duration of each call, so the compiler does not see it.
Calls from compiled code are not observed. Setting the attribute is slow, so observers should watch only a few steps.
In a run that splits the work, a worker observes calls only until it joins.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import is_dataclass
from typing import Any

import torch
from torch import Tensor, nn

from loscar._torch.private_api import DisableTorchFunctionSubclass
from loscar_core.system.processes import call_in_forked_children

MAX_INPUT_DEPTH = 4
"""Number of nested containers in which tensors are looked for."""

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
    nn.Module._compiled_call_impl = _observe_call if _thread_ids else None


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
        nn.Module._compiled_call_impl = None
        contexts.callback(_update_interception)
        return call(*args, **kwargs)


def iter_tensors(value: Any, depth: int = 0) -> Iterator[Tensor]:
    """Yield the dense tensors in nested lists, tuples, mappings and dataclasses."""
    if isinstance(value, Tensor):
        with DisableTorchFunctionSubclass():  # A stand-in would need microseconds for each property.
            is_dense = value.layout is torch.strided and not value.is_nested
        if is_dense:
            yield value
        return

    # Reduce the other containers to lists.
    if type(value) not in (tuple, list):
        if type(value) is not dict and is_dataclass(value):
            value = getattr(value, "__dict__", {})
        if type(value) is dict or isinstance(value, Mapping):  # The first test is much faster.
            value = list(map(value.__getitem__, sorted(value.keys(), key=str)))  # A TensorDict iterates over its rows.
    if isinstance(value, (list, tuple)) and depth <= MAX_INPUT_DEPTH:
        for item in value:
            yield from iter_tensors(item, depth + 1)
