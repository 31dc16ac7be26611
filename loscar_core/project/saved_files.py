"""Keeps the files that a script has written in its training as they were at a snapshot, and puts them back.

A `FileJournal` lists these files. Saving a closed file costs only a hard link, which `FileWatcher` detaches before the
script writes to it again. A file that is open, or to which the script appends, is copied. Other programs do not detach
links, so `detach_saved_files` replaces them with copies when the script has ended. Each Python process of the command
imports this module at its start, so it must import only the standard library.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, NamedTuple, TypedDict

JOURNAL_FILE, SAVED_DIR = "written-files", "files"
"""The beginnings of the names of the journal and the directory with the saved contents, beside a worker's snapshots."""

MAX_COPIED_BYTES = 16 << 20
"""A larger file on another file system is not saved. It gets a backup before a restart, if that fits on the disk."""

MAX_DETACHED_BYTES = 2 << 30
"""Total size of the copies that a pause makes. A script that keeps each epoch's model may have written far more."""

MAX_MARKER_BYTES = 32
"""A file of this size from after the snapshot stays. It may tell the script that it has failed here before."""

COMPRESSED_SUFFIXES = ".bz2", ".gz", ".tar", ".tgz", ".xz", ".zip", ".zst"
"""An open file of these kinds keeps its content, to which the state of its writer belongs."""


class SavedFiles(TypedDict):
    """The files in a snapshot.

    Attributes:
        contents: For each file that existed, the result of `name_content`.
        num_written: Number of the journal's files that the script had written.
    """

    contents: dict[str, str]
    num_written: int


class FirstWrite(NamedTuple):
    """A file's `size` before the training first wrote to it, or None for a new file, and the kind of that write."""

    size: int | None
    appends: bool


def name_content(status: os.stat_result) -> str:
    """Return the name under which the present content of a file is saved."""
    return f"{status.st_ino}-{status.st_size}-{status.st_mtime_ns}"


def read_inode(content: str) -> int:
    return int(content.partition("-")[0])


def read_size(content: str) -> int:
    return int(content.split("-")[1])


def read_time(content: str) -> int:
    return int(content.split("-", 2)[2])


def read_status(path: Path) -> os.stat_result | None:
    """Return the status of a regular file, or None if there is none."""
    with suppress(OSError):
        status = path.stat()
        return status if stat.S_ISREG(status.st_mode) else None
    return None


def detach_saved_files(state_root: Path) -> None:
    """Replace the saved contents that are links to the script's files with copies, beginning with the smallest."""
    with suppress(OSError):
        statuses = {path: path.stat() for path in state_root.glob(f"state-*/{SAVED_DIR}*/*")}
        links = [path for path, status in statuses.items() if status.st_nlink > 1 and name_content(status) == path.name]
        room = min(MAX_DETACHED_BYTES, shutil.disk_usage(state_root).free // 2)
        for path in sorted(links, key=lambda path: statuses[path].st_size):
            if (room := room - statuses[path].st_size) < 0:
                break
            shutil.copy2(path, path.with_name("partial"))
            path.with_name("partial").replace(path)


class FileJournal:
    """The files that a script has written in the training of one run, in all of its starts.

    Args:
        project: The directory to which the files' names are relative.
        directory: The directory with the run's snapshots.
        suffix: The end of the names of this process's files there.

    Attributes:
        writes: The files by name, in the order of their first writes.
        touched: The names of those that this process has written.
    """

    def __init__(self, project: Path, directory: Path, suffix: str) -> None:
        self.writes: dict[str, FirstWrite] = {}
        self.touched: set[str] = set()
        self._project = project
        self._journal = directory / f"{JOURNAL_FILE}{suffix}.jsonl"
        self._store = directory / f"{SAVED_DIR}{suffix}"
        self._pid = os.getpid()
        self._handled_error = sys.exc_info()[1]
        with suppress(OSError):
            self._store.mkdir(mode=0o700, exist_ok=True)
        with suppress(FileNotFoundError):
            for line in self._journal.read_bytes().splitlines():
                with suppress(ValueError):  # A power failure may have cut the line off.
                    name, size, appends = json.loads(line)
                    self.writes.setdefault(name, FirstWrite(size, appends))

    def add(self, name: str, *, appends: bool) -> None:
        """Record that the script is about to change a file."""
        self.touched.add(name)
        # A loader's process writes at most a cache. What the script saves after an error is not written again.
        if name in self.writes or os.getpid() != self._pid or sys.exc_info()[1] not in (None, self._handled_error):
            return
        status = read_status(self._project / name)
        self.writes[name] = write = FirstWrite(status and status.st_size, appends)
        with suppress(OSError), self._journal.open("ab") as file:
            file.write(f"\n{json.dumps([name, *write])}\n".encode())

    def save(self, open_files: Collection[str]) -> SavedFiles:
        """Save the present content of all files. The script has `open_files` open. Raises OSError."""
        store = self._store
        present, contents = set(os.listdir(store)), {}
        for name, write in list(self.writes.items()):
            path = self._project / name
            if (status := read_status(path)) is None:
                continue
            contents[name] = content = name_content(status)
            if content in present:
                continue
            is_growing = write.appends or name in open_files
            # Another thread may have removed the file. After a full disk, the next start's backup takes its place.
            with suppress(OSError):
                is_linked = not is_growing and _try_link(path.resolve(), store / content)
                if is_growing or (not is_linked and status.st_size <= MAX_COPIED_BYTES):
                    shutil.copyfile(path, store / "partial")
                    (store / "partial").replace(store / content)
        return SavedFiles(contents=contents, num_written=len(self.writes))

    def keep_only(self, contents: Iterable[str]) -> None:
        """Delete all other saved contents."""
        store = self._store
        with suppress(OSError):
            for content in set(os.listdir(store)).difference(contents):
                (store / content).unlink()

    def restore(
        self,
        saved: SavedFiles,
        open_files: Mapping[str, list[IO[Any]]],
        find_backup: Callable[[str], Path],
        is_left_alone: Callable[[str, int], bool],
    ) -> list[str]:
        """Give the files the content that they had in a snapshot, and return the names of those that now have it.

        Args:
            open_files: The script's open files by name, whose buffers are empty.
            find_backup: Returns the path of the backup that a file may have received before the script's start.
            is_left_alone: Returns whether a file, which had the given size in the snapshot, must stay as it is.

        Raises:
            OSError: If a file cannot be written, or if its saved content has been overwritten.
        """
        restored = []
        for index, (name, write) in enumerate(list(self.writes.items())):
            path, content = (self._project / name).resolve(), saved["contents"].get(name)
            is_open, is_later = name in open_files, index >= saved["num_written"]
            size = read_size(content) if content else write.size if is_later else None
            if is_left_alone(name, size or 0) or (is_open and name.endswith(COMPRESSED_SUFFIXES)):
                continue

            if content is not None:
                if not self._put_back(content, path, find_backup(name), is_open=is_open):
                    continue
            elif size is None and not is_open:
                status = read_status(path)
                if status is not None and status.st_size > (0 if write.appends else MAX_MARKER_BYTES):
                    path.unlink(missing_ok=True)
                    with suppress(OSError):  # A trainer would take an empty directory for a checkpoint.
                        if path.parent.name.startswith("checkpoint-"):
                            path.parent.rmdir()
            elif (status := read_status(path)) is not None and (write.appends or is_open):
                os.truncate(path, min(size or 0, status.st_size))
            else:  # The training will overwrite this file, as it has done before.
                continue
            for file in open_files.get(name, ()):
                file.seek(0, os.SEEK_END)
            restored.append(name)
        return restored

    def _put_back(self, content: str, path: Path, backup: Path, *, is_open: bool) -> bool:
        """Give a file a saved content, and return False if that is no longer available."""
        source = self._store / content
        if (status := read_status(path)) is not None and name_content(status) == content:
            return True
        status = read_status(source)
        is_overwritten = status is not None and status.st_ino == read_inode(content) and name_content(status) != content
        if status is None or is_overwritten:
            source, status = backup, read_status(backup)
            if status is None or (status.st_size, status.st_mtime_ns) != (read_size(content), read_time(content)):
                if is_overwritten:
                    raise OSError(f"another program has overwritten {path}, and the run has no other copy of it")
                return False

        # A link to a copy would not be detached before the next write.
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f".loscar-{os.urandom(8).hex()}")
        if is_open:
            shutil.copyfile(source, path)
        else:
            if not (name_content(source.stat()) == content and _try_link(source, partial)):
                shutil.copy2(source, partial)
                with suppress(OSError):
                    shutil.copymode(path, partial)
            partial.replace(path)
        return True


def _try_link(source: Path, target: Path) -> bool:
    try:
        os.link(source, target)
    except OSError:  # The two may be on different file systems.
        return False
    return True
