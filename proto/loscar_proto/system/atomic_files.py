"""Writes files so that a full disk leaves no half of one: nobody could use it, and it would keep the disk full."""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Iterator
from io import FileIO
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, cast

from loscar_core.errors import ResourceError

log = logging.getLogger("loscar")


@contextlib.contextmanager
def open_atomic(
    path: Path, *, mode: int = 0o666, temp_path: Path | None = None, keep_existing: bool = False
) -> Iterator[BinaryIO]:
    """Open a file that becomes `path` once the block has ended and the disk has all of it. If anything fails before
    that, it is removed, and what was at `path` is untouched. A device, such as /dev/null, is written to as it is.

    Args:
        mode: permissions, before the user's umask.
        temp_path: where it is until then, on the same disk; PATH.part if only one process writes there at a time.
        keep_existing: whether to keep what is there already.

    Raises:
        OSError: it cannot be written.
    """
    if path.exists() and not path.is_file() and not path.is_dir():
        with path.open("wb", buffering=0) as device:
            yield cast(BinaryIO, device)
        return
    temp_path = temp_path or path.with_name(path.name + ".part")
    try:
        with open(
            os.open(temp_path, os.O_WRONLY | os.O_CREAT | (0 if keep_existing else os.O_TRUNC), mode), "wb"
        ) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temp_path.unlink()
        raise


def write_atomic(path: Path, content: bytes | str) -> None:
    """Write a file completely or not at all; text as UTF-8. Raises OSError."""
    with open_atomic(path) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def write_json(path: Path, value: object) -> None:
    """The same with a value as indented JSON."""
    write_atomic(path, json.dumps(value, indent=2) + "\n")


def open_to_append(path: Path) -> FileIO:
    """Open a file for `append`; it is made when missing. Raises OSError."""
    return FileIO(path, "ab")


def append_lines(file: FileIO, lines: str) -> None:
    """Append lines completely or not at all, so that those after them are whole.

    Args:
        file: from `open_to_append`; no other process writes to it meanwhile.

    Raises:
        OSError: they cannot be written.
    """
    size, left = os.fstat(file.fileno()).st_size, memoryview(lines.encode())
    try:
        while left:
            left = left[file.write(left) :]  # a disk that gets full takes a part of them, without an error
    except BaseException:
        with contextlib.suppress(OSError):
            file.truncate(size)
        raise


class BestEffortWrites:
    """Writes that nothing waits for: in `with expendable:` a disk's errors are logged, the first one only, and the
    process goes on without what was to be written.

    Args:
        description: what is written, as the log names it.
    """

    def __init__(self, description: str) -> None:
        self._what = description
        self._failed = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> bool:
        if not isinstance(error, (OSError, ResourceError)):
            return False
        if not self._failed:
            said = f"{self._what} cannot be written: {error.strerror}" if isinstance(error, OSError) else error
            log.error("%s; everything else goes on", said)
        self._failed = True
        return True
