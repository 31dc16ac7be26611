"""The one way in which the worker observes and changes PyTorch and training libraries for a while."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from loscar._hooks.declarations import Patch
from loscar._hooks.optimizer import StepObserver, observing_steps
from loscar._hooks.tensors import disable_dynamo

_covered_wrappers: WeakKeyDictionary[Callable[..., Any], tuple[Any, bool]] = WeakKeyDictionary()
"""The wrappers that were closed below a later patch, each with its original and whether that is inherited."""


def _call_original(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return original(*args, **kwargs)


class Patches(ExitStack):
    """Replaces functions and observes optimizer steps until it is closed, so its users need no cleanup of their own.

    Attributes:
        thread_id: The only thread in which functions are replaced, or None for all.
    """

    thread_id: int | None = None
    is_closed = False

    def observe_steps(self, observer: StepObserver) -> None:
        """Call `observer` before and after the steps of any optimizer, in any thread."""
        self.enter_context(observing_steps(observer))

    def assign(self, patch: Patch, value: object, owner: Any = None) -> None:
        """Give the attribute of `patch` another value. `owner` may be an instance or a subclass of the declared one."""
        owner, name = patch.owner if owner is None else owner, patch.name
        if name in getattr(owner, "__dict__", {name}):
            self.callback(setattr, owner, name, getattr(owner, name))
        else:
            self.callback(delattr, owner, name)
        setattr(owner, name, value)

    def wrap(self, patch: Patch, handler: Callable[..., Any], owner: Any = None) -> None:
        """Like `assign`, but make the attribute call `handler(original, ...)`. This breaks a compiled graph."""
        owner, name = patch.owner if owner is None else owner, patch.name
        original = getattr(owner, name)
        is_inherited = name not in getattr(owner, "__dict__", {name})

        @functools.wraps(original)
        @disable_dynamo(recursive=False)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if self.is_closed or self.thread_id not in (None, threading.get_ident()):
                return original(*args, **kwargs)
            return handler(original, *args, **kwargs)

        setattr(owner, name, wrapper)

        @self.callback
        def restore() -> None:
            nonlocal handler
            handler = _call_original  # The compiler's tables keep the wrapper, which must not keep a model alive.
            if getattr(owner, name) is not wrapper:  # A later patch calls this one, and removes it with its own.
                _covered_wrappers[wrapper] = original, is_inherited
                return
            restored, is_deleted = original, is_inherited
            while not is_deleted and isinstance(restored, FunctionType) and restored in _covered_wrappers:
                restored, is_deleted = _covered_wrappers.pop(restored)
            if is_deleted:
                delattr(owner, name)
            else:
                setattr(owner, name, restored)

    def close(self) -> None:
        self.is_closed = True
        super().close()
