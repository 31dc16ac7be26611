"""Reads the call stack, from which the worker learns where in a script a call comes from."""

from __future__ import annotations

import ctypes
import inspect
import os
import sys
from collections import ChainMap
from collections.abc import Iterator, Mapping
from operator import itemgetter
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import nn

CallSite = tuple[tuple[str, int], ...]

_OWN_DIRECTORY = f"{Path(__file__).parents[1]}{os.sep}"
_TORCH_DIRECTORY = f"{Path(torch.__file__).parent}{os.sep}"


def iter_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers. `traceback.walk_stack` would also decode their line numbers, which is slow."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def iter_callers() -> Iterator[FrameType]:
    """Yield the frame of the calling function, and its callers."""
    return iter_frames(sys._getframe(1))


def identify(frame: FrameType) -> int:
    """Return a number that no other running frame has. Unlike `id`, this runs no audit hook."""
    return hash(frame)


def find_running_line(identity: int) -> int | None:
    """Return the current line of the caller to which `identify` has given this number, or None if it has returned."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and hash(frame) != identity:
        frame = frame.f_back
    return None if frame is None else frame.f_lineno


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


def is_called_from(*prefixes: str) -> bool:
    """Return whether the name of any module on the call stack begins with one of `prefixes`."""
    return any(frame.f_globals.get("__name__", "").startswith(prefixes) for frame in iter_callers())


def read_variables(frame: FrameType) -> ChainMap[str, Any]:
    """Return a frame's variables. Before Python 3.13, that leaves a snapshot which would keep their tensors alive."""
    snapshot = frame.f_locals
    variables = dict(snapshot)
    is_snapshot = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_snapshot and sys.getrefcount(snapshot) <= 3:  # Otherwise the script holds the result of `locals()`.
        snapshot.clear()
    return ChainMap(variables, frame.f_globals)


def write_variables(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assign local variables of a running function."""
    variables = frame.f_locals
    for name, value in values.items():
        variables[name] = value
    if sys.version_info < (3, 13):  # Later versions write through (PEP 667).
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        del variables
        read_variables(frame)
