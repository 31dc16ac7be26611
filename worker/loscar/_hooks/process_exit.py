"""Finds out how the process ends, which its exit handlers do not learn otherwise."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable

from loscar._hooks.declarations import Patch
from loscar._hooks.frames import iter_callers

EXIT_CODE = Patch("builtins:SystemExit.code", "Finds the exit status, which exit handlers do not receive.")
EXCEPTHOOK = Patch("sys:excepthook", "Shows refusals and Ctrl+C without a traceback.")


def call_before_threads_end(function: Callable[[], None]) -> None:
    """Call `function` at the exit. Unlike a handler of `atexit`, it runs before thread pools have shut down."""
    threading._register_atexit(function)  # type: ignore[attr-defined]


class ExitWatcher:
    """Records the `SystemExit` that ends this process, whether `sys.exit`, `exit` or `raise` created it.

    Python calls no hook for an uncaught `SystemExit`, and discards it before the exit handlers run. But it reads the
    exception's `code` first, so this class observes that attribute. Create at most one instance per process.
    """

    def __init__(self) -> None:
        self._uncaught: SystemExit | None = None
        # `__dict__` is a read-only proxy. Built-in types offer no other way to replace an attribute.
        [attributes] = gc.get_referents(EXIT_CODE.owner.__dict__)
        slot = attributes[EXIT_CODE.name]

        def get_code(error: SystemExit) -> object:
            code = slot.__get__(error)
            is_read_by_interpreter = sys._getframe().f_back is None
            if is_read_by_interpreter and code not in (None, 0):
                self._uncaught = error
            return code

        attributes[EXIT_CODE.name] = property(get_code, slot.__set__, slot.__delete__)
        (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()

    def find_failure(self) -> BaseException | None:
        """Return the exception that is ending this process, or None if its exit status is 0."""
        # A child of `multiprocessing` catches all exceptions, and runs the exit handlers of `threading` by itself.
        for frame in iter_callers():
            if frame.f_globals.get("__name__") == "multiprocessing.process" and frame.f_locals.get("exitcode"):
                return SystemExit(frame.f_locals["exitcode"])
        return self._uncaught or getattr(sys, "last_value", None)
