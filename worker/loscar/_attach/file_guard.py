"""Keeps a restarted script from destroying the files that it has written earlier in the same run.

While the script skips forward, it saves the run's current model under the names of earlier steps. Each file that it
overwrites, renames or deletes meanwhile is put back before the next micro-batch. Afterward, the script still does not
know its earlier best result, so a copy remains of each old checkpoint that it replaces. Runs in the training thread.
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
        self._has_logged = False
        self.callback(self.restore)
        for module in (builtins, io):
            self.replace(module, "open", self._on_open)
        for owner, name in MODEL_WRITERS:
            self.replace(owner, name, partial(self._on_change, removes=False))
        for owner, name in ((os, "rename"), (os, "replace"), (os, "remove"), (os, "unlink"), (shutil, "rmtree")):
            self.replace(owner, name, partial(self._on_change, removes=True))

    def _on_open(self, open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        paths = self._back_up(file) if "w" in mode and ("b" in mode or self.is_behind()) else []
        handle = open_file(file, mode, *args, **kwargs)
        self._handles |= dict.fromkeys(paths, handle)
        return handle

    def _on_change(self, function: Callable[..., Any], *args: Any, removes: bool, **kwargs: Any) -> Any:
        source, target, *_ = *args, *kwargs.values(), None
        if removes and kwargs.get("dir_fd") is None and self.is_behind():
            self._back_up(source)
        self._back_up(target)
        return function(*args, **kwargs)

    def _back_up(self, name: object) -> list[Path]:
        """Copy the protected files at or below `name`, and return them."""
        if self._is_restoring or not isinstance(name, str | os.PathLike):
            return []
        root = Path(name).resolve()
        if root.parent.parent == self._backup_dir.resolve():  # The worker's own state.
            return []
        files = (path for path in (root, *root.rglob("*")) if path.is_file() and path not in self._backups)
        protected = [path for path in files if self._period[0] <= path.stat().st_mtime < self._period[1]]
        for path in protected:
            self._backup_dir.mkdir(parents=True, exist_ok=True)
            backup = Path(shutil.copy2(path, tempfile.mkdtemp(prefix="replaced-", dir=self._backup_dir)))
            if self.is_behind():
                self._backups[path] = backup
            else:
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
                    if not self._has_logged:
                        log.info("keeping %s and any other file that the script replaces in steps that it skips", path)
                    self._has_logged = True
                del self._backups[path]
        finally:
            self._is_restoring = False


def _log_backup(path: Path, backup: Path) -> None:
    log.warning(
        "the restarted script replaces %s without knowing its earlier results; the old file is %s", path, backup
    )
