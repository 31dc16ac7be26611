"""Handles Ctrl+C while a command is still importing its modules."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Iterator

from loscar_core.errors import InterruptedRunError


@contextlib.contextmanager
def exit_on_interrupt() -> Iterator[None]:
    """Make Ctrl+C exit the process immediately and silently, with the exit code of an interrupted run.

    A KeyboardInterrupt can be lost during imports: destructors and callbacks swallow exceptions, and libraries catch
    errors of optional imports. Use this context manager only while there is nothing to clean up. It has no effect if
    SIGINT is ignored (`nohup`) or already has a custom handler.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return

    def exit_process(*_: object) -> None:
        os._exit(InterruptedRunError.exit_code)

    signal.signal(signal.SIGINT, exit_process)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is exit_process:  # Keep a handler that the block installed.
            signal.signal(signal.SIGINT, signal.default_int_handler)
