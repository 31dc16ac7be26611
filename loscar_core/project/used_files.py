"""The record of the files that a run's script has imported, read and written, by which a run notices changed inputs.

The record is an append-only file in the state directory. All processes of the command share it, and their
`FileWatcher` fills it. Each of them imports this module at its start, so it must import only the standard library.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

RECORD_FILE = "used-files.jsonl"

BACKUP_DIR = "earlier"
"""The subdirectory of the state directory that has the run's earlier results while a restarted script is running."""

REMOVED, SEVERAL_STEPS = -1, -2
"""These replace the step of an output that the script has only deleted or renamed, or has written at several steps."""

MAX_FILES = 50_000
"""Number of inputs, and of outputs, beyond which only modules are added. A dataset may consist of millions of files."""

MAX_HASHED_FILE_BYTES, MAX_HASHED_TOTAL_BYTES = 16 << 20, 64 << 20
"""Beyond these sizes, a file's version consists of its size and its modification time, so that no dataset is read."""

MAX_LISTED_NAMES = 3

TOOL_DIRECTORIES = frozenset({".git", ".loscar", ".cache", "__pycache__", "site-packages", "dist-packages"})
"""Names of the directories in which other programs keep their own files."""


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


def read_version(path: Path, *, is_hashed: bool) -> str:
    """Return "SIZE:CHECKSUM" or "SIZE@SECONDS", or an empty string if the file cannot be read."""
    with suppress(OSError):
        status = path.stat()
        if is_hashed and status.st_size <= MAX_HASHED_FILE_BYTES:
            return f"{status.st_size}:{compute_checksum(path)}"
        return f"{status.st_size}@{int(status.st_mtime)}"  # Some versions of rsync preserve only whole seconds.
    return ""


def _merge_steps(known: int, step: int) -> int:
    """Return the step of an output after a further write or removal. The order of the events does not matter."""
    steps = {known, step} - {REMOVED}
    return SEVERAL_STEPS if len(steps) > 1 else max(steps, default=REMOVED)


def parse_entries(lines: bytes) -> Iterator[tuple[str, str | int]]:
    """Yield the name in each intact line of a record, with the version of an input or the step of an output."""
    for line in filter(None, lines.split(b"\n")):
        with suppress(ValueError, TypeError):
            name, value = json.loads(line)
            yield name, value


class UsedFiles:
    """The record of one run. A file's name is its path in the project with forward slashes, or else its absolute path.

    Args:
        project: Real path of the directory in which the command was started.
        state_root: Absolute path of the state directory.
        is_shared: Whether the record is the file in that directory. Otherwise it exists only in this object.

    Attributes:
        versions: For each file that the script has read, the version that it has read first.
        outputs: For each file or directory that the script has changed, the step at which it has written it. Such a
            file is no input, whether or not it has a version.
    """

    def __init__(self, project: Path, state_root: Path, *, is_shared: bool = True) -> None:
        self.project = project
        self.state_root = state_root
        self.versions: dict[str, str] = {}
        self.outputs: dict[str, int] = {}
        self._is_shared = is_shared
        self._prefix = os.path.join(project, "")
        self._offset = 0
        self._hashed_bytes = 0

    def to_name(self, path: str | bytes | os.PathLike[Any]) -> str:
        return os.path.abspath(os.fsdecode(path)).removeprefix(self._prefix).replace(os.sep, "/")

    def resolve(self, name: str) -> str:
        """Return the name that a file has without any symbolic link."""
        return self.to_name(os.path.realpath(self.project / name))

    def find_backup(self, real_name: str) -> Path:
        """Return the path at which the state directory keeps a file's earlier content, for a result of `resolve`."""
        return self.state_root / BACKUP_DIR / Path(real_name).relative_to(Path(real_name).anchor)

    def find_step(self, name: str) -> int | None:
        """Return the entry in `outputs` for a file and the directories above it, or None if the file is no output."""
        step = None
        while name:
            if name in self.outputs and step in (None, REMOVED):
                step = self.outputs[name]
            name = name.rpartition("/")[0]
        return step

    def list_inputs(self) -> list[str]:
        return [name for name in list(self.versions) if self.find_step(name) is None]

    # --- The record's file ----------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Read the entries that any process has appended since the last call."""
        if not self._is_shared:
            return
        offset = self._offset
        with suppress(OSError), (self.state_root / RECORD_FILE).open("rb") as file:
            file.seek(offset)
            lines = file.read().rpartition(b"\n")[0]  # Another process may still be writing the last line.
            self._offset = offset + len(lines)
            for name, value in parse_entries(lines):
                self._apply(name, value)

    def _apply(self, name: str, value: str | int) -> None:
        if isinstance(value, int):
            self.outputs[name] = _merge_steps(self.outputs.get(name, REMOVED), value)
        elif self.versions.get(name) != value:
            self.versions[name] = value
            self._hashed_bytes += int(value.partition(":")[0]) if ":" in value else 0

    def _append(self, name: str, value: str | int) -> None:
        self._apply(name, value)
        if self._is_shared:
            with suppress(OSError):  # A full disk must not fail the script.
                self.state_root.mkdir(parents=True, exist_ok=True)
                # The first newline ends whatever a power failure has left of the previous entry.
                with (self.state_root / RECORD_FILE).open("ab") as file:
                    file.write(f"\n{json.dumps([name, value])}\n".encode())

    # --- Recording ------------------------------------------------------------------------------------------

    def has(self, name: str) -> bool:
        return name in self.versions or name in self.outputs

    def add_input(self, name: str, version: str | None = None) -> None:
        """Record the version of a regular file unless the script has used it before. The default is the current one."""
        is_full = len(self.versions) >= MAX_FILES and not name.endswith(".py")
        if self.has(name) or is_full or not (version or os.path.isfile(self.project / name)):
            return
        self.refresh()
        if not self.has(name):
            is_hashed = self._hashed_bytes < MAX_HASHED_TOTAL_BYTES or name.endswith(".py")
            self._append(name, version or read_version(self.project / name, is_hashed=is_hashed))

    def add_output(self, name: str, step: int) -> None:
        """Record that the script changes a file or directory after so many steps, or has `REMOVED` it."""
        known = self.outputs.get(name)
        is_news = known is None or _merge_steps(known, step) != known
        if is_news and (self.has(name) or len(self.outputs) < MAX_FILES):
            self._append(name, step)

    # --- Comparing ------------------------------------------------------------------------------------------

    def find_changes(self) -> dict[str, str]:
        """Return the current version of each input that differs from the one which the script has read."""
        self.refresh()
        changes = {}
        for name in self.list_inputs():
            version = read_version(self.project / name, is_hashed="@" not in self.versions[name])
            # A file outside of the project may be temporary, or exist only in the worker's container.
            if version != self.versions[name] and (version or not os.path.isabs(name)):
                changes[name] = version
        return changes

    def accept_changes(self) -> None:
        """Let the run continue with the current versions of its inputs."""
        for name, version in self.find_changes().items():
            self._append(name, version)
