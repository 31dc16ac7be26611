"""Atomic file writes, so that a crash or a full disk does not leave a partial file in place."""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Iterator
from io import FileIO
from pathlib import Path
from typing import BinaryIO, cast
from uuid import uuid4

from loscar_core.errors import ConfigError, LoscarError, ResourceError
from loscar_core.system.files import replace_file

log = logging.getLogger("loscar")


@contextlib.contextmanager
def open_atomic(path: Path, *, mode: int = 0o600, is_shared: bool = False) -> Iterator[BinaryIO]:
    """Open a temporary file for writing, and sync it and rename it to `path` when the block exits.

    On any failure the temporary file is removed and `path` is left untouched. A device such as /dev/null is written to
    directly.

    Args:
        mode: Permissions before the umask is applied. The default keeps models and secrets from other accounts. On
            Windows, the file inherits the permissions of its directory.
        is_shared: Whether other processes may write `path` at the same time. Otherwise the temporary file is always
            PATH.loscar.part, so that the next write removes what a killed process has left.

    Raises:
        OSError: The file cannot be written.
    """
    if path.exists() and not path.is_file() and not path.is_dir():
        with path.open("wb", buffering=0) as device:
            yield cast(BinaryIO, device)
        return
    # PATH.part may be the user's own file, such as an unfinished download.
    temp_path = path.with_name(f"{path.name}.{uuid4().hex if is_shared else 'loscar'}.part")
    flags = os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0) | os.O_TRUNC
    try:
        if temp_path.is_file():  # A leftover file would keep its permissions.
            temp_path.unlink()
        with open(os.open(temp_path, flags, mode), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        replace_file(temp_path, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temp_path.unlink()
        raise


def write_atomic(path: Path, content: bytes | str, *, is_shared: bool = False) -> None:
    """Write a file with `open_atomic`, encoding text as UTF-8. Raises `OSError` on failure."""
    with open_atomic(path, is_shared=is_shared) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def write_json(path: Path, value: object) -> None:
    """Write a value to a file as indented JSON, atomically."""
    write_atomic(path, json.dumps(value, indent=2) + "\n")


def append_lines(file: FileIO, lines: str) -> None:
    """Append text to a file, and undo a partial write so that no incomplete line remains.

    Args:
        file: A file in the mode "ab". No other process may write to the file at the same time.
        lines: Complete lines, including their newlines.

    Raises:
        OSError: The lines cannot be written.
    """
    original_size = os.fstat(file.fileno()).st_size
    remaining = memoryview(lines.encode())
    try:
        while remaining:
            remaining = remaining[file.write(remaining) :]  # On a nearly full disk, a write can be short.
    except BaseException:
        with contextlib.suppress(OSError):
            file.truncate(original_size)
        raise


def check_writable(option: str, path: Path, *, is_directory: bool = False) -> None:
    """Raise ConfigError if the output `path` of `option` cannot be created, so that no work is done in vain."""
    if path.exists() and path.is_dir() != is_directory:
        reason = "it is a file" if is_directory else "it is a directory"
    elif not path.parent.is_dir():
        reason = f"there is no directory {path.parent}"
    elif not os.access(path if path.is_char_device() else path.parent, os.W_OK):
        reason = f"no permission to write in {path.parent}"
    else:
        return
    raise ConfigError(f"{option} {path} cannot be written: {reason}")


@contextlib.contextmanager
def explain_write_error(subject: str | Path, error_type: type[LoscarError] = ResourceError) -> Iterator[None]:
    """Turn an OSError in the block into an `error_type` that says why `subject` cannot be written."""
    try:
        yield
    except OSError as error:
        raise error_type(f"{subject} cannot be written: {error.strerror or error}") from None


class BestEffortWrites(contextlib.AbstractContextManager["BestEffortWrites"]):
    """A reusable context manager that suppresses disk errors from nonessential writes, and logs only the first."""

    def __init__(self, description: str) -> None:
        self._description = description
        self._failed = False

    def __exit__(self, error_type: object, error: BaseException | None, _: object) -> bool:
        if not isinstance(error, (OSError, ResourceError)):
            return False
        if not self._failed:
            message = (
                f"{self._description} cannot be written: {error.strerror}" if isinstance(error, OSError) else error
            )
            log.error("%s; continuing without it", message)
        self._failed = True
        return True
