"""A further worker's private copy of the project, which keeps its script from writing over the first worker's files.

Small files are copied, so that even native code and shell commands change only the copy. The others become symbolic
links, through which `loscar_core.project.redirected_files` lets no write of Python pass. The copy stays on this
machine, so it also has the secrets and the files that Git ignores.
"""

from __future__ import annotations

import getpass
import logging
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import count, islice
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
from typing_extensions import Self

from loscar_core.errors import ResourceError
from loscar_core.project.redirected_files import PrivateFiles
from loscar_core.project.script_report import STATE_DIR_ENV_VAR
from loscar_core.project.used_files import TOOL_DIRECTORIES, UsedFiles, format_names
from loscar_core.system.claims import claiming
from loscar_core.system.links import is_link, link_or_copy
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.processes import list_process_tree
from loscar_proto.rpc.address import LAUNCH_DIR

log = logging.getLogger("loscar")

MAX_COPIED_FILE_BYTES, MAX_COPIED_BYTES = 16 << 20, 64 << 20

MAX_RECREATED_PATHS = 10_000
"""Beyond this number, the largest directories become links as a whole. A dataset may consist of millions of files."""

COPY_PREFIX = ".copy-"

STARTED_MARKER, FILLED_MARKER = "started", "filled"
"""Their modification times are those of the first worker's start, and of the copy. The first has the worker's name."""


class ProjectCopy:
    """A context manager for the copy of the worker `name`. Its exit removes the copy, and saves what only that has.

    Args:
        record: The run's record of used files, which names the project and the state directory.

    Attributes:
        directory: The worker's working directory, which `fill` creates.
        is_complete: Whether all workers have ended successfully, which the caller sets.

    Raises:
        ResourceError: If the copy cannot be written.
    """

    def __init__(self, record: UsedFiles, name: str) -> None:
        self.is_complete = False
        self._record = record
        self._name = name
        self._state_root = record.state_root.resolve()
        root = self._state_root / f"{COPY_PREFIX}{socket.gethostname()}-{uuid4().hex[:8]}"
        self._files = PrivateFiles(record.project, root)
        self.directory = self._files.copy
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        root = self._files.root
        try:
            self._state_root.mkdir(parents=True, exist_ok=True)
            self._stack.enter_context(claiming(self._state_root, root.name))
            root.mkdir(mode=0o700)
            (root / ".gitignore").write_text("*\n")
            (root / STARTED_MARKER).write_bytes(os.fsencode(self._name))
        except OSError as error:
            raise self._explain(error) from None
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            _remove_copy(self._files, self._record, is_complete=self.is_complete)

    def _explain(self, error: OSError) -> ResourceError:
        return ResourceError(f"worker {self._name} cannot get its copy of the project: {error}").with_hint(
            f"make room in {self._state_root}, or add --workers 1"
        )

    def fill(self) -> None:
        """Copy the project as it is now."""
        try:
            self.directory.mkdir(parents=True)
            self._link_neighbors()
            self._copy(self._list_paths())
            (self._files.root / FILLED_MARKER).touch()
        except OSError as error:
            raise self._explain(error) from None

    def _link_neighbors(self) -> None:
        """Let relative paths lead from the copy to everything that is near the project."""
        project, top = self._files.project, self._files.top
        for parent in (parent for parent in project.parents if parent.is_relative_to(top)):
            for path in _list_directory(parent):
                if not project.is_relative_to(path):
                    with suppress(OSError):
                        link_or_copy(path, self._files.tree / path.relative_to(top), max_bytes=MAX_COPIED_FILE_BYTES)

    def _list_paths(self) -> list[tuple[Path, bool]]:
        """Return the project's paths, each after its parent, and whether it must become a link."""
        paths: list[tuple[Path, bool]] = []
        trees: list[list[Path]] = []
        pending = _list_directory(self._files.project)
        while pending:
            path = pending.pop()
            is_state = path.parent == self._state_root or LAUNCH_DIR.name in path.relative_to(self._files.project).parts
            if self._state_root.is_relative_to(path):  # A link to this directory would form a cycle with the copy.
                paths.append((path, False))
                pending += (child for child in _list_directory(path) if not child.name.startswith(COPY_PREFIX))
            elif is_state or _belongs_to_tool(path) or not _is_directory(path):
                paths.append((path, is_state or _belongs_to_tool(path)))
            else:
                trees.append(list(islice(_walk(path, _belongs_to_tool), MAX_RECREATED_PATHS + 1)))

        # A walk through a directory skips the links to other directories, so each tree is linked wholly or not at all.
        num_recreated = 0
        for tree in sorted(trees, key=len):
            num_recreated += len(tree)
            is_linked = num_recreated > MAX_RECREATED_PATHS
            paths += [(tree[0], True)] if is_linked else [(path, _belongs_to_tool(path)) for path in tree]
        return paths

    def _copy(self, paths: list[tuple[Path, bool]]) -> None:
        project = self._files.project
        sizes: dict[Path, int] = {}
        for path, is_linked in paths:
            target = self.directory / path.relative_to(project)
            with suppress(FileNotFoundError):  # The first worker's script may have removed it.
                if path.is_symlink():
                    real_path = Path(os.path.realpath(path))
                    is_inside = real_path.is_relative_to(project)
                    link_or_copy(self.directory / real_path.relative_to(project) if is_inside else real_path, target)
                elif not is_linked and path.is_dir():
                    target.mkdir()
                elif not is_linked and path.is_file() and os.access(path, os.R_OK):
                    sizes[path] = path.stat().st_size
                else:
                    link_or_copy(path, target)

        # Modules come first, because Python would resolve a link, and import from the project.
        num_bytes = 0
        for path in sorted(sizes, key=lambda path: (path.suffix != ".py", sizes[path])):
            num_bytes += sizes[path]
            is_small = sizes[path] <= MAX_COPIED_FILE_BYTES and num_bytes <= MAX_COPIED_BYTES
            with suppress(FileNotFoundError):
                (shutil.copy2 if is_small else link_or_copy)(path, self.directory / path.relative_to(project))

    def describe(self, report_dir: Path, log_dir: Path, model_path: str | None) -> dict[str, Any]:
        """Return the settings of the start-up hook, which lets the worker change only these files of LOSCAR."""
        directories = (os.path.join(path.resolve(), "") for path in (report_dir, log_dir, self._state_root))
        model = os.path.realpath(model_path or self._files.project / "loscar-model")
        (temporary_dir := report_dir / "tmp").mkdir()
        return {
            "root": str(self._files.root),
            "shared": [*directories, model],
            "filled_ns": (self._files.root / FILLED_MARKER).stat().st_mtime_ns,
            "temporary_dir": str(temporary_dir),
        }

    def list_variables(self, first_pid: int | None) -> dict[str, str]:
        """Return the variables that make the worker use the state, the packages and the caches of the first one."""
        # Poetry and uv would otherwise take the copy for another project, and install it.
        variables = {STATE_DIR_ENV_VAR: str(self._record.state_root), "PWD": str(self.directory), "UV_NO_SYNC": "1"}
        for pid in list_process_tree(first_pid) if first_pid else []:
            with suppress(psutil.Error, KeyError):
                variables["VIRTUAL_ENV"] = psutil.Process(pid).environ()["VIRTUAL_ENV"]

        # By default, `torch.compile` has its cache in the temporary directory, which is new for each further worker.
        with suppress(KeyError, OSError):
            default_cache = os.path.join(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
            variables["TORCHINDUCTOR_CACHE_DIR"] = os.environ.get("TORCHINDUCTOR_CACHE_DIR") or default_cache
        return variables


def remove_abandoned_copies(record: UsedFiles) -> None:
    """Remove the copies that a killed command has left on this machine, and save what only they have."""
    state_root = record.state_root.resolve()
    for root in _list_directory(state_root):
        if root.name.rpartition("-")[0] == f"{COPY_PREFIX}{socket.gethostname()}":
            with claiming(state_root, root.name) as is_abandoned:
                if is_abandoned:
                    _remove_copy(PrivateFiles(record.project, root), record, is_complete=False)


def _remove_copy(files: PrivateFiles, record: UsedFiles, *, is_complete: bool) -> None:
    try:
        if (files.root / FILLED_MARKER).exists():
            _save_own_files(files, record, is_complete=is_complete)
    except OSError as error:
        log.warning("a worker's files stay in %s, because they cannot be moved: %s", files.root, error)
    else:
        shutil.rmtree(files.root, ignore_errors=True)


def _save_own_files(files: PrivateFiles, record: UsedFiles, *, is_complete: bool) -> None:
    """Move the files that the worker has written, unless the first worker has its own versions of them.

    They stay out of the project, where they would pass for the run's results. A new file elsewhere goes to the path
    that the script has chosen, unless the first worker may still write there when the run continues.
    """
    started, filled = files.root / STARTED_MARKER, files.root / FILLED_MARKER
    started_ns, filled_ns = started.stat().st_mtime_ns, filled.stat().st_mtime_ns
    name = os.fsdecode(started.read_bytes())
    # A host deletes the state directory of a finished run.
    parent = files.project / LAUNCH_DIR if os.access(files.project, os.W_OK) else record.state_root
    kept_dir = _find_unused_path(parent, f"files-of-{name.replace(os.sep, '_')}")
    kept = []
    record.refresh()
    for path in [*_walk(files.tree), *_walk(files.outside)]:
        if path.is_symlink() or not path.is_file() or path.stat().st_mtime_ns < filled_ns:
            continue
        original = Path(files.to_original(str(path)))
        if _has_written(record, original, started_ns):
            continue

        if original.is_relative_to(files.project):
            target = kept_dir / original.relative_to(files.project)
        elif is_complete and not os.path.lexists(original):
            target = original
        else:
            target = kept_dir / original.relative_to(original.anchor)
        if target.exists():  # The script has written the file both by a relative and by an absolute path.
            target = _find_unused_path(target.parent, target.name)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, target)
        if target != original:
            kept.append(target.relative_to(kept_dir).as_posix())
    if kept:
        log.info("only worker %s has written %s; see %s", name, format_names(sorted(kept)), kept_dir, extra=KEY_FACT)


def _has_written(record: UsedFiles, path: Path, started_ns: int) -> bool:
    """Return whether the first worker has written a file in this run, even if it has removed the file again."""
    name = record.to_name(path)
    is_in_removed_directory = record.find_step(name) is not None and not path.parent.exists()
    is_recent = os.path.exists(path) and path.stat().st_mtime_ns >= started_ns
    return name in record.outputs or is_in_removed_directory or is_recent


def _is_directory(path: Path) -> bool:
    return os.path.isdir(path) and not is_link(path)


def _list_directory(directory: Path) -> list[Path]:
    """Return a directory's entries, or none if it has vanished or cannot be read."""
    try:
        return list(directory.iterdir())
    except OSError:
        return []


def _belongs_to_tool(path: Path) -> bool:
    """Return whether a path is a virtual environment, or another directory that all workers share."""
    return path.name in TOOL_DIRECTORIES or any(os.path.exists(path / name) for name in ("pyvenv.cfg", "conda-meta"))


def _find_unused_path(parent: Path, prefix: str) -> Path:
    candidates = (parent / f"{prefix}-{number}" for number in count(1))
    return next(path for path in candidates if not os.path.lexists(path))


def _walk(path: Path, is_closed: Callable[[Path], bool] = lambda _: False) -> Iterator[Path]:
    """Yield a path and those below it, without entering links and the directories that `is_closed` accepts."""
    yield path
    if _is_directory(path) and not is_closed(path):
        for child in _list_directory(path):
            yield from _walk(child, is_closed)
