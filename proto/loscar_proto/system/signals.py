"""The signals that tell a process to end: from people, terminals, clusters and failing power."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

DUPLICATE_SIGNAL_WINDOW_S = 0.05
"""The same signal within this time is an echo: `timeout` and `uv run` send a process what its group gets as well."""

_REPEATED = (signal.SIGINT, signal.SIGTERM)
"""A person repeats these to end a process at once."""

_ANNOUNCED = ("SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGXCPU", "SIGPWR")
"""These come again by themselves: SIGHUP from the shell and from the kernel, SIGXCPU every second."""


class ShutdownSignalHandler:
    """Handles the signals that tell this process to end, within a `with` block or from `listen` on.

    Signals that the process ignores (SIGHUP under `nohup`), or that something else handles already, are left as they
    are, except SIGINT and SIGTERM.

    Args:
        on_signal: called in the main thread, between any two of its instructions, with the signal and whether it is
            repeated to end the process at once.
    """

    def __init__(self, on_signal: Callable[[signal.Signals, bool], None]) -> None:
        self._handle = on_signal
        self._heard: set[int] = set()
        self._settling: set[int] = set()
        self._before: dict[int, Any] = {}

    def install(self) -> None:
        """Handle the signals from now on. Call it in the main thread."""
        free = (getattr(signal, name) for name in _ANNOUNCED if hasattr(signal, name))
        for number in (*_REPEATED, *(n for n in free if signal.getsignal(n) is signal.SIG_DFL)):
            self._before[number] = signal.signal(number, self._on_signal)

    def __enter__(self) -> Self:
        self.install()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _: object) -> None:
        again = number in self._heard
        if number in self._settling or (again and number not in _REPEATED):
            return
        self._settling.add(number)
        time.sleep(DUPLICATE_SIGNAL_WINDOW_S)  # echoes are handled meanwhile, right above
        self._settling.remove(number)
        self._heard.add(number)
        self._handle(signal.Signals(number), again)
