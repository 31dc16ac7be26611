"""Reuses the memory of large arrays: fresh pages for 100 MB cost more time than a pass over them.

It comes straight from the operating system, and goes back there. The C library would keep much of it: its heap had
gaps of half a model when a worker's rounds and its training took turns.
"""

from __future__ import annotations

import contextlib
import mmap
import weakref
from collections import deque
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

MAX_FREE_ARRAYS = 2

MAX_SIZE_SLACK = 1
"""How many values larger an array may be than what is asked for: the parts of a sweep differ by one."""


def _fresh(size: int) -> mmap.mmap:
    """Memory from the operating system; in large pages if it has them, which are written six times as fast at first."""
    private = {"flags": mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS} if hasattr(mmap, "MAP_PRIVATE") else {}
    memory = mmap.mmap(-1, size, **private)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


class ArrayPool:
    """Hands out float32 arrays and takes their memory back when the last reference is gone, in any thread.

    It keeps spare memory only until a large array of another size is asked for.

    Args:
        file_allocator: returns an array of so many float32 that lies in a file, or None if there is no room.

    Attributes:
        min_pooled_size: the smallest array that is reused, in values. The allocator itself keeps memory for smaller ones.
    """

    min_pooled_size = 1 << 18

    def __init__(self, file_allocator: Callable[[int], NDArray[np.float32] | None] = lambda _: None) -> None:
        self._in_file = file_allocator
        self._spare: deque[NDArray[np.float32]] = deque(maxlen=MAX_FREE_ARRAYS)

    def clear(self) -> None:
        """Release the spare memory."""
        self._spare.clear()

    def allocate_on_disk(self, size: int) -> NDArray[np.float32]:
        """As `take`, for many values that wait for long: in a file if that is possible."""
        found = self._in_file(size)
        return np.empty(size, np.float32) if found is None else found

    def allocate(self, size: int) -> NDArray[np.float32]:
        """A 1-D float32 array with arbitrary values. Any thread may call it."""
        if size < self.min_pooled_size:
            return np.empty(size, np.float32)
        owner = None
        with contextlib.suppress(IndexError):  # none is left; other threads take some, too
            while owner is None or not size <= owner.size <= size + MAX_SIZE_SLACK:
                owner = self._spare.pop()
        if owner is None or not size <= owner.size <= size + MAX_SIZE_SLACK:
            owner = np.frombuffer(_fresh(4 * size), np.float32)
        # Every view refers to this array, and it refers to a memoryview, not to `owner`: it lives as long as its views.
        array = np.frombuffer(owner.data, np.float32, size)
        weakref.finalize(array, self._spare.append, owner).atexit = False
        return array
