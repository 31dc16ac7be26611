"""Observes the file operations of a script's process, and adds them to the run's record of used files.

An audit hook (PEP 578) sees Python's own operations, but not those of native code and of other programs. Every Python
process of the command imports this module at its start, so it must import only the standard library.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from importlib.util import source_from_cache
from itertools import chain
from pathlib import Path
from typing import Any

from loscar_core.project import redirected_files
from loscar_core.project.saved_files import SAVED_DIR, FileJournal, name_content, read_status
from loscar_core.project.used_files import REMOVED, TOOL_DIRECTORIES, UsedFiles

_LOSCAR_SOURCE = re.compile(r"(^|/)(worker/loscar|loscar_(core|proto|cli|lab))/")
_SYSTEM_DIRECTORIES = "/proc/", "/sys/", "/etc/", os.path.dirname(os.__file__)

_SCRATCH_FILE = re.compile(r"^/dev/|/(\.|torchinductor_|(tmp|pymp-)\w{8}(/|$))")
"""Matches the files outside of the project that are caches or temporary files, and no results."""

NUM_RECENT_WRITES = 4096

_AnyPath = str | bytes | os.PathLike[Any]


class FileWatcher:
    """Adds the file operations of this process to a record.

    It covers the files in the project and in the script's directory, and all modules outside of installed packages.

    Args:
        record: The record of the run in which this process trains.
        report_dir: The directory in which the process reports to its supervisor, if any.

    Attributes:
        read_names: The names of the modules and small files that this process has read, in the order of first use.
        script_step: Number of optimizer steps that the script has begun, which its loop updates.
        journal: Receives the files that the script writes while it trains, or None.
        recent_writes: The names of the files that this process has written last.
        appended: The status that each file had before this process first appended to it, or None for a new file.
        started_at: The `time.time()` at which the watcher was created.
    """

    def __init__(self, record: UsedFiles, report_dir: str = "") -> None:
        self.record = record
        self.read_names: dict[str, None] = {}
        self.script_step = 0
        self.journal: FileJournal | None = None
        self.recent_writes: deque[str] = deque(maxlen=NUM_RECENT_WRITES)
        self.appended: dict[str, os.stat_result | None] = {}
        self.started_at = time.time()
        self._thread = threading.local()
        self._input_names: set[str] = set()  # A dataset opens these files again in every epoch.
        self._aliases: dict[str, str] = {}  # For each real name, the name by which the script has read the file.
        self._updatable: dict[str, int] = {}  # The modification time of each file that was opened in the mode "r+".
        # With `--output`, the state and the file with the join URL can be anywhere in the project.
        url_file = os.environ.get("LOSCAR_JOIN", "").partition("@")[2]
        excluded = filter(None, (str(record.state_root), url_file, report_dir, *_SYSTEM_DIRECTORIES))
        self._excluded = tuple(f"{record.to_name(path)}/" for path in excluded)

    def is_nearby(self, name: str) -> bool:
        """Return whether a file is in the project or in the script's directory."""
        script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
        return not os.path.isabs(name) or (bool(script) and name.startswith(self.record.to_name(script + "/..") + "/"))

    def _is_foreign(self, name: str) -> bool:
        is_in_tool_directory = not TOOL_DIRECTORIES.isdisjoint(name.split("/"))
        return is_in_tool_directory or f"{name}/".startswith(self._excluded) or bool(_LOSCAR_SOURCE.search(name))

    def _is_covered(self, name: str) -> bool:
        return not self._is_foreign(name) and (name.endswith(".py") or self.is_nearby(name))

    def _to_name(self, path: _AnyPath) -> str:
        """Return the name of a file, even if the script reaches the project through a symbolic link."""
        name = self.record.to_name(path)
        if os.path.isabs(name) and not self._is_foreign(name):
            real_name = self.record.resolve(name)
            return name if os.path.isabs(real_name) else real_name
        return name

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the audit events of the calling thread, because LOSCAR and not the script uses files in this block."""
        was_paused, self._thread.is_paused = getattr(self._thread, "is_paused", False), True
        try:
            yield
        finally:
            self._thread.is_paused = was_paused

    def on_read(self, path: _AnyPath) -> None:
        path = os.fsdecode(path)
        if path.endswith(".pyc"):  # An import does not open a module whose bytecode is current.
            path = source_from_cache(path)
        name = self._to_name(path)
        if name in self._input_names or not self._is_covered(name):
            return
        self.record.add_input(name)
        if name in self.record.versions:
            self._input_names.add(name)
            self._aliases[self.record.resolve(name)] = name
            if ":" in self.record.versions[name]:
                self.read_names[name] = None

    def on_write(
        self, path: _AnyPath, *, is_removal: bool = False, is_result: bool = False, appends: bool = False
    ) -> None:
        """Record a write that is about to happen. With `is_result`, it counts even outside of the project."""
        name = self._to_name(path)
        for alias in {name, self._aliases.get(name, name)}:
            if is_result or self.record.has(alias) or self._is_covered(alias):
                self.record.add_output(alias, REMOVED if is_removal else self.script_step)
        is_scratch = os.path.isabs(name) and not is_result and _SCRATCH_FILE.search(name)
        if is_removal or is_scratch or self._is_foreign(name):
            return
        self.recent_writes.append(name)
        if appends and name not in self.appended:
            self.appended[name] = read_status(self.record.project / name)
        if (journal := self.journal) is not None:
            journal.add(name, appends=appends)

    def detach_backup(self, path: _AnyPath, *, keeps_content: bool) -> None:
        """Give a file that is about to change a new inode if it is a hard link to its backup, or to a saved content."""
        with suppress(OSError):
            if redirected_files.current is not None or (status := os.stat(path)).st_nlink == 1:
                return
            real_path = os.path.realpath(os.fsdecode(path))
            for backup in self._list_possible_links(real_path, name_content(status)):
                if os.path.exists(backup) and backup.samefile(real_path):
                    os.unlink(real_path)
                    with open(real_path, "xb") as file, backup.open("rb") as old:
                        shutil.copymode(backup, real_path)
                        if keeps_content:
                            shutil.copyfileobj(old, file)
                    if keeps_content:  # Otherwise the file would seem to have been changed by someone else.
                        os.utime(real_path, ns=(status.st_atime_ns, status.st_mtime_ns))
                    return

    def _list_possible_links(self, real_path: str, content: str) -> Iterator[Path]:
        """Yield where this run may keep a file's content, and then where the project's paused runs may."""
        root = self.record.state_root
        backup = self.record.find_backup(self.record.to_name(real_path)).relative_to(root)
        for directory in chain([root], root.parent.glob("*")):
            yield from directory.glob(f"state-*/{SAVED_DIR}*/{content}")
            yield directory / backup

    def _on_open(self, path: _AnyPath, flags: int) -> None:
        if flags & (os.O_WRONLY | os.O_RDWR):
            self.detach_backup(path, keeps_content=not flags & os.O_TRUNC)
        if flags & os.O_CREAT:
            if not os.path.isdir(path):  # `NamedTemporaryFile` passes its directory to `open`.
                self.on_write(path, appends=bool(flags & os.O_APPEND))
            return

        # The mode "r+" does not prove a write, because NumPy maps a dataset in that mode by default.
        self.on_read(path)
        if flags & os.O_RDWR:
            modified_at = os.stat(path).st_mtime_ns
            if self._updatable.setdefault(self._to_name(path), modified_at) != modified_at:
                self.on_write(path)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record the file operation of an audit event. Names that are relative to a descriptor are omitted."""
        if not getattr(self._thread, "is_paused", False):
            with self.paused():
                self._dispatch(event, arguments)

    def _dispatch(self, event: str, arguments: tuple[Any, ...]) -> None:
        match event, arguments:
            case "open", (path, _, flags) if not isinstance(path, int):
                self._on_open(path, flags)
            case "import", (_, str(path), *_):  # Only an extension module has a path here.
                self.on_read(path)
            case "os.rename", (source, target, -1, -1):
                self.on_write(source, is_removal=True)
                self.on_write(target, is_result=self._to_name(source) in self.record.outputs)
                for path in Path(os.fsdecode(source)).rglob("*") if self.journal is not None else ():
                    self.on_write(os.fsdecode(target) / path.relative_to(os.fsdecode(source)))
            case ("os.remove", (path, -1)) | ("shutil.rmtree", (path, *_)):
                self.on_write(path, is_removal=True)


watcher: FileWatcher | None = None
"""The watcher of this process, or None."""


def unwatched() -> AbstractContextManager[None]:
    """Return a context in which LOSCAR writes its own files, which a restart must not treat as the script's."""
    return nullcontext() if watcher is None else watcher.paused()


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in {"open", "import", "os.rename", "os.remove", "shutil.rmtree"} and watcher is not None:
        try:  # noqa: SIM105 - While the interpreter exits, even `suppress` may be gone.
            watcher.on_event(event, arguments)
        except Exception:  # An error here would fail the script's own operation.
            pass


@functools.cache
def _install_audit_hook() -> None:
    sys.addaudithook(_on_audit_event)  # Python cannot remove such a hook.


def start_watching(new_watcher: FileWatcher) -> None:
    """Pass the modules that are already imported to a watcher, and all further file operations of this process."""
    global watcher
    new_watcher.record.refresh()
    for module in list(sys.modules.values()):
        # A lazy module would import its content for a lookup of one of its attributes.
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            new_watcher.on_read(object.__getattribute__(module, "__dict__")["__file__"])
    watcher = new_watcher
    _install_audit_hook()


@contextmanager
def watching(new_watcher: FileWatcher) -> Iterator[None]:
    """Call `start_watching`, and stop at the end of the block."""
    global watcher
    start_watching(new_watcher)
    try:
        yield
    finally:
        watcher = None
