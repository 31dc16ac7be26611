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
    """Within this context the first Ctrl+C ends the process silently, with the exit code of an interrupted run.

    A KeyboardInterrupt could be lost, since imports run destructors and callbacks that swallow exceptions, and
    libraries catch errors of optional imports. Use it only while there is nothing to clean up. It does nothing if
    Ctrl+C is ignored (`nohup`) or handled already.
    """
    main = threading.current_thread() is threading.main_thread()
    if not main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return

    def end(*_: object) -> None:
        os._exit(InterruptedRunError.exit_code)

    signal.signal(signal.SIGINT, end)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is end:  # unless the command has set its own handler
            signal.signal(signal.SIGINT, signal.default_int_handler)
