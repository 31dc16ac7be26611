"""Keeps the files that a script has written in an unfinished run, however its next start changes or deletes them.

A restarted script skips forward with the run's latest model, and saves that model under the names of earlier steps. It
may also truncate its logs in its first lines, and it does not know its best checkpoint. Its files are therefore copied
before it starts, and the copies that prove unnecessary are deleted after its end.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from loscar_core.errors import ResourceError
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.script_report import FIRST_START_FILE, OUTPUT_DIRS_FILE

log = logging.getLogger("loscar")

BLOCK_BYTES = 1 << 20

TOOL_DIRECTORIES = frozenset({".git", ".loscar", ".cache", "__pycache__", "site-packages"})
"""Names of the directories in which other programs keep their own files."""


@contextmanager
def keep_earlier_files(project: Path, state_root: Path) -> Iterator[None]:
    """Keep a copy in `state_root` of each of the run's files that the block replaces or deletes.

    Args:
        project: Absolute path of the script's working directory.
        state_root: Absolute path of the directory with the workers' local state. Without such a state, nothing happens.

    Raises:
        ResourceError: If a file cannot be copied. The block does not run then.
    """
    backup_dir = state_root / f"earlier-{uuid4().hex[:8]}"
    copies = {
        path: backup_dir / path.relative_to(project if path.is_relative_to(project) else path.anchor)
        for path in _find_written_files(project, state_root)
    }
    try:
        for path, copy in copies.items():
            copy.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # Another worker in this directory may have removed the file.
                shutil.copy2(path, copy)
    except OSError as error:
        shutil.rmtree(backup_dir, ignore_errors=True)
        raise ResourceError(f"cannot keep a copy of {path}, which the restarted script may replace: {error}").with_hint(
            f"free disk space in {state_root}, or move the script's earlier results to another directory"
        ) from None

    try:
        yield
    finally:
        for path, copy in copies.items():
            with suppress(OSError):
                if _starts_with(path, copy):
                    copy.unlink()
                    os.removedirs(copy.parent)
        if any(map(Path.exists, copies.values())):
            log.warning("files from the script's earlier start were replaced or deleted; copies are in %s", backup_dir)


def _find_written_files(project: Path, state_root: Path) -> Iterator[Path]:
    """Yield the files that have changed since the run's first start, in the project and beside the saved weights."""
    for marker, started_at in find_modification_times(state_root, f"state-*/{FIRST_START_FILE}").items():
        directories = set(_walk_project(project, state_root))
        with suppress(FileNotFoundError):
            directories.update(map(Path, os.fsdecode(marker.with_name(OUTPUT_DIRS_FILE).read_bytes()).splitlines()))

        for directory in directories:
            for path, modified_at in find_modification_times(directory, "*", ".*").items():
                if modified_at >= started_at and os.path.isfile(path) and os.access(path, os.R_OK):
                    yield path


def _walk_project(project: Path, state_root: Path) -> Iterator[Path]:
    """Yield the directories of the project that may hold the script's results."""
    # An output directory is often a symbolic link to a larger disk. A link may also lead to a directory that was
    # searched already, or to one above the project.
    visited = set(project.resolve().parents)
    for name, subdirectories, files in os.walk(project, followlinks=True):
        directory = Path(name)
        is_repeated = directory.resolve() in visited
        is_internal = directory.name in TOOL_DIRECTORIES or "pyvenv.cfg" in files or directory == state_root
        # The server and the `Trainer` of Transformers remember their checkpoints, and delete old ones on purpose.
        is_managed = "trainer_state.json" in files and directory.name.startswith("checkpoint-")
        is_managed |= "latest.json" in files and any(file.startswith("state-") for file in files)
        if directory != project and (is_repeated or is_internal or is_managed):
            subdirectories.clear()
        else:
            visited.add(directory.resolve())
            yield directory


def _starts_with(path: Path, copy: Path) -> bool:
    """Return whether the file `path` has the content of `copy`, to which the script may have appended."""
    with path.open("rb") as new, copy.open("rb") as old:
        return all(new.read(len(block)) == block for block in iter(lambda: old.read(BLOCK_BYTES), b""))
