"""Searches directories that other processes change at the same time."""

from __future__ import annotations

import glob
from contextlib import suppress
from pathlib import Path


def find_modification_times(directory: Path, *patterns: str) -> dict[Path, float]:
    """Return the paths in `directory` that match a glob pattern, with their modification times in Unix seconds.

    Workers on one machine share their project and state directories, so an entry can disappear during the search. Such
    an entry is omitted, whereas `Path.glob` of Python 3.11 raises `FileNotFoundError` for a directory. As in a shell,
    a wildcard does not match the leading dot of a name.
    """
    times = {}
    for pattern in patterns:
        for name in glob.glob(pattern, root_dir=directory):
            with suppress(OSError):
                times[directory / name] = (directory / name).stat().st_mtime
    return times
