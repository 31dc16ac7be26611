"""Keeps a restarted script from destroying the files that it has written earlier in the same run.

While the script skips forward, it saves the run's current model under the names of earlier steps. Each file that it
overwrites, renames or deletes meanwhile is put back before the next micro-batch. Afterward, the script still does not
know its earlier results, so a copy remains of each old file that it replaces or deletes.

This runs in the training thread, from the first optimizer step on. `loscar launch` and `loscar join` also keep files
that are changed before that step, or by other threads and programs.
"""

from __future__ import annotations

import builtins
import io
import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Any
from weakref import WeakValueDictionary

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
        self._backup_dir = backup_dir
        self.is_behind = is_behind
        self._backups: dict[Path, Path] = {}
        self._handles: WeakValueDictionary[Path, IO[Any]] = WeakValueDictionary()
        self._is_restoring = False
        self._copied: set[tuple[Path, float]] = set()  # The files with a lasting copy, and their modification times.
        self.callback(self.restore)
        for module in (builtins, io):
            self.replace(module, "open", self._on_open)
        for owner, name in MODEL_WRITERS:
            self.replace(owner, name, partial(self._on_write, moves=False))
        for name in ("rename", "replace"):
            self.replace(os, name, partial(self._on_write, moves=True))
        for owner, name in ((os, "remove"), (os, "unlink"), (os, "truncate"), (shutil, "rmtree")):
            self.replace(owner, name, self._on_delete)

    def _on_open(self, open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        paths = self._back_up(file) if "w" in mode or {"r", "+"} <= set(mode) else []
        handle = open_file(file, mode, *args, **kwargs)
        self._handles |= dict.fromkeys(paths, handle)
        return handle

    def _on_delete(self, delete: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None:  # Otherwise the call is a part of `rmtree`.
            self._back_up(path)
        return delete(path, *args, **kwargs)

    def _on_write(self, function: Callable[..., Any], *args: Any, moves: bool, **kwargs: Any) -> Any:
        source, target, *_ = *args, *kwargs.values(), None
        if moves and self.is_behind():
            self._back_up(source)
        self._back_up(target)
        return function(*args, **kwargs)

    def _back_up(self, name: object) -> list[Path]:
        """Copy the protected files at or below `name`, and return them."""
        if self._is_restoring or not isinstance(name, str | os.PathLike):
            return []
        root = Path(name).resolve()
        files = (path for path in (root, *root.rglob("*")) if path.is_file() and path not in self._backups)
        protected = [path for path in files if self._period[0] <= path.stat().st_mtime < self._period[1]]
        if protected and not {root, root.parent}.isdisjoint(self._backup_dir.resolve().glob("state-*")):
            return []  # The worker's own state.
        for path in protected:
            version = path, path.stat().st_mtime
            if version in self._copied:
                continue
            self._backup_dir.mkdir(parents=True, exist_ok=True)
            backup = Path(shutil.copy2(path, tempfile.mkdtemp(prefix="replaced-", dir=self._backup_dir)))
            if self.is_behind():
                self._backups[path] = backup
            else:
                self._copied.add(version)
                _log_backup(path, backup)
        return protected

    def restore(self) -> None:
        """Put back the files that the script has changed while it was behind, except those that it keeps open."""
        self._is_restoring = True
        try:
            for path, backup in list(self._backups.items()):
                if path in self._handles and not self._handles[path].closed:
                    _log_backup(path, backup)
                else:
                    path.parent.mkdir(parents=True, exist_ok=True)
                    shutil.move(backup, path)
                    backup.parent.rmdir()
                del self._backups[path]
        finally:
            self._is_restoring = False


def _log_backup(path: Path, backup: Path) -> None:
    log.warning(
        "the restarted script replaces %s without knowing its earlier results; the old file is %s", path, backup
    )
