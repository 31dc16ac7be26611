"""Saves and restores the files of the script in this process, including those that it has open."""

from __future__ import annotations

import io
import os
from collections import ChainMap, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any

import psutil

from loscar._hooks.heap import live_instances
from loscar_core.project.earlier_files import find_training_times, is_replaying
from loscar_core.project.file_watcher import FileWatcher
from loscar_core.project.saved_files import FileJournal, SavedFiles, read_status, read_time

NATIVE_FILE: Any = io.FileIO.__mro__[-2]
"""The common base of all file objects. `io.IOBase` only has them registered."""


TABLE_SUFFIXES = ".csv", ".jsonl", ".tsv"


class LateRows:
    """Removes the rows that a script appends to the project's tables between the steps that nobody trains.

    The first new entry of each table stays, because it describes the last training. So does all after the last step.

    Args:
        open_files: The objects through which the script writes to its open files, by name.
    """

    def __init__(self, project: Path, journal: FileJournal, open_files: Mapping[str, list[IO[Any]]]) -> None:
        self._project = project
        self._journal = journal
        self._open_files = open_files
        self._num_writes = 0
        self._first_sizes: dict[str, int] = {}
        self._final_sizes: dict[str, int] = {}

    def remove(self) -> None:
        """Call this in each skipped step."""
        for name, write in list(islice(self._journal.writes.items(), self._num_writes, None)):
            is_table = name.endswith(TABLE_SUFFIXES) and not os.path.isabs(name)
            if is_table and (write.appends or name in self._open_files):
                self._first_sizes[name] = (write.size or 0) if self._num_writes else self._measure(name)
        self._num_writes = len(self._journal.writes)

        for name, first_size in self._first_sizes.items():
            size = self._measure(name)
            if size > first_size and size > self._final_sizes.setdefault(name, size):
                with suppress(OSError, ValueError):
                    os.truncate(self._project / name, self._final_sizes[name])
                    for file in self._open_files.get(name, ()):
                        file.seek(0, os.SEEK_END)

    def _measure(self, name: str) -> int:
        for file in self._open_files.get(name, ()):
            with suppress(OSError, ValueError):  # The script may have closed it.
                file.flush()
        status = read_status(self._project / name)
        return 0 if status is None else status.st_size


class ScriptFiles:
    """Lets `watcher` record the files that the script writes until `close`. Create it before the script's first step.

    Args:
        directory: The directory with the run's snapshots.
        suffix: The end of the names of this process's files there.
    """

    def __init__(self, watcher: FileWatcher, directory: Path, suffix: str) -> None:
        self._watcher = watcher
        self._record = watcher.record
        self._restored: dict[str, str | None] = {}  # The content of each file, or None if the snapshot lacks it.
        with watcher.paused():
            self._journal = watcher.journal = FileJournal(watcher.record.project, directory, suffix)
            # Another program may have changed a file outside of the project while the run was paused.
            self._found = {name: read_status(Path(name)) for name in self._journal.writes if os.path.isabs(name)}
            # The script may have begun its logs. Its other files so far are data and settings, which it writes again.
            for name in (*watcher.appended, *self._flush_open_files(watcher.recent_writes)):
                self._journal.add(name, appends=name in watcher.appended)

    def close(self) -> None:
        self._watcher.journal = None

    def _select_open(self, names: Iterable[str]) -> list[str]:
        with suppress(psutil.Error):
            # The names may be many, and resolving their links would be slow.
            paths = [Path(file.path) for file in psutil.Process().open_files()]
            stems = {path.name for path in paths}
            candidates = [name for name in list(names) if name.rpartition("/")[2] in stems]
            return [name for name in candidates if (self._record.project / name).resolve() in paths]
        return []

    def _flush_open_files(self, candidates: Iterable[str]) -> dict[str, list[IO[Any]]]:
        """Return the objects through which the script writes to its files, after emptying their buffers."""
        names = {os.stat(self._record.project / name).st_ino: name for name in self._select_open(candidates)}
        files = defaultdict(list)
        for file in live_instances(NATIVE_FILE) if names else ():
            with suppress(OSError, ValueError, AttributeError):  # It may be closed, or only in memory.
                if file.writable() and (name := names.get(os.fstat(file.fileno()).st_ino)) is not None:
                    file.flush()
                    files[name].append(file)
        return dict(files)

    def save(self) -> SavedFiles:
        """Save the files. Raises OSError."""
        with self._watcher.paused():
            return self._journal.save(self._flush_open_files(self._journal.writes))

    def watch_late_rows(self) -> LateRows:
        with self._watcher.paused():
            return LateRows(self._record.project, self._journal, self._flush_open_files(self._journal.writes))

    def keep_only(self, contents: Collection[str]) -> None:
        with self._watcher.paused():
            self._journal.keep_only(contents)

    def list_places(self, saved: SavedFiles) -> set[str]:
        """Return the names of the saved files, and of the directories above them."""
        return {parent.as_posix() for name in saved["contents"] for parent in (Path(name), *Path(name).parents)}

    def to_name(self, path: str) -> str:
        return self._record.to_name(path)

    def restore(self, saved: SavedFiles, *, only_logs: bool, only_touched: bool = False) -> None:
        """Put the saved files back. Raises OSError.

        Args:
            only_logs: Whether to restore only the files that are open or appended to.
            only_touched: Whether to restore only those that this process has written or removed.
        """
        record, times = self._record, find_training_times(self._record.state_root)

        def is_shared(name: str, size: int) -> bool:
            found = ChainMap(self._watcher.appended, self._found)
            if name not in found and not self._journal.writes[name].appends:
                return False
            status = found[name] if name in found else read_status(record.project / name)
            if status is None or status.st_size == size or status.st_mtime >= self._watcher.started_at:
                return False
            return not any(start <= status.st_mtime <= end for start, end in times)

        def is_left_alone(name: str, size: int) -> bool:
            is_log = name in open_files or self._journal.writes[name].appends
            is_touched = name in self._journal.touched or not (record.project / name).exists()
            return (only_logs and not is_log) or (only_touched and not is_touched) or is_shared(name, size)

        with self._watcher.paused():
            open_files = self._flush_open_files(self._journal.writes)
            names = self._journal.restore(saved, open_files, self._find_backup, is_left_alone)
        self._restored = {name: saved["contents"].get(name) for name in names}

    def drop_backups(self, *, repeats_later_steps: bool) -> None:
        """Delete the backups that `restore` has made unnecessary.

        Args:
            repeats_later_steps: Whether the script will write again what it has written since the snapshot.
        """
        if is_replaying(self._record):
            return
        with self._watcher.paused():
            for name, content in self._restored.items():
                with suppress(OSError):
                    backup = self._find_backup(name)
                    if repeats_later_steps or (content and backup.stat().st_mtime_ns <= read_time(content)):
                        backup.unlink()
        self._restored = {}

    def _find_backup(self, name: str) -> Path:
        return self._record.find_backup(self._record.resolve(name))
