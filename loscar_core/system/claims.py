"""Lets a process claim a name in a directory, by locking a hidden file there until the process exits.

A name that cannot be locked, as on a read-only disk or a file system without locks, counts as free.
"""

from __future__ import annotations

import atexit
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from filelock import BaseFileLock, FileLock, Timeout

_claims: dict[Path, BaseFileLock] = {}


def _find_lock_file(directory: Path, key: str) -> Path:
    digest = hashlib.sha256(os.fsencode(key)).hexdigest()[:8]
    return directory.resolve() / f".loscar-{digest}.lock"


def try_claim(directory: Path, key: str) -> bool:
    """Claim the name `key` in `directory` until this process exits. Return False if another process has claimed it."""
    path = _find_lock_file(directory, key)
    try:
        if path not in _claims:
            # A lock that consists of a file's existence would outlive a killed process.
            lock = FileLock(path, thread_local=False, fallback_to_soft=False)
            lock.acquire(blocking=False)
            _claims[path] = lock
    except OSError as error:
        return not isinstance(error, Timeout)
    return True


@contextmanager
def claiming(directory: Path, key: str) -> Iterator[bool]:
    """Claim a name only for a block, and yield whether neither this nor another process had claimed it."""
    path = _find_lock_file(directory, key)
    is_claimed = path not in _claims and try_claim(directory, key)
    try:
        yield is_claimed
    finally:
        if is_claimed and (lock := _claims.pop(path, None)) is not None:
            _remove_lock_file(path, lock)
            lock.release()


def is_claimed(directory: Path, key: str) -> bool:
    """Return whether this or another process has claimed a name."""
    if not _find_lock_file(directory, key).exists():
        return False
    with claiming(directory, key) as is_free:
        return not is_free


@atexit.register
def _remove_lock_files() -> None:
    for path, lock in _claims.items():
        _remove_lock_file(path, lock)


def _remove_lock_file(path: Path, lock: BaseFileLock) -> None:
    if lock.is_locked:  # A forked process does not hold the locks of its parent.
        with suppress(OSError):  # Windows cannot remove an open file. A leftover lock file does no harm.
            path.unlink()
