"""Checks the free memory, and reduces resident memory with file-backed arrays and by tuning glibc's allocator."""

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
import psutil
from numpy.typing import NDArray

from loscar_core.errors import ResourceError
from loscar_core.system.files import reserve_space
from loscar_core.units import format_bytes

# Parameters of `mallopt`, from glibc's malloc.h.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8

CONTAINER_LIMIT_FILE = Path("/sys/fs/cgroup/memory.max")


def require_memory(num_bytes: int, purpose: str, hint: str) -> None:
    """Raise ResourceError with `hint` if `purpose` cannot get `num_bytes` of memory.

    The system would grant a large allocation, and kill the process only when that is used.
    """
    available = psutil.virtual_memory().available
    with contextlib.suppress(OSError, ValueError):
        available = min(available, int(CONTAINER_LIMIT_FILE.read_bytes()))
    available += psutil.swap_memory().free
    if num_bytes > available:
        raise ResourceError(
            f"{purpose} needs at least {format_bytes(num_bytes)} of memory, but {format_bytes(available)} are available"
        ).with_hint(hint)


def allocate_file_backed(size: int, directory: Path | str) -> NDArray[np.float32] | None:
    """Allocate `size` float32 values in an anonymous file in `directory`.

    The operating system pages the array out only under memory pressure. The file disappears with the array's last view.

    Returns:
        The array, or None if it would take more than a third of the free disk space or the space cannot be reserved.
    """
    num_bytes = 4 * size
    with contextlib.suppress(OSError):
        if shutil.disk_usage(directory).free > 3 * num_bytes:
            with tempfile.TemporaryFile(dir=directory) as file:
                reserve_space(file, num_bytes)
                return np.asarray(np.memmap(file, np.float32, "r+", shape=size))
    return None


def _temporary_directory() -> str:
    """Return a temporary directory that is probably on a disk. /tmp is often in memory, especially in containers."""
    default = tempfile.gettempdir() if sys.platform == "win32" else "/var/tmp"
    if not os.access(default, os.W_OK):  # A container's root file system may be read-only.
        default = os.path.expanduser("~")
    return os.environ.get("TMPDIR") or default


def allocate_in_temp_file(size: int) -> NDArray[np.float32] | None:
    """Allocate `size` float32 values in a temporary file on disk, or return None if there is not enough space."""
    return allocate_file_backed(size, _temporary_directory())


def allocate_in_temp_file_or_warn(size: int) -> NDArray[np.float32] | None:
    """Allocate `size` float32 values in a temporary file. If there is no space, warn once and return None."""
    array = allocate_in_temp_file(size)
    if array is None:
        _warn_no_space_once(_temporary_directory())
    return array


@cache
def _warn_no_space_once(directory: str) -> None:
    logging.getLogger("loscar.worker").warning(
        "not enough space in %s for temporary arrays, so they use up to twice the model's size in memory; "
        "set TMPDIR to a larger disk",
        directory,
    )


def _call_libc(name: str, *arguments: Any) -> None:
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):
            getattr(ctypes.CDLL(None), name)(*arguments)


def release_freed_memory() -> None:
    """Return freed heap memory to the operating system.

    Joining a run frees several times the model's size in blocks that are too small for glibc to return by itself.
    """
    _call_libc("malloc_trim", ctypes.c_size_t(0))


def tune_malloc_for_server() -> None:
    """Make glibc return freed blocks of 4 MiB or more to the operating system, and use one heap for all threads.

    By default glibc keeps blocks of up to 32 MiB on its heap, where fragmentation cost one extra model's worth of
    memory with 60 million parameters. Setting the mmap threshold also freezes the trim threshold at 128 KiB, which
    would cause page faults for every received bucket, so both are set.

    Any of gRPC's threads may receive a round. With a heap for each, every one of them would grow to that size in time.
    """
    _call_libc("mallopt", M_ARENA_MAX, 1)
    _call_libc("mallopt", M_MMAP_THRESHOLD, 1 << 22)
    _call_libc("mallopt", M_TRIM_THRESHOLD, 1 << 25)


def tune_malloc_for_training() -> None:
    """Make glibc keep freed blocks of less than 32 MiB for reuse, up to 256 MiB in total.

    Each training step frees its gradients, and the next allocates them again. By default glibc may return that memory
    to the operating system every time, and the resulting page faults can take a third of a step.
    """
    _call_libc("mallopt", M_MMAP_THRESHOLD, 1 << 25)
    _call_libc("mallopt", M_TRIM_THRESHOLD, 1 << 28)
