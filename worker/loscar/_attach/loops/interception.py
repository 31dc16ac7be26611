"""Identifies the places from which a script calls PyTorch, and intercepts its calls of the trained modules."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from operator import itemgetter
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from loscar._attach.model_discovery import live_instances
from loscar._torch.frames import iter_frames

CallSite = tuple[tuple[str, int], ...]

_OWN_DIRECTORY = f"{Path(__file__).parents[2]}{os.sep}"
_TORCH_DIRECTORY = f"{Path(torch.__file__).parent}{os.sep}"


def call_site() -> CallSite:
    """Return a key that is equal for two calls if they come from the same line through the same chain of calls."""
    lines = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:  # Every step comes here several times, and `iter_frames` would double the cost.
        filename = frame.f_code.co_filename  # Each use of `f_code` runs the audit hook of `FileWatcher`.
        if not filename.startswith(_OWN_DIRECTORY):
            lines.append((filename, frame.f_lineno))
        frame = frame.f_back
    return tuple(lines)


def describe_site(site: CallSite) -> str:
    """Return the innermost line of a call site outside of PyTorch, such as "train.py:12"."""
    lines = (f"{Path(filename).name}:{line}" for filename, line in site if not filename.startswith(_TORCH_DIRECTORY))
    return next(lines, "an unknown line")


def module_depth(site: CallSite) -> int:
    """Return a number that grows with each call of a module that encloses `site`."""
    return list(map(itemgetter(0), site)).count(nn.modules.module.__file__)


def is_tuning() -> bool:
    """Return whether the caller is Lightning's search for a learning rate or a batch size, which restores the model."""
    return is_called_from("lightning.pytorch.tuner.", "pytorch_lightning.tuner.")


def is_called_from(*prefixes: str) -> bool:
    """Return whether the name of any module on the call stack begins with one of `prefixes`."""
    return any(frame.f_globals.get("__name__", "").startswith(prefixes) for frame in iter_frames(sys._getframe()))


class ModuleInterceptor:
    """Passes the calls of the outermost modules that hold any of `parameters` to `handler(module, call, args, kwargs)`.

    Calls from compiled code are not intercepted, because a graph break would silently slow that code down.
    """

    def __init__(self, parameters: Iterable[Tensor], handler: Callable[[nn.Module, Any, Any, Any], Any]) -> None:
        self._trained_ids = set(map(id, parameters))
        self.handler = handler
        self._original_calls: dict[nn.Module, Callable[..., Any] | None] = {}
        self._uncalled: set[nn.Module] = set()
        owners = list(filter(self._is_trained, live_instances(nn.Module)))
        inner_ids = {id(child) for module in owners for child in module.children()}
        for module in owners:
            if id(module) not in inner_ids:
                self._intercept(module)

    def descend(self) -> None:
        """Intercept the children of the modules that training has not called, because it may call them directly."""
        uncalled, self._uncalled = self._uncalled, set()
        for module in uncalled:
            self._intercept_children(module)

    def close(self) -> None:
        for module, call in self._original_calls.items():
            vars(module).pop("_compiled_call_impl", None)
            if call is not None:
                vars(module)["_compiled_call_impl"] = call
        self._original_calls.clear()
        self._uncalled.clear()

    def _is_trained(self, module: nn.Module) -> bool:
        return hasattr(module, "_parameters") and not self._trained_ids.isdisjoint(map(id, module.parameters()))

    def _intercept_children(self, module: nn.Module) -> None:
        for child in module.children():
            self._intercept(child)

    def _intercept(self, module: nn.Module) -> None:
        if module in self._original_calls or not self._is_trained(module):
            return
        if getattr(module.forward, "__func__", None) is nn.Module.forward:  # A container, such as ModuleList.
            self._intercept_children(module)
            return
        self._uncalled.add(module)
        self._original_calls[module] = vars(module).get("_compiled_call_impl")  # Set by `module.compile()`.
        call = self._original_calls[module] or module._call_impl

        def intercepted(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return call(*args, **kwargs)
            if torch.is_grad_enabled():
                self._uncalled.discard(module)
            return self.handler(module, call, args, kwargs)

        # Unlike a hook or a replaced `forward`, this attribute is left out of pickles and deep copies.
        # `setattr` would not do: wrappers, such as Lightning Fabric's, pass it on to the module that they call.
        vars(module)["_compiled_call_impl"] = intercepted
