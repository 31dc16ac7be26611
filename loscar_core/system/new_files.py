"""Finds room for an output without destroying the file that has its name."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.system.files import replace_file

log = logging.getLogger("loscar")


@contextmanager
def reserving_new_file(preferred: Path) -> Iterator[Path]:
    """Create and yield an empty file at the first free path among NAME.EXT, NAME-2.EXT and so on.

    Processes that do so at the same time get different files. The block replaces the file, which is removed if the
    block fails.

    Raises:
        OSError: The file cannot be created.
    """
    for number in count(1):
        path = preferred if number == 1 else preferred.with_stem(f"{preferred.stem}-{number}")
        with suppress(FileExistsError):
            if not os.path.lexists(path):  # Windows follows a dangling link, and has another error for a directory.
                path.touch(exist_ok=False)
                break
    try:
        yield path
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def move_aside(path: Path) -> None:
    """Rename a file or a symbolic link to a new NAME-earlier.EXT, and warn the user. Raises OSError."""
    preferred = path.with_stem(f"{path.stem}-earlier")
    with suppress(FileNotFoundError), reserving_new_file(preferred) as kept:  # Another process may have been faster.
        replace_file(path, kept)
        log.warning("%s was in the way, and is now %s", path, kept)


def check_absent(directory: Path, patterns: Iterable[str]) -> None:
    """Raise ConfigError if the `--output` directory has a file that matches one of these glob patterns."""
    for pattern in patterns:
        # `glob` omits a dangling link unless the pattern has a wildcard.
        if taken := next(filter(os.path.lexists, (directory / pattern, *directory.glob(pattern))), None):
            name = taken.relative_to(directory)
            raise ConfigError(f"--output {directory} already contains {name}: choose another directory")
