"""Keeps a trainer's script from replacing the files of a main worker that runs in the same directory.

Both scripts save their results under the same names, but only the main worker has the evaluations and the best model.
The other script therefore writes each file under a temporary name, and the file gets its real name only if the main
worker has not written it. Either way, the script finds a file there afterward. A removal cannot be diverted in this
way, so it ends the script.
"""

from __future__ import annotations

import builtins
import filecmp
import io
import logging
import os
import shutil
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from loscar._attach.attach import RunFinishedExit
from loscar._attach.loops.file_guard import MODEL_WRITERS, find_files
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
        for owner, name in MODEL_WRITERS:
            self._patches.replace(owner, name, self._on_save)
        self._patches.before_event("open", self._on_create)
        self._patches.before_event("os.rename", self._on_rename)
        self._patches.before_event("os.remove", self._on_remove)
        self._patches.before_event("shutil.rmtree", self._on_remove)
        log.info("the main worker uses the same directory, so this script's writes to that worker's files are ignored")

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

    def _find_kept(self, name: object, dir_fd: int | None = None) -> list[os.stat_result]:
        """Return the files at or below `name` that another process has written during the main worker's training."""
        files = (status for path, status in find_files(name, dir_fd) if self._find_guarded(path))
        recent = (status for status in files if status.st_mtime >= min(self._claim_times.values()))
        return [status for status in recent if (status.st_ino, status.st_mtime_ns) not in self._own_files]

    def _on_create(self, name: object, mode: str | None, flags: int) -> None:
        """Leave a file unguarded whose unused name this process reserves, as `tempfile` and `open_atomic` do."""
        is_reserving = flags & os.O_EXCL or (mode is None and flags & os.O_TRUNC)  # `os.open` has no mode.
        if is_reserving and (path := self._find_guarded(name)) is not None and not path.exists():
            self._reserved.add(path)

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

    def _on_save(self, save: Callable[..., Any], obj: object, f: object, *args: Any, **kwargs: Any) -> Any:
        if (path := self._find_guarded(f)) is None:
            return save(obj, f, *args, **kwargs)
        temporary = _make_temporary_path(path)
        save(obj, str(temporary), *args, **kwargs)
        return self._publish(temporary, path)

    def _on_rename(self, source: str, target: str, *_: object) -> None:
        self._on_remove(source)
        if self._find_kept(target) and Path(source).is_file():
            # An audit hook cannot skip the call, so the call moves a copy of the main worker's file.
            while not filecmp.cmp(target, source):  # That worker may replace its file during the copy.
                shutil.copy2(target, source)
        else:
            self._own_files.update((status.st_ino, status.st_mtime_ns) for _, status in find_files(source))

    def _on_remove(self, name: object, dir_fd: int | None = None) -> None:
        if any(status.st_size for status in self._find_kept(name, dir_fd)):  # Libraries remove their empty lock files.
            log.warning("ending this script, which would remove the main worker's %s; see loscar.is_main_worker", name)
            raise RunFinishedExit

    def _publish(self, temporary: Path, path: Path) -> None:
        """Give a complete file its real name, or discard it if the main worker has written that file."""
        if temporary.exists() and not self._find_kept(path):  # A file may be closed twice.
            temporary.replace(path)
        temporary.unlink(missing_ok=True)


def _make_temporary_path(path: Path) -> Path:
    return path.with_name(f".loscar-{os.urandom(8).hex()}.tmp")
