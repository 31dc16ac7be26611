"""Selects the files of a project that leave it, for SSH hosts, for Compose's further workers and for an image.

The project is the working directory. Secrets and the files that Git ignores stay there unless the user includes them.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from loscar_cli.hosts.git_rules import GitRules
from loscar_cli.hosts.remote.workspace import is_tool_file
from loscar_cli.log_format import announce
from loscar_cli.secret_files import is_secret
from loscar_core.errors import ConfigError
from loscar_core.units import format_bytes
from loscar_proto.rpc.address import LAUNCH_DIR

MAX_LISTED_OMISSIONS = 10

MAX_MEASURED_FILES = 2000
"""Only so many files of a directory are measured. Measuring a whole dataset would delay every launch."""

CACHE_NAME = re.compile(r"\..*_cache|.*\.egg-info|.*\.py[co]|\.DS_Store|\.idea|\.vscode|\.ipynb_checkpoints")
"""Names of ignored files that no script needs, and that are therefore not mentioned."""


class FileSelection:
    """The paths to copy, relative to the project. In `ignored` and `secrets`, a directory stands for its contents.

    Args:
        included: Paths to copy even if Git ignores them or they are secrets. An ordinary directory brings all its
            contents except for the secrets, each of which must be named itself.
        excluded: Paths never to copy.
        option: The setting that has named `included`, for messages.

    Attributes:
        copied: Files, symbolic links and directories.
        ignored: The paths that stay because Git ignores them.
        secrets: The other paths that stay.

    Raises:
        ConfigError: If the project contains the home directory, an included path is not in it, or Git fails.
    """

    def __init__(self, included: Collection[str], excluded: Collection[Path], option: str = "--include") -> None:
        home = Path.home().resolve()
        if home.is_relative_to(Path.cwd()) and not home.is_relative_to(LAUNCH_DIR.resolve()):  # A container's is there.
            raise ConfigError("the project is your whole home directory, including your keys").with_hint(
                "put the script into a directory of its own, and launch there"
            )
        self.copied: set[Path] = set()
        self.ignored: set[Path] = set()
        self.secrets: set[Path] = set()
        self._excluded = set(map(to_project_path, excluded))
        self._add_tree(Path())

        for path in (Path(os.path.relpath(text or ".")) for text in included):
            if ".." in path.parts or not path.exists():
                raise ConfigError(f"{option} must name files or directories in the project, got '{path}'")
            if not (is_tool_file(path) and path.is_file()):  # Not even `included` copies a server's key.
                self._include(path)
        self.copied.discard(Path())  # rsync would add all of its files, even the excluded ones.
        self.secrets -= self.copied
        self.ignored -= self.copied | self.secrets

    def _add_tree(self, root: Path) -> None:
        """Add the paths below `root` one level at a time, so that ignored directories are never read."""
        with tempfile.TemporaryDirectory() as scratch:
            rules = GitRules(root, Path(scratch))
            paths = set(self._list(root))
            while paths:
                self.ignored |= (ignored := rules.find_ignored(paths))
                kept = self._withhold_secrets(paths - ignored)
                self.copied |= kept
                paths = set()
                for directory in filter(is_directory, kept):
                    if (directory / ".git").exists():  # A submodule has its own rules.
                        self._add_tree(directory)
                    else:
                        paths.update(self._list(directory))

    def _include(self, path: Path) -> None:
        wants_secrets = bool(path.name) and is_secret(path)
        paths = {path}
        while paths:
            self.copied |= paths
            paths = {child for parent in filter(is_directory, paths) for child in self._list(parent)}
            if not wants_secrets:
                paths = self._withhold_secrets(paths)

    def _withhold_secrets(self, paths: set[Path]) -> set[Path]:
        """Record the secrets among `paths`, and return the others."""
        secrets = set(filter(is_secret, paths))
        self.secrets |= secrets
        return paths - secrets

    def _list(self, directory: Path) -> Iterator[Path]:
        return (path for path in directory.iterdir() if not (is_tool_file(path) or path in self._excluded))

    def announce_omissions(self, remedy: str) -> None:
        """Tell the user what stays in the project. `remedy` says how to include a path, as in "add --include PATH"."""
        if self.secrets:
            names = _shorten(f"{path}{'/' * is_directory(path)}" for path in sorted(self.secrets))
            announce(f"Not copied, because they may hold secrets: {', '.join(names)}. To copy one, {remedy}.")
        if names := self.describe_ignored():
            announce(f"Not copied, because Git ignores them: {', '.join(names)}. To copy one, {remedy}.")

    def describe_ignored(self) -> list[str]:
        """Return the names and the sizes of the paths that Git ignores, beginning with the largest."""
        sizes = {}
        for path in sorted(self.ignored):
            with suppress(OSError):
                files = [file for file in (path, *islice(path.rglob("*"), MAX_MEASURED_FILES)) if not file.is_dir()]
                if not CACHE_NAME.fullmatch(path.name):
                    size = sum(file.lstat().st_size for file in files)
                    bound = "at least " * (len(files) > MAX_MEASURED_FILES / 2)
                    sizes[f"{path}{'/' * is_directory(path)} ({bound}{format_bytes(size)})"] = size
        return _shorten(sorted(sizes, key=sizes.__getitem__, reverse=True))


def _shorten(descriptions: Iterable[str]) -> list[str]:
    names = list(descriptions)
    if len(names) > MAX_LISTED_OMISSIONS:
        names[MAX_LISTED_OMISSIONS:] = [f"{len(names) - MAX_LISTED_OMISSIONS} more"]
    return names


def to_project_path(path: Path) -> Path:
    return Path(os.path.relpath(path.resolve()))


def is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()
