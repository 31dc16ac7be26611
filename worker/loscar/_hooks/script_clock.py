"""A clock that stands still while LOSCAR's own code runs in a script's thread.

The hooks into PyTorch pause it, and resume it around the work that the script would do without them too.
"""

from __future__ import annotations

import threading
import time


class _Times:
    """One thread's clock, which reads `offset_s` in a pause and otherwise `time.perf_counter() + offset_s`.

    Attributes:
        pauses: Whether each open context is a pause, the innermost last.
    """

    def __init__(self) -> None:
        self.pauses = [False]
        self.offset_s = 0.0


class _Switch:
    """A context that pauses or resumes one thread's clock. A step enters many, so this avoids a generator's cost."""

    def __init__(self, times: _Times, *, is_paused: bool) -> None:
        self._times = times
        self._is_paused = is_paused

    def __enter__(self) -> None:
        times = self._times
        times.offset_s += (self._is_paused - times.pauses[-1]) * time.perf_counter()
        times.pauses.append(self._is_paused)

    def __exit__(self, *_: object) -> None:
        times = self._times
        times.pauses.pop()
        times.offset_s += (times.pauses[-1] - self._is_paused) * time.perf_counter()


class ScriptClock(threading.local):
    """Measures the time of the calling thread.

    Attributes:
        paused: A context in which the clock stands still.
        running: A context in which the clock runs. The two contexts may be nested in any order.
    """

    def __init__(self) -> None:
        self._times = _Times()
        self.paused = _Switch(self._times, is_paused=True)
        self.running = _Switch(self._times, is_paused=False)

    @property
    def is_nested(self) -> bool:
        """Whether the caller runs within one of LOSCAR's hooks, as the script's model and its loaders do."""
        return len(self._times.pauses) > 1

    def read(self) -> float:
        """Return the seconds since an arbitrary moment, without the pauses."""
        return self._times.offset_s + (0.0 if self._times.pauses[-1] else time.perf_counter())


script_clock = ScriptClock()
