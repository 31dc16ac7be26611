"""Tells what the hosts lack of the project, and puts a main worker's results into it.

The project is the working directory.
"""

from __future__ import annotations

import filecmp
import os
import re
import shlex
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

from loscar_cli.hosts.file_selection import FileSelection, is_directory, to_project_path
from loscar_cli.hosts.fleet_record import FLEET_FILE
from loscar_cli.hosts.project_variables import select_passable
from loscar_cli.hosts.remote.workspace import FileStamp, is_same_version, is_tool_file, list_files
from loscar_cli.launch.failure_cause import append_cause


class ProjectFiles(FileSelection):
    """The files that the hosts get, and what they lack without the other files and this machine's variables."""

    def list_outward_links(self) -> list[str]:
        """Return the symbolic links whose targets are outside the project."""
        links = sorted(filter(os.path.islink, self.copied))
        return [str(link) for link in links if not Path(os.path.realpath(link)).is_relative_to(Path.cwd())]

    def advise_on_failure(self, output: str, remote_project: Path, passed: Collection[str]) -> list[str]:
        """Return advice for each file and variable in a script's last error that only this machine has."""
        error = append_cause("", output.replace(f"{remote_project}/", ""))
        words = {word.rstrip(".") for word in re.findall(r"[\w./-]+", error)}
        paths = {Path(os.path.normpath(word)) for word in (*words, *re.findall(r"'([^']+)'", error))}
        # A missing module is named with dots.
        paths |= {
            Path(f"{name.replace('.', '/')}{end}") for name in re.findall(r"named '(.+)'", error) for end in ("", ".py")
        }
        omitted = self.ignored | self.secrets
        missing = sorted({top for path in filter(os.path.exists, paths) for top in omitted & {path, *path.parents}})
        advice = [
            f"Only this machine has {path}. To copy it, add --include {shlex.quote(str(path))}" for path in missing
        ]
        names = select_passable(words.difference(passed))
        return [
            *advice,
            *(f"Only this machine has the variable {name}. To pass it, add --env {name}" for name in names),
        ]


def list_launcher_files(output: Path) -> list[Path]:
    """Return the history and the runs in the directory of `--output`, which may be the project itself."""
    return [
        output / "launch.json",
        *(log.parents[1] for log in output.glob("*/logs/server.log")),
        *(record.parent for record in output.glob(f"*/{FLEET_FILE}")),
    ]


def adopt_results(
    download: Path,
    baseline: Mapping[str, FileStamp],
    launched_ns: int,
    backup_dir: Path,
    protected: Collection[Path],
    previews: Collection[str] = (),
) -> dict[str, str]:
    """Move the files in `download` into the project, as if the script had run here.

    A result replaces a file unless the user has changed that file since the launch.

    Args:
        baseline: The files that the host had before its script started, by relative path.
        launched_ns: The Unix time of the launch, in nanoseconds.
        backup_dir: Directory that receives the replaced files. It is created only if there are any.
        protected: Files and directories that no result may change.
        previews: The files that are earlier versions of the same results, and so need no backup.

    Returns:
        The results that stay in `download`, each with the reason. Without any, that directory is removed.
    """
    protected = set(map(to_project_path, protected))
    conflicts = {}
    for name in sorted(list_files(download)):
        source, target = download / name, Path(name)
        try:
            _check_location(target, protected)
            if os.path.lexists(target) and name not in previews and not _has_same_content(source, target):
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
    path = to_project_path(target.parent) / target.name
    if ".." in path.parts:
        raise OSError("a symbolic link on its path leads out of the project")
    if any(is_tool_file(part) or part in protected for part in (path, *path.parents[:-1])):
        raise OSError("a host may not write to this path")


def _has_same_content(source: Path, target: Path) -> bool:
    return not (source.is_symlink() or target.is_symlink()) and filecmp.cmp(source, target, shallow=False)


def _check_replaceable(target: Path, known: FileStamp | None, launched_ns: int) -> None:
    """Raise OSError unless `target` is a file from before the launch, or the version `known` to the host's script."""
    if is_directory(target):
        raise OSError("it is a directory here")
    # Unlike the modification time, this time also changes if the user moves or copies an old file here.
    status = target.lstat()
    if status.st_ctime_ns >= launched_ns and not is_same_version([status.st_size, status.st_mtime_ns], known):
        raise OSError("you have changed it since the launch")


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)
