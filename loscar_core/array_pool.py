"""A pool that reuses large arrays, because the page faults of a fresh array cost more than a pass over its values.

The memory is mapped directly from the operating system. With `malloc`, rounds and training steps fragmented the heap by
about half the size of the model.
"""

from __future__ import annotations

import contextlib
import mmap
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_FREE_ARRAYS = 24
"""Number of free arrays to keep. A worker needs one for each round of a step, all at the same time."""

SPARE_VALUES = 1
"""Number of extra values in each array, so that it fits all rounds of a sweep, which differ by one value."""


def _map_anonymous(size: int) -> mmap.mmap:
    """Map `size` bytes of memory, with huge pages if available, whose first write is about six times as fast."""
    flags: dict[str, Any] = {"flags": mmap.MAP_PRIVATE} if hasattr(mmap, "MAP_PRIVATE") else {}
    memory = mmap.mmap(-1, size, **flags)
    if hasattr(memory, "madvise") and hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


class ArrayPool:
    """Allocates arrays, and takes an array's memory back when its last view is dropped. It is thread-safe.

    Free memory is kept only until a large array of a different size is requested.

    Args:
        file_allocator: Returns a file-backed float32 array with the given number of values, or None if the disk is
            full.

    Attributes:
        min_pooled_size: Number of values from which arrays are pooled. Smaller arrays come from NumPy's allocator.
    """

    min_pooled_size = 1 << 18

    def __init__(self, file_allocator: Callable[[int], NDArray[np.float32] | None] = lambda _: None) -> None:
        self._file_allocator = file_allocator
        self._last_size = 0
        self._free_arrays: deque[NDArray[np.float32]] = deque(maxlen=MAX_FREE_ARRAYS)

    def clear(self) -> None:
        """Return the free memory to the operating system."""
        self._free_arrays.clear()

    def allocate_on_disk(self, size: int) -> NDArray[np.float32]:
        """Return an uninitialized float32 array of shape (size,) that is backed by a file, or by RAM if that fails."""
        array = self._file_allocator(size)
        return np.empty(size, np.float32) if array is None else array

    def allocate(self, size: int) -> NDArray[np.float32]:
        """Return an uninitialized float32 array of shape (size,)."""
        if size < self.min_pooled_size:
            return np.empty(size, np.float32)
        self._last_size = size
        owner = np.empty(0, np.float32)
        with contextlib.suppress(IndexError):  # The pool is empty, possibly because of another thread.
            while not _fits(owner, size):
                owner = self._free_arrays.pop()
        if not _fits(owner, size):
            owner = np.frombuffer(_map_anonymous(4 * (size + SPARE_VALUES)), np.float32)
        # Basing the array on a memoryview makes NumPy keep `array`, not `owner`, as the base of its views. The
        # finalizer therefore runs only after the last view is gone.
        array = np.frombuffer(owner.data, np.float32, size)
        weakref.finalize(array, self._release, owner).atexit = False
        return array

    def copy(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return a writable copy of a 1-D float32 array."""
        array = self.allocate(values.size)
        array[:] = values
        return array

    def _release(self, owner: NDArray[np.float32]) -> None:
        if _fits(owner, self._last_size):
            self._free_arrays.append(owner)


def _fits(owner: NDArray[np.float32], size: int) -> bool:
    return abs(owner.size - SPARE_VALUES - size) <= SPARE_VALUES
