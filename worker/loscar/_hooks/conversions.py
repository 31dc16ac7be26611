"""Intercepts the methods with which a script takes numbers out of its tensors."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, wraps
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from loscar._hooks.declarations import Patch
from loscar._hooks.patches import Patches

CONVERSIONS = [
    Patch(f"torch:Tensor.{name}", "Records a number, and repeats it after a restart.")
    for name in ("item", "tolist", "numpy", "__bool__", "__float__", "__int__")
]

Handler = Callable[[FrameType, str, Tensor, Callable[[], Any]], Any]


def watch_conversions(is_watched: Callable[[FrameType], bool], handler: Handler, patches: Patches) -> None:
    """Let `handler(caller, name, tensor, convert)` answer the conversions in the frames that `is_watched` accepts.

    Adam converts a step count for each parameter, so this avoids the cost of `Patches.wrap`.
    """

    def watch(method: Callable[..., Any], name: str) -> Callable[..., Any]:
        @wraps(method)
        def convert(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or patches.is_closed or not is_watched(sys._getframe(1)):
                return method(tensor, *args, **kwargs)
            return handler(sys._getframe(1), name, tensor, partial(method, tensor, *args, **kwargs))

        return convert

    for patch in CONVERSIONS:
        patches.assign(patch, watch(getattr(Tensor, patch.name), patch.name))
