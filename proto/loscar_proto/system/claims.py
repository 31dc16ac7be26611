"""Lets a process claim a name in a directory, by locking a hidden file there until the process exits.

A name that cannot be locked, as on a read-only disk or a file system without locks, counts as free.
"""

from __future__ import annotations

import atexit
import hashlib
import os
from contextlib import suppress
from pathlib import Path

from loscar_proto.system.files import lock_exclusively

_held_locks: dict[Path, int] = {}
"""The descriptor of each lock file that this process holds."""


def try_claim(directory: Path, key: str) -> bool:
    """Claim the name `key` in `directory` until this process exits. Return False if another process has claimed it."""
    lock = _lock_path(directory, key)
    while not _is_held(lock):  # The previous owner may have removed the file just before it was locked.
        try:
            directory.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(lock, os.O_RDWR | os.O_CREAT, 0o666)
        except OSError:
            break
        try:
            lock_exclusively(descriptor)
        except OSError as error:
            os.close(descriptor)
            return not isinstance(error, BlockingIOError | PermissionError)
        if lock in _held_locks:
            os.close(_held_locks[lock])
        _held_locks[lock] = descriptor
    return True


def _lock_path(directory: Path, key: str) -> Path:
    digest = hashlib.sha256(os.fsencode(key)).hexdigest()[:8]
    return directory.resolve() / f".loscar-{digest}.lock"


def _is_held(lock: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(_held_locks[lock]), lock.stat())
    except (KeyError, OSError):
        return False


@atexit.register
def _remove_locks() -> None:
    for lock in filter(_is_held, _held_locks):
        with suppress(OSError):  # Windows cannot remove an open file. A leftover lock file does no harm.
            lock.unlink()


def _forget_locks() -> None:
    """Close the locks in a forked child, such as a data loader's process, which may outlive its parent."""
    while _held_locks:
        os.close(_held_locks.popitem()[1])


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_locks)
