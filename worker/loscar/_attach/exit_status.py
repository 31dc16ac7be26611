"""Lets an exit handler find out whether the process is exiting with a failure, for which Python has no API."""

from __future__ import annotations

import gc
import sys
import traceback


class ExitWatcher:
    """Records the `SystemExit` that ends this process, whether `sys.exit`, `exit` or `raise` created it.

    Python calls no hook for an uncaught `SystemExit`, and discards it before the exit handlers run. But it reads the
    exception's `code` first, so this class observes that attribute. Create at most one instance per process.
    """

    def __init__(self) -> None:
        self._uncaught: SystemExit | None = None
        # `__dict__` is a read-only proxy. Built-in types offer no other way to replace an attribute.
        [attributes] = gc.get_referents(SystemExit.__dict__)
        slot = attributes["code"]

        def get_code(error: SystemExit) -> object:
            code = slot.__get__(error)
            is_read_by_interpreter = sys._getframe().f_back is None
            if is_read_by_interpreter and code not in (None, 0):
                self._uncaught = error
            return code

        attributes["code"] = property(get_code, slot.__set__, slot.__delete__)
        getattr(sys, "_clear_internal_caches", sys._clear_type_cache)()

    def find_failure(self) -> BaseException | None:
        """Return the exception that is ending this process, or None if its exit status is 0."""
        # A child of `multiprocessing` catches all exceptions, and runs the exit handlers of `threading` by itself.
        for frame, _ in traceback.walk_stack(None):
            if frame.f_globals.get("__name__") == "multiprocessing.process" and frame.f_locals.get("exitcode"):
                return SystemExit(frame.f_locals["exitcode"])
        return self._uncaught or getattr(sys, "last_value", None)
