"""Records the project's files that a script has imported, read and written, so that a run notices changed inputs.

The record is an append-only file in the state directory, which all processes of the command share. An audit hook
(PEP 578) fills it. The hook sees Python's own file operations, but not those of native code and of other programs.
Every Python process of the command imports this module at its start, so it must import only the standard library.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import stat
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any

RECORD_FILE = "used-files.jsonl"

BACKUP_DIR = "earlier"
"""The subdirectory of the state directory that has the run's earlier results while a restarted script is running."""

OUTPUT = "output"
"""The version of a file or directory that the script has written, renamed or deleted. It never counts as an input."""

MAX_FILES = 50_000
"""Number of inputs, and of outputs, beyond which only modules are added. A dataset may consist of millions of files."""

MAX_HASHED_FILE_BYTES, MAX_HASHED_TOTAL_BYTES = 16 << 20, 64 << 20
"""Beyond these sizes, a file's version consists of its size and its modification time, so that no dataset is read."""

MAX_LISTED_NAMES = 3

TOOL_DIRECTORIES = frozenset({".git", ".loscar", ".cache", "__pycache__", "site-packages", "dist-packages"})
"""Names of the directories in which other programs keep their own files."""

_LOSCAR_SOURCE = re.compile(r"(^|/)(worker/loscar|loscar_(core|proto|cli|lab))/")
_SYSTEM_DIRECTORIES = "/proc/", "/sys/", "/etc/", os.path.dirname(os.__file__) + os.sep


def compute_checksum(path: Path) -> str:
    """Return a hash of a file that is equal on all machines. Raises OSError if the file cannot be read."""
    # The first line of an installed command names the interpreter, and Git may change the line endings.
    content = re.sub(rb"\A#!.*python\S*\n", b"", path.read_bytes().replace(b"\r\n", b"\n"))
    return hashlib.sha256(content).hexdigest()[:16]


def format_names(names: Sequence[str]) -> str:
    """Return a short list of file names for a message, such as "a.py, b.py, c.py and 2 more files"."""
    num_omitted = len(names) - MAX_LISTED_NAMES
    if num_omitted > 1:
        names = [*names[:MAX_LISTED_NAMES], f"{num_omitted:,} more files"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _read_version(path: Path, *, is_hashed: bool) -> str:
    """Return "SIZE:CHECKSUM" or "SIZE@SECONDS", or an empty string if the file cannot be read."""
    with suppress(OSError):
        status = path.stat()
        if is_hashed and status.st_size <= MAX_HASHED_FILE_BYTES:
            return f"{status.st_size}:{compute_checksum(path)}"
        return f"{status.st_size}@{int(status.st_mtime)}"  # Some versions of rsync preserve only whole seconds.
    return ""


class UsedFiles:
    """The record of one run. A file's name is its path in the project with forward slashes, or else its absolute path.

    Args:
        project: Absolute path of the directory in which the command was started.
        state_root: Absolute path of the state directory.
        is_shared: Whether the record is the file in that directory. Otherwise it exists only in this object.

    Attributes:
        versions: For each name, the version that the script has read first, or `OUTPUT`. `refresh` updates it.
    """

    def __init__(self, project: Path, state_root: Path, *, is_shared: bool = True) -> None:
        self.project = project
        self.state_root = state_root
        self.versions: dict[str, str] = {}
        self._is_shared = is_shared
        self._prefix = os.path.join(project, "")
        self._offset = 0
        self._hashed_bytes = 0
        self._num_outputs = 0

    def to_name(self, path: str | bytes | os.PathLike[Any]) -> str:
        return os.path.abspath(os.fsdecode(path)).removeprefix(self._prefix).replace(os.sep, "/")

    def find_backup(self, name: str) -> Path:
        """Return the path at which the state directory keeps the earlier content of a file."""
        return self.state_root / BACKUP_DIR / Path(name).relative_to(Path(name).anchor)

    def is_output(self, name: str) -> bool:
        """Return whether the script has written a file, or has renamed or deleted a directory above it."""
        while name and self.versions.get(name) != OUTPUT:
            name = name.rpartition("/")[0]
        return bool(name)

    def list_inputs(self) -> list[str]:
        return [name for name in list(self.versions) if not self.is_output(name)]

    # --- The record's file ----------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Read the entries that any process has appended since the last call."""
        if not self._is_shared:
            return
        offset = self._offset
        with suppress(OSError), open(self.state_root / RECORD_FILE, "rb") as file:
            file.seek(offset)
            lines = file.read().rpartition(b"\n")[0]  # Another process may still be writing the last line.
            self._offset = offset + len(lines)
            for name, version in parse_entries(lines):
                self._apply(name, version)

    def _apply(self, name: str, version: str) -> None:
        if self.versions.get(name) not in (version, OUTPUT):
            self.versions[name] = version
            self._num_outputs += version == OUTPUT
            self._hashed_bytes += int(version.partition(":")[0]) if ":" in version else 0

    def _append(self, name: str, version: str) -> None:
        self._apply(name, version)
        if self._is_shared:
            with suppress(OSError):  # A full disk must not fail the script.
                self.state_root.mkdir(parents=True, exist_ok=True)
                # The first newline ends whatever a power failure has left of the previous entry.
                with open(self.state_root / RECORD_FILE, "ab") as file:
                    file.write(f"\n{json.dumps([name, version])}\n".encode())

    # --- Recording ------------------------------------------------------------------------------------------

    def add(self, name: str, version: str) -> None:
        """Record a version that another machine has seen, unless it is an input that the record has already."""
        if name not in self.versions or (version == OUTPUT and self.versions[name] != OUTPUT):
            self._append(name, version)

    def add_input(self, name: str) -> None:
        """Record the current version of a regular file, unless the script has used the file before."""
        is_full = len(self.versions) - self._num_outputs >= MAX_FILES and not name.endswith(".py")
        if name in self.versions or is_full or not os.path.isfile(self.project / name):
            return
        self.refresh()
        if name not in self.versions:
            is_hashed = self._hashed_bytes < MAX_HASHED_TOTAL_BYTES or name.endswith(".py")
            self._append(name, _read_version(self.project / name, is_hashed=is_hashed))

    def add_output(self, name: str, *, truncates: bool) -> None:
        """Record a write that is about to happen. `truncates` is whether it discards the file's content."""
        self.refresh()
        if name in self.versions or self._num_outputs < MAX_FILES:
            self.add(name, OUTPUT)

        # The backup of a restarted script's output is a hard link, which must keep the old content.
        path = self.project / name
        with suppress(OSError):
            if truncates and path.samefile(self.find_backup(name)):
                mode = stat.S_IMODE(path.stat().st_mode)
                path.unlink()
                path.touch(mode)

    # --- Comparing ------------------------------------------------------------------------------------------

    def find_changes(self) -> dict[str, str]:
        """Return the current version of each input that differs from the one which the script has read."""
        self.refresh()
        changes = {}
        for name in self.list_inputs():
            version = _read_version(self.project / name, is_hashed="@" not in self.versions[name])
            # A file outside of the project may be temporary, or exist only in the worker's container.
            if version != self.versions[name] and (version or not os.path.isabs(name)):
                changes[name] = version
        return changes

    def accept_changes(self) -> None:
        """Let the run continue with the current versions of its inputs."""
        for name, version in self.find_changes().items():
            self._append(name, version)


def parse_entries(lines: bytes) -> Iterator[tuple[str, str]]:
    """Yield the name and the version in each intact line of a record."""
    for line in filter(None, lines.split(b"\n")):
        with suppress(ValueError, TypeError):
            name, version = json.loads(line)
            yield name, version


class FileWatcher:
    """Adds the file operations of this process to a record.

    It covers the files in the project and in the script's directory, and all modules outside of installed packages.

    Args:
        record: The record of the run in which this process trains.

    Attributes:
        read_names: The names of the modules and small files that this process has read, in the order of first use.
    """

    def __init__(self, record: UsedFiles) -> None:
        self.record = record
        self.read_names: dict[str, None] = {}
        self._thread = threading.local()
        # With `--output`, the state and the file with the join URL can be anywhere in the project.
        url_file = os.environ.get("LOSCAR_JOIN", "").partition("@")[2]
        excluded = filter(None, (str(record.state_root), url_file, *_SYSTEM_DIRECTORIES))
        self._excluded = tuple(f"{record.to_name(path)}/" for path in excluded)

    def is_nearby(self, name: str) -> bool:
        """Return whether a file is in the project or in the script's directory."""
        script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
        return not os.path.isabs(name) or (bool(script) and name.startswith(self.record.to_name(script + "/..") + "/"))

    def _is_covered(self, name: str) -> bool:
        is_foreign = not TOOL_DIRECTORIES.isdisjoint(name.split("/")) or f"{name}/".startswith(self._excluded)
        return not is_foreign and (name.endswith(".py") or self.is_nearby(name)) and not _LOSCAR_SOURCE.search(name)

    def on_read(self, path: str | bytes | os.PathLike[Any]) -> None:
        path = os.fsdecode(path)
        if path.endswith(".pyc"):  # An import does not open a module whose bytecode is current.
            path = source_from_cache(path)
        name = self.record.to_name(path)
        if not self._is_covered(name) or getattr(self._thread, "is_hashing", False):
            return
        self._thread.is_hashing = True  # The record opens the file too.
        try:
            self.record.add_input(name)
        finally:
            self._thread.is_hashing = False
        if ":" in self.record.versions.get(name, ""):
            self.read_names[name] = None

    def on_write(self, path: str | bytes | os.PathLike[Any], *, truncates: bool, is_result: bool = False) -> None:
        """Record a write. With `is_result`, the file counts even if it is outside of the project."""
        name = self.record.to_name(path)
        if is_result or name in self.record.versions or self._is_covered(name):
            self.record.add_output(name, truncates=truncates)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record the file operation of an audit event. Names that are relative to a descriptor are omitted."""
        match event, arguments:
            # `NamedTemporaryFile` passes its directory to `open`.
            case "open", (path, _, flags) if flags & os.O_CREAT and not os.path.isdir(path):
                self.on_write(path, truncates=bool(flags & os.O_TRUNC))
            case ("open", (path, _, _)) | ("import", (_, str(path), *_)):  # Only extension modules have a path here.
                self.on_read(path)
            case "os.rename", (source, target, -1, -1):
                self.on_write(source, truncates=False)
                self.on_write(target, truncates=False, is_result=self.record.is_output(self.record.to_name(source)))
            case ("os.remove", (path, -1)) | ("shutil.rmtree", (path, *_)):
                self.on_write(path, truncates=False)


watcher: FileWatcher | None = None
"""The watcher of this process, or None."""


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in {"open", "import", "os.rename", "os.remove", "shutil.rmtree"} and watcher is not None:
        with suppress(OSError, TypeError, ValueError):  # The argument may be a descriptor or an invalid path.
            watcher.on_event(event, arguments)


@functools.cache
def _install_audit_hook() -> None:
    sys.addaudithook(_on_audit_event)  # Python cannot remove such a hook.


def start_watching(new_watcher: FileWatcher) -> None:
    """Pass the modules that are already imported to a watcher, and all further file operations of this process."""
    global watcher
    new_watcher.record.refresh()
    for module in list(sys.modules.values()):
        # A lazy module would import its content for a lookup of one of its attributes.
        with suppress(AttributeError, KeyError, TypeError, ValueError, OSError):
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
