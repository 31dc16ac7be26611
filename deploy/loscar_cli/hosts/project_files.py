"""Selects the files of the project that the hosts get, and puts a main worker's results into the project.

The project is the working directory. Git evaluates the ignore rules, because rsync's filters only resemble them: they
do not support `!pattern`, for example.
"""

from __future__ import annotations

import filecmp
import logging
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from loscar_cli.hosts.fleet_record import FLEET_FILE
from loscar_cli.hosts.remote.workspace import (
    FileStamp,
    is_same_version,
    is_tool_file,
    list_files,
    read_stamp,
)
from loscar_cli.launch.failure_cause import append_cause
from loscar_core.errors import ConfigError
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

MAX_LISTED_OMISSIONS = 10

CACHE_NAME = re.compile(r"\..*_cache|.*\.egg-info|.*\.py[co]|\.DS_Store|\.idea|\.vscode|\.ipynb_checkpoints")
"""Names of ignored files that no script needs, and that are therefore not mentioned."""

VARIABLE_USE = re.compile(r"""(?:environ\[|environ\.get\(|getenv\()\s*["'](\w+)""")
OWN_VARIABLE = re.compile(
    r"(LOSCAR|CUDA|OMP|LC|XDG|SSH)_.*|(PYTHON|LD_LIBRARY_|)PATH|HOME|USER|SHELL|LANG|PWD|TERM|TMPDIR"
)
"""Variables for which each machine has its own value."""

MAX_SEARCHED_SOURCE_BYTES = 1 << 20

MAX_MEASURED_FILES = 2000
"""Only so many files of a directory are measured. Measuring a whole dataset would delay every launch."""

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
                raise ConfigError(f"--include must name files or directories in the project, got '{path}'")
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

    def describe_omissions(self) -> list[str]:
        """Return the names and the sizes of the paths that Git ignores, beginning with the largest."""
        sizes = {}
        for path in sorted(self.ignored):
            with suppress(OSError):
                files = [file for file in (path, *islice(path.rglob("*"), MAX_MEASURED_FILES)) if not file.is_dir()]
                if not CACHE_NAME.fullmatch(path.name):
                    size = sum(file.lstat().st_size for file in files)
                    bound = "at least " * (len(files) > MAX_MEASURED_FILES / 2)
                    sizes[f"{path}{'/' * _is_directory(path)} ({bound}{format_bytes(size)})"] = size
        descriptions = sorted(sizes, key=sizes.__getitem__, reverse=True)
        if len(descriptions) > MAX_LISTED_OMISSIONS:
            descriptions[MAX_LISTED_OMISSIONS:] = [f"{len(descriptions) - MAX_LISTED_OMISSIONS} more"]
        return descriptions

    def list_used_variables(self) -> list[str]:
        """Return the variables of this process that the project's Python files read by a literal name."""
        names: set[str] = set()
        for path in self.copied:
            with suppress(OSError):
                if path.suffix == ".py" and path.stat().st_size < MAX_SEARCHED_SOURCE_BYTES:
                    names.update(VARIABLE_USE.findall(path.read_text(encoding="utf-8", errors="replace")))
        return _select_passable(names)

    def advise_on_failure(self, output: str, remote_project: Path, passed: Collection[str]) -> list[str]:
        """Return advice for each file and variable in a script's last error that only this machine has."""
        error = append_cause("", output.replace(f"{remote_project}/", ""))
        words = {word.rstrip(".") for word in re.findall(r"[\w./-]+", error)}
        paths = {Path(os.path.normpath(word)) for word in (*words, *re.findall(r"'([^']+)'", error))}
        # A missing module is named with dots.
        paths |= {
            Path(f"{name.replace('.', '/')}{end}") for name in re.findall(r"named '(.+)'", error) for end in ("", ".py")
        }
        missing = sorted(top for top in self.ignored if any(p.is_relative_to(top) and os.path.exists(p) for p in paths))
        advice = [
            f"Only this machine has {path}. To copy it, add --include {shlex.quote(str(path))}" for path in missing
        ]
        names = _select_passable(words.difference(passed))
        return [
            *advice,
            *(f"Only this machine has the variable {name}. To pass it, add --env {name}" for name in names),
        ]


def _select_passable(names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if name.isupper() and name in os.environ and not OWN_VARIABLE.fullmatch(name))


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
    return [
        output / "launch.json",
        *(log.parents[1] for log in output.glob("*/logs/server.log")),
        *(record.parent for record in output.glob(f"*/{FLEET_FILE}")),
    ]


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
