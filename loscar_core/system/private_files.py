"""Directories and secret keys that other accounts of this machine cannot read.

Windows has no permission bits. Files there inherit the access rights of their directory.
"""

from __future__ import annotations

import os
import secrets
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from loscar_core.errors import ResourceError

KEY_FILE = "owner-key"
_OTHERS_PERMISSIONS = stat.S_IRWXG | stat.S_IRWXO


def make_private_dir(directory: Path) -> None:
    """Create a directory of LOSCAR's own, or close an existing one to other accounts. Raises OSError."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(OSError):  # A volume may belong to another account, or have no permissions.
        remove_others_permissions(directory)


def remove_others_permissions(file: Path | int) -> None:
    """Let only its owner use a file or directory, given its path or descriptor. Pipes and terminals are left alone."""
    mode = os.stat(file).st_mode
    if sys.platform != "win32" and (stat.S_ISREG(mode) or stat.S_ISDIR(mode)) and mode & _OTHERS_PERMISSIONS:
        os.chmod(file, stat.S_IMODE(mode) & ~_OTHERS_PERMISSIONS)


def user_state_dir() -> Path:
    """Return the directory in which LOSCAR keeps this user's files that belong to no project."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "loscar"


def iter_account_dirs(*, create: bool) -> Iterator[Path]:
    """Yield the state directory, and then its replacement for a read-only home, if they belong to this account."""
    if sys.platform == "win32":  # No server runs there.
        return
    user_id = os.geteuid()
    for find_directory in (user_state_dir, lambda: Path(tempfile.gettempdir(), f"loscar-{user_id}")):
        with suppress(OSError, RuntimeError):  # `Path.home` raises the latter for an account without a home.
            directory = find_directory()
            if create:
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if directory.lstat().st_uid == user_id:
                yield directory


def find_writable_account_dir() -> Path:
    """Return a directory for this account's secrets. Raises ResourceError if there is none."""
    for directory in iter_account_dirs(create=True):
        if os.access(directory, os.W_OK):
            return directory
    raise _explain_missing_directory()


def read_owner_key() -> bytes | None:
    """Return this account's secret key, or None if no server has created one."""
    return next(filter(None, map(_read_key, iter_account_dirs(create=False))), None)


def load_or_create_owner_key() -> bytes:
    """Return this account's secret key, and create it first if necessary. Raises ResourceError if that fails."""
    for directory in iter_account_dirs(create=True):
        if not (directory / KEY_FILE).exists():
            with suppress(OSError), tempfile.NamedTemporaryFile(dir=directory, buffering=0) as file:
                file.write(secrets.token_hex(32).encode())
                os.fsync(file.fileno())
                # Several servers may start at once. Unlike a rename, a link keeps the key of the first.
                os.link(file.name, directory / KEY_FILE)
        if key := _read_key(directory):
            return key
    raise _explain_missing_directory()


def _read_key(directory: Path) -> bytes | None:
    """Return the key in `directory`, unless it is missing or other accounts may know it."""
    with suppress(OSError), (directory / KEY_FILE).open("rb") as file:
        status = os.fstat(file.fileno())
        if status.st_uid == directory.lstat().st_uid and not status.st_mode & _OTHERS_PERMISSIONS:
            return file.read()
    return None


def _explain_missing_directory() -> ResourceError:
    error = ResourceError("neither the home directory nor the temporary directory can hold a private file")
    return error.with_hint("set XDG_STATE_HOME to a directory of your own, for the server and for its clients")
