"""A clock that stands still while LOSCAR's own code runs in a script's thread.

The hooks into PyTorch pause it, and resume it around the work that the script would do without them too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager


class ScriptClock(threading.local):
    """Measures the time of the calling thread. Its contexts may be nested in any order."""

    _is_paused = False
    _paused_s = 0.0
    _switched_s = 0.0

    def read(self) -> float:
        """Return the seconds since an arbitrary moment, without the pauses."""
        return (self._switched_s if self._is_paused else time.perf_counter()) - self._paused_s

    def paused(self) -> AbstractContextManager[None]:
        return self._switched(is_paused=True)

    def running(self) -> AbstractContextManager[None]:
        return self._switched(is_paused=False)

    @contextmanager
    def _switched(self, *, is_paused: bool) -> Iterator[None]:
        was_paused = self._is_paused
        self._switch(is_paused=is_paused)
        try:
            yield
        finally:
            self._switch(is_paused=was_paused)

    def _switch(self, *, is_paused: bool) -> None:
        now_s = time.perf_counter()
        if self._is_paused:
            self._paused_s += now_s - self._switched_s
        self._is_paused = is_paused
        self._switched_s = now_s


script_clock = ScriptClock()
