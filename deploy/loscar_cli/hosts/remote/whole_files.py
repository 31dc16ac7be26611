"""Takes copies of the files that a running script writes, without ever taking one that is half written."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Collection
from pathlib import Path

from loscar_cli.hosts.remote.workspace import FULL_DISK_HINT, HostError, Workspace, read_stamps

LOG_SUFFIXES = ".csv", ".err", ".jsonl", ".log", ".ndjson", ".out", ".tsv", ".txt"
"""A script may keep such a file open until its end, and each of its complete lines is valid by itself."""

RETRY_INTERVAL_S = 0.2
BLOCK_BYTES = 1 << 16

OPEN_FILES_PROBE = """
import json, psutil
files = [file for process in psutil.process_iter(["open_files"]) for file in process.info["open_files"] or ()]
print(json.dumps([file.path for file in files if getattr(file, "mode", "") != "r"]))
"""
"""Prints the files that are open for writing. Only Linux shows the mode, so elsewhere all open files count."""


def probe_written_files(workspace: Workspace) -> set[Path]:
    """Return the files that are open for writing, without needing psutil in this process. Raises HostError."""
    command = [str(workspace.environment / "bin/python"), "-c", OPEN_FILES_PROBE]
    try:
        return set(
            map(Path, json.loads(subprocess.check_output(command, cwd=workspace.root, stderr=subprocess.DEVNULL)))
        )
    except subprocess.CalledProcessError as error:
        raise HostError(f"the open files cannot be listed: {error}", "pause the run, which fetches its files") from None


def require_room(num_bytes: int, directory: Path) -> None:
    """Raise HostError if a copy would take more than half of the free space, which the training needs too."""
    if num_bytes > shutil.disk_usage(directory).free // 2:
        raise HostError(f"the disk of {directory} has too little space for {num_bytes:,} further bytes", FULL_DISK_HINT)


def copy_whole_files(
    root: Path, paths: Collection[str], target: Path, list_written: Callable[[], set[Path]], patience_s: float
) -> list[str]:
    """Copy the `paths` in `root` to the same paths in `target`, and return those that were left out.

    A file is whole if no process had it open before the copy, and it was the same afterward. Of a log that does not
    become whole within `patience_s`, the complete lines are taken. Raises HostError or OSError.
    """
    deadline_s = time.monotonic() + patience_s
    pending = read_stamps(paths, root)
    require_room(sum(stamp[0] for stamp in pending.values() if stamp), root)
    while pending:
        is_last_attempt = time.monotonic() >= deadline_s
        written, failed = list_written(), []
        for path, stamp in pending.items():
            is_closed = Path(os.path.realpath(root / path)) not in written
            if is_closed and _copy(root / path, target / path) and read_stamps([path], root).get(path) == stamp:
                continue
            if is_last_attempt and path.endswith(LOG_SUFFIXES) and _copy(root / path, target / path):
                _drop_partial_line(target / path)
                continue
            (target / path).unlink(missing_ok=True)
            failed.append(path)
        if is_last_attempt or not failed:
            return failed
        time.sleep(RETRY_INTERVAL_S)
        pending = read_stamps(failed, root)
    return []


def _copy(source: Path, target: Path) -> bool:
    """Copy a regular file or a symbolic link with its time, and return False if there is none."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        shutil.copy2(source, target, follow_symlinks=False)
    except (FileNotFoundError, shutil.SpecialFileError):
        return False
    return True


def _drop_partial_line(path: Path) -> None:
    if path.is_symlink():
        return
    status = path.stat()
    with path.open("r+b") as file:
        end = status.st_size
        while end:
            start = file.seek(max(0, end - BLOCK_BYTES))
            end = start + file.read(end - start).rfind(b"\n") + 1
            if end > start:
                break
        file.truncate(end)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
