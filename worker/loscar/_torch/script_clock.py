"""A clock that stands still while LOSCAR's own code runs in a script's thread.

The hooks into PyTorch pause it, and resume it around the work that the script would do without them too.
"""

from __future__ import annotations

import threading
import time
from contextlib import AbstractContextManager


class _Switch:
    """A context that pauses or resumes one thread's clock. A step enters dozens, so this avoids a generator's cost."""

    def __init__(self, times: _Times, *, is_paused: bool) -> None:
        self._times = times
        self._is_paused = is_paused

    def __enter__(self) -> None:
        self._times.count_pause()
        self._times.pauses.append(self._is_paused)

    def __exit__(self, *_: object) -> None:
        self._times.count_pause()
        self._times.pauses.pop()


class _Times:
    """The total of one thread's pauses, and whether each of its open contexts is a pause."""

    def __init__(self) -> None:
        self.pauses = [False]
        self.paused_s = 0.0
        self.counted_s = 0.0

    def count_pause(self) -> None:
        now_s = time.perf_counter()
        if self.pauses[-1]:
            self.paused_s += now_s - self.counted_s
        self.counted_s = now_s


class ScriptClock(threading.local):
    """Measures the time of the calling thread. Its contexts may be nested in any order."""

    def __init__(self) -> None:
        self._times = _Times()
        self._pause = _Switch(self._times, is_paused=True)
        self._resume = _Switch(self._times, is_paused=False)

    def read(self) -> float:
        """Return the seconds since an arbitrary moment, without the pauses."""
        self._times.count_pause()
        return self._times.counted_s - self._times.paused_s

    def paused(self) -> AbstractContextManager[None]:
        return self._pause

    def running(self) -> AbstractContextManager[None]:
        return self._resume


script_clock = ScriptClock()
