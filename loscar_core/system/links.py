"""Links to files and directories. Windows allows symbolic links only to administrators and in its developer mode."""

from __future__ import annotations

import math
import os
import shutil
import stat
import sys
from pathlib import Path


def link_or_copy(source: Path, target: Path, *, max_bytes: float = math.inf) -> None:
    """Make `target` a symbolic link to the absolute path `source`, or else a junction or a copy of up to `max_bytes`.

    Raises:
        OSError: If none of these is possible.
    """
    try:
        target.symlink_to(source, target_is_directory=os.path.isdir(source))
    except OSError:
        if sys.platform == "win32" and source.is_dir():
            import _winapi

            _winapi.CreateJunction(str(source), str(target))
        elif source.is_file() and source.stat().st_size <= max_bytes:
            shutil.copy2(source, target)
        else:
            raise


def is_link(path: Path) -> bool:
    """Return whether a path is a symbolic link or a junction."""
    if sys.platform == "win32" and os.path.lexists(path):
        return path.lstat().st_reparse_tag in (stat.IO_REPARSE_TAG_SYMLINK, stat.IO_REPARSE_TAG_MOUNT_POINT)
    return os.path.islink(path)
