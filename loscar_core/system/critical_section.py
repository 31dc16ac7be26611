"""Marks the code that a signal handler must not leave by an exception, or enter a second time.

Such code could lose half of a merge, or holds a lock that the I/O thread needs. The mark only records the code, and the
handler searches its stack for it. A training step therefore pays nothing, and no signal can fall between entering a
section and counting it.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from traceback import walk_stack
from types import CodeType, FrameType
from typing import TypeVar

Marked = TypeVar("Marked", bound=Callable[..., object])

_critical_code: set[CodeType] = set()


def critical_section(target: Marked) -> Marked:
    """Mark a function, or all methods and properties of a class, as critical, including everything that they call."""
    members = list(vars(target).values()) if inspect.isclass(target) else [target]
    for member in members:
        function = member.fget if isinstance(member, property) else member
        if inspect.isfunction(function):
            _critical_code.add(inspect.unwrap(function).__code__)
    return target


def is_in_critical_section(frame: FrameType | None) -> bool:
    """Return whether a signal that has interrupted `frame` must be postponed.

    Waiting for a condition is never critical, because it releases the lock and may last as long as an outage.
    """
    if frame is None or frame.f_code is threading.Condition.wait.__code__:
        return False
    return any(caller.f_code in _critical_code for caller, _ in walk_stack(frame))
