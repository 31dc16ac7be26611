"""Handles the signals with which users, terminals and cluster schedulers ask a process to shut down."""

from __future__ import annotations

import _thread
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from typing_extensions import Self

DUPLICATE_SIGNAL_WINDOW_S = 0.05
"""A signal that repeats within this time counts once. `timeout` and `uv run` forward signals that the process has also
received through its process group.
"""

_INTERACTIVE_SIGNALS = (signal.SIGINT, signal.SIGTERM)
"""Signals that a user repeats to force an immediate exit."""

_SYSTEM_SIGNAL_NAMES = ("SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGXCPU", "SIGPWR", "SIGBREAK")
"""Signals whose repeats are ignored, because some repeat automatically: SIGXCPU, for example, is sent every second.
Windows has only SIGBREAK, which is Ctrl+Break.
"""


def signal_main_thread(number: signal.Signals) -> None:
    """Let the main thread handle a signal. Except on Windows, this also ends a blocking call there."""
    if sys.platform == "win32":
        _thread.interrupt_main(number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


class ShutdownSignalHandler:
    """Calls a function on shutdown signals, inside a `with` block or permanently after `install`.

    SIGINT and SIGTERM are always handled. Other signals are left alone if they are ignored (like SIGHUP under `nohup`)
    or already have a handler.

    Args:
        on_signal: Called with the signal, and with True if the user has repeated it to force an exit. It runs as a
            Python signal handler, so it can interrupt the main thread anywhere.
    """

    def __init__(self, on_signal: Callable[[signal.Signals, bool], None]) -> None:
        self._callback = on_signal
        self._received: set[int] = set()
        self._debouncing: set[int] = set()
        self._previous_handlers: dict[int, Any] = {}

    def install(self) -> None:
        """Install the signal handlers. Must be called in the main thread."""
        available = (getattr(signal, name) for name in _SYSTEM_SIGNAL_NAMES if hasattr(signal, name))
        unhandled = [number for number in available if signal.getsignal(number) is signal.SIG_DFL]
        for number in (*_INTERACTIVE_SIGNALS, *unhandled):
            self._previous_handlers[number] = signal.signal(number, self._on_signal)

    def __enter__(self) -> Self:
        self.install()
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _: object) -> None:
        is_repeated = number in self._received
        if number in self._debouncing or (is_repeated and number not in _INTERACTIVE_SIGNALS):
            return
        self._debouncing.add(number)
        time.sleep(DUPLICATE_SIGNAL_WINDOW_S)  # Duplicates re-enter this handler now, and return above.
        self._debouncing.remove(number)
        self._received.add(number)
        self._callback(signal.Signals(number), is_repeated)
