"""A place for the files of a directory whose disk is full, in which the next process finds them again.

The spare directory is in the account's state directory or its temporary directory. An empty marker in the main
directory has its random name. The files therefore follow a directory that is moved, and never reach a new directory
that has the path of a deleted one.
"""

from __future__ import annotations

import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from loscar_core.system.private_files import iter_account_dirs

MARKER_NAME = re.compile(r"spare-[0-9a-f]{16}")


class SpareDirectory:
    """The spare directory of `directory`. Only one process may write to it at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def reserve(self) -> None:
        """Create the marker. Call this early, because a full disk may have no room even for an empty file."""
        if not self._list_markers():
            with suppress(OSError):
                (self._directory / f"spare-{secrets.token_hex(8)}").touch()

    def iter_targets(self) -> Iterator[Path]:
        """Create and yield the directories to try, beginning with the one that outlasts a reboot."""
        self.reserve()
        for marker in self._list_markers()[:1]:
            for parent in iter_account_dirs(create=True):
                with suppress(OSError):
                    (parent / marker.name).mkdir(mode=0o700, exist_ok=True)
                    yield parent / marker.name

    def find(self, pattern: str) -> list[Path]:
        """Return the files whose names match a glob pattern."""
        return [path for target in self._list_targets() for path in target.glob(pattern)]

    def clear(self) -> None:
        """Delete all files, once the main directory has later ones."""
        for target in self._list_targets():
            shutil.rmtree(target, ignore_errors=True)

    def release(self) -> None:
        """Remove the marker, unless the next process needs it to find a file."""
        if not self.find("*"):
            self.clear()
            for marker in self._list_markers():
                with suppress(OSError):
                    marker.unlink()

    def _list_markers(self) -> list[Path]:
        return sorted(path for path in self._directory.glob("spare-*") if MARKER_NAME.fullmatch(path.name))

    def _list_targets(self) -> list[Path]:
        return [parent / marker.name for marker in self._list_markers() for parent in iter_account_dirs(create=False)]
