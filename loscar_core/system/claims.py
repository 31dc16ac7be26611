"""Lets a process claim a name in a directory, by locking a hidden file there until the process exits.

A name that cannot be locked, as on a read-only disk or a file system without locks, counts as free.
"""

from __future__ import annotations

import atexit
import hashlib
import os
from contextlib import suppress
from pathlib import Path

from filelock import BaseFileLock, FileLock, Timeout

_claims: dict[Path, BaseFileLock] = {}


def try_claim(directory: Path, key: str) -> bool:
    """Claim the name `key` in `directory` until this process exits. Return False if another process has claimed it."""
    digest = hashlib.sha256(os.fsencode(key)).hexdigest()[:8]
    path = directory.resolve() / f".loscar-{digest}.lock"
    try:
        if path not in _claims:
            # A lock that consists of a file's existence would outlive a killed process.
            lock = FileLock(path, thread_local=False, fallback_to_soft=False)
            lock.acquire(blocking=False)
            _claims[path] = lock
    except OSError as error:
        return not isinstance(error, Timeout)
    return True


@atexit.register
def _remove_lock_files() -> None:
    for path, lock in _claims.items():
        if lock.is_locked:  # A forked process does not hold the locks of its parent.
            with suppress(OSError):  # Windows cannot remove an open file. A leftover lock file does no harm.
                path.unlink()
