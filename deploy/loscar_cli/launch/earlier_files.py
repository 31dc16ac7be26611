"""Keeps the files that a plain loop has written in an unfinished run, however its next start changes or deletes them.

The worker's `FileGuard` sees only Python's file functions, from the first optimizer step on. But scripts truncate
their logs in their first lines, and write through native libraries and other programs. So the files are copied before
the script starts, and the copies that prove unnecessary are deleted after its exit.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from loscar._attach.script_report import PLAIN_LOOP_FILE

log = logging.getLogger("loscar")

MAX_COPIED_BYTES = 1 << 30
"""Beyond this total, the largest files get only a hard link, which protects them unless they are changed in place."""

MAX_SEARCH_S = 3.0
"""A dataset may have millions of files. The search goes level by level, so it finds a script's results first."""

BLOCK_BYTES = 1 << 20


@contextmanager
def keep_earlier_files(project: Path, state_root: Path) -> Iterator[None]:
    """Keep a copy in `state_root` of each of the run's files below `project` that the block loses.

    Both paths are absolute. Nothing happens unless a plain loop has left the state of a run in `state_root`.
    """
    starts = [marker.stat().st_mtime for marker in state_root.glob(f"state-*/{PLAIN_LOOP_FILE}")]
    files = _find_files(project, state_root, since=max(starts)) if starts else {}
    directory = state_root / f"earlier-{uuid4().hex[:8]}"
    copies = {path: directory / path.relative_to(project) for path in files}
    total_bytes = 0
    for path, stat in sorted(files.items(), key=lambda item: item[1].st_size):
        total_bytes += stat.st_size
        try:
            copies[path].parent.mkdir(parents=True, exist_ok=True)
            if total_bytes <= MAX_COPIED_BYTES:
                shutil.copy2(path, copies[path])
            else:
                os.link(path, copies[path])
        except OSError as error:
            log.warning("cannot keep a copy of %s (%s), which the restarted script may replace", path, error.strerror)
    try:
        yield
    finally:
        guarded = list(state_root.glob("replaced-*/*"))
        for path, copy in copies.items():
            with suppress(OSError):
                holders = path, *(other for other in guarded if other.name == path.name)
                is_overwritten_link = copy.stat().st_mtime > files[path].st_mtime
                if is_overwritten_link or any(_starts_with(holder, copy) for holder in holders):
                    copy.unlink()
                    os.removedirs(copy.parent)
        if any(copy.exists() for copy in copies.values()):
            log.warning("files from the script's earlier start were replaced or deleted; copies are in %s", directory)


def _find_files(project: Path, state_root: Path, since: float) -> dict[Path, os.stat_result]:
    """Return the files that were modified after the `time.time()` `since`, apart from internal ones."""
    files = {}
    directories = deque([project])
    deadline_s = time.monotonic() + MAX_SEARCH_S
    while directories and time.monotonic() < deadline_s:
        with suppress(OSError):
            for path in directories.popleft().iterdir():
                if time.monotonic() > deadline_s:
                    break
                is_internal = path.name.startswith(".") or path.name in ("__pycache__", "site-packages")
                if is_internal or path == state_root or path.is_symlink():
                    continue
                if path.is_dir():
                    has_server_checkpoints = (path / "latest.json").exists() and any(path.glob("state-*"))
                    if not has_server_checkpoints:
                        directories.append(path)
                elif path.is_file() and (stat := path.stat()).st_mtime >= since:
                    files[path] = stat
    return files


def _starts_with(path: Path, copy: Path) -> bool:
    """Return whether the file `path` has the content of `copy`, to which the script may have appended."""
    with suppress(OSError), path.open("rb") as new, copy.open("rb") as old:
        blocks = iter(lambda: old.read(BLOCK_BYTES), b"")
        return path.samefile(copy) or all(new.read(len(block)) == block for block in blocks)
    return False
