"""Intercepts the methods with which a script takes numbers out of its tensors."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, wraps
from itertools import dropwhile, takewhile
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from loscar._hooks.declarations import Patch
from loscar._hooks.frames import iter_callers
from loscar._hooks.patches import Patches

CONVERSIONS = [
    Patch(f"torch:Tensor.{name}", "Records a number, and repeats it after a restart.")
    for name in ("item", "tolist", "numpy", "__bool__", "__float__", "__int__")
]
TO_ARRAY = Patch("torch:Tensor.__array__", "Does the same for a tensor that the script passes to a library of NumPy's.")

Handler = Callable[[FrameType, str, Tensor, Callable[[], Any]], Any]


def _is_framework(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in ("torch", "loscar")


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

    def to_array(convert: Callable[..., Any], tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        callers = takewhile(lambda frame: not _is_framework(frame), dropwhile(_is_framework, iter_callers()))
        if (caller := next(filter(is_watched, callers), None)) is None:
            return convert(tensor, *args, **kwargs)
        return handler(caller, "numpy", tensor, partial(convert, tensor, *args, **kwargs))

    patches.wrap(TO_ARRAY, to_array)
    for patch in CONVERSIONS:
        patches.assign(patch, watch(getattr(Tensor, patch.name), patch.name))
