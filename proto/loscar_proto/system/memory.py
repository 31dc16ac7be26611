"""Memory that the operating system can have back: arrays in files, and with glibc what was freed."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import shutil
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # in malloc.h


def allocate_file_backed(size: int, directory: Path | str) -> NDArray[np.float32] | None:
    """An array of so many float32 in a file without a name, which is gone with its last view. The system keeps it in
    memory as long as nobody needs that.

    Returns:
        None if it would take more than a third of what is free in the folder, or the system cannot reserve room.
    """
    needed = 4 * size
    with contextlib.suppress(OSError, AttributeError):
        if shutil.disk_usage(directory).free > 3 * needed:
            with tempfile.TemporaryFile(dir=directory) as file:
                os.posix_fallocate(file.fileno(), 0, needed)  # writing to a hole on a full disk would end the process
                return np.asarray(np.memmap(file, np.float32, "r+", shape=size))
    return None


def _temporary_directory() -> str:
    """Return a directory that is probably on a disk: /tmp often is in memory, above all in containers."""
    return os.environ.get("TMPDIR") or os.environ.get("LOSCAR_WORKER_CHECKPOINT_DIR") or "/var/tmp"


def allocate_in_temp_file(size: int) -> NDArray[np.float32] | None:
    """Allocate an array as `in_file` does, in the directory for large temporary files."""
    return allocate_file_backed(size, _temporary_directory())


def allocate_in_temp_file_or_warn(size: int) -> NDArray[np.float32] | None:
    """Allocate an array as `allocate_in_temp_file` does, and warn once if there is no space."""
    found = allocate_in_temp_file(size)
    if found is None and hasattr(os, "posix_fallocate"):
        _say_once(_temporary_directory())
    return found


@cache
def _say_once(folder: str) -> None:
    logging.getLogger("loscar.worker").warning(
        "no room in %s for values that wait: they take up to two models of memory; TMPDIR can name another disk", folder
    )


def _call(name: str, *arguments: Any) -> None:
    """Call a function of the C library, if it has that."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):
            getattr(ctypes.CDLL(None), name)(*arguments)


def release_freed_memory() -> None:
    """Return freed memory to the operating system.

    Joining frees several times the model's size in pieces that are too small to be returned automatically.
    """
    _call("malloc_trim", ctypes.c_size_t(0))


def tune_malloc_for_server() -> None:
    """For a server: from now on return arrays of 4 MiB and more when they are freed. Smaller ones stay on the heap.

    By itself glibc keeps arrays of up to 32 MiB on its heap, which then has gaps: with a model of 60 million parameters
    the server took a whole model more. Once it is told one limit it no longer adapts the other, and would return all
    but 128 KiB at the heap's end: each part of each contribution would need fresh pages.
    """
    _call("mallopt", M_MMAP_THRESHOLD, 1 << 22)
    _call("mallopt", M_TRIM_THRESHOLD, 1 << 22)


def tune_malloc_for_training() -> None:
    """For a worker: from now on keep what is freed in blocks of less than 32 MiB, up to 256 MiB.

    A training step frees its gradients and the next one needs as much again. By default glibc may return that memory
    each time, depending on what was freed before, such as the messages of a round. Fresh pages can then take a third of
    a step.
    """
    _call("mallopt", M_MMAP_THRESHOLD, 1 << 25)
    _call("mallopt", M_TRIM_THRESHOLD, 1 << 28)
