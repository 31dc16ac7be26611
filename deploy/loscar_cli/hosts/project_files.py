"""Selects the files of the project that the hosts get, and puts a main worker's results into the project.

The project is the working directory. Git evaluates the ignore rules, because rsync's filters only resemble them: they
do not support `!pattern`, for example.
"""

from __future__ import annotations

import filecmp
import logging
import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from loscar_cli.hosts.remote.workspace import FileStamp, is_tool_file, list_files
from loscar_core.errors import ConfigError
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

LARGE_BYTES = 10**7

MAX_MEASURED_FILES = 2000
"""A directory with this many files counts as large. Measuring a whole dataset would delay every launch."""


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
        self._excluded = {Path(os.path.relpath(path.resolve())) for path in excluded}
        self._add_tree(Path())

        for path in (Path(os.path.relpath(text or ".")) for text in included):
            if ".." in path.parts or not path.exists():
                raise ConfigError(f"`include` must name files or directories in the project, got '{path}'")
            self.ignored.discard(path)
            pending = [path]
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


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()


def _find_ignored(git: Sequence[str], root: Path, paths: Sequence[Path]) -> set[Path]:
    names = b"".join(b"./" + bytes(path.relative_to(root)) + b"\0" for path in paths)
    result = subprocess.run([*git, "check-ignore", "--stdin", "-z"], input=names, capture_output=True)
    if result.returncode > 1:
        raise ConfigError(f"Git cannot apply the project's ignore rules: {os.fsdecode(result.stderr).strip()}")
    return {root / os.fsdecode(name) for name in result.stdout.split(b"\0")[:-1]}


def adopt_results(download: Path, baseline: Mapping[str, FileStamp]) -> list[str]:
    """Move the files in `download` into the project, and return those that stay because they would replace another.

    A result replaces only the version of a file that the host itself had before its script started.

    Args:
        baseline: The files that the host had then, by relative path.
    """
    conflicts = []
    for name in list_files(download):
        source, target = download / name, Path(name)
        try:
            _check_replaceable(source, target, baseline.get(name))
            target.parent.mkdir(parents=True, exist_ok=True)
            target.unlink(missing_ok=True)  # `move` would follow a symbolic link.
            shutil.move(source, target)
        except OSError:
            conflicts.append(name)

    if not conflicts:
        shutil.rmtree(download)
    return sorted(conflicts)


def _check_replaceable(source: Path, target: Path, known: FileStamp | None) -> None:
    """Raise FileExistsError unless `source` can take the place of `target` without the loss of the user's work."""
    # A host must not write into a virtual environment, or wherever a symbolic link leads.
    if target.parent.resolve() != Path.cwd() / target.parent or any(map(is_tool_file, target.parents[:-1])):
        raise FileExistsError(target.parent)
    if not os.path.lexists(target):
        return

    # Some versions of rsync preserve only whole seconds.
    stat = target.lstat()
    is_unchanged = known is not None and (known[0], known[1] // 10**9) == (stat.st_size, stat.st_mtime_ns // 10**9)
    if not (is_unchanged or filecmp.cmp(source, target, shallow=False)):
        raise FileExistsError(target)
