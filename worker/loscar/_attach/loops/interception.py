"""Intercepts a script's calls of its trained modules."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from loscar._hooks.heap import live_instances
from loscar._hooks.modules import intercept_calls
from loscar._hooks.patches import Patches


class ModuleInterceptor:
    """Passes the calls of the outermost modules that hold any of `parameters` to `handler(module, call, args, kwargs)`.

    Calls from compiled code are not intercepted, because a graph break would silently slow that code down.
    """

    def __init__(self, parameters: Iterable[Tensor], handler: Callable[[nn.Module, Any, Any, Any], Any]) -> None:
        self._trained_ids = set(map(id, parameters))
        self._handler = handler
        self._patches = Patches()
        self._intercepted: set[nn.Module] = set()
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
        self._patches.close()
        self._intercepted.clear()
        self._uncalled.clear()

    def _is_trained(self, module: nn.Module) -> bool:
        return hasattr(module, "_parameters") and not self._trained_ids.isdisjoint(map(id, module.parameters()))

    def _intercept_children(self, module: nn.Module) -> None:
        for child in module.children():
            self._intercept(child)

    def _intercept(self, module: nn.Module) -> None:
        if module in self._intercepted or not self._is_trained(module):
            return
        if getattr(module.forward, "__func__", None) is nn.Module.forward:  # A container, such as ModuleList.
            self._intercept_children(module)
            return
        self._uncalled.add(module)
        self._intercepted.add(module)
        intercept_calls(module, self._on_call, self._patches)

    def _on_call(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if self._uncalled and torch.is_grad_enabled():
            self._uncalled.discard(module)
        return self._handler(module, call, args, kwargs)
