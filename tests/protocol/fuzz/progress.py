"""Progress of the fuzzer's child process, kept in a memory-mapped file so that it survives a crash."""

from __future__ import annotations

import mmap
import struct
import time
from pathlib import Path

_HEAD = struct.Struct("<6qd2q")
_BYTES = 1 << 16


class _Number:
    """Descriptor for one number in the shared header."""

    def __init__(self, at: int, code: str = "<q") -> None:
        self._at, self._packed = at * 8, struct.Struct(code)

    def __get__(self, owner: Progress, _: type) -> int | float:
        return self._packed.unpack_from(owner.map, self._at)[0]

    def __set__(self, owner: Progress, value: float) -> None:
        self._packed.pack_into(owner.map, self._at, value)


class Progress:
    """Counters and the current input, shared between parent and child.

    Attributes:
        inputs: Number of inputs run so far.
        crashes: Number of inputs that raised an exception.
        peak_early: Peak resident set in bytes during the first tenth of the inputs.
        peak: Peak resident set in bytes so far.
        slowest_s: Longest run time of an input.
        blocks_early: Number of memory blocks that Python held after a tenth of the inputs.
        blocks: Number of memory blocks that Python held at the latest measurement.
    """

    inputs = _Number(0)
    crashes = _Number(1)
    peak_early = _Number(2)
    peak = _Number(3)
    _started_ns = _Number(4)
    _size = _Number(5)
    slowest_s = _Number(6, "<d")
    blocks_early = _Number(7)
    blocks = _Number(8)

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(_BYTES))
        with path.open("r+b") as file:
            self.map = mmap.mmap(file.fileno(), _BYTES)

    def begin(self, data: bytes) -> None:
        data = data[: _BYTES - _HEAD.size]
        self._size = len(data)
        self.map[_HEAD.size : _HEAD.size + len(data)] = data
        self._started_ns = time.monotonic_ns()

    def done(self) -> None:
        self.inputs += 1
        self.slowest_s = max(self.slowest_s, (time.monotonic_ns() - self._started_ns) / 1e9)
        self._started_ns = 0

    def current_s(self) -> float:
        """Return how long the current input has been running, or 0 between inputs."""
        started = self._started_ns
        return (time.monotonic_ns() - started) / 1e9 if started else 0.0

    def current(self) -> bytes:
        """Return the current or most recent input."""
        return bytes(self.map[_HEAD.size : _HEAD.size + self._size])
