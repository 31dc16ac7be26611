"""Selects the files of the project that the hosts get, and puts a main worker's results into the project.

The project is the working directory. Git evaluates the ignore rules, because rsync's filters only resemble them: they
do not support `!pattern`, for example.
"""

from __future__ import annotations

import filecmp
import logging
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from loscar_cli.hosts.remote.workspace import (
    FileStamp,
    is_same_version,
    is_tool_file,
    list_files,
    read_stamp,
)
from loscar_core.errors import ConfigError
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

LARGE_BYTES = 10**7

MAX_MEASURED_FILES = 2000
"""A directory with this many files counts as large. Measuring a whole dataset would delay every launch."""

ENV_FILE_NAME = re.compile(r"\.envrc|\.env[._-].*|.*\.env")


class ProjectFiles:
    """The paths to copy, relative to the project.

    Args:
        included: Paths to copy with all their contents, even if Git ignores them.
        excluded: Paths never to copy.

    Attributes:
        copied: Files, symbolic links and directories.
        ignored: Paths that Git ignores. A directory stands for its contents.

    Raises:
        ConfigError: If the project contains the home directory, an included path is not in it, or Git fails.
    """

    def __init__(self, included: Collection[str], excluded: Collection[Path]) -> None:
        if Path.home().resolve().is_relative_to(Path.cwd()):
            raise ConfigError("--hosts would copy your whole home directory, including your keys").with_hint(
                "put the script into a directory of its own, and launch there"
            )
        self.copied: set[Path] = set()
        self.ignored: set[Path] = set()
        self._excluded = set(map(_to_project_path, excluded))
        self._add_tree(Path())

        for path in (Path(os.path.relpath(text or ".")) for text in included):
            if ".." in path.parts or not path.exists():
                raise ConfigError(f"`include` must name files or directories in the project, got '{path}'")
            self.ignored.discard(path)
            pending = [] if is_tool_file(path) and path.is_file() else [path]  # Not even `include` copies a key.
            while pending:
                self.copied.update(pending)
                pending = [child for parent in filter(_is_directory, pending) for child in self._list(parent)]
        self.copied.discard(Path())  # rsync would add all of its files, even the excluded ones.

    def _add_tree(self, root: Path) -> None:
        """Add the paths below `root` one level at a time, so that ignored directories are never read."""
        with tempfile.TemporaryDirectory() as scratch:
            git = ["git", "-C", str(root)]
            # The directory may be outside any repository, or be ignored by an unrelated one above it. An empty
            # repository then applies only its own .gitignore files.
            probe = subprocess.run([*git, "check-ignore", "--quiet", "."], capture_output=True)
            if probe.returncode != 1:
                subprocess.run(["git", "init", "--bare", scratch], capture_output=True)
                git += [f"--git-dir={scratch}", "--work-tree=."]
                if any(os.path.exists(parent / ".git") for parent in root.resolve().parents):
                    log.warning("the ignore rules of the repository above %s do not apply to it", root.resolve())

            paths = list(self._list(root))
            while paths:
                self.ignored |= _find_ignored(git, root, paths)
                kept = set(paths) - self.ignored
                self.copied |= kept
                paths = []
                for directory in filter(_is_directory, kept):
                    if (directory / ".git").exists():  # A submodule has its own rules.
                        self._add_tree(directory)
                    else:
                        paths += self._list(directory)

    def _list(self, directory: Path) -> Iterator[Path]:
        return (path for path in directory.iterdir() if not (is_tool_file(path) or path in self._excluded))

    def list_outward_links(self) -> list[str]:
        """Return the symbolic links whose targets are outside the project."""
        links = sorted(filter(os.path.islink, self.copied))
        return [str(link) for link in links if not Path(os.path.realpath(link)).is_relative_to(Path.cwd())]

    def list_env_files(self) -> list[str]:
        """Return the copied files whose names, such as `.env` or `.env.local`, suggest that they hold secrets."""
        return sorted(str(path) for path in self.copied if ENV_FILE_NAME.fullmatch(path.name))

    def describe_large_omissions(self) -> list[str]:
        """Return the name and the size of each large path that Git ignores."""
        descriptions = []
        for path in sorted(self.ignored):
            with suppress(OSError):
                sizes = [file.lstat().st_size for file in (path, *islice(path.rglob("*"), MAX_MEASURED_FILES))]
                if len(sizes) > MAX_MEASURED_FILES:
                    descriptions.append(f"{path} (at least {MAX_MEASURED_FILES:,} files)")
                elif sum(sizes) >= LARGE_BYTES:
                    descriptions.append(f"{path} ({format_bytes(sum(sizes))})")
        return descriptions


def _to_project_path(path: Path) -> Path:
    return Path(os.path.relpath(path.resolve()))


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()


def _find_ignored(git: Sequence[str], root: Path, paths: Sequence[Path]) -> set[Path]:
    names = b"".join(b"./" + bytes(path.relative_to(root)) + b"\0" for path in paths)
    result = subprocess.run([*git, "check-ignore", "--stdin", "-z"], input=names, capture_output=True)
    if result.returncode > 1:
        raise ConfigError(f"Git cannot apply the project's ignore rules: {os.fsdecode(result.stderr).strip()}")
    return {root / os.fsdecode(name) for name in result.stdout.split(b"\0")[:-1]}


def list_launcher_files(output: Path) -> list[Path]:
    """Return the history and the runs in the directory of `--output`, which may be the project itself."""
    return [output / "launch.json", *(log.parents[1] for log in output.glob("*/logs/server.log"))]


def adopt_results(
    download: Path, baseline: Mapping[str, FileStamp], launched_ns: int, backup_dir: Path, protected: Collection[Path]
) -> dict[str, str]:
    """Move the files in `download` into the project, as if the script had run here.

    A result replaces a file unless the user has changed that file since the launch.

    Args:
        baseline: The files that the host had before its script started, by relative path.
        launched_ns: The Unix time of the launch, in nanoseconds.
        backup_dir: Directory that receives the replaced files. It is created only if there are any.
        protected: Files and directories that no result may change.

    Returns:
        The results that stay in `download`, each with the reason. Without any, that directory is removed.
    """
    protected = set(map(_to_project_path, protected))
    conflicts = {}
    for name in sorted(list_files(download)):
        source, target = download / name, Path(name)
        try:
            _check_location(target, protected)
            if os.path.lexists(target) and not _has_same_content(source, target):
                _check_replaceable(target, baseline.get(name), launched_ns)
                _move(target, backup_dir / name)
            _move(source, target)
        except OSError as error:
            conflicts[name] = error.strerror or str(error)

    if not conflicts:
        shutil.rmtree(download)
    return conflicts


def _check_location(target: Path, protected: Collection[Path]) -> None:
    """Raise OSError if `target` is outside the project, in a virtual environment, or among the `protected` paths."""
    path = _to_project_path(target.parent) / target.name
    if ".." in path.parts:
        raise OSError("a symbolic link on its path leads out of the project")
    if any(is_tool_file(part) or part in protected for part in (path, *path.parents[:-1])):
        raise OSError("a host may not write to this path")


def _has_same_content(source: Path, target: Path) -> bool:
    return not (source.is_symlink() or target.is_symlink()) and filecmp.cmp(source, target, shallow=False)


def _check_replaceable(target: Path, known: FileStamp | None, launched_ns: int) -> None:
    """Raise OSError unless `target` is a file from before the launch, or the version `known` to the host's script."""
    if _is_directory(target):
        raise OSError("it is a directory here")
    # Unlike the modification time, this time also changes if the user moves or copies an old file here.
    if target.lstat().st_ctime_ns >= launched_ns and not is_same_version(read_stamp(target), known):
        raise OSError("you have changed it since the launch")


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)
