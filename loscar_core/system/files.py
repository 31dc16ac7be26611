"""File operations that differ between Linux, macOS and Windows."""

from __future__ import annotations

import json
import mmap
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, TypeVar

from loscar_core.errors import ConfigError

REPLACE_TIMEOUT_S = 5.0
REPLACE_RETRY_INTERVAL_S = 0.05

_Result = TypeVar("_Result")


def read_user_text(path: Path, errors: str = "strict") -> str:
    """Read a text file that a user has written, in UTF-8, UTF-16 or UTF-32, with or without a byte order mark.

    Windows PowerShell writes UTF-16 for `>`, and some editors on Windows put a byte order mark before UTF-8.

    Args:
        errors: The error handler of `bytes.decode`.

    Raises:
        OSError: The file cannot be read.
        ConfigError: The file has another encoding, or is not text.
    """
    content = path.read_bytes()
    try:
        return content.decode(json.detect_encoding(content), errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        cause = f"line {line} has the byte {error.object[error.start]:#04x}"
        raise ConfigError(f"{path} is not text in {error.encoding.upper()}: {cause}").with_hint(
            "save the file in UTF-8"
        ) from None


def replace_file(source: Path, target: Path) -> None:
    """Rename `source` to `target` atomically. Raises `OSError` on failure.

    Windows rejects this while another process has either file open, as virus scanners briefly do with every new file.
    There, the call therefore tries again for up to `REPLACE_TIMEOUT_S`.
    """
    _retry_on_windows(lambda: source.replace(target), target)


def read_replaced_file(path: Path) -> bytes:
    """Read a file that another process replaces from time to time, which briefly denies the access on Windows."""
    return _retry_on_windows(path.read_bytes, path)


def _retry_on_windows(operation: Callable[[], _Result], path: Path) -> _Result:
    deadline_s = time.monotonic() + REPLACE_TIMEOUT_S
    while True:
        try:
            return operation()
        except PermissionError:
            if sys.platform != "win32" or path.is_dir() or time.monotonic() >= deadline_s:
                raise
        time.sleep(REPLACE_RETRY_INTERVAL_S)


def reserve_space(file: IO[bytes], num_bytes: int) -> None:
    """Extend an empty file to `num_bytes` without writing to it, so that it can be mapped into memory.

    Writing to a mapping of a sparse file kills the process if the disk is full. Linux and Windows prevent that by
    allocating the space now. On macOS, the file stays sparse.

    Args:
        file: A file that is open for reading and writing.
        num_bytes: The file's new size, at least 1.

    Raises:
        OSError: The disk is full.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(file.fileno(), 0, num_bytes)
    elif os.name == "nt":
        mmap.mmap(file.fileno(), num_bytes).close()  # `truncate` would write zeros, which takes seconds.
    else:
        file.truncate(num_bytes)


def sync_directory(directory: Path) -> None:
    """Write a directory's entries to disk, except on Windows, which cannot. Raises `OSError` on failure."""
    if sys.platform != "win32":
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def lock_exclusively(descriptor: int) -> None:
    """Lock an open file until it is closed.

    Raises:
        OSError: Another process holds the lock (BlockingIOError, or PermissionError on Windows), or the file system has
            no locks.
    """
    if sys.platform != "win32":
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    elif os.name == "nt":
        import msvcrt

        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
