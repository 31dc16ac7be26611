"""Keeps a trainer's script from replacing the files of a main worker that runs in the same directory.

Both scripts save their results under the same names, but only the main worker has the evaluations and the best model.
The other script therefore writes each file under a temporary name, and the file gets its real name only if the main
worker has not written it. Either way, the script finds a file there afterward.
"""

from __future__ import annotations

import builtins
import io
import logging
import os
import shutil
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from loscar._attach.loops.file_guard import MODEL_WRITERS
from loscar._attach.splitting.local_state import state_root
from loscar._torch.patches import Patches
from loscar_proto.system.claims import find_claim_time

log = logging.getLogger("loscar.worker")


class MainWorkerFiles:
    """Guards each of `directories` in which the main worker has claimed the name `key`, until `patches` is closed."""

    def __init__(self, patches: Patches, directories: Iterable[Path], key: str) -> None:
        self._patches = patches
        self._directories = {directory.resolve() for directory in directories}
        self._key = key
        self._claim_times: dict[Path, float] = {}
        self._own_files: set[tuple[int, int]] = set()  # The inode and modification time of each written file.
        self._reserved: set[Path] = set()
        self._replace = os.replace
        self._has_logged = False

    def find_claims(self) -> None:
        """Begin to guard the directories that the main worker has claimed by now. It may join later and exit first."""
        was_guarding = bool(self._claim_times)
        for directory in self._directories - self._claim_times.keys():
            if (claimed_at := find_claim_time(directory, self._key)) is not None:
                self._claim_times = {**self._claim_times, directory: claimed_at}  # Other threads may be reading it.
        if was_guarding or not self._claim_times:
            return
        for module in (builtins, io):
            self._patches.replace(module, "open", self._on_open)
        self._patches.replace(os, "open", self._on_create)
        for owner, name in MODEL_WRITERS:
            self._patches.replace(owner, name, self._on_save)
        for owner, name in ((os, "rename"), (os, "replace")):
            self._patches.replace(owner, name, self._on_rename)
        for owner, name in ((os, "remove"), (os, "unlink"), (shutil, "rmtree")):
            self._patches.replace(owner, name, self._on_remove)

    def _find_guarded(self, name: object) -> Path | None:
        """Return the absolute path for a name in a guarded directory. Hidden files are caches or temporary."""
        if not isinstance(name, str | os.PathLike):
            return None
        path = Path(name).resolve()
        if path in self._reserved or path.is_relative_to(state_root()) or path.is_char_device() or path.is_fifo():
            return None
        relative_paths = (path.relative_to(root) for root in self._claim_times if path.is_relative_to(root))
        is_visible = any(all(not part.startswith(".") for part in relative.parts) for relative in relative_paths)
        return path if is_visible else None

    def _must_keep(self, name: object) -> bool:
        """Return whether another process has written a file at or below `name` during the main worker's training."""
        path = self._find_guarded(name)
        if path is None:
            return False
        for file in filter(Path.is_file, (path, *path.rglob("*"))):
            with suppress(FileNotFoundError):
                status = file.stat()
                is_recent = status.st_mtime >= min(self._claim_times.values())
                if is_recent and (status.st_ino, status.st_mtime_ns) not in self._own_files:
                    return True
        return False

    def _on_create(self, open_file: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        """Leave a file unguarded whose unused name this process has reserved, as `tempfile` does."""
        descriptor = open_file(path, flags, *args, **kwargs)
        if flags & os.O_EXCL and (guarded := self._find_guarded(path)) is not None:
            self._reserved.add(guarded)
        return descriptor

    def _on_open(self, open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        path = self._find_guarded(file) if "w" in mode and not kwargs.get("opener") else None
        if path is None:
            return open_file(file, mode, *args, **kwargs)
        temporary = _make_temporary_path(path)
        handle = open_file(file, mode, *args, **kwargs | {"opener": lambda _, flags: os.open(temporary, flags, 0o666)})
        # A strong reference would keep a file open that the script drops without closing it.
        handle.close = partial(self._on_close, weakref.ref(handle), temporary, path)
        return handle

    def _on_close(self, get_handle: Callable[[], Any], temporary: Path, path: Path) -> None:
        if (handle := get_handle()) is not None:
            type(handle).close(handle)
        self._publish(temporary, path)

    def _on_save(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        path = self._find_guarded(args[1] if len(args) > 1 else kwargs.get("f"))
        if path is None:
            return save(*args, **kwargs)
        temporary = _make_temporary_path(path)
        if len(args) > 1:
            save(args[0], str(temporary), *args[2:], **kwargs)
        else:
            save(*args, **kwargs | {"f": temporary})
        return self._publish(temporary, path)

    def _on_rename(self, rename: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        path = self._find_guarded(dst)
        if path is None or kwargs or not Path(src).is_file():
            rename(src, dst, **kwargs)
        elif self._must_keep(src):  # The main worker's script is about to rename it too.
            shutil.copyfile(src, dst)
        else:
            self._publish(Path(src), path)

    def _on_remove(self, remove: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is not None or not self._must_keep(path):
            remove(path, *args, **kwargs)

    def _publish(self, temporary: Path, path: Path) -> None:
        """Give a complete file its real name, or discard it if the main worker has written that file."""
        if not temporary.exists():  # A file may be closed twice.
            return
        status = temporary.stat()
        self._own_files.add((status.st_ino, status.st_mtime_ns))
        if not self._must_keep(path):
            self._replace(temporary, path)
            return
        temporary.unlink()
        if not self._has_logged:
            self._has_logged = True
            log.info("keeping the main worker's %s, and any other file of that worker which this script writes", path)


def _make_temporary_path(path: Path) -> Path:
    return path.with_name(f".loscar-{os.urandom(8).hex()}.tmp")
