"""Keeps a restarted script from destroying the files that it has written earlier in the same run.

While the script skips forward, it saves the run's current model under the names of earlier steps. Each file that it
overwrites, renames or deletes meanwhile is put back before the next micro-batch. Afterward, the script still does not
know its earlier results, so a copy remains of each old file that it replaces or deletes.

This runs in the training thread, from the first optimizer step on. `loscar launch` and `loscar join` also keep files
that are changed before that step, or by other threads and programs.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import safetensors.torch
import torch

from loscar._torch.patches import Patches

log = logging.getLogger("loscar.worker")

MODEL_WRITERS = (torch, "save"), (safetensors.torch, "serialize_file")
"""Functions that write the file in their second argument from native code."""


class FileGuard(Patches):
    """Protects the files that were last modified in `period`, a pair of `time.time()` values, until it is closed."""

    def __init__(self, period: tuple[float, float], backup_dir: Path, is_behind: Callable[[], bool]) -> None:
        super().__init__()
        self.thread_id = threading.get_ident()
        self._period = period
        self._backup_dir = backup_dir.resolve()
        self.is_behind = is_behind
        self._backups: dict[Path, Path] = {}
        self._copied: set[tuple[Path, float]] = set()  # The files with a lasting copy, and their modification times.
        self.callback(self.restore)
        self.before_event("open", self._on_open)
        self.before_event("os.rename", self._on_rename)
        self.before_event("os.remove", self._back_up)
        self.before_event("shutil.rmtree", self._back_up)
        self.before_event("os.truncate", lambda name, _: self._back_up(name))
        for owner, name in MODEL_WRITERS:
            self.replace(owner, name, self._on_save)

    def _on_open(self, name: object, mode: str | None, flags: int) -> None:
        # `os.open`, with which libraries open their lock files, has no mode.
        if mode and flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND:
            self._back_up(name)

    def _on_rename(self, source: object, target: object, *_: object) -> None:
        if self.is_behind():
            self._back_up(source)
        self._back_up(target)

    def _on_save(self, save: Callable[..., Any], obj: object, f: object, *args: Any, **kwargs: Any) -> Any:
        self._back_up(f)
        return save(obj, f, *args, **kwargs)

    def _back_up(self, name: object, dir_fd: int | None = None) -> None:
        for path, status in find_files(name, dir_fd):
            version = path, status.st_mtime
            is_protected = self._period[0] <= status.st_mtime < self._period[1]
            is_internal = self._backup_dir in path.parents and path.parent.name.startswith(("state-", "replaced-"))
            if not is_protected or is_internal or path in self._backups or version in self._copied:
                continue
            self._backup_dir.mkdir(parents=True, exist_ok=True)
            backup = Path(shutil.copy2(path, tempfile.mkdtemp(prefix="replaced-", dir=self._backup_dir)))
            if self.is_behind():
                self._backups[path] = backup
            else:
                self._copied.add(version)
                _log_backup(path, backup)

    def restore(self) -> None:
        """Put back the files that the script has changed while it was behind, except those that it keeps open."""
        for path, backup in list(self._backups.items()):
            if any(Path(file.path) == path for file in psutil.Process().open_files()):
                _log_backup(path, backup)
            else:
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(backup, path)
                backup.parent.rmdir()
            del self._backups[path]


def find_files(name: object, dir_fd: int | None = None) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the files at or below a file function's argument. Calls with a `dir_fd` are parts of `rmtree`."""
    if isinstance(name, str | os.PathLike) and dir_fd in (None, -1):
        root = Path(name).resolve()
        for path in filter(Path.is_file, (root, *root.rglob("*"))):
            with suppress(FileNotFoundError):
                yield path, path.stat()


def _log_backup(path: Path, backup: Path) -> None:
    log.warning(
        "the restarted script replaces %s without knowing its earlier results; the old file is %s", path, backup
    )
