"""Keeps a further worker's process from changing the files of the first worker on its machine.

The process runs in a copy of the project, but absolute paths and symbolic links lead out of that copy. Python's file
functions therefore send such a write to a private version of the file, which the process also reads from then on. Every
Python process of the command imports this module at its start, so it must import only the standard library.
"""

from __future__ import annotations

import builtins
import functools
import io
import os
import pathlib
import pkgutil
import re
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, auto
from pathlib import Path
from stat import S_IFDIR, S_IFMT, S_IFREG
from typing import Any

from loscar_core.project.used_files import UsedFiles
from loscar_core.system.links import link_or_copy

PARENT_LEVELS = 3
"""Number of directories above the project that the copy imitates, so that a path such as `../data` works."""

CACHE_DIRECTORY = re.compile(r"\..+|__pycache__|(site|dist)-packages|Caches")
CACHE_VARIABLE = re.compile(r".*CACHE.*|(HF|TORCH|TRITON)_HOME|TORCH_EXTENSIONS_DIR")
CACHE_SUFFIXES = ".lock", ".arrow"
"""Libraries share these caches between processes, and their native code needs the files in their place."""

_stat, _mkdir, _listdir = os.stat, os.mkdir, os.listdir

_call_depth = ContextVar("call_depth", default=0)
"""Number of replaced functions that the thread is in."""


class Access(Enum):
    """What a function does to the file at a path."""

    READ = auto()
    LIST = auto()
    """It reads the names in a directory."""
    OVERWRITE = auto()
    UPDATE = auto()
    """It changes the file, and needs its present content."""
    CREATE = auto()
    """It creates or replaces the directory's entry, without following a link."""
    MOVE = auto()
    REMOVE = auto()


class PrivateFiles:
    """The places of one worker's files.

    Args:
        project: Real path of the first worker's directory.
        root: Real path of the directory that holds all files of this worker.
        shared: Beginnings of the real paths that the worker may change, because they belong to LOSCAR.
        filled_ns: The time of the copy, by the clock of its file system. With None, it never shows later files.

    Attributes:
        copy: The worker's working directory.
        tree: The directory above `copy` that imitates `top`, which is above the project.
        outside: The private versions of the files outside of `tree`, under their absolute paths.
    """

    def __init__(self, project: Path, root: Path, shared: Sequence[str] = (), filled_ns: int | None = None) -> None:
        self._filled_ns = filled_ns
        self.project = project
        self.root = root
        self.top = (project, *project.parents)[: PARENT_LEVELS + 1][-1]
        self.tree = root / "tree"
        self.copy = self.tree / project.relative_to(self.top)
        self.outside = root / "outside"
        caches = (value for name, value in os.environ.items() if CACHE_VARIABLE.fullmatch(name))
        caches = (os.path.realpath(path) for path in caches if os.path.isabs(path))
        directories = (str(root), *(path for path in caches if not project.is_relative_to(path)))
        self._shared = (*shared, *(os.path.join(path, "") for path in directories))

    def to_original(self, path: str) -> str:
        """Return the path that the first worker uses in place of the absolute `path`."""
        if (relative := path.removeprefix(f"{self.tree}{os.sep}")) != path:
            return os.path.join(self.top, relative)
        if (relative := path.removeprefix(f"{self.outside}{os.sep}")) != path:
            return f"{relative[0]}:{relative[1:]}" if self.project.drive else os.sep + relative
        return path

    def _to_private(self, real_path: str) -> str:
        drive, rest = os.path.splitdrive(real_path)
        return os.path.join(self.outside, (drive.rstrip(":") + rest).lstrip(os.sep))

    def _may_change(self, real_path: str) -> bool:
        """Return whether a file is the worker's own, LOSCAR's, or a part of a cache."""
        # The project itself may be in a hidden directory, as it is on a host.
        directories = real_path.removeprefix(os.path.join(self.project.parent, "")).split(os.sep)[:-1]
        is_cache = real_path.endswith(CACHE_SUFFIXES) or any(map(CACHE_DIRECTORY.fullmatch, directories))
        return is_cache or (real_path + os.sep).startswith(self._shared)

    def _show_later_file(self, path: str, *, with_entries: bool = False) -> None:
        """Let an absolute path in the copy lead to what the first worker has written there since the copy was made.

        A script may save only on the main worker, and then load that file on all. This worker's own version stays.
        """
        if self._filled_ns is None or not path.startswith(f"{self.tree}{os.sep}"):
            return
        # An audit hook may examine a file that `open` is about to write. A new link would lead that write astray.
        if _call_depth.get() > 1:
            return
        original = self.to_original(path)
        with suppress(OSError, ValueError):
            status = _stat(original)
            parent, name = os.path.split(path)
            if status.st_ctime_ns < self._filled_ns or os.path.realpath(path) != path:  # A link is up to date.
                return
            if not _read_type(parent):
                self._show_later_file(parent)
            if S_IFMT(status.st_mode) == S_IFDIR:
                if not _read_type(path):
                    _mkdir(path)
                for entry in _listdir(original) if with_entries else []:
                    if not entry.startswith("."):  # The copy itself is in a hidden directory of the project.
                        self._show_later_file(os.path.join(path, entry))
            elif not _read_type(path) or _stat(path).st_mtime_ns < self._filled_ns:
                link = Path(parent, f".loscar-{os.getpid()}-{name}")
                link_or_copy(Path(original), link)
                link.replace(path)

    def locate(self, path: Any, access: Access) -> Any:
        """Return the path that a function should get in place of `path`, and prepare the private version for it.

        Returns None in place of a file that the function would remove although it is not this worker's.
        """
        if not isinstance(path, str | bytes | os.PathLike):
            return path
        text = os.fsdecode(path)
        if not text or text.startswith(("/dev/", "/proc/", "/sys/", "\\\\.\\")):
            return path
        if access in (Access.READ, Access.LIST):
            self._show_later_file(os.path.abspath(text), with_entries=access is Access.LIST)
            access = Access.READ
            if not _read_type(self.outside):
                return path
        elif not _read_type(os.path.dirname(text) or "."):
            self._show_later_file(os.path.dirname(os.path.abspath(text)))

        parent, name = os.path.split(text.rstrip(os.sep))
        follows_link = access in (Access.READ, Access.OVERWRITE, Access.UPDATE)
        real_path = os.path.realpath(text) if follows_link else os.path.join(os.path.realpath(parent), name)
        private = self._to_private(real_path)
        is_in_private_directory = _read_type(os.path.dirname(private)) and not _read_type(os.path.dirname(real_path))
        if self._may_change(real_path) and not is_in_private_directory:
            return path

        if access is Access.READ:  # A directory's private version lacks the first worker's files.
            return private if _read_type(private) and _read_type(real_path) != S_IFDIR else path
        if access is Access.REMOVE:
            return private if os.path.lexists(private) or not os.path.lexists(real_path) else None
        if follows_link and _read_type(real_path) not in (None, S_IFREG):
            return path  # It is a pipe, or the directory of an unnamed file.

        if access is Access.CREATE or _read_type(os.path.dirname(real_path)):
            os.makedirs(os.path.dirname(private), exist_ok=True)
        if access in (Access.UPDATE, Access.MOVE) and not os.path.lexists(private):
            if _read_type(real_path) == S_IFREG:
                with io.FileIO(real_path) as original, open(private, "wb") as version:
                    shutil.copyfileobj(original, version)
            elif _read_type(real_path) == S_IFDIR:
                os.mkdir(private)
        return private

    def redirect_functions(self) -> None:
        """Make the file functions of this process use `locate`."""
        self._replace(builtins, "open", self._open)
        self._replace(io, "open", self._open)
        self._replace(os, "open", self._open_descriptor)
        self._replace(os, "mkdir", self._make_directory)
        self._replace(shutil, "rmtree", self._remove_tree)
        for names, parameters in (
            ("stat access chdir chmod utime listxattr getxattr setxattr", {"path": Access.READ}),
            ("listdir scandir", {"path": Access.LIST}),
            ("truncate", {"path": Access.UPDATE}),
            ("remove unlink rmdir", {"path": Access.REMOVE}),
            ("rename replace", {"src": Access.MOVE, "dst": Access.CREATE}),
            ("link", {"src": Access.READ, "dst": Access.CREATE}),
            ("symlink", {"src": None, "dst": Access.CREATE}),
        ):
            for name in filter(vars(os).__contains__, names.split()):
                self._replace(os, name, functools.partial(self._call, parameters))

    @staticmethod
    def _replace(module: Any, name: str, handler: Callable[..., Any]) -> None:
        original = getattr(module, name)
        replacement = _Replacement(f"{module.__name__}:{name}", original, handler)
        setattr(module, name, replacement)
        for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if original in capable:
                capable.add(replacement)
        accessor = getattr(pathlib, "_NormalAccessor", None)  # Python 3.10 keeps its own references there.
        if getattr(accessor, name, None) is original:
            setattr(accessor, name, replacement)

    def _call(self, parameters: Mapping[str, Access | None], function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a function with other paths. `parameters` has the names of its first parameters, and their uses."""
        if any(name.endswith("dir_fd") and value is not None for name, value in kwargs.items()):
            return function(*args, **kwargs)
        arguments = list(args)
        for index, (name, access) in enumerate(parameters.items()):
            holder: Any = kwargs if name in kwargs else arguments
            key = name if name in kwargs else index
            if access is not None and (name in kwargs or index < len(arguments)):
                holder[key] = self.locate(holder[key], access)
                if holder[key] is None and access is Access.REMOVE:
                    return None
        return function(*arguments, **kwargs)

    def _open(self, function: Any, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        access = Access.READ
        if "w" in mode or "x" in mode:
            access = Access.OVERWRITE
        elif "a" in mode or ("+" in mode and not _is_called_by_memmap()):
            access = Access.UPDATE
        return function(self.locate(file, access), mode, *args, **kwargs)

    def _open_descriptor(self, function: Any, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        access = Access.READ
        if flags & os.O_CREAT and flags & (os.O_TRUNC | os.O_EXCL):
            access = Access.OVERWRITE
        elif flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            access = Access.UPDATE
        return self._call({"path": access}, function, path, flags, *args, **kwargs)

    def _make_directory(self, function: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        real_path = os.path.join(os.path.realpath(os.fsdecode(path)), "")
        # The copy has the directories that the first worker has created, but the script expects to create them too.
        if real_path.startswith(f"{self.tree}{os.sep}") and _read_type(real_path) and kwargs.get("dir_fd") is None:
            path = self.to_original(real_path)
        elif CACHE_DIRECTORY.fullmatch(Path(real_path).name) and os.path.lexists(Path(real_path).parent):
            return function(path, *args, **kwargs)
        return self._call({"path": Access.CREATE}, function, path, *args, **kwargs)

    def _remove_tree(self, function: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        if os.path.islink(path) and os.path.abspath(os.fsdecode(path)).startswith(f"{self.tree}{os.sep}"):
            return os.unlink(path)  # The link stands for a large directory.
        return self._call({"path": Access.REMOVE}, function, path, *args, **kwargs)


class _Replacement:
    """A function that, like a built-in one, does not become a method in a class, and can be pickled."""

    def __init__(self, name: str, original: Callable[..., Any], handler: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._name = name
        self._call = functools.partial(handler, original)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        token = _call_depth.set(_call_depth.get() + 1)
        try:
            return self._call(*args, **kwargs)
        finally:
            _call_depth.reset(token)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._name,)


class FurtherWorkerFiles(UsedFiles):
    """The run's record in a further worker, which adds the project's inputs but has no outputs in the project."""

    def __init__(self, files: PrivateFiles, state_root: Path) -> None:
        super().__init__(files.project, state_root)
        self._files = files

    def to_name(self, path: str | bytes | os.PathLike[Any]) -> str:
        return super().to_name(self._files.to_original(os.path.abspath(os.fsdecode(path))))

    def add_output(self, name: str, step: int) -> None:
        pass


current: PrivateFiles | None = None
"""The files of this process if it belongs to a further worker, or None."""


def enter(files: PrivateFiles, temporary_dir: str) -> None:
    """Keep all further writes of this process private. `temporary_dir` must be among the shared paths of `files`."""
    global current
    current = files
    files.redirect_functions()
    import tempfile  # It keeps a reference to `os.unlink`, so it must be imported after the redirection.

    tempfile.tempdir = temporary_dir  # Compilers and other programs must find these files under their names.


def locate(path: Any, access: Access) -> Any:
    """Return the path that native code should get in place of `path`, which is the same except in a further worker."""
    return path if current is None else current.locate(path, access)


def _read_type(path: Any) -> int | None:
    """Return `S_IFREG` or another type, or None if there is no file. `os.path` would call the replaced `os.stat`."""
    try:
        return S_IFMT(_stat(path).st_mode)
    except (OSError, ValueError):
        return None


def _is_called_by_memmap() -> bool:
    """Return whether NumPy is mapping a file. It opens even a dataset that it only reads in the mode "r+"."""
    caller = sys._getframe(3)  # noqa: TID251 - This package may not import the worker.
    return str(caller.f_globals.get("__name__")).endswith("core.memmap")
